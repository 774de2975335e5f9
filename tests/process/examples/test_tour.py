"""Runs the commands in the README, the tutorials and two reference pages, and checks their output.

All tests share one cluster, started with the command from the service discovery tutorial.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.client.registry import Instance
from kvstore.client.registry.values import to_json
from tests.support.builds import ROOT
from tests.support.documentation.examples import run_examples
from tests.support.documentation.pages import Command, Page, normalize
from tests.support.documentation.readme import follow_examples
from tests.support.documentation.terminals import BackgroundCommand, Screen, Terminals
from tests.support.mesh.envoys import envoy
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(180)]

SERVICES, CLI, README = (
    ROOT / "docs/tutorials/service-discovery.md",
    ROOT / "docs/reference/cli.md",
    ROOT / "README.md",
)
GETTING_STARTED = ROOT / "docs/tutorials/getting-started.md"
REGISTRY = ROOT / "docs/reference/service-registry.md"
MESH, GATEWAY = ROOT / "docs/tutorials/mesh-policies.md", ROOT / "docs/tutorials/api-gateway.md"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminals]:
    """Starts the tutorial's cluster on free ports."""
    terminals = Terminals(tmp_path_factory.mktemp("tour"))
    shown = Page(SERVICES).take("kvstore local")
    try:
        base = f" --base-port={terminals.members[0].client}"
        terminals.begin(replace(shown, text=shown.text + base)).expect_output()
        yield terminals
    finally:
        terminals.close()


@pytest.fixture
def terminals(cluster: Terminals) -> Iterator[Terminals]:
    """Yields the shared cluster, then stops the test's commands and deletes its services."""
    yield cluster
    cluster.end()
    with Client(cluster.endpoints) as client:
        client.delete("/kvstore/services/", prefix=True)
        client.delete("/kvstore/mesh/", prefix=True)


@pytest.fixture
def client(terminals: Terminals) -> Iterator[Client]:
    with Client(terminals.endpoints) as client:
        yield client


def test_getting_started(terminals: Terminals, client: Client) -> None:
    follow_getting_started(terminals, client, sys.executable)


def follow_getting_started(terminals: Terminals, client: Client, python: str) -> None:
    page = Page(GETTING_STARTED)
    for command in page.before("kvstore txn"):
        terminals.run(command)
    txn = page.take("kvstore txn")
    assert terminals.run(txn).split() == ["SUCCESS", "OK", "OK"]
    assert terminals.run(txn).split() == ["FAILURE", "app/color", "green"]

    watch = terminals.begin(page.take("kvstore watch"))
    for command in page.before("kvstore lease grant"):
        terminals.run(command)
    watch.expect_output()

    grant = page.take("kvstore lease grant")
    assert grant.output
    shown_id, lease_id = grant.output[0].split()[1], terminals.run(grant).split()[1]
    for command in page.before("kvstore lock"):
        terminals.run(replace(command, text=command.text.replace(shown_id, lease_id)))

    holder = terminals.begin(page.take("kvstore lock")).expect_output()
    waiter = terminals.begin(page.take("kvstore lock"))
    until(lambda: len(client.get_prefix("migration/").kvs) == 2, "the second command waits")
    assert not waiter.text()
    holder.finish()
    waiter.wait()
    waiter.expect_output().kill()

    (source,) = re.findall(r"^```python\n(.*?)^```", page.text, re.DOTALL | re.MULTILINE)
    (terminals.directory / "payment.py").write_text(terminals.map_ports(source))
    watch = terminals.begin(page.take("kvstore watch"))
    start = page.take("python")
    service = terminals.begin(replace(start, text=start.text.replace("python", python)))
    service.expect_output()
    watch.expect_output(3)
    service.kill()
    watch.expect_output()
    terminals.finish()
    assert not page.rest()


@pytest.mark.no_pauses("instances must miss their heartbeats together to trigger self-preservation")
def test_service_discovery_tutorial(terminals: Terminals, client: Client) -> None:
    """The registry's reference page continues the tutorial, so its commands run here too."""
    page, reference = Page(SERVICES), Page(REGISTRY)
    page.take("kvstore local")
    terminals.begin(page.take("kvstore service register payment")).expect_output()
    victim = terminals.begin(page.take("kvstore service register payment")).expect_output()
    for command in page.before("kvstore service drain"):
        terminals.run(command)

    watch = terminals.begin(page.take("kvstore service watch")).expect_output(2)
    for command in page.before("kvstore service top"):
        terminals.run(command)
    watch.expect_output(4)

    client.registry.register_instance(instance("cart", "cart-1", ttl_s=60))
    with Screen(terminals, page.take("kvstore service top"), width=90, height=20) as screen:
        healthy = check_json_output(reference, terminals)
        victim.kill()
        killed = time.time()
        run_while_unhealthy(reference, terminals)
        watch.expect_output()
        marked_down_at = datetime.fromisoformat(watch.text().split("\n")[4].split()[0]).timestamp()
        assert 5 < marked_down_at - killed < 20
        screen.check_screen()
        screen.press(b"q")
        screen.ends()
    watch.finish()
    assert not page.rest()
    until(lambda: '"left":true' in healthy.text())
    terminals.run(reference.take("kvstore service history"))

    run_registration_methods(reference, terminals, client)
    remote = instance("db", "db-1", ttl_s=3600)
    client.registry.register_instance(replace(remote, address="10.0.1.9"))
    for command in reference.before("kvstore service self-preservation confirm"):
        terminals.run(command)
    trigger_self_preservation(client, "gone")
    terminals.run(reference.take("kvstore service self-preservation confirm"))
    trigger_self_preservation(client, "lost")
    for command in reference.rest():
        terminals.play(command)
    terminals.finish()
    for tool in terminals.missing:
        require(tool)


def run_while_unhealthy(page: Page, terminals: Terminals) -> None:
    """Runs the read-only commands during the ten seconds until the killed instance expires."""
    terminals.run(page.take("kvstore service register payment --port 8080 -n"))
    terminals.run(page.take("kvstore service status payment payment-1 "))
    found = terminals.run(page.take("kvstore service get payment -w json"))
    assert "127.0.0.1:8080\n" in found or "jq" in terminals.missing
    found = terminals.run(page.take("etcdctl get"))
    assert "/payment/payment-1\n" in found or "etcdctl" in terminals.missing
    assert "no service is in self-preservation" in terminals.run(
        page.take("kvstore service self-preservation show")
    )
    unchecked = page.take("kvstore service register db --address 10.0.1.9")
    output = terminals.run(replace(unchecked, text=f"! {unchecked.text}"))
    assert "--enable-agentless-checks" in output  # The page says that this flag is required.


def check_json_output(page: Page, terminals: Terminals) -> BackgroundCommand:
    """Checks the documented JSON fields, and returns a running watch of the healthy instances."""
    rows = re.findall(r"^\| `((get|watch|history) .*?)` \| (.*) \|$", page.text, re.MULTILINE)
    assert [kind for _, kind, _ in rows] == ["get", "watch", "history"]
    for words, kind, meaning in rows:
        command = page.command(f"kvstore service {words}", words)
        if kind == "watch":
            watch = terminals.begin(
                replace(command, text=f"{command.text} --healthy")
            ).expect_output()
            printed = watch.text()
            assert json.loads(printed.split("\n")[0])["snapshot"] is True
        else:
            printed = terminals.run(command)
            assert isinstance(json.loads(printed), list)
        if kind == "history":
            revision = json.loads(printed)[0]["revision"]
            then = replace(command, text=f"{command.text} --revision {revision}")
            printed += terminals.run(then)
        missing = {name for name in re.findall(r"`(\w+)`", meaning) if f'"{name}"' not in printed}
        assert not missing, (words, printed)
    return watch


def run_registration_methods(page: Page, terminals: Terminals, client: Client) -> None:
    """Runs each documented registration method, with a stub as the agent's application."""
    program = terminals.directory / "payment"
    program.write_text("#!/bin/sh\nexec sleep 600\n")
    program.chmod(0o755)
    before = len(client.registry.get_instances("payment"))
    agent = terminals.begin(page.take("kvstore agent run")).expect_output()
    page.take("kvstore agent containers")  # Needs Docker; see agent/test_containers.py.
    page.take("kvstore agent kubernetes")  # see agent/test_kubernetes.py
    terminals.begin(
        page.take("kvstore service register payment --port 8080 --heartbeat")
    ).expect_output()
    (in_python,) = re.findall(r"^\| `(client\..*?)` \|", page.text, re.MULTILINE)
    registration = eval(in_python, {"client": client})
    until(lambda: len(client.registry.get_instances("payment")) == before + 3)
    registration.deregister()
    agent.interrupt()  # DNS clients cannot acknowledge, so the drain takes five seconds.

    terminals.run(page.take("kvstore service register db --address db.example.org"))
    instance_json = json.dumps(to_json(client.registry.get_instances("payment").instances[0]))
    terminals.run(page.take("kvstore service register payment --json -"), instance_json)

    make = re.search(r"`(kvstore service namespace create shop)`, then `(-n shop)`", page.text)
    assert make
    for typed in (make[1], f"kvstore service register cart --port 1 {make[2]}"):
        terminals.run(page.command(typed, make[0]))


def trigger_self_preservation(client: Client, prefix: str) -> None:
    """Lets enough `payment` instances expire to trigger self-preservation, and waits for it."""
    for number in range(4):
        client.registry.register_instance(
            instance("payment", f"{prefix}-{number}", ttl_s=1, grace_s=1)
        )
    until(lambda: any(each.guard for each in client.registry.list_services()))


def instance(service: str, id: str, **times_s: Any) -> Instance:
    return Instance(service=service, id=id, address="127.0.0.1", ports={"main": 1}, **times_s)


def save_manifests(page: Page, terminals: Terminals) -> None:
    """Writes each YAML block that begins with a file name to that file."""
    for name, text in re.findall(
        r"^```yaml\n# (\S+)\n(.*?)^```", page.text, re.DOTALL | re.MULTILINE
    ):
        (terminals.directory / name).write_text(f"# {name}\n{terminals.map_ports(text)}")


def test_mesh_policies_tutorial(terminals: Terminals) -> None:
    page = Page(MESH)
    save_manifests(page, terminals)
    for command in page.rest():
        terminals.play(command)
    terminals.finish()


@pytest.mark.nightly
def test_api_gateway_tutorial(terminals: Terminals, client: Client) -> None:
    pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    envoy()
    terminals.remap(8080, 8081, 8443)
    page = Page(GATEWAY)
    save_manifests(page, terminals)
    for command in page.before("curl"):
        terminals.play(command)
    for service in ("payment", "gateway"):
        until(lambda service=service: client.registry.get_instances(service), service)  # type: ignore[misc]
    for command in page.rest():
        terminals.play(command)
    egress = f"kvstore mesh apply -f {ROOT}/examples/gateway/egress.yaml"
    assert terminals.run(page.command(egress, "# API gateway")).count(" created") == 4
    terminals.finish()


def test_cli_overview(terminals: Terminals) -> None:
    page = Page(CLI)
    server = page.take("kvstore serve")
    assert "..." in server.text  # An incomplete command for other hosts.
    for command in page.rest():
        terminals.play(command)
    terminals.finish()


@pytest.mark.no_pauses("the example's instance has a TTL of three seconds")
def test_readme(
    terminals: Terminals, client: Client, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    require("etcdctl")
    page = Page(README)
    follow_examples(page, terminals)
    run_examples(README, terminals.endpoints, tmp_path, capsys, at_least=1)

    terminals.finish()
    kill_the_leader(terminals, client, page.take(""))
    for command in page.rest():
        terminals.run(command)


def kill_the_leader(terminals: Terminals, client: Client, documented: Command) -> None:
    """Kills the leader and checks that the survivors log the documented lines, in any order."""
    status = [client.status(endpoint=each) for each in terminals.endpoints.split(",")]
    leads = [each.leader == each.header.member_id for each in status].index(True)
    name = terminals.members[leads].name
    before = len(terminals.cluster.text())
    os.kill(terminals.member(name), signal.SIGKILL)

    def missing_lines() -> set[str]:
        printed = terminals.cluster.text()[before:].split("\n")
        return {*map(normalize_log_line, documented.output or ())} - {
            *map(normalize_log_line, printed)
        }

    try:
        until(lambda: not missing_lines())
    except AssertionError:
        terminals.fail(
            documented, f"missing log lines: {missing_lines()}", terminals.cluster.text()[before:]
        )
    assert f"local  {name} has exited" in terminals.cluster.text()


def normalize_log_line(line: str) -> str:
    """Normalizes the member name and term in a log line."""
    return re.sub(r"\b(node|term )\d+", r"\1N", normalize(line))
