"""Tests that clients applying deltas converge on the registry's state, even across member
restarts."""

from __future__ import annotations

import asyncio
import gc
import json
import random
from time import thread_time
from typing import Any, cast

import pytest

from kvstore.doors.eureka import limits
from kvstore.doors.eureka.forms import JSON
from kvstore.doors.eureka.lists import Lists, Wanted
from kvstore.doors.eureka.shown import Follower
from kvstore.model.instances import Instance, Reason, Status, encode
from kvstore.model.names import InstanceName, ServiceName
from kvstore.registry.catalog import Catalog, Delta, Entry, Service, Subscription, Told
from tests.support.quiet import within_s
from tests.unit.doors.eureka.eureka import Copy
from tests.unit.store.node.on_loop import on_loop


class World:
    """A fake catalog and clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.revision = 1
        self.ready = True
        self.services: dict[ServiceName, Service] = {}
        self._told: dict[Subscription, None] = {}

    def clock(self) -> float:
        return self.now

    def subscribe(self, told: Told) -> Subscription:
        subscription = Subscription(told, self._told)
        self._told[subscription] = None
        return subscription

    def entry(self, name: InstanceName) -> Entry | None:
        service = self.services.get(name.of)
        return None if service is None else service.entries.get(name.id)

    def put(self, instance: Instance) -> None:
        self.revision += 1
        name = instance.name
        after = Entry(name, encode(instance), self.revision, 0)
        service = self.services.setdefault(name.of, Service(name.of))
        before = service.entries.get(name.id)
        service.entries[name.id] = after
        self._tell(Delta(self.revision, before, after, None))

    def delete(self, name: InstanceName) -> None:
        self.revision += 1
        before = self.services[name.of].entries.pop(name.id)
        if not self.services[name.of].entries:
            del self.services[name.of]
        self._tell(Delta(self.revision, before, None, Reason("deregistered")))

    def _tell(self, delta: Delta) -> None:
        for subscription in self._told:
            subscription.told([delta])

    def tell_all_anew(self) -> None:
        for subscription in self._told:
            subscription.told(None)

    def start(self) -> Lists:
        """Returns the list cache of a newly started member."""
        catalog = cast("Catalog", self)
        return Lists(catalog, Follower(catalog, self.clock), self.clock)

    @property
    def truth(self) -> dict[tuple[str, str], str]:
        return {
            (name.service.upper(), id_): str(entry.known.status)
            for name, service in self.services.items()
            for id_, entry in service.entries.items()
        }


class Near(Copy):
    """A client cache that calls the list cache directly instead of using HTTP."""

    def __init__(self, lists: Lists) -> None:
        super().__init__(cast("Any", None))
        self.lists = lists

    async def _list(self, path: str) -> dict[str, Any]:
        wanted = Wanted(JSON, False, None)
        ask = self.lists.delta if path == "apps/delta" else self.lists.every
        found: dict[str, Any] = json.loads(await ask(wanted))["applications"]
        return found

    @property
    def seen(self) -> dict[tuple[str, str], str]:
        return {key: each["status"] for key, each in self.instances.items()}


def instance(service: int, number: int, status: Status = Status.UP) -> Instance:
    return Instance(
        "default", f"app{service}", f"i{number}", "10.0.0.1", {"http": 80}, reported=status
    )


@on_loop
@pytest.mark.parametrize("seed", range(3))
async def test_client_caches_converge(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REST_TIMES", 0)
    chance = random.Random(seed)
    world = World()
    members = [world.start(), world.start()]
    await members[1].newest()
    statuses = (Status.UP, Status.UP, Status.DOWN, Status.STARTING)
    clients: list[Near] = []
    for step in range(250):
        world.now += chance.random() * 20
        for _ in range(chance.randrange(4)):
            wanted = instance(chance.randrange(3), chance.randrange(6), chance.choice(statuses))
            if world.entry(wanted.name) is None or chance.random() < 0.6:
                world.put(wanted)
            else:
                world.delete(wanted.name)
        if step > 130 and chance.random() < 0.05:
            world.tell_all_anew()
        if step == 120:
            # One member restarts and loses its change log; the other retains it.
            members[0] = world.start()
            for number, client in enumerate(clients):
                client.lists = members[number % 2]
        if len(clients) < 5:
            clients.append(Near(members[0]))
            await clients[-1].fetch()
        if step % 4 == 0:
            for client in clients:
                await client.catch_up()
                assert client.seen == world.truth
    assert all(client.fetched_whole == 1 for client in clients[1::2])
    assert all(client.fetched_whole <= 2 for client in clients)


@on_loop
async def test_incomplete_change_log_returns_full_list() -> None:
    world = World()
    for number in range(5):
        world.put(instance(0, number))
    before = Near(world.start())
    await before.fetch()
    # The client fails over to a newly started member after an instance was replaced.
    world.delete(instance(0, 0).name)
    world.put(instance(0, 5))
    before.lists = world.start()
    await before.catch_up()
    assert before.seen == world.truth
    assert before.fetched_whole == 2, "the count mismatch must trigger a refetch"

    # Later, the delta contains only the changes, and eventually nothing.
    world.now += limits.WINDOW_S + 1
    world.put(instance(1, 1))
    delta = await before._list("apps/delta")
    assert [each["name"] for each in delta["application"]] == ["APP1"]
    await before.catch_up()
    world.now += 2 * limits.WINDOW_S
    delta = await before._list("apps/delta")
    assert delta["application"] == []
    assert delta["apps__hashcode"] == before.statuses == "UP_6_"


@on_loop
async def test_change_log_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHANGES_MAX", 4)
    world = World()
    lists = world.start()
    await lists.newest()
    world.now += limits.WINDOW_S
    client = Near(lists)
    world.put(instance(0, 0))
    await client.fetch()
    for number in range(1, 9):
        world.put(instance(0, number))
        await lists.newest()
    world.delete(instance(0, 0).name)
    await client.catch_up()
    assert client.seen == world.truth


@on_loop
async def test_large_list_does_not_block_event_loop() -> None:
    world = World()
    for number in range(3_000):
        world.put(instance(number % 40, number))
    client = Near(world.start())
    longest_s = 0.0
    fetching = asyncio.ensure_future(client.lists.every(Wanted(JSON, True, None)))
    turns = 0
    gc.disable()  # do not measure the collection of other tests' garbage
    while not fetching.done():
        began = thread_time()
        await asyncio.sleep(0)
        longest_s = max(longest_s, thread_time() - began)
        turns += 1
    gc.enable()
    assert turns > 20
    assert longest_s < within_s(0.005)
