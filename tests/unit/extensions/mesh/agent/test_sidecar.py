"""Tests for a sidecar's upstreams, addresses, variables and bootstrap file."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    MeshConfig,
    ServiceConfig,
    check_commands,
)
from kvstore.agent.exits import StartError
from kvstore.agent.health import HealthAggregator
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses, listening_ip
from kvstore.extensions.mesh.agent.envoy.admin import AdminError
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from kvstore.extensions.mesh.agent.envoy.check import EnvoyCheck
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.extensions.mesh.agent.envoy.process import EnvoyLog, StreamFailure
from kvstore.extensions.mesh.agent.sidecar.bootstrap import (
    Inbound,
    Outbound,
    SidecarContext,
    bootstrap,
)
from kvstore.extensions.mesh.agent.sidecar.environment import UpstreamAddress, variables
from kvstore.extensions.mesh.agent.sidecar.outbound import (
    allocate_upstreams,
    offset_port,
    own_addresses,
)
from kvstore.extensions.mesh.agent.sidecar.sidecar import Sidecar
from kvstore.extensions.mesh.agent.sidecar.sockets import listening_at
from kvstore.extensions.mesh.agent.sidecar.upstreams import Upstream, check_mesh, parse_upstreams
from kvstore.extensions.mesh.sidecar_addresses import free_address
from kvstore.model.checks.thresholds import CheckStatus
from kvstore.model.names import ServiceName
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import on_loop
from tests.support.ports import free_ports
from tests.support.time_limits import until_async, within_s

# ---- upstreams ----------------------------------------------------------------------------------


def test_upstreams() -> None:
    assert parse_upstreams(["payment, cart", "payment:9090"]) == (
        Upstream("payment"),
        Upstream("cart"),
        Upstream("payment", 9090),
    )
    (call,) = parse_upstreams(["my-pay.shop"])
    assert (call.variable_prefix, call.service("default")) == (
        "MY_PAY_SHOP",
        ServiceName("shop", "my-pay"),
    )
    assert Upstream("payment").service("shop") == ServiceName("shop", "payment")
    assert Upstream("api.example.com").service("shop") is None


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "1 to 255 characters"),
        ("pay ment", "invalid host 'pay ment'"),
        ("*.shop", "is not a single host"),
        ("payment:http", "invalid upstream"),
        ("payment:0", "invalid port 0"),
        (",".join(f"s{n}" for n in range(129)), "too many upstreams: 129"),
    ],
)
def test_invalid_upstreams(text: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        parse_upstreams([text])


def test_invalid_sidecar_settings() -> None:
    with pytest.raises(
        ConfigError, match="sidecar port admin does not match any application port: main"
    ):
        check_mesh(MeshConfig(ports={"admin": 1}), {"main": 8080})
    order = ServiceConfig(service="order", ports={"main": 1}, mesh=MeshConfig())
    cart = ServiceConfig(service="cart", ports={"main": 2})
    check_commands(AgentConfig(services=(order,), command=("true",)))
    check_commands(AgentConfig(services=(order, cart)))
    with pytest.raises(ConfigError, match="the services order, cart share a command"):
        check_commands(AgentConfig(services=(order, cart), command=("true",)))
    away = ServiceConfig(service="db", ports={"main": 1}, address="10.0.0.9", mesh=MeshConfig())
    with pytest.raises(ConfigError, match="db: a sidecar must run on the same host"):
        check_commands(AgentConfig(services=(away,)))


# ---- addresses ----------------------------------------------------------------------------------


def test_services_get_distinct_addresses() -> None:
    first = free_address("default/payment")
    assert first == free_address("default/payment")
    second = free_address("default/payment", {first})
    assert second != first
    assert (first[:4], first[-2:], second[-2:]) == ("127.", ".1", ".1")
    own = list(own_addresses(first))
    assert (len(own), own[0]) == (253, first[:-1] + "2")
    everything = {f"127.{high}.{low}.1" for high in range(1, 255) for low in range(256)}
    with pytest.raises(ValueError, match="no free address"):
        free_address("one", everything)


def test_address_reservation() -> None:
    port, other = free_ports(2)
    one, two = ReservedAddresses(), ReservedAddresses()
    try:
        assert one.reserve("127.9.9.2", (port, other))
        assert not two.reserve("127.9.9.2", (other,))
        assert two.reserve("127.9.9.3", (other,))
        assert one.share("127.9.9.1", port, ServiceName("shop", "order"))
        assert not two.share("127.9.9.1", port, ServiceName("bank", "order"))
        assert two.share("127.9.9.1", port, ServiceName("shop", "order"))
        assert two.reserve_port("127.9.9.2", port) not in (0, port)
        with socket.socket() as envoy:
            # Envoy can still bind the address, but an application cannot.
            envoy.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            envoy.bind(("127.9.9.2", port))
            envoy.listen()
            socket.create_connection(("127.9.9.2", port)).close()
        one.close()
        assert two.reserve("127.9.9.2", (port, other)), "even with connections in TIME_WAIT"
    finally:
        one.close()
        two.close()


@on_loop
async def test_only_replicas_share_a_port_at_the_address_in_dns() -> None:
    host, (port,) = "api.example.com", free_ports(1)
    ports = []
    with ExitStack() as cleanup:
        for service in ("order", "cart", "order"):
            reserved = cleanup.enter_context(closing(ReservedAddresses()))
            mesh = MeshConfig(calls=(f"{host}:{port}",))
            config = ServiceConfig(service=service, ports={"main": 1}, mesh=mesh)
            (((outbound,), upstream),) = await allocate_upstreams(config, AsyncMock(), reserved)
            (given,) = upstream.ports.values()
            assert set(outbound.listen) == {
                f"{upstream.ip}:{port}",
                f"{upstream.ip}:{given}",
                f"{free_address(host)}:{given}",
            }
            ports.append(given)
    assert ports[0] == ports[2] == port != ports[1]


def test_port_of_a_wildcard_listener_cannot_be_reserved() -> None:
    with socket.create_server(("0.0.0.0", free_ports(1)[0])) as program:
        port = program.getsockname()[1]
        addresses = ReservedAddresses()
        assert not addresses.reserve("127.9.9.2", (port,))
        addresses.close()
        assert [each.address for each in listening_at(port)] == ["0.0.0.0"]
    assert not listening_at(port)


def test_listen_address_and_port() -> None:
    assert listening_ip("127.0.0.1") == "127.0.0.1"
    assert listening_ip("198.51.100.7") == listening_ip("order.example.com") == "0.0.0.0"
    assert (offset_port(8080), offset_port(60_000)) == (18_080, 50_000)


# ---- environment --------------------------------------------------------------------------------


def test_variables() -> None:
    payment = UpstreamAddress("PAYMENT", "127.83.12.2", {"http": 8080, "grpc-admin": 9090})
    database = UpstreamAddress("DATABASE", "127.4.5.2", {"tcp": 5432})
    before = {"NO_PROXY": "example.com, localhost"}
    result = variables(8081, [payment, database], "127.0.0.1:15001", ["n1", "127.0.0.1"], before)
    direct = "example.com,localhost,127.0.0.1,127.0.0.0/8,::1,127.83.12.2,127.4.5.2,n1"
    assert result == {
        "HOST": "127.0.0.1",
        "PORT": "8081",
        "PAYMENT_ADDRESS": "127.83.12.2:8080",
        "PAYMENT_URL": "http://127.83.12.2:8080",
        "PAYMENT_SERVICE_HOST": "127.83.12.2",
        "PAYMENT_SERVICE_PORT": "8080",
        "PAYMENT_SERVICE_PORT_HTTP": "8080",
        "PAYMENT_SERVICE_PORT_GRPC_ADMIN": "9090",
        "DATABASE_ADDRESS": "127.4.5.2:5432",
        "DATABASE_SERVICE_HOST": "127.4.5.2",
        "DATABASE_SERVICE_PORT": "5432",
        "DATABASE_SERVICE_PORT_TCP": "5432",
        "http_proxy": "http://127.0.0.1:15001",
        "HTTP_PROXY": "http://127.0.0.1:15001",
        "no_proxy": direct,
        "NO_PROXY": direct,
        "grpc_proxy": "",
    }


# ---- bootstrap ----------------------------------------------------------------------------------

ORDER = ServiceConfig(
    service="order",
    namespace="shop",
    id="order-1",
    ports={"http": 8080},
    version="v1",
    zone="a",
    tags=("blue",),
    mesh=MeshConfig(trace_to="https://traces.example/api/v2/spans", trace_sample=1),
)
CONTEXT = SidecarContext(
    inbound=(Inbound("http", 8080, "10.0.0.5", 18_080),),
    outbound=(Outbound("payment", 8080, ("127.83.12.2:8080", "127.83.12.1:8080")),),
    proxy="127.0.0.1:15001",
    identity="/run/identity",
    authorities="/etc/ssl/certs/ca-certificates.crt",
)


def test_node_metadata() -> None:
    """The control plane can parse the node."""
    node_metadata = pytest.importorskip(
        "kvstore.extensions.mesh.envoy.node_metadata", reason="xds-protos is missing"
    )
    node = bootstrap(ORDER, CONTEXT, {}, "admin.sock")["node"]
    found = node_metadata.client_of_node(node["id"], node["metadata"], **node["locality"])
    assert (found.name, found.zone) == ("shop/order/order-1", "a")
    assert found.caller.labels == {"app": "order", "version": "v1", "blue": "true"}
    (called,) = found.calls
    assert (called.host, called.port, len(called.listen)) == ("payment", 8080, 2)
    assert found.tracing == ("zipkin", "tracing", 1.0)
    (inbound,) = found.inbound
    assert (inbound.port, inbound.listen.port, inbound.to) == (8080, 18_080, ("127.0.0.1", 8080))
    assert CONTEXT.listens == {
        "127.0.0.1:15001",
        "10.0.0.5:18080",
        "127.83.12.2:8080",
        "127.83.12.1:8080",
    }


def envoy() -> str:
    try:
        return find_envoy()
    except StartError as error:
        pytest.skip(error.message)


async def write_files(directory: Path, endpoints: str, **more: Any) -> None:
    async with AsyncClient(endpoints, **more) as client:
        members = Members(connection_of(client), directory)
        members.write_files()
        if members.has_login:
            await members.renew_token()
            assert "kvstore-1" in (directory / "token.json").read_text()
        result = bootstrap(ORDER, CONTEXT, members.cluster(), str(directory / "admin.sock"))
    (directory / "envoy.json").write_text(json.dumps(result))


@pytest.mark.parametrize("way", ["names and TLS", "addresses and a token", "socket files"])
def test_envoy_accepts_the_bootstrap_file(way: str, tmp_path: Path) -> None:
    more: dict[str, Any] = {}
    endpoints = "http://127.0.0.1:2379,http://[::1]:2379"
    if way == "names and TLS":
        authority = CertificateAuthority(tmp_path)
        issued = authority.issue(hosts=["n1.example"])
        endpoints = "https://n1.example:2379,https://10.0.0.1:2379"
        more = {"ca": authority.file, "cert": issued.cert, "key": issued.key}
    elif way == "addresses and a token":
        more = {"token": "kvstore-1"}
    else:
        endpoints = "unix:///run/n1.sock"
    asyncio.run(write_files(tmp_path, endpoints, **more))
    command = [envoy(), "--mode", "validate", "-l", "warning", "-c", str(tmp_path / "envoy.json")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.stdout.endswith("OK\n"), done.stderr
    assert not done.stderr


@pytest.mark.parametrize(
    ("endpoints", "problem"),
    [
        ("https://n1,http://n2", "cannot mix TLS and plaintext"),
        ("http://n1,unix:///n2", "cannot mix Unix sockets and host names"),
    ],
)
def test_incompatible_endpoints(endpoints: str, problem: str) -> None:
    with pytest.raises(StartError, match=problem):
        asyncio.run(write_files(Path("/nowhere"), endpoints))


def test_missing_envoy_error_explains_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda _name: None)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(StartError) as caught:
        find_envoy()
    assert "install kvstore[mesh]" in caught.value.message
    with pytest.raises(StartError, match="--envoy: /nowhere/envoy is not an executable"):
        find_envoy("/nowhere/envoy")


def test_inaccessible_runtime_directory_is_not_used(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/nowhere")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("http_proxy", "http://me:secret@proxy.example:3128")

    async def open_and_close() -> None:
        config = replace(ORDER, address="127.0.0.1", mesh=MeshConfig(envoy="true"))
        async with AsyncClient("127.0.0.1:1") as client:
            sidecar = Sidecar(config, client, stop_with_agent=True)
            assert tmp_path in sidecar._proxy.directory.parents
            sidecar._log_addresses(())
            await sidecar.close()

    asyncio.run(open_and_close())
    assert not list(tmp_path.iterdir())
    assert "the proxy set in http_proxy" in caplog.text
    assert "secret" not in caplog.text


def test_missing_cluster_is_logged_promptly(caplog: pytest.LogCaptureFixture) -> None:
    async def open_until_logged() -> float:
        loop = asyncio.get_running_loop()
        config = replace(ORDER, address="127.0.0.1", mesh=MeshConfig(envoy="true"))
        async with AsyncClient(f"127.0.0.1:{free_ports(1)[0]}") as client:
            sidecar = Sidecar(config, client, stop_with_agent=True)
            began = loop.time()
            opening = asyncio.create_task(sidecar.open())
            await until_async(lambda: caplog.messages)
            took_s = loop.time() - began
            opening.cancel()
            await asyncio.gather(opening, return_exceptions=True)
            await sidecar.close()
            return took_s

    assert asyncio.run(open_until_logged()) < within_s(4)
    assert "cannot reach the cluster: " in caplog.messages[0]


def test_a_service_is_up_when_its_sidecar_is() -> None:
    result: list[tuple[str, str]] = []
    health = HealthAggregator(
        ORDER,
        "127.0.0.1",
        lambda status, results: result.append((status, results["sidecar"].output)),
        others=["sidecar"],
    )
    health.set_result("sidecar", CheckStatus.STARTING, "not yet")
    health.set_result("sidecar", CheckStatus.UP, "ready")
    health.set_result("sidecar", CheckStatus.DOWN, "gone")
    assert result == [("UP", "ready"), ("DOWN", "gone")]


# ---- log ----------------------------------------------------------------------------------------


def test_envoys_log_is_readable(caplog: pytest.LogCaptureFixture) -> None:
    now = [0.0]
    log = EnvoyLog(lambda: now[0])
    closed = "warning|DeltaAggregatedResources gRPC config stream to discovery closed"
    with caplog.at_level(logging.DEBUG):
        log.handle_line(f"{closed}: 14, connection refused{{via_upstream}}")
        log.handle_line(f"{closed} since 3s ago: 14, connection refused{{via_upstream}}")
        log.handle_line(f"{closed}: 14, upstream connect error or disconnect{{via_upstream}}")
        assert log.stream_failure == StreamFailure("no connection to any member")
        log.handle_line(f"{closed}: 14, connection refused{{via_upstream}}")
        assert log.stream_failure == StreamFailure("connection refused")
        log.handle_line(f"{closed}: 12, kvstore: pip install 'kvstore[mesh]'{{via_upstream}}")
        assert log.stream_failure == StreamFailure(
            "kvstore: pip install 'kvstore[mesh]'", is_final=True
        )
        now[0] = 61.0
        log.handle_line(f"{closed}: 14, connection refused{{via_upstream}}")
        log.handle_line("node {")
        log.is_stopping = True
        log.handle_line("error|lost")
    prefix = "envoy: xDS stream closed; keeping the current configuration: "
    assert [(each.levelname, each.message) for each in caplog.records] == [
        ("WARNING", f"{prefix}connection refused"),
        ("WARNING", f"{prefix}no connection to any member"),
        ("WARNING", f"{prefix}kvstore: pip install 'kvstore[mesh]'"),
        ("WARNING", f"{prefix}connection refused"),
        ("DEBUG", "envoy: node {"),
        ("DEBUG", "envoy: lost"),
    ]


# ---- health -------------------------------------------------------------------------------------


@on_loop
async def test_slow_envoy_is_not_down() -> None:
    """Envoy is DOWN only if it has exited or stays unresponsive."""
    result: list[tuple[CheckStatus, str]] = []
    envoy = SimpleNamespace(exit_count=0, exited=asyncio.Event())
    missing = AsyncMock(return_value=frozenset())
    members = SimpleNamespace(has_login=False)
    proxy = SimpleNamespace(envoy=envoy, missing=missing, members=members)
    guard = EnvoyCheck(cast("Any", proxy), "order")
    task = asyncio.create_task(guard.run(lambda *seen: result.append(seen)))
    await asyncio.sleep(20)
    assert result.pop() == (CheckStatus.UP, "envoy is ready")
    missing.side_effect = AdminError("timed out")
    await asyncio.sleep(8)
    assert not result
    await asyncio.sleep(15)
    assert result.pop() == (CheckStatus.DOWN, "timed out")
    missing.side_effect = None
    await asyncio.sleep(6)
    assert result.pop() == (CheckStatus.UP, "envoy is ready")
    missing.side_effect = AdminError("it is gone")
    envoy.exit_count += 1
    envoy.exited.set()
    await asyncio.sleep(0.1)
    assert result == [(CheckStatus.DOWN, "it is gone")]
    task.cancel()
