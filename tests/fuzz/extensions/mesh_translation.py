"""Fuzz targets for xDS translation, with arbitrary mesh resources and node metadata.

An accepted mesh resource must never make translation fail, because that would affect all other
resources.
"""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path

from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.names import ValidationError
from tests.fuzz.extensions.mesh import WORDS
from tests.fuzz.registry import RejectedError, Target, stateless

__all__ = ("TARGETS",)

_FIELDS = Path(__file__).parents[2] / "compat" / "every_field.yaml"


def _feed_resources(data: bytes) -> None:
    """Generates all xDS resources that a sidecar, a gateway and a proxyless gRPC client can
    request."""
    from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
    from kvstore.extensions.mesh.envoy.resources import ResourceType
    from kvstore.extensions.mesh.envoy.translation import Translation
    from tests.support.mesh.samples import SHOP, proxyless_client, sidecar

    found = read(data, "f", Scope("shop"))
    if found.errors or not found.resources:
        raise RejectedError("invalid")
    policies = Policies(found.resources)
    translation = Translation(policies, SHOP)
    hosts = {
        *(host for each in policies.virtual_services for host in each.spec.hosts),
        *(each.spec.host for each in policies.destination_rules),
        *(host for each in policies.service_entries for host in each.spec.hosts),
    }
    names = sorted(host.name for host in hosts if not host.is_pattern)[:8]
    client = sidecar(
        calls={name: f"127.0.0.{at}:8080" for at, name in enumerate(names, 1)},
        proxy="127.0.0.1:15001",
        inbound={"8080": {"listen": "10.0.0.1:8080", "to": "127.0.0.1:8080"}},
    )
    gateway = client_of_node("shop/gateway/1", {"kvstore": {"gateway": _GATEWAY}})
    for each in (client, gateway):
        ahead = list(translation.own(each))
        done = set()
        while ahead:
            kind, name = ahead.pop()
            if (kind, name) not in done:
                done.add((kind, name))
                ahead += translation.build(kind, name, each).refers_to
    for name in names:
        translation.build(ResourceType.LISTENER, name, proxyless_client())


def _feed_node(data: bytes) -> None:
    """Requests a resource name as every type, for a client with the given node metadata."""
    from kvstore.extensions.mesh.envoy.node_metadata import Dialect, client_of_node
    from kvstore.extensions.mesh.envoy.resources import ResourceType
    from kvstore.extensions.mesh.envoy.translation import Translation
    from tests.support.mesh.samples import SHOP

    name, _, node = data.partition(b"\n")
    try:
        metadata = json.loads(node)
        json.dumps(metadata, ensure_ascii=False).encode()  # protobuf has no unpaired surrogates
    except ValueError, RecursionError:
        raise RejectedError("no JSON") from None
    if not isinstance(metadata, dict):
        raise RejectedError("no object")
    text = name.decode(errors="replace")
    translation = Translation(Policies([]), SHOP)
    for dialect in Dialect:
        client = client_of_node(text, {"kvstore": metadata}, dialect=dialect)
        requested = [text, *(each.name for each in translation.own(client))]
        for kind in ResourceType:
            for each in requested[:8]:
                translation.build(kind, each, translation.sharing(kind, each, client))


_GATEWAY = {
    "listen": [
        {"at": "0.0.0.0:8080"},
        {"at": "[::]:8443", "certificate": "/cert.pem", "key": "/key.pem"},
    ],
    "zone": "kvstore.local",
    "open": False,
    "without_cluster": "refuse",
}
_NODE = {
    "version": "v1",
    "tags": ["a"],
    "metadata": {"a": "b"},
    "identity": "/id",
    "calls": {"payment": "127.1.2.3:8080", "database": "127.1.2.3:5432"},
    "proxy": "127.0.0.1:15001",
    "inbound": {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080", "name": "grpc"}},
    "tracing": {"format": "otlp", "cluster": "tracing", "sample": 1},
    "gateway": _GATEWAY,
}
_NAMES = (
    *("payment", "payment.shop:80", "outbound|8080||payment.shop.svc.cluster.local", "proxy"),
    *("outbound|8080|payment.shop.svc.cluster.local", "inbound|8080", "inbound|8080||"),
    *("edge|8080", "edge|8443", "grpc|80||payment.shop.svc.cluster.local"),
    *("shop/order/1", "keys|443|https|a.b", "inbound|10.0.0.1:8080", "passthrough"),
)
_IS_INSTALLED = find_spec("envoy") is not None and find_spec("envoy.config") is not None

TARGETS = (
    (
        Target(
            "mesh resource translation",
            stateless(_feed_resources),
            (RejectedError,),
            lambda: [each.encode() for each in _FIELDS.read_text().split("---\n")],
            WORDS,
            time_s=5.0,
            memory_mib=64,
            cost=60,
        ),
        Target(
            "xDS node metadata",
            stateless(_feed_node),
            (RejectedError, ValidationError),
            lambda: [f"{name}\n{json.dumps(_NODE)}".encode() for name in _NAMES],
            (b"|", b":", b"/", b"*", b"[::1]", b"99999", b"\xff", b'"\\ud800"', b"null", b"1e999"),
            cost=10,
        ),
    )
    if _IS_INSTALLED
    else ()
)
