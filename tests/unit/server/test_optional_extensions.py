"""A member loads only the extensions that are on, and runs without any."""

from __future__ import annotations

import json
import os
import subprocess
import sys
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
from kvstore.client import Client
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


@contextmanager
def serving(directory: Path, *flags: str) -> Iterator[dict[str, Any]]:
    """Runs `kvstore serve` in a directory, which may hold its own `kvstore` package."""
    client, peer, http = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    command = [
        *(sys.executable, "-c", SERVE, "serve", "--stop-on-stdin-eof", *flags),
        *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
        *(f"--listen-peer-urls={peer}", f"--listen-client-http-urls={http}"),
    ]
    env, pipe = environment(), subprocess.PIPE
    env["PYTHONPATH"] = f"{directory}{os.pathsep}{env['PYTHONPATH']}"
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=directory, env=env) as it:
        assert it.stdout is not None
        yield {"endpoint": client, **json.loads(it.stdout.readline())}
    assert it.returncode == 0


def test_extensions_that_are_off_load_only_their_declarations(tmp_path: Path) -> None:
    with serving(tmp_path) as member:
        modules = member["modules"]
    off = [each for each in installed() if not each.always_on and not each.routes]
    assert len(off) >= 6
    for each in off:
        loaded = {name for name in modules if name.startswith(f"{each.package}.")}
        declarations = {f"{each.package}.{name}" for name in ("flags", "declarations")}
        assert loaded <= declarations


def resolve(member: dict[str, Any], name: str) -> dns.message.Message:
    host, _, port = member["dns"][0].partition(":")
    return dns.query.udp(dns.message.make_query(name, "A"), host, 10, int(port))


def test_dns_works_without_the_extensions(tmp_path: Path) -> None:
    (tmp_path / "kvstore").mkdir()
    for path in Path(kvstore.__file__).parent.iterdir():
        if path.name != "extensions":
            (tmp_path / "kvstore" / path.name).symlink_to(path)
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
