"""Follows docs/how-to/migrate-from-consul-or-eureka.md for a Consul with ACLs and a client agent.

Run with `-s` to see the number of failed requests in each step.
"""

from __future__ import annotations

import json
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.compat.test_spring_boot import application, consul_settings
from tests.support.hashicorp import Tool, http_json
from tests.support.ports import free_ports
from tests.support.real_consul import MANAGEMENT_TOKEN, RealConsul, real_consul, with_acls
from tests.support.registries import enable_authentication, registries
from tests.support.third_party import kill_the_leader, started
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

KVSTORE = (sys.executable, "-m", "kvstore.cli.main")
HOST = "host-1"
SERVICES = ("orders", "payment", "cache")


class Traffic:
    """Repeats requests, and counts their results by the step in which they finish."""

    def __init__(self, **requests: Callable[[], object]) -> None:
        self.requests = requests
        self.step = "import"
        self.sent: Counter[tuple[str, str]] = Counter()
        self.failed: Counter[tuple[str, str]] = Counter()
        self._stopped = threading.Event()

    def works(self) -> bool:
        return all(request() for request in self.requests.values())

    def _repeat(self, name: str) -> None:
        while not self._stopped.wait(0.05):
            succeeded = self.requests[name]()
            self.sent[self.step, name] += 1
            self.failed[self.step, name] += not succeeded

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(self.requests)) as pool:
            results = pool.map(self._repeat, self.requests)
            try:
                yield
            finally:
                self._stopped.set()
            list(results)
        for (step, name), count in self.sent.items():
            print(f"{step}: {self.failed[step, name]} of {count} {name} requests failed")


def manage(server: RealConsul, path: str, body: Any) -> Any:
    headers = {"X-Consul-Token": MANAGEMENT_TOKEN}
    status, data = http_json(f"127.0.0.1:{server.http_port}", path, body, headers)
    assert status == 200, data
    return data


def issue(server: RealConsul, name: str, rules: str) -> str:
    manage(server, "acl/policy", {"Name": name, "Rules": rules})
    identities = [{"ServiceName": name}] if name in SERVICES else []
    token = {"Policies": [{"Name": name}], "ServiceIdentities": identities}
    return manage(server, "acl/token", token)["SecretID"]


def write_files(directory: Path, server: RealConsul, port: int, cache_target: str) -> None:
    """Writes the client agent's settings and one service definition."""
    rules = f'node "{HOST}" {{ policy = "write" }} service_prefix "" {{ policy = "read" }}'
    settings = {
        "node_name": HOST,
        "data_dir": str(directory.parent / "agent-data"),
        "bind_addr": "127.0.0.1",
        "disable_update_check": True,
        "retry_join": [f"127.0.0.1:{server.serf_port}"],
        "ports": {"http": port, "dns": -1, "serf_lan": free_ports(1)[0]},
        **with_acls(tokens={"agent": issue(server, HOST, rules)}),
    }
    directory.mkdir()
    (directory / "agent.json").write_text(json.dumps(settings))
    (directory / "cache.hcl").write_text(
        f'service {{\n name = "cache"\n port = 6379\n token = "{issue(server, "cache", "")}"\n'
        f' check {{\n tcp = "{cache_target}"\n interval = "10s"\n }}\n}}\n'
    )


def test_applications_keep_their_configuration_and_tokens(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    local, files = f"127.0.0.1:{port}", tmp_path / "consul.d"

    def get(path: str, body: Any = None) -> tuple[int, Any]:
        return http_json(local, path, body, {"X-Consul-Token": tokens["orders"]})

    def healthy(service: str) -> list[Any]:
        status, rows = get(f"health/service/{service}?passing")
        return [
            (row["Node"]["Node"], row["Service"]["ID"], {x["CheckID"] for x in row["Checks"]})
            for row in (rows if status == 200 else ())
        ]

    with registries(tmp_path / "members") as members, ExitStack() as old, ExitStack() as stack:
        server = old.enter_context(real_consul(require("consul"), tmp_path / "server", with_acls()))
        rules = 'key_prefix "config/" { policy = "read" }'
        tokens = {name: issue(server, name, rules) for name in ("orders", "payment")}
        manage(server, "kv/config/limit", 5)
        cache = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        write_files(files, server, port, f"localhost:{cache.getsockname()[1]}")
        old_agent = old.enter_context(
            Tool("consul", tmp_path).started(
                tmp_path / "consul.log", "agent", f"-config-dir={files}"
            )
        )
        until(lambda: healthy("cache"), "Consul's agent has joined", 60)
        settings, token = consul_settings(members, local), "spring.cloud.consul.discovery.acl-token"
        orders, payment = (
            stack.enter_context(application(name, {**settings, token: secret}, tmp_path))
            for name, secret in tokens.items()
        )
        traffic = Traffic(
            application=lambda: orders.request("/ask/payment") == "payment",
            lookup=lambda: healthy("cache"),
            key=lambda: get("kv/config/limit?raw") == (200, 5),
        )
        until(lambda: traffic.works() and all(map(healthy, SERVICES)), "the applications work", 180)
        before = list(map(healthy, SERVICES))

        root = enable_authentication(members.cluster)
        endpoints, log = f"--endpoints={members.cluster.endpoints}", tmp_path / "import.log"
        with traffic.running():
            command = [*KVSTORE, "service", "import", endpoints, "--keys", "--follow"]
            command += ["--from=consul", f"http://127.0.0.1:{server.http_port}"]
            importer = stack.enter_context(
                started(command, log, KVSTORE_TOKEN=root, CONSUL_HTTP_TOKEN=MANAGEMENT_TOKEN)
            )
            until(lambda: "payment/" in log.read_text(), "the import has copied everything", 60)

            traffic.step, stopped_at = "switch", time.monotonic()
            old_agent.kill()
            old_agent.wait()
            command = [*KVSTORE, "agent", "run", endpoints, f"--consul-config={files}"]
            command += [
                f"--listen-consul={local}",
                f"--consul-endpoints={','.join(members.consul.values())}",
            ]
            stack.enter_context(started(command, tmp_path / "agent.log"))
            until(lambda: list(map(healthy, SERVICES)) == before, "the same services pass", 60)
            print(f"the switch took {time.monotonic() - stopped_at:.1f} s")
            time.sleep(2)  # until the application's cache has expired

            traffic.step = "without Consul"
            importer.send_signal(signal.SIGINT)
            assert importer.wait(30) == 0 and "migration complete" in log.read_text()
            old.close()
            kill_the_leader(members.cluster)
            time.sleep(12)  # longer than the agent's TTL
        assert {step for step, _ in +traffic.failed} <= {"switch"}
        assert list(map(healthy, SERVICES)) == before

        assert get("kv/config/limit", 6)[0] == http_json(local, "kv/config/limit")[0] == 403
        assert get("agent/service/register", {"Name": "payment"})[0] == 403
        payment.process.terminate()
        payment.process.wait(60)
        until(lambda: get("health/service/payment") == (200, []), "payment has deregistered")
        stack.enter_context(
            application("payment", {**settings, token: tokens["payment"]}, tmp_path)
        )
        until(traffic.works, "payment has registered again", 180)
        cache.close()
        until(lambda: not healthy("cache"), "the file's check fails", 30)
