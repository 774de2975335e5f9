"""A member loads only the extensions that are on, and runs without any or all of the others."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import dns.rcode
import pytest

import kvstore
from kvstore.base.extension import installed
from kvstore.client import Client, config
from kvstore.client.call import Effect, Unary, as_is
from kvstore.pb.diagnostics_pb2 import ReportRequest
from tests.support.builds import environment
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration


SERVE = """
import json, logging, sys

# The finder of an editable installation would supply the packages that are missing.
sys.meta_path = [each for each in sys.meta_path if "editable" not in each.__module__]
from kvstore.cli.main import main
from kvstore.server.daemon import READY_LINE

def report(record):
    if record.msg == READY_LINE:
        print(json.dumps({"dns": record.dns, "modules": list(sys.modules)}), flush=True)
    return True

logging.getLogger("kvstore.server.daemon").addFilter(report)
main()
"""


def environment_in(directory: Path) -> dict[str, str]:
    env = environment()
    env["PYTHONPATH"] = f"{directory}{os.pathsep}{env['PYTHONPATH']}"
    return env


@contextmanager
def serving(directory: Path, *flags: str) -> Iterator[dict[str, Any]]:
    """Runs `kvstore serve` in a directory, which may hold its own `kvstore` package."""
    client, peer, http = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    command = [
        *(sys.executable, "-c", SERVE, "serve", "--stop-on-stdin-eof", *flags),
        *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
        *(f"--listen-peer-urls={peer}", f"--listen-client-http-urls={http}"),
    ]
    env, pipe = environment_in(directory), subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=directory, env=env) as it:
        assert it.stdout is not None
        yield {"endpoint": client, "http": http, **json.loads(it.stdout.readline())}
    assert it.returncode == 0


def test_extensions_that_are_off_load_only_their_declarations(tmp_path: Path) -> None:
    with serving(tmp_path) as member:
        modules = member["modules"]
    # Consul's component runs on every member, but its declarations are all that it needs there.
    off = [each for each in installed() if not each.always_on or each.name == "consul"]
    assert len(off) >= 6
    for each in off:
        loaded = {name for name in modules if name.startswith(f"{each.package}.")}
        declarations = {f"{each.package}.{name}" for name in ("flags", "declarations")}
        assert loaded <= declarations


def resolve(member: dict[str, Any], name: str) -> dns.message.Message:
    host, _, port = member["dns"][0].partition(":")
    return dns.query.udp(dns.message.make_query(name, "A"), host, 10, int(port))


def install(directory: Path, *extensions: str) -> None:
    """Links the core into a directory, with only these extensions."""
    source, target = Path(kvstore.__file__).parent, directory / "kvstore"
    target.mkdir()
    for path in source.iterdir():
        if path.name != "extensions":
            (target / path.name).symlink_to(path)
    if extensions:
        (target / "extensions").mkdir()
        for name in ("__init__.py", *extensions):
            (target / "extensions" / name).symlink_to(source / "extensions" / name)


def fetch(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        return str(response.read().decode())


ALONE = {
    "audit": ("--audit-log=audit.log", "{http}/metrics", "kvstore_audit_"),
    "backups": ("--backup-destination=backups", "{http}/metrics", "kvstore_backup_age_seconds"),
    "config": ("", "{http}/health", "true"),
    "consul": ("--listen-consul={own}", "{own}/v1/catalog/datacenters", "dc1"),
    "doctor": ("", "{http}/health", "true"),
    "eureka": ("--listen-eureka={own}", "{own}/eureka/apps", "applications"),
    "mesh": ("", "{http}/metrics", "kvstore_xds_clients"),
    "tracing": (
        "--enable-distributed-tracing --distributed-tracing-address={address}",
        "{http}/metrics",
        "kvstore_trac",
    ),
    "ui": ("", "{http}/api/v1/cluster", '"backup":null'),
    "zookeeper": ("--listen-zookeeper={address}", "{http}/metrics", "kvstore_zookeeper_"),
}
"""The flags that turn each extension on, and a URL with a text that its response must have."""


@pytest.mark.parametrize("name", [each.name for each in installed()])
def test_an_extension_runs_with_all_others_deleted(tmp_path: Path, name: str) -> None:
    install(tmp_path, name)
    (port,) = free_ports(1)
    own = {"address": f"127.0.0.1:{port}", "own": f"http://127.0.0.1:{port}"}
    flags, url, text = ALONE[name]
    with serving(tmp_path, "--listen-dns=127.0.0.1:0", *flags.format(**own).split()) as member:
        modules = [each for each in member["modules"] if each.startswith("kvstore.extensions.")]
        assert {each.split(".")[2] for each in modules} == {name}
        assert text in fetch(url.format(http=member["http"], **own))
        if name == "config":
            with Client(member["endpoint"]) as client:
                assert client.call(config.apply("/shop/", {"a": "1"})).version.number == 1
        if name == "doctor":
            with Client(member["endpoint"]) as client:
                report = Unary.of(ReportRequest(metrics=True), Effect.READ, as_is)
                assert "etcd_server_has_leader" in client.call(report).metrics


def test_the_documented_extension_works(tmp_path: Path) -> None:
    install(tmp_path)
    page = Path(__file__).parents[3] / "docs/internals/extending.md"
    files = re.findall(r"```python\n# (kvstore/extensions/\S+)\n(.*?)```", page.read_text(), re.S)
    for name, code in (*files, ("kvstore/extensions/__init__.py", 'NAMES = ("hello",)')):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(code)
    own = f"http://127.0.0.1:{free_ports(1)[0]}"
    with serving(tmp_path, f"--listen-hello={own}") as member, Client(member["endpoint"]) as client:
        client.put("/hello/world", "Hello, world")
        assert fetch(f"{own}/world") == "Hello, world"
        assert "\nkvstore_hello_greetings 1" in fetch(f"{member['http']}/metrics")
        with pytest.raises(urllib.error.HTTPError, match="404") as missing:
            fetch(f"{own}/moon")
        missing.value.close()
        command = [
            sys.executable,
            "-c",
            SERVE,
            f"--endpoints={member['endpoint']}",
            "hello",
            "world",
        ]
        printed = subprocess.check_output(command, cwd=tmp_path, env=environment_in(tmp_path))
        assert printed == b"Hello, world\n"


def test_dns_works_without_the_extensions(tmp_path: Path) -> None:
    install(tmp_path)
    with serving(tmp_path, "--listen-dns=127.0.0.1:0") as member:
        assert "kvstore.extensions" not in member["modules"]
        with (
            Client(member["endpoint"]) as client,
            client.registry.register("web", address="10.0.0.1", port=80, drain=0),
        ):
            answer = resolve(member, "web.default.svc.kv.local").answer[0]
            assert [str(each) for each in answer] == ["10.0.0.1"]
            assert resolve(member, "web.service.consul").rcode() == dns.rcode.REFUSED


def test_consul_names_resolve_without_any_consul_flag(tmp_path: Path) -> None:
    with (
        serving(tmp_path, "--listen-dns=127.0.0.1:0") as member,
        Client(member["endpoint"]) as client,
        client.registry.register("web", address="10.0.0.1", port=80, drain=0),
    ):
        for name in ("web.service.consul", "0a000001.addr.dc1.consul"):
            assert [str(each) for each in resolve(member, name).answer[0]] == ["10.0.0.1"]
        for name in ("web.service.dc2.consul", "n1.node.consul"):
            assert resolve(member, name).rcode() == dns.rcode.NXDOMAIN
