"""Tests that Envoy and proxyless gRPC clients accept the translation of every supported field.

One invalid field makes a client NACK the whole xDS resource, so no field may cause a NACK.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

import grpc
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import SCHEMA, read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource, Kind
from kvstore.extensions.mesh.schema.fields import ListOf, MapOf, Message
from tests.support.certificates import CertificateAuthority
from tests.support.mesh import gateways
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.grpc_apps import ProxylessClient
from tests.support.mesh.samples import SHOP, instance, services
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.compat]

HOSTS = (
    *("requests", "external", "secretive", "careless", "static.example.com", "chosen.example.com"),
    *("named.example.com", "file.example.com", "streams.example.com", "kubernetes", "payment"),
    "machines.example.com",
)


@pytest.fixture(scope="module")
def documents(tmp_path_factory: pytest.TempPathFactory) -> list[AnyResource]:
    folder = tmp_path_factory.mktemp("certificates")
    authority = CertificateAuthority(folder)
    issued = authority.issue()
    for name, file in (("ca", authority.file), ("cert", issued.cert), ("key", issued.key)):
        (folder / f"{name}.pem").write_bytes(file.read_bytes())
    (folder / "crl.pem").write_bytes(authority.revoke())
    text = (Path(__file__).parents[1] / "every_field.yaml").read_text()
    ports = dict(zip(("EDGE_PORT", "EDGE_TCP"), free_ports(2), strict=True))
    for word, value in {"FOLDER": folder, **ports}.items():
        text = text.replace(word, str(value))
    return parse_resources(text)


@pytest.fixture(scope="module")
def gateway_api_resources() -> list[AnyResource]:
    text = (Path(__file__).parents[1] / "every_gateway_api_field.yaml").read_text()
    for word, port in zip(("EDGE_TLS", "EDGE_TCP"), free_ports(2), strict=True):
        text = text.replace(word, str(port))
    return parse_resources(text)


def parse_resources(text: str) -> list[AnyResource]:
    found = read(text, "every_field.yaml", Scope("shop"))
    assert not found.errors, "\n".join(map(str, found.errors))
    return list(found.resources)


def fields(message: Message, before: str = "") -> Iterator[str]:
    """Yields the path of each supported field, except deprecated names and duplicated subtrees."""
    for field in message.fields:
        path, inner = before + field.name, field.type
        while isinstance(inner, ListOf | MapOf):
            inner = inner.of
        repeated = "trafficPolicy.portLevelSettings." in path or "subsets.trafficPolicy." in path
        is_selector = field.into == "selector" and field.name.startswith("target")
        if field.unsupported or field.ignored or field.replaced_by or repeated or is_selector:
            continue
        if isinstance(inner, Message) and inner.fields:
            yield from fields(inner, f"{path}.")
        else:
            yield path


def written(value: Any, path: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from written(each, f"{path}.{name}" if path else name)
    elif isinstance(value, list):
        for each in value:
            yield from written(each, path)
    yield path


@pytest.mark.parametrize("kind", Kind)
def test_every_field_is_covered(
    documents: list[AnyResource], gateway_api_resources: list[AnyResource], kind: Kind
) -> None:
    """Some paths contain user-defined names, such as `headers.x-user.exact`."""
    covered = {
        path
        for each in (*documents, *gateway_api_resources)
        if each.kind is kind
        for path in written(each.written.get("spec", each.written))
    }
    ends = {(path.split(".")[0], path.rpartition(".")[2]) for path in covered}
    missing = [
        path
        for path in fields(SCHEMA[kind])
        if path not in covered and (path.split(".")[0], path.rpartition(".")[2]) not in ends
    ]
    assert missing == []


def test_sidecar_accepts_every_field(documents: list[AnyResource], tmp_path: Path) -> None:
    port, proxy, *inbound = free_ports(5)
    discovery = XdsServer(Translation(Policies(documents), SHOP))
    node_metadata = {
        "calls": {name: f"127.3.0.{at}:{port}" for at, name in enumerate(HOSTS, 1)},
        "proxy": f"127.0.0.1:{proxy}",
        "identity": str(identity(tmp_path, "order")),
        "tracing": {"format": "otlp", "cluster": "tracing", "sample": 0.5},
        "inbound": {
            str(service_port): {"listen": f"127.0.0.1:{at}", "to": "127.0.0.1:9", "name": name}
            for service_port, at, name in zip(
                (8080, 9090, 9091), inbound, ("http", "tcp", "https"), strict=True
            )
        },
    }
    try:
        sidecar = Envoy(tmp_path, discovery, node_metadata)
        try:
            assert discovery.nacks == []
            assert "deprecated" not in sidecar.log
            assert sidecar.admin_get("listeners").count("\n") == len(HOSTS) + 4
        finally:
            sidecar.stop()
    finally:
        discovery.stop()


def test_gateway_accepts_every_field(documents: list[AnyResource], tmp_path: Path) -> None:
    """Mesh-internal routes also apply to the gateway host names of their services."""
    plain, secure = free_ports(2)
    own = CertificateAuthority(tmp_path).issue()
    files = {"certificate": str(own.cert), "key": str(own.key)}
    inside = services(*(instance(name, 1, "eu/a") for name in HOSTS if "." not in name))
    discovery = XdsServer(Translation(Policies(documents), {**inside, **SHOP}))
    node_metadata = gateways.gateway_metadata(
        f"127.0.0.1:{plain}", {"at": f"127.0.0.1:{secure}", **files}
    )
    node_metadata["identity"] = str(identity(tmp_path, "gateway"))
    try:
        gateway = Envoy(tmp_path, discovery, node_metadata, "shop/gateway/1")
        try:
            assert discovery.nacks == []
            assert "deprecated" not in gateway.log
            assert gateway.admin_get("listeners").count("\n") == 4
            chains = json.loads(gateway.admin_get("config_dump?resource=dynamic_listeners"))[
                "configs"
            ]
            names = [name for each in chains for name in _server_names(each)]
            assert sorted(names) == [f"{letter}.b.c" for letter in "abcdef"]
        finally:
            gateway.stop()
    finally:
        discovery.stop()


def _server_names(listener: Any) -> Iterator[str]:
    for chain in listener["active_state"]["listener"].get("filter_chains", []):
        yield from chain["filter_chain_match"]["server_names"]


def test_grpc_client_accepts_every_field(documents: list[AnyResource]) -> None:
    discovery = XdsServer(Translation(Policies(documents), SHOP))
    caller = ProxylessClient(discovery.port)
    try:
        for name in HOSTS:
            caller.call(f"{name}:8080", timeout_s=0.1)
        assert discovery.nacks == []
    finally:
        caller.stop()
        discovery.stop()


def serve_no_secrets(server: grpc.Server) -> None:
    """Reports every secret as missing, as an agent does. Otherwise Envoy waits 30 s for them."""

    def respond(requests: Any, _context: Any) -> Iterator[DeltaDiscoveryResponse]:
        for each in requests:
            if names := each.resource_names_subscribe:
                yield DeltaDiscoveryResponse(type_url=each.type_url, removed_resources=names)

    handler = grpc.stream_stream_rpc_method_handler(
        respond, DeltaDiscoveryRequest.FromString, DeltaDiscoveryResponse.SerializeToString
    )
    service = "envoy.service.secret.v3.SecretDiscoveryService"
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(service, {"DeltaSecrets": handler})]
    )


def test_every_gateway_api_field_is_accepted(
    gateway_api_resources: list[AnyResource], tmp_path: Path
) -> None:
    translation = Translation(Policies(gateway_api_resources), SHOP)
    discovery = XdsServer(translation, serve_no_secrets)
    plain, *listen = free_ports(4)
    calls = dict(zip(("requests", "calls", "database"), listen, strict=True))
    node_metadata = {
        "a": {"calls": {name: f"127.0.0.1:{port}" for name, port in calls.items()}},
        "b": gateways.gateway_metadata(f"127.0.0.1:{plain}") | {"credentials": "discovery"},
    }
    programs: list[Any] = []
    try:
        for name, node in node_metadata.items():
            (tmp_path / name).mkdir()
            service = "order" if name == "a" else "gateway"
            programs.append(Envoy(tmp_path / name, discovery, node, f"shop/{service}/1"))
            assert "deprecated" not in programs[-1].log
        assert programs[0].admin_get("listeners").count("\n") == len(calls)
        assert programs[1].admin_get("listeners").count("\n") == 4
        programs.append(ProxylessClient(discovery.port))
        for name in calls:
            programs[-1].call(f"{name}:8080", timeout_s=0.1)
        assert discovery.nacks == []
    finally:
        for each in programs:
            each.stop()
        discovery.stop()
