"""A watch delivers the final event of every instance that it has reported."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.model.instances import Status
from kvstore.model.names import InstanceName, instance_key
from kvstore.registry import limits
from kvstore.registry.selection import EVERYTHING, HEALTHY, HealthFilter, Selection
from kvstore.registry.service import RegistryService
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Batch, Scope, Subscriber
from tests.support.event_loops import on_loop
from tests.support.sizes import seeds
from tests.unit.registry.cluster import PAYMENT, payment, registry_cluster
from tests.unit.registry.test_history import compact
from tests.unit.registry.watch.test_watching import (
    ONE,
    batch,
    events,
    quiet,
    single,
    slow,
    subscribe,
)
from tests.unit.store.member.nodes import open_gap, put

TWO = InstanceName(*PAYMENT, "payment-2")
THREE = InstanceName(*PAYMENT, "payment-3")
BLUE = Selection(tags=("blue",))
NEAR = Selection(prefer_zone="east", only_preferred=True)
FALL_BACK = Selection(HealthFilter.HEALTHY_OR_ELSE_ALL)

Change = Callable[[RegistryService], Awaitable[object]]
WAYS_TO_LEAVE: dict[str, tuple[Selection, Change]] = {
    "drain": (HEALTHY, lambda service: service.drain(PAYMENT, ONE.id)),
    "status": (FALL_BACK, lambda service: service.report(ONE, Status.DOWN)),
    "tags": (BLUE, lambda service: service.register(slow())),
    "version": (Selection(version="1"), lambda service: service.register(slow(version="2"))),
    "standby": (HEALTHY, lambda service: service.register(slow(weight=0))),
    "zone": (NEAR, lambda service: service.register(slow(2, zone="east"))),
    "invalid": (EVERYTHING, lambda service: put(service.member, instance_key(ONE), b"oops")),
}


@pytest.mark.parametrize("way", WAYS_TO_LEAVE)
@on_loop
async def test_instance_that_has_left_gets_its_final_event(tmp_path: Path, way: str) -> None:
    selection, leave = WAYS_TO_LEAVE[way]
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow(tags=("blue",), version="1"))
        await service.register(slow(2))
        early, first = await subscribe(service, PAYMENT, selection)
        assert ONE.id in first
        await leave(service)
        left = await batch(early)
        assert (ONE.id, True) in [each[1:] for each in events(left)]
        late, first = await subscribe(service, PAYMENT, selection)
        assert ONE.id not in first
        await service.deregister(ONE, "done")
        message = await batch(early)
        assert events(message) == [("deregistered", ONE.id, True)]
        assert message.events[0].reason == ("deregistered", "done")
        assert await received(late) == []
        resumed = await service.watching.subscribe(PAYMENT, selection, after_revision=left.revision)
        assert events(await batch(resumed)) == [("deregistered", ONE.id, True)]


async def received(subscriber: Subscriber) -> list[Batch]:
    """Returns the batches that a subscriber can read without further changes."""
    batches: list[Batch] = []
    subscriber.feed.flush()
    while True:
        subscriber.progress_due = True
        message = await subscriber.next()
        if not isinstance(message, Batch):
            return batches
        batches.append(message)


@on_loop
async def test_watch_that_moves_to_another_member_receives_the_expiry(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        first, second = (await cluster.leader()).service, (await cluster.follower()).service
        await first.register(payment(1, grace_s=3))
        await first.register(payment(2, grace_s=3, reported=Status.STARTING))
        subscriber, _ = await subscribe(first)
        down = await batch(subscriber)
        assert events(down) == [("unhealthy", ONE.id, True)]
        subscriber.close()
        resumed = await second.watching.subscribe(PAYMENT, HEALTHY, after_revision=down.revision)
        await asyncio.sleep(5)
        delivered = [event for each in await received(resumed) for event in events(each)]
        assert ("expired", ONE.id, True) in delivered


@on_loop
async def test_instance_that_never_matched_wakes_no_watcher(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        start = (await service.register(slow())).entry.revision
        resumed = await service.watching.subscribe(PAYMENT, BLUE, after_revision=start)
        fresh, _ = await subscribe(service, PAYMENT, BLUE)
        await service.register(slow(2))
        for name in (ONE, TWO):
            await service.drain(PAYMENT, name.id)
            await service.deregister(name)
        assert await quiet(fresh)
        assert await quiet(resumed)


@on_loop
async def test_watches_with_the_same_events_share_them(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await asyncio.gather(service.register(slow()), service.register(slow(2)))
        early = [(await subscribe(service))[0] for _ in range(2)]
        await service.drain(PAYMENT, ONE.id)
        late = [(await subscribe(service))[0] for _ in range(2)]
        for each in early:
            await batch(each)
        await asyncio.gather(service.deregister(ONE), service.deregister(TWO))
        for group, ids in ((early, [ONE.id, TWO.id]), (late, [TWO.id])):
            message = await batch(group[0])
            assert events(message) == [("deregistered", id_, True) for id_ in ids]
            assert await batch(group[1]) is message


@on_loop
async def test_only_a_watch_that_receives_the_final_event_must_acknowledge(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow())
        await subscribe(service, id_="early")
        await service.drain(PAYMENT, ONE.id)
        await subscribe(service, id_="late")
        for id_ in ("early", "late"):
            service.subscribers.ack(id_, PAYMENT, service.catalog.revision)
        result = (await service.deregister(ONE, wait_s=0.1)).acknowledged
        assert result is not None
        assert [each.id for each in result.laggards] == ["early"]


@pytest.mark.parametrize("compacted", [False, True])
@on_loop
async def test_snapshot_after_a_gap_has_the_final_events(tmp_path: Path, compacted: bool) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(payment(1))
        await service.register(slow(2))
        both = [(await subscribe(service))[0] for _ in range(2)]
        await service.register(slow(3))
        await service.deregister(THREE)
        await service.deregister(TWO, "restarting")
        await service.register(slow(2))
        await asyncio.sleep(4)
        if compacted:
            await compact(service.member)
        open_gap(service.member)
        await service.catalog.wait_in_sync()
        await asyncio.sleep(0)
        message = await batch(both[0])
        assert message.is_snapshot
        assert [entry.name for entry in message.entries] == [TWO]
        assert events(message) == [
            ("deregistered", TWO.id, True),
            ("registered", TWO.id, False),
            ("expired", ONE.id, True),
        ]
        assert message.events[0].reason == ("deregistered", "restarting")
        assert await batch(both[1]) is message


class Watcher:
    """A client that checks what it receives against the catalog."""

    def __init__(self, scope: Scope, selection: Selection) -> None:
        self.scope, self.selection = scope, selection
        self.subscriber: Subscriber | None = None
        self.revision = 0
        self.is_interrupted = False
        self.view: set[InstanceName] = set()
        self.reported: set[InstanceName] = set()

    async def connect(self, service: RegistryService) -> None:
        if self.subscriber is not None:
            self.subscriber.close()
        self.is_interrupted = self.revision > 0
        self.subscriber = await service.watching.subscribe(
            self.scope, self.selection, after_revision=self.revision
        )

    async def read(self, service: RegistryService) -> None:
        if self.subscriber is None:
            await self.connect(service)
        assert self.subscriber is not None
        for message in await received(self.subscriber):
            self._apply(message)
        assert self.view == {
            entry.name for entry in (await service.instances(PAYMENT, self.selection)).entries
        }
        registered = {entry.name for entry in service.catalog.entries(PAYMENT)}
        assert self.reported <= registered, "a final event is missing"

    def _apply(self, message: Batch) -> None:
        if message.is_snapshot:
            self.is_interrupted |= self.revision > 0
            self.view = {entry.name for entry in message.entries}
        for event in message.events:
            name = event.entry.name
            (self.view.discard if event.left else self.view.add)(name)
            if event.event in ("deregistered", "expired"):
                assert event.left
                assert name in self.reported or self.is_interrupted, "an unknown instance"
                self.reported.discard(name)
            else:
                self.reported.add(name)
        self.reported |= self.view
        self.revision = message.revision


async def change_randomly(service: RegistryService, rng: random.Random) -> None:
    number = rng.randrange(6)
    if rng.random() < 0.35:
        await service.deregister(InstanceName(*PAYMENT, f"payment-{number}"))
        return
    instance = payment(
        number,
        ttl_s=600,
        reported=rng.choice((Status.UP, Status.UP, Status.DOWN)),
        tags=rng.choice(((), ("blue",))),
        zone=rng.choice(("east", "west")),
        weight=rng.choice((0, 1, 1)),
    )
    await service.register(instance)


@pytest.mark.patches
@pytest.mark.parametrize("seed", seeds(2, 40))
@on_loop
async def test_random_changes_with_stalls_resumes_and_reloads(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    scopes: tuple[Scope, ...] = (PAYMENT, PAYMENT, PAYMENT.namespace, ALL_NAMESPACES)
    selections = (HEALTHY, EVERYTHING, BLUE, NEAR, FALL_BACK)
    with patch.object(limits, "SUBSCRIBER_EVENTS_MAX", 6), patch.object(limits, "RECENT_DELTAS", 9):
        async with registry_cluster(tmp_path, "a", "b") as cluster:
            services = [each.service for each in cluster.registries.values()]
            watchers = [Watcher(scope, selection) for scope in scopes for selection in selections]
            for _ in range(60):
                changes = rng.randint(1, 3)
                await asyncio.gather(*(change_randomly(services[0], rng) for _ in range(changes)))
                if rng.random() < 0.05:
                    await put(services[0].member, b"unrelated")
                    await compact(services[0].member)
                if rng.random() < 0.05:
                    open_gap(rng.choice(services).member)
                for each in services:
                    await each.catalog.catch_up()
                await asyncio.sleep(0.01)
                for at, watcher in enumerate(watchers):
                    if rng.random() < 0.05:
                        await watcher.connect(rng.choice(services))
                    elif rng.random() < 0.02 and watcher.subscriber is not None:
                        watcher.subscriber.close()
                        watchers[at] = Watcher(watcher.scope, watcher.selection)
                    elif rng.random() < 0.4:
                        await watcher.read(services[0])
