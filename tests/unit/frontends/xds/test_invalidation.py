"""Resources that a configuration change does not invalidate are the same as if rebuilt."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.frontends.xds.cache import CacheEntry, ResourceCache
from kvstore.frontends.xds.invalidation import scope_of_change
from kvstore.mesh.envoy.node_metadata import Dialect, XdsClient, client_of_node
from kvstore.mesh.envoy.resources import Reference, ResourceType
from kvstore.mesh.envoy.translation import Translation
from kvstore.mesh.manifest_parser import read
from kvstore.mesh.model import AnyDocument
from kvstore.mesh.names import Scope
from kvstore.mesh.policies import Policies
from tests.golden.test_mesh import CLIENTS, FILES, SEPARATOR
from tests.support.gateways import gateway_metadata
from tests.support.sample_mesh import SHOP, proxyless_client, sidecar

CALLERS = {
    **CLIENTS,
    "by proxy": sidecar("order", proxy="127.0.0.1:15001"),
    "gRPC": proxyless_client(),
    "gateway": client_of_node("shop/web/1", {"kvstore": gateway_metadata("0.0.0.0:8080")}),
}
TARGETS = [
    Reference(ResourceType.LISTENER, name) for name in ("payment", "payment:8080", "cart.shop")
]


def documents(path: Path) -> Sequence[AnyDocument]:
    return read(path.read_text().partition(SEPARATOR)[0], path.name, Scope("shop")).documents


def changes() -> Iterator[tuple[Sequence[AnyDocument], Sequence[AnyDocument]]]:
    """Yields (before, after) configurations with one resource removed, one added, or all
    replaced."""
    found = [documents(path) for path in FILES]
    for number, those in enumerate(found):
        yield those, found[number - 1]
        for each in those:
            rest = [other for other in those if other is not each]
            yield those, rest
            yield rest, those


class NullSubscriber:
    def on_update(self, item: object) -> None:
        pass


def finish(cache: ResourceCache) -> None:
    while not cache.is_idle:
        cache.work()


def everything(
    translation: Translation, client: XdsClient
) -> tuple[ResourceCache, list[CacheEntry]]:
    """Builds every resource that a client needs."""
    cache, holder = ResourceCache(), NullSubscriber()
    cache.reset_builder(translation, SHOP)
    ahead = [*translation.own(client), *(TARGETS if client.dialect is Dialect.GRPC else ())]
    items: dict[Reference, CacheEntry] = {}
    while ahead:
        of = ahead.pop()
        if of not in items:
            items[of] = cache.subscribe(of, cache.shared(of, client), holder)
            finish(cache)
            ahead += items[of].refers_to
    return cache, list(items.values())


@pytest.mark.parametrize("name", CALLERS)
def test_retained_resources_equal_a_fresh_build(name: str) -> None:
    client = CALLERS[name]
    stayed = 0
    for before, after in changes():
        old, new = Policies(before), Policies(after)
        touched = scope_of_change(old, new)
        if touched is None:
            continue
        cache, items = everything(Translation(old, SHOP), client)
        made = cache.build_count
        translation = Translation(new, SHOP)
        access = touched.access
        stale = cache.config_dependents(touched.routes, touched.rules, access=access)
        cache.update_builder(translation, stale)
        finish(cache)
        stayed += len(items) - (cache.build_count - made)
        regrouped = cache.config_dependents(touched.regrouped, touched.regrouped)
        for item in items:
            kind, of = item.reference
            fresh = translation.build(kind, of, item.client)
            assert (item.result.resource, item.refers_to) == (fresh.resource, fresh.refers_to)
            assert item in regrouped or translation.sharing(kind, of, client) == item.client
    assert stayed or name == "gateway"
