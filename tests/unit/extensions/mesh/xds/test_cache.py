"""Equivalent clients share cached resources, which are rebuilt only when they may have changed."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.resources import (
    Basis,
    BuildResult,
    Reference,
    ResourceType,
    resource,
)
from kvstore.extensions.mesh.names import covers
from kvstore.extensions.mesh.xds.cache import CacheEntry, ResourceCache
from kvstore.model.names import ServiceName

PAYMENT = ServiceName("shop", "payment")
CART = ServiceName("shop", "cart")
CLUSTER = Reference(ResourceType.CLUSTER, "payment")
ENDPOINTS = Reference(ResourceType.ENDPOINTS, "payment")
LISTENER = Reference(ResourceType.LISTENER, "payment")


class FakeBuilder:
    """Builds resources that contain `content` and depend on `basis`."""

    def __init__(self) -> None:
        self.content = "1"
        self.basis = Basis(frozenset((PAYMENT,)))
        self.built: list[tuple[str, str]] = []
        self.fails = False
        self.pauses = 0

    def build(self, kind: ResourceType, name: str, client: XdsClient) -> BuildResult:
        if self.fails:
            raise RuntimeError("build failed")
        self.built.append((kind.rpartition(".")[2], client.id))
        refers_to = (ENDPOINTS,) if kind is ResourceType.CLUSTER else ()
        return BuildResult(resource(kind, name, self.content.encode()), self.basis, refers_to)

    def steps(
        self, kind: ResourceType, name: str, client: XdsClient
    ) -> Generator[None, None, BuildResult]:
        for _ in range(self.pauses if kind is not ResourceType.ENDPOINTS else 0):
            yield
        return self.build(kind, name, client)

    def sharing(self, kind: ResourceType, name: str, client: XdsClient) -> XdsClient:
        return client if kind is ResourceType.LISTENER else replace(client, id="")


class FakeSubscriber:
    def __init__(self, cache: ResourceCache, id_: str) -> None:
        self.cache = cache
        self.client = XdsClient(id=id_)
        self.updates: list[str] = []

    def hold(self, of: Reference) -> CacheEntry:
        return self.cache.subscribe(of, self.cache.shared(of, self.client), self)

    def on_update(self, item: CacheEntry) -> None:
        kind = item.reference.type.rpartition(".")[2]
        self.updates.append(f"{kind} {item.result.resource.body.decode()}")  # type: ignore[union-attr]


def cache_of(builder: FakeBuilder, *services: ServiceName) -> ResourceCache:
    cache = ResourceCache()
    cache.reset_builder(builder, services)
    return cache


def work(cache: ResourceCache) -> None:
    while not cache.is_idle:
        cache.work()


def changed(cache: ResourceCache, *names: ServiceName, outlines: Any = ()) -> None:
    cache.services_changed(names, outlines)
    work(cache)


def test_entry_that_awaits_eviction_is_not_reused() -> None:
    cache = cache_of(FakeBuilder(), PAYMENT)
    one, two = FakeSubscriber(cache, "1"), FakeSubscriber(cache, "2")
    cache.unsubscribe(one.hold(ENDPOINTS), one)
    entry = two.hold(ENDPOINTS)
    work(cache)
    assert (one.updates, two.updates) == ([], ["ClusterLoadAssignment 1"])
    assert len(cache) == 1 and list(cache.dependents(PAYMENT)) == [entry]


def test_equivalent_clients_share_one_build() -> None:
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    one, two = FakeSubscriber(cache, "1"), FakeSubscriber(cache, "2")
    items = [each.hold(of) for each in (one, two) for of in (ENDPOINTS, LISTENER)]
    work(cache)
    assert sorted(builder.built) == [
        ("ClusterLoadAssignment", ""), ("Listener", "1"), ("Listener", "2")
    ]  # fmt: skip
    assert items[0] is items[2]
    assert one.updates == two.updates == ["ClusterLoadAssignment 1", "Listener 1"]
    for item in items[:2]:
        cache.unsubscribe(item, one)
    work(cache)
    assert len(cache) == 2
    for item in items[2:]:
        cache.unsubscribe(item, two)
    work(cache)
    assert len(cache) == 0
    builder.built.clear()
    changed(cache, PAYMENT, outlines=(PAYMENT,))
    assert builder.built == []


def test_unaffected_resources_are_not_rebuilt() -> None:
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    subscriber = FakeSubscriber(cache, "1")
    for of in (CLUSTER, ENDPOINTS, LISTENER):
        subscriber.hold(of)
    work(cache)
    builder.built.clear()
    changed(cache, CART, outlines=(CART,))
    assert builder.built == []
    changed(cache, PAYMENT)
    assert builder.built == [("ClusterLoadAssignment", "")]
    builder.built.clear()
    changed(cache, PAYMENT, outlines=(PAYMENT,))
    assert len(builder.built) == 3
    # Subscribers are not notified of an unchanged resource.
    assert len(subscriber.updates) == 3


def test_changed_endpoints_are_built_first() -> None:
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    subscriber = FakeSubscriber(cache, "1")
    for of in (CLUSTER, LISTENER, ENDPOINTS):
        subscriber.hold(of)
    work(cache)
    subscriber.updates.clear()
    builder.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert subscriber.updates == ["ClusterLoadAssignment 2"]
    work(cache)
    assert subscriber.updates == ["ClusterLoadAssignment 2", "Cluster 2", "Listener 2"]


def test_shared_resources_are_built_before_unshared_ones() -> None:
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    one, two = FakeSubscriber(cache, "1"), FakeSubscriber(cache, "2")
    one.hold(Reference(ResourceType.CLUSTER, "cart"))
    for each in (one, two):
        each.hold(CLUSTER)
    work(cache)
    one.updates.clear()
    builder.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert one.updates == ["Cluster 2"]
    assert two.updates == ["Cluster 1"]
    # New endpoints do not wait for the clusters of newly connected clients.
    cache.subscribe(Reference(ResourceType.CLUSTER, "order"), one.client, one)
    one.hold(ENDPOINTS)
    builder.built.clear()
    work(cache)
    assert builder.built == [("ClusterLoadAssignment", ""), ("Cluster", ""), ("Cluster", "1")]


def test_adding_a_service_invalidates_resources_that_list_services() -> None:
    builder = FakeBuilder()
    services = [PAYMENT]
    cache = ResourceCache()
    cache.reset_builder(builder, services)
    builder.basis = Basis(names=True)
    FakeSubscriber(cache, "1").hold(LISTENER)
    builder.basis = Basis(frozenset((PAYMENT,)), names=True)
    work(cache)
    builder.built.clear()
    changed(cache, CART)
    assert builder.built == []
    services.append(CART)
    changed(cache, CART)
    changed(cache, CART)
    assert len(builder.built) == 1
    builder.basis = Basis(namespaces=frozenset(("shop",)))
    services.remove(CART)
    changed(cache, CART)
    changed(cache, CART)
    changed(cache, ServiceName("other", "cart"))
    assert len(builder.built) == 3


def test_multi_step_build_yields_to_others_and_misses_no_change() -> None:
    builder = FakeBuilder()
    builder.pauses = 5
    cache = cache_of(builder, PAYMENT)
    subscriber = FakeSubscriber(cache, "1")
    subscriber.hold(ENDPOINTS)
    work(cache)
    subscriber.hold(LISTENER)
    for _ in range(3):
        cache.work()
    assert subscriber.updates == ["ClusterLoadAssignment 1"]
    # The listener's dependencies are not known yet.
    builder.content = "2"
    cache.services_changed((PAYMENT,), (PAYMENT,))
    cache.work()
    cache.work()
    assert subscriber.updates[1:] == ["ClusterLoadAssignment 2"]
    builder.built.clear()
    work(cache)
    assert builder.built == [("Listener", "1")] * 2
    # Other builds need not wait for it.
    cache.services_changed((PAYMENT,), (PAYMENT,))
    for _ in range(3):
        cache.work()
    builder.built.clear()
    builder.pauses = 0
    quick = FakeSubscriber(cache, "2")
    quick.hold(CLUSTER)
    for _ in range(3):
        cache.work()
    assert builder.built == [("Cluster", "")]
    work(cache)
    builder.pauses = 5
    # A configuration change restarts the build. An unsubscribed client is not notified.
    cache.services_changed((PAYMENT,), (PAYMENT,))
    work_a_bit = [cache.work() for _ in range(4)]
    assert not any(work_a_bit)
    other = FakeBuilder()
    cache.reset_builder(other, (PAYMENT,))
    work(cache)
    assert len(other.built) == 3
    other.pauses = 2
    item = cache.subscribe(CLUSTER, subscriber.client, subscriber)
    cache.work()
    cache.unsubscribe(item, subscriber)
    work(cache)
    assert not item.is_built


def test_failed_build_keeps_the_previous_version() -> None:
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    item = FakeSubscriber(cache, "1").hold(ENDPOINTS)
    work(cache)
    version = item.version
    builder.fails = True
    changed(cache, PAYMENT)
    assert item.version == version
    builder.fails, builder.content = False, "2"
    changed(cache, PAYMENT)
    assert item.version not in ("", version)


def test_a_failed_build_is_retried_after_any_configuration_change() -> None:
    # It has recorded no dependencies, so no change would name it.
    builder = FakeBuilder()
    cache = cache_of(builder, PAYMENT)
    builder.fails = True
    item = cache.subscribe(LISTENER, XdsClient(), Mock(on_update=lambda _item: None))
    work(cache)
    builder.fails = False
    for _ in range(2):
        cache.update_builder(builder, ())
        work(cache)
    assert item.result.resource and len(builder.built) == 1


@pytest.mark.parametrize("pattern", ["*", "*.b.c", "*-eu.b.c", "*.a.b.c", "*c", "*a.b.c", "*.x"])
def test_a_wildcard_affects_the_hosts_that_it_covers(pattern: str) -> None:
    builder = FakeBuilder()
    cache, items = cache_of(builder), {}
    for host in ("b.c", "a.b.c", "a-eu.b.c", "x.a.b.c"):
        builder.basis = Basis(rules=frozenset((host,)))
        items[host] = FakeSubscriber(cache, host).hold(LISTENER)
        work(cache)
    expected = {item for host, item in items.items() if covers(pattern, host)}
    assert set(cache.config_dependents((), {pattern, "*.other.org"})) == expected
