"""Equivalent clients share cached resources, which are rebuilt only when they may have changed."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from typing import Any

from kvstore.doors.xds.cache import Item, ResourceCache
from kvstore.mesh.envoy.askers import Asker
from kvstore.mesh.envoy.resources import (
    Answer,
    Basis,
    Reference,
    ResourceType,
    resource,
)
from kvstore.model.names import ServiceName

PAYMENT = ServiceName("shop", "payment")
CART = ServiceName("shop", "cart")
CLUSTER = Reference(ResourceType.CLUSTER, "payment")
ENDPOINTS = Reference(ResourceType.ENDPOINTS, "payment")
LISTENER = Reference(ResourceType.LISTENER, "payment")


class Maker:
    """Builds resources that contain `content` and depend on `basis`."""

    def __init__(self) -> None:
        self.content = "1"
        self.basis = Basis(frozenset((PAYMENT,)))
        self.made: list[tuple[str, str]] = []
        self.fails = False
        self.pauses = 0

    def answer(self, kind: ResourceType, name: str, asker: Asker) -> Answer:
        if self.fails:
            raise RuntimeError("build failed")
        self.made.append((kind.rpartition(".")[2], asker.id))
        refers_to = (ENDPOINTS,) if kind is ResourceType.CLUSTER else ()
        return Answer(resource(kind, name, self.content.encode()), self.basis, refers_to)

    def steps(self, kind: ResourceType, name: str, asker: Asker) -> Generator[None, None, Answer]:
        for _ in range(self.pauses if kind is not ResourceType.ENDPOINTS else 0):
            yield
        return self.answer(kind, name, asker)

    def sharing(self, kind: ResourceType, name: str, asker: Asker) -> Asker:
        return asker if kind is ResourceType.LISTENER else replace(asker, id="")


class Holder:
    def __init__(self, cache: ResourceCache, id_: str) -> None:
        self.cache = cache
        self.asker = Asker(id=id_)
        self.heard: list[str] = []

    def hold(self, of: Reference) -> Item:
        return self.cache.hold(of, self.cache.shared(of, self.asker), self)

    def told(self, item: Item) -> None:
        kind = item.of.type.rpartition(".")[2]
        self.heard.append(f"{kind} {item.answer.resource.body.decode()}")  # type: ignore[union-attr]


def cache_of(maker: Maker, *services: ServiceName) -> ResourceCache:
    cache = ResourceCache()
    cache.follow(maker, services)
    return cache


def work(cache: ResourceCache) -> None:
    while not cache.is_idle:
        cache.work()


def changed(cache: ResourceCache, *names: ServiceName, outlines: Any = ()) -> None:
    cache.services_changed(names, outlines)
    work(cache)


def test_equivalent_clients_share_one_build() -> None:
    maker = Maker()
    cache = cache_of(maker, PAYMENT)
    one, two = Holder(cache, "1"), Holder(cache, "2")
    items = [each.hold(of) for each in (one, two) for of in (ENDPOINTS, LISTENER)]
    work(cache)
    assert sorted(maker.made) == [
        ("ClusterLoadAssignment", ""), ("Listener", "1"), ("Listener", "2")
    ]  # fmt: skip
    assert items[0] is items[2]
    assert one.heard == two.heard == ["ClusterLoadAssignment 1", "Listener 1"]
    for item in items[:2]:
        cache.release(item, one)
    assert len(cache) == 2
    for item in items[2:]:
        cache.release(item, two)
    assert len(cache) == 0
    maker.made.clear()
    changed(cache, PAYMENT, outlines=(PAYMENT,))
    assert maker.made == []


def test_unaffected_resources_are_not_rebuilt() -> None:
    maker = Maker()
    cache = cache_of(maker, PAYMENT)
    holder = Holder(cache, "1")
    for of in (CLUSTER, ENDPOINTS, LISTENER):
        holder.hold(of)
    work(cache)
    maker.made.clear()
    changed(cache, CART, outlines=(CART,))
    assert maker.made == []
    changed(cache, PAYMENT)
    assert maker.made == [("ClusterLoadAssignment", "")]
    maker.made.clear()
    changed(cache, PAYMENT, outlines=(PAYMENT,))
    assert len(maker.made) == 3
    # Subscribers are not notified of an unchanged resource.
    assert len(holder.heard) == 3


def test_changed_endpoints_are_built_first() -> None:
    maker = Maker()
    cache = cache_of(maker, PAYMENT)
    holder = Holder(cache, "1")
    for of in (CLUSTER, LISTENER, ENDPOINTS):
        holder.hold(of)
    work(cache)
    holder.heard.clear()
    maker.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert holder.heard == ["ClusterLoadAssignment 2"]
    work(cache)
    assert holder.heard == ["ClusterLoadAssignment 2", "Cluster 2", "Listener 2"]


def test_shared_resources_are_built_before_unshared_ones() -> None:
    maker = Maker()
    cache = cache_of(maker, PAYMENT)
    one, two = Holder(cache, "1"), Holder(cache, "2")
    one.hold(Reference(ResourceType.CLUSTER, "cart"))
    for each in (one, two):
        each.hold(CLUSTER)
    work(cache)
    one.heard.clear()
    maker.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert one.heard == ["Cluster 2"]
    assert two.heard == ["Cluster 1"]
    # New endpoints do not wait for the clusters of newly connected clients.
    cache.hold(Reference(ResourceType.CLUSTER, "order"), one.asker, one)
    one.hold(ENDPOINTS)
    maker.made.clear()
    work(cache)
    assert maker.made == [("ClusterLoadAssignment", ""), ("Cluster", ""), ("Cluster", "1")]


def test_adding_a_service_invalidates_resources_that_list_services() -> None:
    maker = Maker()
    services = [PAYMENT]
    cache = ResourceCache()
    cache.follow(maker, services)
    maker.basis = Basis(names=True)
    Holder(cache, "1").hold(LISTENER)
    maker.basis = Basis(frozenset((PAYMENT,)), names=True)
    work(cache)
    maker.made.clear()
    changed(cache, CART)
    assert maker.made == []
    services.append(CART)
    changed(cache, CART)
    changed(cache, CART)
    assert len(maker.made) == 1
    maker.basis = Basis(namespaces=frozenset(("shop",)))
    services.remove(CART)
    changed(cache, CART)
    changed(cache, CART)
    changed(cache, ServiceName("other", "cart"))
    assert len(maker.made) == 3


def test_multi_step_build_yields_to_others_and_misses_no_change() -> None:
    maker = Maker()
    maker.pauses = 5
    cache = cache_of(maker, PAYMENT)
    holder = Holder(cache, "1")
    holder.hold(ENDPOINTS)
    work(cache)
    holder.hold(LISTENER)
    for _ in range(3):
        cache.work()
    assert holder.heard == ["ClusterLoadAssignment 1"]
    # The listener's dependencies are not known yet.
    maker.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert holder.heard[1:] == ["ClusterLoadAssignment 2"]
    maker.made.clear()
    work(cache)
    assert maker.made == [("Listener", "1")] * 2
    # Other builds need not wait for it.
    cache.services_changed((PAYMENT,), (PAYMENT,))
    for _ in range(3):
        cache.work()
    maker.made.clear()
    maker.pauses = 0
    quick = Holder(cache, "2")
    quick.hold(CLUSTER)
    for _ in range(3):
        cache.work()
    assert maker.made == [("Cluster", "")]
    work(cache)
    maker.pauses = 5
    # A configuration change restarts the build. An unsubscribed client is not notified.
    cache.services_changed((PAYMENT,), (PAYMENT,))
    work_a_bit = [cache.work() for _ in range(4)]
    assert not any(work_a_bit)
    other = Maker()
    cache.follow(other, (PAYMENT,))
    work(cache)
    assert len(other.made) == 3
    other.pauses = 2
    item = cache.hold(CLUSTER, holder.asker, holder)
    cache.work()
    cache.release(item, holder)
    work(cache)
    assert not item.is_made


def test_failed_build_keeps_the_previous_version() -> None:
    maker = Maker()
    cache = cache_of(maker, PAYMENT)
    item = Holder(cache, "1").hold(ENDPOINTS)
    work(cache)
    version = item.version
    maker.fails = True
    changed(cache, PAYMENT)
    assert item.version == version
    maker.fails, maker.content = False, "2"
    changed(cache, PAYMENT)
    assert item.version not in ("", version)
