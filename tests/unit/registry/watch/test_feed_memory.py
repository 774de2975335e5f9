"""Watches with many different selections stay within the member's account of memory."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.base.memory import MEMORY
from kvstore.errors import EtcdError
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName
from kvstore.registry.selection import Selection
from kvstore.registry.watch.feeds import Batch, Subscriber
from tests.support.event_loops import on_loop
from tests.support.memory import limit_share
from tests.unit.registry.cluster import PAYMENT, registry_cluster
from tests.unit.registry.watch.test_watching import batch, events, quiet, single, slow, subscribe

INSTANCES = 100
LIMIT_BYTES = 100_000


async def follow(subscriber: Subscriber, ids: set[str]) -> None:
    """Applies the subscriber's pending messages to the IDs that it has."""
    while not await quiet(subscriber):
        message = await subscriber.next()
        if isinstance(message, Batch):
            if message.is_snapshot:
                ids.clear()
                ids.update(entry.name.id for entry in message.entries)
            for event in message.events:
                (ids.discard if event.left else ids.add)(event.entry.name.id)


@pytest.mark.parametrize("only_preferred", [False, True])
@on_loop
async def test_feeds_discard_what_has_no_room_and_their_subscribers_stay_correct(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, only_preferred: bool
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service, shares = single(cluster), (MEMORY.events, MEMORY.state)
        for number in range(INSTANCES):
            await service.register(slow(number))
        before = [share.used_bytes for share in shares]
        limit_share(monkeypatch, MEMORY.events, 2 * (before[0] + LIMIT_BYTES))
        watches = {}
        for number in range(20):
            selection = Selection(prefer_zone=f"zone-{number}", only_preferred=only_preferred)
            subscriber, ids = await subscribe(service, PAYMENT, selection)
            watches[subscriber] = set(ids)
        peak_bytes = 0
        for number in range(INSTANCES - 10):
            await service.override(InstanceName(*PAYMENT, f"payment-{number}"), Status.DRAINING)
            await asyncio.sleep(0)
            peak_bytes = max(peak_bytes, MEMORY.events.used_bytes - before[0])
        assert LIMIT_BYTES // 2 < peak_bytes <= LIMIT_BYTES
        for subscriber, ids in watches.items():
            await follow(subscriber, ids)
            assert ids == {f"payment-{number}" for number in range(INSTANCES - 10, INSTANCES)}
            subscriber.close()
        assert [share.used_bytes for share in shares] == before


@on_loop
async def test_without_room_only_watches_with_an_existing_selection_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        first, _ = await subscribe(service)
        limit_share(monkeypatch, MEMORY.state, MEMORY.state.used_bytes)
        with pytest.raises(EtcdError, match="too many requests"):
            await subscribe(service, PAYMENT, Selection(prefer_zone="other"))
        second, _ = await subscribe(service)
        assert service.watching.feeds() == [first.feed] == [second.feed]


@on_loop
async def test_resumed_watch_gets_its_removals_if_its_snapshot_makes_the_feed_start_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service, selection = single(cluster), Selection(prefer_zone="a", only_preferred=True)
        for number in range(INSTANCES):
            await service.register(slow(number))
        names = [InstanceName(*PAYMENT, f"payment-{number}") for number in range(INSTANCES)]
        for name in names[2:]:
            await service.override(name, Status.DRAINING)
        after = service.catalog.revision
        await service.deregister(names[0])
        other, _ = await subscribe(service, PAYMENT, selection)
        resumed = await service.watching.subscribe(PAYMENT, selection, after_revision=after)
        limit_share(monkeypatch, MEMORY.events, 0)
        other.feed._scheduled = True  # The changes stay pending until the snapshot is taken.
        for name in names[2:]:
            await service.report(name, Status.DEGRADED)
        assert events(await batch(resumed)) == [("deregistered", "payment-0", True)]
        assert await quiet(resumed)


@on_loop
async def test_no_progress_is_reported_past_a_snapshot_that_is_due(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        subscriber, _ = await subscribe(single(cluster))
        subscriber.progress_due = True
        subscriber.feed._on_gap()
        message = await subscriber.next()
        assert isinstance(message, Batch)
        assert message.is_snapshot
