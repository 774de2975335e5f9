"""Tests for a gateway's addresses, certificate and TCP ports, without Envoy."""

from __future__ import annotations

import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from kvstore.agent.config import (
    ConfigError,
    EnvoyConfig,
    GatewayConfig,
    ListenAddress,
    ServiceConfig,
)
from kvstore.agent.exits import StartError
from kvstore.base import atomic_files
from kvstore.client.errors import PermissionDeniedError
from kvstore.client.logins import Login
from kvstore.client.transport.endpoints import Rotation, parse_endpoints
from kvstore.client.transport.tls import Tls
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses
from kvstore.extensions.mesh.agent.envoy.admin import Admin
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.extensions.mesh.agent.gateway.addresses import (
    parse_addresses,
    parse_range,
    port_names,
    reserve,
    url,
)
from kvstore.extensions.mesh.agent.gateway.bootstrap import bootstrap, labels_of
from kvstore.extensions.mesh.agent.gateway.certificate import Certificate, read_pair
from kvstore.extensions.mesh.agent.gateway.ports import (
    allocate_ports,
    free_port,
    main_port,
    resources,
)
from kvstore.extensions.mesh.gateway_hostnames import fixed_port_key, ports_in
from kvstore.extensions.mesh.manifests.parser import decode
from kvstore.extensions.mesh.resources.model import Kind
from kvstore.model.names import InstanceName, ServiceName, instance_key
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import on_loop
from tests.support.ports import free_ports

# ---- addresses ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("0.0.0.0:8080", ListenAddress("0.0.0.0", 8080)),
        (" HTTP://LocalHost:8080/ ", ListenAddress("127.0.0.1", 8080)),
        ("*:80", ListenAddress("0.0.0.0", 80)),
        (":80", ListenAddress("0.0.0.0", 80)),
        ("80", ListenAddress("0.0.0.0", 80)),
        ("[::1]:80", ListenAddress("::1", 80)),
    ],
)
def test_listen_address_formats(text: str, found: ListenAddress) -> None:
    assert parse_addresses([text], has_certificate=False) == (found,)


def test_certificate_enables_tls_unless_the_scheme_is_http() -> None:
    found = parse_addresses(["http://:8080", ":8443", "https://:9443"], has_certificate=True)
    assert [each.is_secure for each in found] == [False, True, True]
    assert port_names(found) == {"http": 8080, "https": 8443, "https-9443": 9443}
    assert [url(each, "a") for each in found[:2]] == ["http://a:8080/", "https://a:8443/"]
    assert url(ListenAddress("0.0.0.0", 443, is_secure=True), "a") == "https://a/"


@pytest.mark.parametrize(
    ("values", "has_certificate", "problem"),
    [
        ([], False, "at least one address is required"),
        (["invalid"], False, "invalid listen address 'invalid'"),
        (["ftp://:80"], False, "invalid listen address"),
        ([":70000"], False, "invalid port 70000"),
        (["https://:8443"], False, "https://:8443 requires a certificate"),
        (["http://:8080"], True, "--tls-cert is unused"),
        ([":8080", "8080"], False, "duplicate address"),
        (["http://127.0.0.1:1", "127.0.0.2:1"], True, "port 1 cannot serve both"),
        ([f":{port}" for port in range(1, 40)], False, "too many addresses: 39"),
    ],
)
def test_invalid_listen_addresses(values: list[str], has_certificate: bool, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        parse_addresses(values, has_certificate=has_certificate)


def test_address_in_use_is_rejected() -> None:
    addresses, others = ReservedAddresses(), ReservedAddresses()
    (port,) = free_ports(1)
    listen = [ListenAddress("127.0.0.1", port)]
    try:
        with (
            socket.create_server(("127.0.0.1", port)),
            pytest.raises(
                StartError, match=f"cannot bind 127.0.0.1:{port}: address already in use"
            ),
        ):
            reserve(addresses, listen)
        reserve(addresses, listen)
        with pytest.raises(StartError, match="address already in use"):
            reserve(others, listen)  # a second gateway, whose Envoy could share the port
        with pytest.raises(StartError, match="not an address of this host"):
            reserve(others, [ListenAddress("198.51.100.7", port)])
    finally:
        addresses.close()
        others.close()


# ---- the certificate ----------------------------------------------------------------------------


def test_invalid_certificate_files(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    one, two = authority.issue(hosts=["a"]), authority.issue(hosts=["b"])
    with pytest.raises(ConfigError, match="does not match certificate"):
        read_pair(str(one.cert), str(two.key))
    with pytest.raises(ConfigError, match="No such file or directory"):
        read_pair("/nowhere.pem", str(two.key))
    with pytest.raises(ConfigError, match="no PEM certificate found"):
        read_pair(str(one.key), str(one.key))


@pytest.mark.integration
def test_certificate_is_reloaded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = CertificateAuthority(tmp_path)
    one, two = authority.issue(hosts=["a"]), authority.issue(hosts=["b"])
    cert, key = tmp_path / "own.pem", tmp_path / "own.key"
    cert.write_bytes(one.cert.read_bytes())
    key.write_bytes(one.key.read_bytes())
    certificate = Certificate(str(cert), str(key), tmp_path)
    assert certificate.file.stat().st_mode & 0o777 == 0o600
    cert.write_bytes(two.cert.read_bytes())
    certificate.reload()
    assert one.cert.read_bytes() in certificate.file.read_bytes(), (
        "the new key has not been written yet"
    )
    assert not caplog.messages
    for _ in range(3):
        certificate.reload()
    (message,) = caplog.messages
    assert message.startswith("cannot use the new certificate files; keeping the previous ones: ")
    key.write_bytes(two.key.read_bytes())
    certificate.reload()
    assert two.cert.read_bytes() in certificate.file.read_bytes()
    assert two.key.read_bytes() in certificate.file.read_bytes()


def test_a_full_disk_only_delays_a_new_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    authority = CertificateAuthority(tmp_path)
    one, two = authority.issue(hosts=["a"]), authority.issue(hosts=["b"])
    pair = tmp_path / "own.pem"
    pair.write_bytes(one.cert.read_bytes() + one.key.read_bytes())
    certificate = Certificate(str(pair), str(pair), tmp_path)
    pair.write_bytes(two.cert.read_bytes() + two.key.read_bytes())
    with monkeypatch.context() as full:
        full.setattr(atomic_files, "create_new", Mock(side_effect=OSError("no space left")))
        certificate.reload()
    assert "yet: no space left" in caplog.text
    certificate.reload()
    assert two.cert.read_bytes() in certificate.file.read_bytes()


# ---- bootstrap ----------------------------------------------------------------------------------


def build_bootstrap(**edge: Any) -> Any:
    listen = (ListenAddress("0.0.0.0", 8080), ListenAddress("0.0.0.0", 8443, is_secure=True))
    settings = GatewayConfig(listen=listen, dns_zone="kv.local", **edge)
    config = ServiceConfig(
        service="gateway",
        id="gateway-1",
        ports=port_names(listen),
        zone="a",
        metadata=labels_of(settings),
    )
    return bootstrap(
        config,
        settings,
        members={"name": "discovery", "load_assignment": {"endpoints": [{}]}},
        admin="admin.sock",
        identity="/run/identity",
        authorities="/etc/ssl/certs/ca-certificates.crt",
        certificate="/run/pair.pem",
        credentials="/run/credentials.sock" if settings.credentials else "",
    )


def test_node_metadata() -> None:
    """The control plane can parse the node."""
    node_metadata = pytest.importorskip(
        "kvstore.extensions.mesh.envoy.node_metadata", reason="xds-protos is missing"
    )
    settings = {
        "trace_to": "http://127.0.0.1",
        "access_log": "stdout",
        "credentials": "/certificates",
    }
    node = build_bootstrap(is_open=True, allows_without_cluster=True, **settings)["node"]
    found = node_metadata.client_of_node(node["id"], node["metadata"], **node["locality"])
    assert (found.name, found.zone) == ("default/gateway/gateway-1", "a")
    assert found.caller.labels == {
        "app": "gateway",
        "istio": "ingressgateway",
        "open": "true",
        "credentials": "true",
    }
    assert found.tracing.cluster == "tracing"
    assert (found.access_log, found.credentials) == (node_metadata.STDOUT, "credentials")
    plain, secure = found.gateway.listen
    assert (plain.at.port, plain.certificate) == (8080, "")
    assert (secure.at.port, secure.certificate, secure.key) == (8443, *["/run/pair.pem"] * 2)
    assert (found.gateway.suffix, found.gateway.is_open) == ("lb.kv.local", True)
    assert found.gateway.allows_without_cluster


def test_node_reports_the_range_of_tcp_ports() -> None:
    node_metadata = pytest.importorskip(
        "kvstore.extensions.mesh.envoy.node_metadata", reason="xds-protos is missing"
    )
    node = build_bootstrap(tcp_ports=range(20000, 21000))["node"]
    found = node_metadata.client_of_node(node["id"], node["metadata"]).gateway
    assert found.tcp_ports == range(20000, 21000)


def test_resource_limits_and_trusted_hops() -> None:
    node_metadata = pytest.importorskip(
        "kvstore.extensions.mesh.envoy.node_metadata", reason="xds-protos is missing"
    )
    share = EnvoyConfig(threads=4, connections=7, memory_bytes=2**28)
    file = build_bootstrap(share=share, trusted_hops=2, takes_proxy_protocol=True, headers_kib=100)
    found = node_metadata.client_of_node(file["node"]["id"], file["node"]["metadata"]).gateway
    assert (found.trusted_hops, found.takes_proxy_protocol, found.headers_kib) == (2, True, 100)
    connections, heap = file["overload_manager"]["resource_monitors"]
    assert connections["typed_config"]["max_active_downstream_connections"] == 7
    assert heap["typed_config"]["max_heap_size_bytes"] == 2**28


def test_unreachable_member_is_ejected() -> None:
    members, _ = build_bootstrap()["static_resources"]["clusters"]
    assert members["name"] == "discovery"
    assert members["outlier_detection"]["consecutive_local_origin_failure"] == 1
    # A burst of requests must not bypass the API key check.
    (bounds,) = members["circuit_breakers"]["thresholds"]
    assert set(bounds) == {"max_pending_requests", "max_requests", "max_retries"}
    assert min(bounds.values()) >= 20_000


def order_of_members(endpoints: str, whose: str) -> list[int]:
    """Returns the members' ports in priority order."""
    connection: Any = SimpleNamespace(
        rotation=Rotation(parse_endpoints(endpoints)),
        login=Login(),
        tls=Tls(),
        options={"grpc.keepalive_time_ms": 10_000, "grpc.keepalive_timeout_ms": 5_000},
    )
    addresses = Members(connection, Path()).cluster(whose)["load_assignment"]["endpoints"]
    assert [each["priority"] for each in addresses] == list(range(len(addresses)))
    members = [
        member["endpoint"]["address"] for each in addresses for member in each["lb_endpoints"]
    ]
    return [each["socket_address"]["port_value"] for each in members]


def test_each_gateway_prefers_one_member() -> None:
    away = "198.51.100.1:1,198.51.100.2:2,198.51.100.3:3"
    orders = {whose: order_of_members(away, whose) for whose in map(str, range(60))}
    assert orders["7"] == order_of_members("198.51.100.3:3,198.51.100.1:1,198.51.100.2:2", "7")
    assert {tuple(each) for each in orders.values()} == set(permutations((1, 2, 3)))
    assert all(order_of_members(f"{away},127.0.0.1:4", whose)[0] == 4 for whose in "abc")


@on_loop
async def test_unix_socket_listener_does_not_hide_other_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = [{"socket_address": {"address": "::1", "port_value": 80}}, {"pipe": {"path": "/a"}}]
    body = {"listener_statuses": [{"local_address": each} for each in addresses]}
    monkeypatch.setattr(
        "kvstore.extensions.mesh.agent.envoy.admin._request", lambda *_: json.dumps(body)
    )
    assert await Admin(Path("admin.sock")).listening() == {"[::1]:80"}


# ---- ports of services without HTTP -------------------------------------------------------------


@pytest.mark.parametrize(
    ("instance", "port"),
    [
        ({"ports": {"tcp": 6379, "http": 80}}, 6379),
        ({"ports": {"redis": 16_379}, "metadata": {"usual-ports": "redis=6379"}}, 6379),
        ({"ports": {"http": 80, "tcp": 6379}}, 0),
        ({"ports": {"main": 8080}}, 0),
        ({"ports": {}}, 0),
        ({}, 0),
        ([], 0),
    ],
)
def test_only_non_http_services_need_a_port(instance: Any, port: int) -> None:
    assert main_port(json.dumps(instance).encode()) == port


def test_ports_are_stable_and_unique() -> None:
    ports = range(20_000, 20_003)
    first = free_port(ports, "default/redis")
    assert first == free_port(ports, "default/redis")
    taken = {first}
    while found := free_port(ports, "default/redis", taken):
        taken.add(found)
    assert taken == set(ports)
    assert not free_port(range(0), "default/redis")
    assert (parse_range("20000 - 20999")[-1], len(parse_range(""))) == (20_999, 0)
    for text in ("20000", "2-1", "0-5"):
        with pytest.raises(ConfigError):
            parse_range(text)


class Registrations:
    """A fake cluster that emits the given registrations and then denies permission."""

    def __init__(self, *instances: tuple[str, dict[str, int]]) -> None:
        self._events = [
            SimpleNamespace(
                is_delete=False,
                kv=SimpleNamespace(
                    key=instance_key(InstanceName("default", service, "1")),
                    value=json.dumps({"ports": ports}).encode(),
                ),
            )
            for service, ports in instances
        ]
        self.written: list[Any] = []

    async def range(self, *_: Any, **__: Any) -> Any:
        return SimpleNamespace(header=SimpleNamespace(revision=1), kvs=[])

    get_prefix = range

    @asynccontextmanager
    async def watch(self, *_: Any, **__: Any) -> AsyncIterator[Any]:
        async def responses() -> AsyncIterator[Any]:
            yield SimpleNamespace(events=self._events)
            raise PermissionDeniedError("no more")

        yield responses()

    def txn(self) -> Any:
        made = MagicMock()
        made.when.return_value.then = self._then
        return made

    def _then(self, *puts: Any) -> Any:
        self.written += [each.message.request_put.key for each in puts]
        return SimpleNamespace(commit=AsyncMock(return_value=SimpleNamespace(succeeded=True)))


@on_loop
async def test_service_gets_a_port_once_it_declares_a_non_http_protocol() -> None:
    """The first registration has an unnamed port."""
    port = 6379
    client: Any = Registrations(("redis", {"main": port}), *[("redis", {"redis": port})] * 2)
    await allocate_ports(client, range(20_000, 20_010), ServiceName("default", "gateway"))
    assert client.written == [
        b"/kvstore/mesh/gateway/default/lb-redis",
        b"/kvstore/mesh/virtualservice/default/lb-redis",
    ]


def test_port_resources_are_valid() -> None:
    redis = ServiceName("shop", "redis")
    written = dict(resources(redis, 6379, 20_017))
    gateway, routes = (decode(key, value) for key, value in written.items())
    assert (gateway.kind, routes.kind) == (Kind.GATEWAY, Kind.VIRTUAL_SERVICE)
    assert list(ports_in(written[fixed_port_key(redis)])) == [20_017]
    assert routes.spec.tcp[0].route[0].destination.host.service == redis
    assert list(ports_in(b"[1]")) == []
