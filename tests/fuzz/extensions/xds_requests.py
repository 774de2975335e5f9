"""Fuzz targets for xDS requests from proxies and proxyless gRPC clients."""

from __future__ import annotations

from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

from kvstore.errors import EtcdError
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.policy.policies import Policies
from tests.fuzz.registry import Feed, RejectedError, Target, stateless
from tests.support.mesh.samples import SHOP

__all__ = ("TARGETS",)

_NAMES = ("payment", "outbound|8080||payment.shop.svc.cluster.local", "*", "proxy")
_KINDS = [str(kind) for kind in ResourceType]


def _feed(sotw: bool) -> Feed:
    """Returns a feed that sends length-prefixed requests on one stream and reads all responses."""

    def feed(data: bytes) -> None:
        from kvstore.extensions.mesh.envoy.translation import Translation
        from kvstore.extensions.mesh.xds.cache import ResourceCache
        from kvstore.extensions.mesh.xds.stream import XdsStream

        translation = Translation(Policies(()), SHOP)
        cache = ResourceCache()
        cache.reset_builder(translation, SHOP)
        nothing = lambda *_: None  # noqa: E731
        member: Any = SimpleNamespace(
            cache=cache, revision=1, name="n1", own=translation.own, schedule=nothing,
            acknowledged=nothing, disconnected=nothing,
        )  # fmt: skip
        permits: Any = SimpleNamespace(permit=lambda *_: True, unrestricted=False, reader=None)
        outlet: Any = SimpleNamespace(wake=nothing, offer=nothing, peer="")
        stream = XdsStream(member, permits, outlet, 0, sotw=sotw)
        while data:
            size = int.from_bytes(data[:2])
            stream.received(data[2 : 2 + size])
            data = data[2 + size :]
            while not cache.is_idle:
                cache.work()
            stream.take(64, 1 << 20)
        if stream.client is None:
            raise RejectedError("no response")
        stream.close()
        while not cache.is_idle:
            cache.work()
        assert len(cache) == 0

    return feed


def _seeds(sotw: bool) -> list[bytes]:
    from envoy.service.discovery.v3 import discovery_pb2 as ads

    kind = ads.DiscoveryRequest if sotw else ads.DeltaDiscoveryRequest
    names = "resource_names" if sotw else "resource_names_subscribe"
    node = {"id": "shop/order/1", "user_agent_name": "envoy"}
    requests = [
        kind(type_url=_KINDS[0], node=node),
        kind(type_url=_KINDS[1], **{names: _NAMES}),
        kind(type_url=_KINDS[0], response_nonce="1"),
        kind(type_url=_KINDS[1], response_nonce="2", error_detail={"message": "payment: no"}),
        kind(type_url=_KINDS[2]),
        kind(type_url=_KINDS[3], **{names: _NAMES}),
        kind(type_url=_KINDS[0], **{names: _NAMES[:1]}),
    ]
    if not sotw:
        requests.append(kind(type_url=_KINDS[0], resource_names_unsubscribe=_NAMES))
        requests.append(kind(type_url=_KINDS[0], initial_resource_versions={"payment": "1"}))
    bodies = [each.SerializeToString() for each in requests]
    framed = [len(each).to_bytes(2) + each for each in bodies]
    return [b"".join(framed[:count]) for count in range(1, len(framed) + 1)]


_IS_INSTALLED = find_spec("envoy") is not None and find_spec("envoy.config") is not None

TARGETS = tuple(
    Target(
        f"xDS requests, {'sotw' if sotw else 'delta'}",
        stateless(_feed(sotw)),
        (EtcdError, RejectedError),
        lambda sotw=sotw: _seeds(sotw),  # type: ignore[misc]
        tuple(map(str.encode, (*_NAMES, *_KINDS))),
        cost=20,
    )
    for sotw in (False, True)
    if _IS_INSTALLED
)
