"""Resources that a configuration change does not invalidate are the same as if rebuilt."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.doors.xds.cache import Item, ResourceCache
from kvstore.doors.xds.touching import touched_by
from kvstore.mesh.envoy.askers import Asker, Dialect, asker_of_node
from kvstore.mesh.envoy.resources import Reference, ResourceType
from kvstore.mesh.envoy.translation import Translation
from kvstore.mesh.model import AnyDocument
from kvstore.mesh.names import Scope
from kvstore.mesh.policies import Policies
from kvstore.mesh.reading import read
from tests.golden.test_mesh import ASKERS, FILES, TOLD
from tests.support.gateways import told
from tests.support.sample_mesh import SHOP, grpc_program, sidecar

CALLERS = {
    **ASKERS,
    "by proxy": sidecar("order", proxy="127.0.0.1:15001"),
    "gRPC": grpc_program(),
    "gateway": asker_of_node("shop/web/1", {"kvstore": told("0.0.0.0:8080")}),
}
TARGETS = [
    Reference(ResourceType.LISTENER, name) for name in ("payment", "payment:8080", "cart.shop")
]


def documents(path: Path) -> Sequence[AnyDocument]:
    return read(path.read_text().partition(TOLD)[0], path.name, Scope("shop")).documents


def editions() -> Iterator[tuple[Sequence[AnyDocument], Sequence[AnyDocument]]]:
    """Yields (before, after) configurations with one resource removed, one added, or all
    replaced."""
    found = [documents(path) for path in FILES]
    for number, those in enumerate(found):
        yield those, found[number - 1]
        for each in those:
            rest = [other for other in those if other is not each]
            yield those, rest
            yield rest, those


class Nobody:
    def told(self, item: object) -> None:
        pass


def finish(cache: ResourceCache) -> None:
    while not cache.is_idle:
        cache.work()


def everything(translation: Translation, asker: Asker) -> tuple[ResourceCache, list[Item]]:
    """Builds every resource that a client needs."""
    cache, holder = ResourceCache(), Nobody()
    cache.follow(translation, SHOP)
    ahead = [*translation.own(asker), *(TARGETS if asker.dialect is Dialect.GRPC else ())]
    items: dict[Reference, Item] = {}
    while ahead:
        of = ahead.pop()
        if of not in items:
            items[of] = cache.hold(of, cache.shared(of, asker), holder)
            finish(cache)
            ahead += items[of].refers_to
    return cache, list(items.values())


@pytest.mark.parametrize("name", CALLERS)
def test_retained_resources_equal_a_fresh_build(name: str) -> None:
    asker = CALLERS[name]
    stayed = 0
    for before, after in editions():
        old, new = Policies(before), Policies(after)
        touched = touched_by(old, new)
        if touched is None:
            continue
        cache, items = everything(Translation(old, SHOP), asker)
        made = cache.made
        translation = Translation(new, SHOP)
        access = touched.access
        stale = cache.about_documents(touched.routes, touched.rules, access=access)
        cache.go_on(translation, stale)
        finish(cache)
        stayed += len(items) - (cache.made - made)
        regrouped = cache.about_documents(touched.regrouped, touched.regrouped)
        for item in items:
            kind, of = item.of
            fresh = translation.answer(kind, of, item.asker)
            assert (item.answer.resource, item.refers_to) == (fresh.resource, fresh.refers_to)
            assert item in regrouped or translation.sharing(kind, of, asker) == item.asker
    assert stayed or name == "gateway"
