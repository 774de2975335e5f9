"""Tests queries on the registry's history."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.model.instances import Status, encode
from kvstore.model.names import InstanceName, ServiceName, instance_key, service_prefix
from kvstore.pb import rpc_pb2
from kvstore.registry.history import History, PastService, _bucket
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind, StateView
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    beat,
    deregister,
    payment,
    register,
    registry_cluster,
)
from tests.unit.store.member.nodes import put


def statuses(past: PastService) -> dict[str, Status | None]:
    return {
        then.name.id: None if then.instance is None else then.instance.status
        for then in past.instances
    }


async def compact(node: Member) -> None:
    request = rpc_pb2.CompactionRequest(revision=node.revision)
    await node.write_async(CommandKind.COMPACT, request.SerializeToString())
    await until_async(lambda: node.machine.swept)


@on_loop
async def test_past_states_before_and_after_compaction(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history, seen = registry.member, registry.history, Observer(registry)
        marks: dict[str, int] = {}
        [lease, _] = await register(node, payment(1, grace_s=60), payment(2, ttl_s=60))
        marks["registered"] = node.revision
        await until_async(lambda: seen.when("unhealthy", "payment-1"))
        marks["down"] = node.revision
        await beat(node, [lease])
        await until_async(lambda: seen.when("recovered", "payment-1"))
        marks["recovered"] = node.revision
        await asyncio.sleep(0.01)  # A query by time cannot tell events of one millisecond apart.
        await deregister(node, InstanceName(*PAYMENT, "payment-1"), "SIGTERM")
        marks["gone"] = node.revision
        await put(node, b"unrelated")
        up, down = Status.UP, Status.DOWN
        expected: dict[str, dict[str, Status | None]] = {
            "registered": {"payment-1": up, "payment-2": up},
            "down": {"payment-1": down, "payment-2": up},
            "recovered": {"payment-1": up, "payment-2": up},
            "gone": {"payment-2": up},
        }
        events = await history.since(InstanceName(*PAYMENT, "payment-1"))
        assert [(what.event, what.revision) for what in events] == [
            ("registered", marks["registered"]),
            ("unhealthy", marks["down"]),
            ("recovered", marks["recovered"]),
            ("deregistered", marks["gone"]),
        ]
        assert events[1].reason.text == "no heartbeat for 1 s"
        assert events[3].reason.text == "SIGTERM"
        assert events[3].instance is not None
        for compacted in (False, True):
            if compacted:
                await compact(node)
            for mark, revision in marks.items():
                assert statuses(await history.at(PAYMENT, revision=revision)) == expected[mark], (
                    mark
                )
            for what, mark in zip(events, marks, strict=True):
                past = await history.at(PAYMENT, time_ms=what.time_ms)
                assert statuses(past) == expected[mark], mark
                assert past.time_ms == what.time_ms
        assert await history.since(InstanceName(*PAYMENT, "payment-1")) == events


@on_loop
async def test_event_filters_and_limits(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        history = registry.history
        await register(registry.member, *(payment(n, ttl_s=60) for n in range(3)))
        await register(registry.member, payment(1, ttl_s=60, service="other"))
        everything = await history.since(None)
        assert [what.name.id for what in everything] == [
            "payment-0",
            "payment-1",
            "payment-2",
            "other-1",
        ]
        assert await history.since(PAYMENT) == everything[:3]
        assert await history.since(PAYMENT, limit=2) == everything[:2]
        assert await history.since(PAYMENT, newest_first=True, limit=1) == everything[2:3]
        assert await history.since(None, revision=3) == everything[3:]
        assert await history.since(None, until=3) == everything[:3]
        assert (await history.at(ServiceName("default", "none"), revision=2)).instances == []


@on_loop
async def test_query_before_retained_history_reports_its_start(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history = registry.member, registry.history
        await put(node, b"first")
        await register(node, payment(1, ttl_s=60))
        begun = (await history.since(None))[0]
        with pytest.raises(EtcdError, match="available only since 20") as rejected:
            await history.at(PAYMENT, time_ms=begun.time_ms - 1)
        assert rejected.value.code == Code.OUT_OF_RANGE
        assert f"(revision {begun.revision})" in rejected.value.message
        with pytest.raises(EtcdError, match="available only since"):
            await history.since(PAYMENT, revision=begun.revision - 1)
        with pytest.raises(EtcdError, match="in the future"):
            await history.at(PAYMENT, revision=node.revision + 1)
        with pytest.raises(EtcdError, match="start at 1"):
            await history.at(PAYMENT, revision=0)
        assert statuses(await history.at(PAYMENT, revision=begun.revision - 1)) == {}
        await compact(node)
        with pytest.raises(EtcdError, match="available only since"):
            await history.at(PAYMENT, revision=begun.revision - 1)
        late = await history.at(PAYMENT, time_ms=begun.time_ms + 10**9)
        assert statuses(late) == {"payment-1": Status.UP}


@on_loop
async def test_past_state_when_early_records_are_trimmed(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history = registry.member, registry.history
        await register(node, *(payment(n, ttl_s=60) for n in (1, 2, 3, 4)))
        node.machine.config = replace(node.machine.config, journal_max_records=3)
        for number, service in ((1, PAYMENT.service), (2, PAYMENT.service), (1, "other")):
            requested = payment(number, ttl_s=60, service=service, version="2")
            value = encode(requested.changed(requested.reason, 0, registered_ms=node.wall_ms()))
            await put(node, instance_key(requested.name), value)
        await deregister(node, InstanceName(*PAYMENT, "payment-3"))
        for number in range(2):
            odd_key = b"/kvstore/services/default/payment/odd"
            await put(node, odd_key, b"not JSON %d" % number)
        await compact(node)
        # The journal starts with payment-3's removal; the other states are inferred.
        begins = (await history.since(None))[0]
        assert (begins.event, begins.name.id) == ("deregistered", "payment-3")
        past = await history.at(PAYMENT, revision=begins.revision)
        assert statuses(past) == {
            "payment-1": Status.UP,
            "payment-2": Status.UP,
            "payment-4": Status.UP,
        }
        past = await history.at(PAYMENT, revision=begins.revision + 1)
        odd = past.instances[0]
        assert (odd.name.id, odd.instance) == ("odd", None)
        assert "not JSON" in odd.problem


@on_loop
async def test_unrecoverable_state_is_reported_as_unknown(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history = registry.member, registry.history
        await register(node, payment(1, ttl_s=60), payment(2, ttl_s=60))
        node.machine.config = replace(node.machine.config, journal_max_records=3)
        await deregister(node, InstanceName(*PAYMENT, "payment-2"))
        entry = registry.catalog.entry(InstanceName(*PAYMENT, "payment-1"))
        assert entry is not None
        assert entry.instance is not None
        changed = entry.instance._replace(version="2")
        await put(node, instance_key(changed.name), encode(changed), entry.lease)
        await put(node, instance_key(changed.name), encode(changed._replace(version="3")))
        await compact(node)
        begins = (await history.since(None))[0]
        assert begins.event == "deregistered"
        [then] = (await history.at(PAYMENT, revision=begins.revision)).instances
        assert (then.name.id, then.instance) == ("payment-1", None)
        assert then.problem == "its state at that time is no longer retained"


@pytest.mark.parametrize("rounds", [4, nightly(12)])
@pytest.mark.parametrize("per_query", [3, 65_536])
@on_loop
async def test_the_index_finds_what_a_scan_finds(rounds: int, tmp_path, monkeypatch, per_query):
    monkeypatch.setattr("kvstore.registry.history._INDEXED_PER_QUERY", per_query)
    monkeypatch.setattr("kvstore.registry.history.HISTORY_SLICE_RECORDS", 2)
    rng = random.Random(1)
    names = [InstanceName("default", f"s{n // 2}", f"i{n}") for n in range(24)]
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history = registry.member, registry.history

        async def compare(name, **query):
            scanned = await history.since(None, **query)
            assert await history.since(name, **query) == [e for e in scanned if e.name == name]
            of_service = [e for e in scanned if e.name.of == name.of]
            assert await history.since(name.of, limit=4, **query) == of_service[:4]

        for _ in range(rounds):
            for _ in range(10):
                keys = map(instance_key, rng.sample(names, rng.choice((1, 1, 1, 6))))
                txn = rpc_pb2.TxnRequest(success=[{"request_put": {"key": key}} for key in keys])
                await node.write_async(CommandKind.TXN, txn.SerializeToString())
            start, stop = sorted(rng.sample(range((await history.oldest())[0], node.revision), 2))
            await asyncio.gather(
                compare(rng.choice(names), newest_first=True),
                compare(rng.choice(names), revision=start, until=stop),
            )


class CountingView:
    """Wraps a view, and appends each journal record that is read to `visited`."""

    def __init__(self, view: StateView, visited: list[object]) -> None:
        self._view, self._visited = view, visited

    def __getattr__(self, name):
        return getattr(self._view, name)

    def metered(self, meter):
        return CountingView(self._view.metered(meter), self._visited)

    def journal(self, *args, **kwargs):
        return self._count(self._view.journal(*args, **kwargs))

    def journal_of(self, *args, **kwargs):
        return self._count(self._view.journal_of(*args, **kwargs))

    def _count(self, records):
        for record in records:
            self._visited.append(record)
            yield record


async def put_instances(node: Member, service: ServiceName, count: int) -> None:
    keys = [instance_key(InstanceName(*service, f"i{n}")) for n in range(count)]
    await asyncio.gather(*(put(node, key, b"") for key in keys))


@on_loop
async def test_the_index_shrinks_with_a_pruned_journal(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.registry.history._INDEXED_PER_QUERY", 8)
    monkeypatch.setattr("kvstore.registry.history._SPAN_REVISIONS", 4)
    services = [ServiceName("default", name) for name in "abc"]
    rng = random.Random(1)
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, history = registry.member, registry.history
        node.machine.config = replace(node.machine.config, journal_max_records=10)
        for step in range(60):
            await put_instances(node, rng.choice(services), rng.choice((1, 3, 6, 15)))
            scanned = await history.since(None, newest_first=step % 2 == 0)
            for service in services:
                found = await history.since(service, newest_first=step % 2 == 0)
                assert found == [each for each in scanned if each.name.of == service]
        assert len(scanned) == 10
        assert sum(map(len, history._index._spans.values())) < 25


@pytest.mark.patches
@on_loop
async def test_an_indexed_query_skips_the_records_of_other_services(tmp_path):
    # Hashes differ in every process, so choose a service in another bucket.
    others = (ServiceName("default", f"s{n}") for n in range(9))
    bucket = _bucket(service_prefix(PAYMENT))
    busy = next(each for each in others if _bucket(service_prefix(each)) != bucket)
    async with registry_cluster(tmp_path, "a") as cluster:
        node, visited = (await cluster.leader()).member, []

        def read_async(reading, **options):
            return node.kv.read_async(lambda view: reading(CountingView(view, visited)), **options)

        history = History(SimpleNamespace(kv=SimpleNamespace(read_async=read_async)))
        await put_instances(node, PAYMENT, 1)
        for added in (200, 0, 30):
            await put_instances(node, busy, added)
            visited.clear()
            assert len(await history.since(PAYMENT)) == 1
            assert added < len(visited) < added + 20

        await compact(node)
        visited.clear()
        assert len((await history.at(PAYMENT, revision=node.revision - 1)).instances) == 1
        assert len(visited) < 25
