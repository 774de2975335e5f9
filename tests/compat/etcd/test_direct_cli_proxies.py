"""Tests the CLI's direct client behind nginx, HAProxy and Envoy, with unusual HTTP/2 settings."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.both_transports import run_direct, same
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.mesh.envoys import envoy
from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow]

TYPES = "type.googleapis.com/envoy.extensions."


def nginx(directory: Path, port: int, member: str, option: str) -> list[str]:
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}}"
        f"http {{ {paths} access_log off; {option} server {{ listen 127.0.0.1:{port} http2;"
        f"location / {{ grpc_pass grpc://{member}; }} }} }}"
    )
    return [require("nginx"), "-p", str(directory), "-c", "nginx.conf"]


def haproxy(directory: Path, port: int, member: str, option: str) -> list[str]:
    (directory / "haproxy.cfg").write_text(
        f"global\n{option}\nlisten store\nmode http\ntimeout connect 30s\ntimeout client 60s\n"
        f"timeout server 60s\nbind 127.0.0.1:{port} proto h2\nserver one {member} proto h2\n"
    )
    return [require("haproxy"), "-f", str(directory / "haproxy.cfg")]


def envoy_proxy(_directory: Path, port: int, member: str, option: str) -> list[str]:
    def address(number: int | str) -> object:
        return {"socket_address": {"address": "127.0.0.1", "port_value": int(number)}}

    route = {"match": {"prefix": "/"}, "route": {"cluster": "store"}}
    router = {"@type": TYPES + "filters.http.router.v3.Router"}
    manager = {
        "@type": TYPES + "filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "store",
        "http2_protocol_options": json.loads(option or "{}"),
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [{"name": "router", "typed_config": router}],
    }
    endpoint = {"endpoint": {"address": address(member.rpartition(":")[2])}}
    cluster = {
        "name": "store",
        "http2_protocol_options": {},
        "load_assignment": {"cluster_name": "store", "endpoints": [{"lb_endpoints": [endpoint]}]},
    }
    chain = {"filters": [{"name": "http", "typed_config": manager}]}
    listener = {"address": address(port), "filter_chains": [chain]}
    config = json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}})
    return [envoy(), "--config-yaml", config, "--concurrency", "1", "--disable-hot-restart"]


PROXIES = {"nginx": nginx, "haproxy": haproxy, "envoy": envoy_proxy}


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("member")) as running:
        yield running


@pytest.mark.parametrize(
    ("proxy", "option", "delegates"),
    [
        ("nginx", "", False),
        ("nginx", "keepalive_requests 1; http2_max_concurrent_streams 1;", False),
        ("haproxy", "", False),
        ("haproxy", "tune.h2.initial-window-size 1000", False),
        ("haproxy", "tune.h2.header-table-size 65536", False),
        ("envoy", "", False),
        ("envoy", '{"hpack_table_size": 0}', True),
        ("envoy", '{"hpack_table_size": 100}', True),
        ("envoy", '{"hpack_table_size": 65536, "max_concurrent_streams": 1}', False),
        ("envoy", '{"custom_settings_parameters": [{"identifier": 999, "value": 1}]}', True),
    ],
)
def test_every_command_succeeds_and_writes_once(
    member: MemberThread, tmp_path: Path, proxy: str, option: str, delegates: bool
) -> None:
    (port,), key, value = free_ports(1), str(tmp_path), os.urandom(300_000)

    def is_listening() -> bool:
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(PROXIES[proxy](tmp_path, port, member.address, option)) as process:
        try:
            until(is_listening, timeout_s=60)
            at = f"--endpoints=127.0.0.1:{port}", "--command-timeout=30s", "--dial-timeout=30s"
            for each in (b"small", value):
                assert run_direct(*at, "put", key, stdin=each, delegates=delegates).code == 0
            assert value in same(*at, "get", key, delegates=delegates).stdout
            (stored,) = json.loads(same(*at, "get", key, "-wjson", delegates=delegates).stdout)[
                "kvs"
            ]
            assert stored["version"] == 2
            failed = same(*at, "put", key, "v", "--lease=1", delegates=delegates)
            assert "lease not found" in failed.stderr
        finally:
            process.terminate()
