"""Tests that clients applying deltas converge on the registry's state, even across member
restarts."""

from __future__ import annotations

import asyncio
import gc
import json
import random
from collections import Counter
from time import thread_time
from typing import Any, cast

import pytest

from kvstore.api.registry import RegistryApi
from kvstore.extensions.eureka.formats import JSON
from kvstore.extensions.eureka.lists import ListCache, ListVariant
from kvstore.extensions.eureka.registry_view import WINDOW_S, ChangeTracker
from kvstore.model.instances import Instance, Reason, Status, encode
from kvstore.model.names import InstanceName
from kvstore.registry.catalog import (
    CatalogEntry,
    Delta,
    Service,
)
from kvstore.registry.response_cache import ResponseCache
from kvstore.store.member.users import UserPermissions
from kvstore.store.statemachine.auth.permissions import KeyRanges
from kvstore.store.statemachine.auth.state import AuthState
from tests.support.event_loops import on_loop
from tests.support.fake_catalog import FollowedCatalog
from tests.support.time_limits import within_s
from tests.unit.extensions.eureka.eureka import ClientCache


class FakeCatalog(FollowedCatalog):
    """A fake catalog and clock."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.revision = 1
        self.ready = True
        self.responses = ResponseCache()

    def clock(self) -> float:
        return self.now

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        service = self.services.get(name.of)
        return None if service is None else service.entries.get(name.id)

    def put(self, instance: Instance) -> None:
        self.revision += 1
        name = instance.name
        after = CatalogEntry(name, encode(instance), self.revision, 0)
        service = self.services.setdefault(name.of, Service(name.of))
        before = service.entries.get(name.id)
        service.entries[name.id] = after
        self.publish(Delta(self.revision, before, after, None))

    def delete(self, name: InstanceName) -> None:
        self.revision += 1
        before = self.services[name.of].entries.pop(name.id)
        if not self.services[name.of].entries:
            del self.services[name.of]
        self.publish(Delta(self.revision, before, None, Reason("deregistered")))

    def start(self) -> ListCache:
        """Returns the list cache of a newly started member."""
        registry = cast("RegistryApi", self)
        self.responses = ResponseCache()
        return ListCache(registry, ChangeTracker(registry, AuthState(), self.clock), self.clock)

    @property
    def expected(self) -> dict[tuple[str, str], str]:
        return {
            (name.service.upper(), id_): str(entry.valid_instance.status)
            for name, service in self.services.items()
            for id_, entry in service.entries.items()
        }


class DirectClientCache(ClientCache):
    """A client cache that calls the list cache directly instead of using HTTP."""

    def __init__(self, lists: ListCache) -> None:
        super().__init__(cast("Any", None))
        self.lists = lists

    async def _list(self, path: str) -> dict[str, Any]:
        requested = ListVariant(JSON, False, None)
        body = await self.lists.applications(requested, is_delta=path == "apps/delta")
        found: dict[str, Any] = json.loads(body.data)["applications"]
        return found

    @property
    def seen(self) -> dict[tuple[str, str], str]:
        return {key: each["status"] for key, each in self.instances.items()}


def instance(service: int, number: int, status: Status = Status.UP) -> Instance:
    return Instance(
        "default", f"app{service}", f"i{number}", "10.0.0.1", {"http": 80}, reported=status
    )


@on_loop
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in (1, 2))]
)
async def test_client_caches_converge(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.extensions.eureka.lists.THROTTLE_FACTOR", 0)
    rng = random.Random(seed)
    fake = FakeCatalog()
    members = [fake.start(), fake.start()]
    await members[1].newest()
    statuses = (Status.UP, Status.UP, Status.DOWN, Status.STARTING)
    clients: list[DirectClientCache] = []
    for step in range(250):
        fake.now += rng.random() * 20
        for _ in range(rng.randrange(4)):
            requested = instance(rng.randrange(3), rng.randrange(6), rng.choice(statuses))
            if fake.entry(requested.name) is None or rng.random() < 0.6:
                fake.put(requested)
            else:
                fake.delete(requested.name)
        if step > 130 and rng.random() < 0.05:
            fake.close_gap()
        if step == 120:
            # One member restarts and loses its change log; the other retains it.
            members[0] = fake.start()
            for number, client in enumerate(clients):
                client.lists = members[number % 2]
        if len(clients) < 5:
            clients.append(DirectClientCache(members[0]))
            await clients[-1].fetch()
        if step % 4 == 0:
            for client in clients:
                await client.catch_up()
                assert client.seen == fake.expected
    assert all(client.full_fetches == 1 for client in clients[1::2])
    assert all(client.full_fetches <= 2 for client in clients)


@on_loop
async def test_incomplete_change_log_returns_full_list() -> None:
    fake = FakeCatalog()
    for number in range(5):
        fake.put(instance(0, number))
    before = DirectClientCache(fake.start())
    await before.fetch()
    # The client fails over to a newly started member after an instance was replaced.
    fake.delete(instance(0, 0).name)
    fake.put(instance(0, 5))
    before.lists = fake.start()
    await before.catch_up()
    assert before.seen == fake.expected
    assert before.full_fetches == 2, "the count mismatch must trigger a refetch"

    # Later, the delta contains only the changes, and eventually nothing.
    fake.now += WINDOW_S + 1
    fake.put(instance(1, 1))
    delta = await before._list("apps/delta")
    assert [each["name"] for each in delta["application"]] == ["APP1"]
    await before.catch_up()
    fake.now += 2 * WINDOW_S
    delta = await before._list("apps/delta")
    assert delta["application"] == []
    assert delta["apps__hashcode"] == before.statuses == "UP_6_"


@on_loop
async def test_change_log_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.extensions.eureka.registry_view.CHANGES_MAX", 4)
    fake = FakeCatalog()
    lists = fake.start()
    await lists.newest()
    fake.now += WINDOW_S
    client = DirectClientCache(lists)
    fake.put(instance(0, 0))
    await client.fetch()
    for number in range(1, 9):
        fake.put(instance(0, number))
        await lists.newest()
    fake.delete(instance(0, 0).name)
    await client.catch_up()
    assert client.seen == fake.expected


@on_loop
async def test_changes_without_a_reader_stop_the_indexer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.extensions.eureka.registry_view.CHANGES_MAX", 4)
    fake = FakeCatalog()
    fake.put(instance(0, 0))
    client = DirectClientCache(fake.start())
    await client.fetch()
    for number in range(9):
        fake.put(instance(1, number))
    assert not fake.indexers.running
    fake.delete(instance(0, 0).name)
    await client.fetch()
    assert client.seen == fake.expected


@on_loop
async def test_list_too_large_for_the_shared_cache_is_built_once() -> None:
    fake = FakeCatalog()
    lists, variant = fake.start(), ListVariant(JSON, False, None)
    fake.responses.max_bytes = 4_000
    for number in range(5):
        fake.put(instance(0, number))
    first, second = [(await lists.applications(variant, is_delta=False)).data for _ in range(2)]
    assert first is second
    assert fake.responses.size == 0
    fake.delete(instance(0, 0).name)
    assert len((await lists.applications(variant, is_delta=False)).data) < len(first)


@pytest.mark.integration
@on_loop
async def test_large_list_does_not_block_event_loop() -> None:
    fake = FakeCatalog()
    for number in range(3_000):
        fake.put(instance(number % 40, number))
    client = DirectClientCache(fake.start())
    longest_s = 0.0
    fetching = asyncio.ensure_future(
        client.lists.applications(ListVariant(JSON, True, None), is_delta=False)
    )
    turns = 0
    gc.disable()  # do not measure the collection of other tests' garbage
    while not fetching.done():
        started = thread_time()
        await asyncio.sleep(0)
        longest_s = max(longest_s, thread_time() - started)
        turns += 1
    gc.enable()
    assert turns > 20
    assert longest_s < within_s(0.005)


@on_loop
async def test_counts_and_vips_follow_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.extensions.eureka.lists.THROTTLE_FACTOR", 0)
    rng, fake = random.Random(0), FakeCatalog()
    lists, prefix = fake.start(), b"/kvstore/services/default/"
    user = ListVariant(JSON, False, UserPermissions(KeyRanges([(prefix, prefix + b"app2")])))
    for _ in range(150):
        changed = instance(rng.randrange(3), rng.randrange(2), rng.choice((Status.UP, Status.DOWN)))
        if fake.entry(changed.name) and rng.random() < 0.5:
            fake.delete(changed.name)
        else:
            vips = rng.choice(("x, Shared", "x"))
            fake.put(changed._replace(extra={"eureka": {"vipAddress": vips}}))
        if rng.random() < 0.2:
            fake.close_gap()
        readable = [i for s in fake.services.values() for i in s.instances() if i.service != "app2"]
        counts = sorted(Counter(each.status for each in readable).items())
        delta = json.loads((await lists.applications(user, is_delta=True)).data)["applications"]
        assert delta["apps__hashcode"] == "".join(f"{status}_{n}_" for status, n in counts)
        shared = (await lists.at_address("shared", user, secure=False)).data
        assert shared.count(b"instanceId") == sum("Shared" in str(each.extra) for each in readable)
