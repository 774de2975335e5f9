"""Tests service watches: events, resumption and the cost of many subscribers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import NO_LEADER, EtcdError
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName, ServiceName, instance_key
from kvstore.registry import limits
from kvstore.registry.selection import EVERYTHING, HEALTHY, HealthFilter, Selection
from kvstore.registry.service import RegistryService
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Batch, Progress, Scope, Subscriber
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import PAYMENT, RegistryCluster, payment, registry_cluster
from tests.unit.store.member.nodes import open_gap, put

ONE = InstanceName(*PAYMENT, "payment-1")
OTHER = ServiceName("default", "search")


def slow(number: int = 1, **fields: Any) -> Instance:
    return payment(number, ttl_s=20, grace_s=30, **fields)


async def soon[T](work: Awaitable[T]) -> T:
    return await asyncio.wait_for(work, 5)


async def batch(subscriber: Subscriber) -> Batch:
    message = await soon(subscriber.next())
    assert isinstance(message, Batch), message
    return message


def events(message: Batch) -> list[tuple[str, str, bool]]:
    return [(each.event, each.entry.name.id, each.left) for each in message.events]


async def quiet(subscriber: Subscriber) -> bool:
    """Returns whether the subscriber has no pending message once scheduled callbacks have run."""
    for _ in range(5):
        await asyncio.sleep(0)
    return subscriber.position == subscriber.feed.end and not subscriber.needs_snapshot


async def subscribe(
    service: RegistryService,
    scope: Scope = PAYMENT,
    selection: Selection = HEALTHY,
    **options: Any,
) -> tuple[Subscriber, list[str]]:
    """Returns a new subscriber and the instance IDs in its snapshot."""
    subscriber = await service.watching.subscribe(scope, selection, **options)
    first = await batch(subscriber)
    assert first.is_snapshot
    return subscriber, [entry.name.id for entry in first.entries]


def single(cluster: RegistryCluster) -> RegistryService:
    return cluster.registries["a"].service


@on_loop
async def test_snapshot_then_changes_with_reasons(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow())
        subscriber, first = await subscribe(service)
        assert first == ["payment-1"]
        registered = await service.register(slow(2))
        message = await batch(subscriber)
        assert events(message) == [("registered", "payment-2", False)]
        assert message.revision == message.events[0].revision == registered.entry.revision
        await service.override(ONE, Status.DRAINING, "an upgrade")
        message = await batch(subscriber)
        assert events(message) == [("drained", "payment-1", True)]
        assert message.events[0].reason == ("drained", "an upgrade")
        # An instance that has left the selection produces only its final event.
        await service.report(ONE, Status.DEGRADED)
        assert await quiet(subscriber)
        await service.deregister(ONE)
        assert events(await batch(subscriber)) == [("deregistered", "payment-1", True)]
        await service.deregister(InstanceName(*PAYMENT, "payment-2"), "done")
        message = await batch(subscriber)
        assert events(message) == [("deregistered", "payment-2", True)]
        assert message.events[0].reason == ("deregistered", "done")
        subscriber.close()
        with pytest.raises(EtcdError):
            await subscriber.next()
        assert service.watching.feeds() == []


@on_loop
async def test_irrelevant_changes_wake_no_subscriber(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow(tags=("x",)))
        entry = (await service.register(slow(2))).entry
        tagged, first = await subscribe(service, PAYMENT, Selection(tags=("x",)))
        assert first == ["payment-1"]
        other, _ = await subscribe(service, OTHER)
        await service.override(entry.name, Status.DRAINING)
        await service.heartbeat_async([entry.lease])
        await service.register(slow(2))
        value = service.catalog.entry(ONE)
        assert value is not None
        await put(service.member, instance_key(ONE), value.value, value.lease)
        assert await quiet(tagged)
        assert await quiet(other)
        assert other.feed.flushes == 0, "the feed must not process other services"
        assert tagged.feed.flushes > 0
        # An instance overwritten with an invalid value leaves the selection.
        await put(service.member, instance_key(ONE), b"oops")
        message = await batch(tagged)
        assert events(message) == [("updated", "payment-1", True)]
        assert "not JSON" in message.events[0].reason.text


@on_loop
async def test_changes_in_one_log_entry_form_one_batch(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        for number in range(50):
            await service.register(slow(number))
        one, _ = await subscribe(service)
        two, _ = await subscribe(service)
        assert one.feed is two.feed
        await service.drain(PAYMENT)
        message = await batch(one)
        assert len(message.events) == 50
        assert await batch(two) is message, "the same object, so it is encoded once"


@on_loop
async def test_namespace_and_global_scopes(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.create_namespace("team")
        default, _ = await subscribe(service, "default")
        everything, _ = await subscribe(service, ALL_NAMESPACES, EVERYTHING)
        await service.register(slow())
        assert events(await batch(default)) == [("registered", "payment-1", False)]
        await batch(everything)
        await service.register(slow()._replace(namespace="team"))
        message = await batch(everything)
        assert message.events[0].entry.name.namespace == "team"
        assert await quiet(default)


@on_loop
async def test_selections_that_depend_on_the_whole_service(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow(1, zone="west"))
        await service.register(slow(2, zone="east", reported=Status.STARTING))
        fall_back, first = await subscribe(
            service, PAYMENT, Selection(HealthFilter.HEALTHY_OR_ELSE_ALL)
        )
        assert first == ["payment-1"]
        near = Selection(prefer_zone="east", only_preferred=True)
        nearest, first = await subscribe(service, PAYMENT, near)
        assert first == ["payment-1"]
        await service.report(ONE, Status.DOWN)
        assert sorted(events(await batch(fall_back))) == [
            ("updated", "payment-1", False),
            ("updated", "payment-2", False),
        ]
        assert events(await batch(nearest)) == [("updated", "payment-1", True)]
        await service.report(ONE, Status.UP)
        assert sorted(events(await batch(fall_back))) == [
            ("updated", "payment-1", False),
            ("updated", "payment-2", True),
        ]
        assert events(await batch(nearest)) == [("updated", "payment-1", False)]
        await service.report(InstanceName(*PAYMENT, "payment-2"), Status.UP)
        assert sorted(events(await batch(nearest))) == [
            ("updated", "payment-1", True),
            ("updated", "payment-2", False),
        ]


@on_loop
async def test_resume_after_revision(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        start = (await service.register(slow())).entry.revision
        await service.register(slow(2))
        await service.override(ONE, Status.DRAINING)
        watching = service.watching
        back = await watching.subscribe(PAYMENT, HEALTHY, after_revision=start)
        message = await batch(back)
        assert not message.is_snapshot
        assert events(message) == [
            ("registered", "payment-2", False),
            ("drained", "payment-1", True),
        ]
        newest = await watching.subscribe(PAYMENT, HEALTHY, after_revision=message.revision)
        assert isinstance(await soon(newest.next()), Progress)
        await service.deregister(InstanceName(*PAYMENT, "payment-2"))
        assert events(await batch(newest)) == [("deregistered", "payment-2", True)]
        # A revision beyond the cluster's, as after a restore, yields a snapshot.
        with patch.object(limits, "RESUME_WAIT_S", 0.05):
            ahead = await watching.subscribe(PAYMENT, HEALTHY, after_revision=10**6)
        assert (await batch(ahead)).is_snapshot


@on_loop
async def test_resume_waits_only_for_unrelated_writes_to_apply(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        message = (await service.register(slow())).entry.revision + 1
        clock = asyncio.get_running_loop().time
        started = clock()
        back = asyncio.create_task(
            service.watching.subscribe(PAYMENT, HEALTHY, after_revision=message)
        )
        await asyncio.sleep(0.1)
        assert not back.done()
        assert await put(service.member, b"elsewhere") == message
        assert isinstance(await soon((await back).next()), Progress)
        assert clock() - started < 1


@on_loop
async def test_lagging_partitioned_member_rejects_resume(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        message = (await service.register(slow())).entry.revision

        async def cut_off() -> None:
            raise EtcdError(NO_LEADER.code, NO_LEADER.message)

        with (
            patch.object(limits, "RESUME_WAIT_S", 0.05),
            patch.object(service.member, "linearize", cut_off),
            pytest.raises(EtcdError, match=f"after revision 1000: .* at revision {message} "),
        ):
            await service.watching.subscribe(PAYMENT, HEALTHY, after_revision=1000)


@on_loop
async def test_resume_from_too_old_revision_yields_snapshot(tmp_path: Path) -> None:
    with patch.object(limits, "RECENT_DELTAS", 3):
        async with registry_cluster(tmp_path, "a") as cluster:
            service = single(cluster)
            start = (await service.register(slow())).entry.revision
            for number in range(2, 5):
                await service.register(slow(number))
            again = await service.watching.subscribe(PAYMENT, HEALTHY, after_revision=start)
            assert not (await batch(again)).is_snapshot
            await service.register(slow(5))
            again = await service.watching.subscribe(PAYMENT, HEALTHY, after_revision=start)
            assert (await batch(again)).is_snapshot


@pytest.mark.patches
@on_loop
async def test_slow_subscriber_gets_snapshot_and_backlog_is_bounded(
    tmp_path: Path,
) -> None:
    with patch.object(limits, "SUBSCRIBER_EVENTS_MAX", 5):
        async with registry_cluster(tmp_path, "a") as cluster:
            service = single(cluster)
            quick, _ = await subscribe(service)
            stalled, _ = await subscribe(service)
            for number in range(20):
                await service.register(slow(number))
                await batch(quick)
            feed = stalled.feed
            assert feed.end - feed.oldest <= 5
            message = await batch(stalled)
            assert message.is_snapshot
            assert len(message.entries) == 20
            assert await quiet(stalled)
            feed.trim()
            assert feed.oldest == feed.end, "batches that all subscribers have read must be dropped"


@on_loop
async def test_thousand_subscribers_are_notified_quickly(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow())
        many = [(await subscribe(service))[0] for _ in range(1_000)]
        others = [(await subscribe(service, OTHER))[0] for _ in range(1_000)]

        async def listen(subscriber: Subscriber) -> None:
            first = await batch(subscriber)
            assert events(first) == [("drained", "payment-1", True)]

        tasks = [asyncio.ensure_future(listen(each)) for each in many]
        await asyncio.sleep(0)
        started = time.process_time()
        await service.drain(PAYMENT, "payment-1")
        await soon(asyncio.gather(*tasks))
        assert time.process_time() - started < 1.0
        assert many[0].feed.flushes == 1, "one flush must serve all subscribers"
        assert all([await quiet(each) for each in others[:5]])
        assert others[0].feed.flushes == 0
        for each in (*many, *others):
            each.close()
        assert service.watching.feeds() == []


@on_loop
async def test_idle_stream_gets_progress_and_leader_loss_notifications(
    tmp_path: Path,
) -> None:
    with patch.object(limits, "WATCH_TICK_S", 0.02), patch.object(limits, "WATCH_PROGRESS_S", 0.1):
        async with registry_cluster(tmp_path, "a", "b") as cluster:
            follower = await cluster.follower()
            service = follower.service
            subscriber, _ = await subscribe(service)
            await service.register(slow()._replace(service=OTHER.service))
            message = await soon(subscriber.next())
            assert isinstance(message, Progress)
            assert message.revision == service.member.revision
            leader = await cluster.leader()
            await leader.stop()
            await leader.member.stop()
            with patch.object(limits, "WATCH_PROGRESS_S", 60.0):
                await until_async(lambda: not service.has_leader)
                # Skip earlier notifications until the one for the lost leader.
                assert isinstance(await soon(subscriber.next()), Progress)


@on_loop
async def test_catalog_reload_sends_snapshots(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        await service.register(slow())
        plain, _ = await subscribe(service)
        whole, _ = await subscribe(service, PAYMENT, Selection(HealthFilter.HEALTHY_OR_ELSE_ALL))
        revision = service.catalog.revision
        open_gap(service.member)
        for subscriber in (plain, whole):
            message = await batch(subscriber)
            assert message.is_snapshot
            assert [entry.name for entry in message.entries] == [ONE]
        await service.deregister(ONE)
        for subscriber in (plain, whole):
            assert events(await batch(subscriber)) == [("deregistered", "payment-1", True)]
        await until_async(lambda: service.catalog.revision > revision)


@on_loop
async def test_sliced_snapshot_is_shared_and_later_changes_are_diffed(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        count = limits.READING_SLICE_INSTANCES + 10
        names = [InstanceName("default", f"s{n // 2:03}", f"i{n % 2}") for n in range(count)]
        value = b'{"address":"10.0.0.1","port":80}'
        await asyncio.gather(*(put(service.member, instance_key(n), value) for n in names[::-1]))
        selection = Selection(prefer_zone="a", only_preferred=True)
        subscribers = [await service.watching.subscribe("default", selection) for _ in range(2)]
        first, second = await asyncio.gather(*map(batch, subscribers))
        assert first is second
        assert [entry.name for entry in first.entries] == names
        await put(service.member, instance_key(names[0]), value.replace(b"}", b',"zone":"a"}'))
        changes = events(await batch(subscribers[0]))
        assert [change[1:] for change in changes] == [("i0", False), ("i1", True)]
