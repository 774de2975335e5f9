"""Fuzz targets for xDS translation, with arbitrary mesh resources and node metadata.

An accepted mesh resource must never make translation fail, because that would affect all other
resources.
"""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path

from kvstore.mesh.names import Scope
from kvstore.mesh.policies import Policies
from kvstore.mesh.reading import read
from kvstore.model.names import Invalid
from tests.fuzz.mesh import WORDS
from tests.fuzz.registry import Refused, Target, plain

__all__ = ("TARGETS",)

_FIELDS = Path(__file__).parents[1] / "compat" / "every_field.yaml"


def _feed_documents(data: bytes) -> None:
    """Generates all xDS resources that a sidecar, a gateway and a proxyless gRPC client can
    request."""
    from kvstore.mesh.envoy.askers import asker_of_node
    from kvstore.mesh.envoy.resources import ResourceType
    from kvstore.mesh.envoy.translation import Translation
    from tests.support.sample_mesh import SHOP, grpc_program, sidecar

    found = read(data, "f", Scope("shop"))
    if found.mistakes or not found.documents:
        raise Refused("invalid")
    policies = Policies(found.documents)
    translation = Translation(policies, SHOP)
    hosts = {
        *(host for each in policies.virtual_services for host in each.spec.hosts),
        *(each.spec.host for each in policies.destination_rules),
        *(host for each in policies.service_entries for host in each.spec.hosts),
    }
    names = sorted(host.name for host in hosts if not host.is_pattern)[:8]
    asker = sidecar(
        calls={name: f"127.0.0.{at}:8080" for at, name in enumerate(names, 1)},
        proxy="127.0.0.1:15001",
        inbound={"8080": {"listen": "10.0.0.1:8080", "to": "127.0.0.1:8080"}},
    )
    gateway = asker_of_node("shop/gateway/1", {"kvstore": {"gateway": _GATEWAY}})
    for each in (asker, gateway):
        ahead = list(translation.own(each))
        done = set()
        while ahead:
            kind, name = ahead.pop()
            if (kind, name) not in done:
                done.add((kind, name))
                ahead += translation.answer(kind, name, each).refers_to
    for name in names:
        translation.answer(ResourceType.LISTENER, name, grpc_program())


def _feed_asker(data: bytes) -> None:
    """Requests a resource name as every type, for a client with the given node metadata."""
    from kvstore.mesh.envoy.askers import Dialect, asker_of_node
    from kvstore.mesh.envoy.resources import ResourceType
    from kvstore.mesh.envoy.translation import Translation
    from tests.support.sample_mesh import SHOP

    name, _, node = data.partition(b"\n")
    try:
        told = json.loads(node)
    except (ValueError, RecursionError):
        raise Refused("no JSON") from None
    if not isinstance(told, dict):
        raise Refused("no object")
    text = name.decode(errors="replace")
    translation = Translation(Policies([]), SHOP)
    for dialect in Dialect:
        asker = asker_of_node(text, {"kvstore": told}, dialect=dialect)
        wanted = [text, *(each.name for each in translation.own(asker))]
        for kind in ResourceType:
            for each in wanted[:8]:
                translation.answer(kind, each, translation.sharing(kind, each, asker))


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
            plain(_feed_documents),
            (Refused,),
            lambda: [each.encode() for each in _FIELDS.read_text().split("---\n")],
            WORDS,
            time_s=5.0,
            memory_mib=64,
            cost=60,
        ),
        Target(
            "xDS node metadata",
            plain(_feed_asker),
            (Refused, Invalid),
            lambda: [f"{name}\n{json.dumps(_NODE)}".encode() for name in _NAMES],
            (b"|", b":", b"/", b"*", b"[::1]", b"99999", b"\xff", b'"\\ud800"', b"null", b"1e999"),
            cost=10,
        ),
    )
    if _IS_INSTALLED
    else ()
)
