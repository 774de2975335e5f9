"""Tests batching of concurrent registrations, with separate results and errors."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import pytest

from kvstore.errors import NO_SPACE, REQUEST_TOO_LARGE
from kvstore.model.instances import decode
from kvstore.registry.changes import WriteBatcher
from kvstore.registry.limits import BATCH_WAIT_S
from kvstore.registry.service import RegistryService
from kvstore.store.member.callbacks import Done
from kvstore.store.member.member import Member
from kvstore.store.member.results import BatchResult
from kvstore.store.statemachine import ABSENT, BatchAction, BatchFailure, BatchItem, BatchOutcome
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.unit.registry.cluster import Observer, payment, registry_cluster
from tests.unit.store.member.nodes import get, put


def item(key: bytes, value: bytes = b"v", expected: int = ABSENT) -> BatchItem:
    return BatchItem(key, expected, BatchAction.PUT_KEEP, value)


@on_loop
async def test_concurrent_registrations_are_batched_with_separate_results(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        ports = {"main": 3, "z": 2, "a": 1}
        instances = [
            payment(number, ttl_s=20, version=str(number))._replace(ports=ports)
            for number in range(150)
        ]
        done = await asyncio.gather(*map(service.register, instances))
        assert len({each.entry.revision for each in done}) == 2
        for requested, (entry, created) in zip(instances, done, strict=True):
            assert created
            assert (entry.name, entry.valid_instance.version) == (requested.name, requested.version)
            # The value has not been parsed yet; parsing it gives the same instance.
            read = decode(entry.value, entry.name)
            assert read == entry.valid_instance
            assert list(read.ports) == list(entry.valid_instance.ports) == ["main", "a", "z"]
        leases = [each.entry.lease for each in done]
        assert len(set(leases)) == 150
        assert await service.heartbeat_async(leases) == [20] * 150


class ManualNode:
    """A fake node whose proposals complete on demand."""

    def __init__(self) -> None:
        self.kv = self
        self.entries: list[tuple[list[bytes], Done[BatchResult]]] = []

    def write_batch(
        self, items: Sequence[BatchItem], done: Done[BatchResult], **_conditions: object
    ) -> None:
        self.entries.append(([each.key for each in items], done))

    def register_rpc(self, place: int) -> None:
        keys, done = self.entries[place]
        done(BatchResult(place, [BatchOutcome(BatchFailure.NONE, place)] * len(keys)), None)


@on_loop
async def test_changes_queued_behind_in_flight_entry_are_batched() -> None:
    node = ManualNode()
    batcher = WriteBatcher(cast("Member", node))
    tasks = []
    for key in (b"a", b"b", b"c"):
        tasks.append(asyncio.create_task(batcher.submit(item(key))))
        await asyncio.sleep(0.001)
    assert [keys for keys, _ in node.entries] == [[b"a"]]
    node.register_rpc(0)
    await asyncio.sleep(0.001)
    assert [keys for keys, _ in node.entries] == [[b"a"], [b"b", b"c"]]
    tasks.append(asyncio.create_task(batcher.submit(item(b"d"))))
    await asyncio.sleep(BATCH_WAIT_S * 1.1)
    assert [keys for keys, _ in node.entries[2:]] == [[b"d"]], (
        "the batch must be sent after the maximum wait"
    )
    for place in (2, 1):
        node.register_rpc(place)
    assert [revision for revision, _ in await asyncio.gather(*tasks)] == [0, 1, 1, 2]


@on_loop
async def test_failed_change_does_not_affect_its_batch(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        node = cluster.registries["a"].member
        there = await put(node, b"there")
        batcher = WriteBatcher(node)
        changes = [item(b"one"), item(b"there"), item(b"two"), item(b"two"), item(b"x", b"", there)]
        answers = await asyncio.gather(*map(batcher.submit, changes))
        assert len({revision for revision, _ in answers}) == 1
        none, conflict = BatchFailure.NONE, BatchFailure.CONFLICT
        failures = [outcome.failure for _, outcome in answers]
        assert failures == [none, conflict, none, conflict, conflict]


@on_loop
async def test_oversized_or_over_quota_change_fails_alone(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", max_request_bytes=4_000) as cluster:
        node = cluster.registries["a"].member
        batcher = WriteBatcher(node)
        keys = [b"key-%d" % number for number in range(10)]
        changes = [item(key, b"v" * 1_000) for key in keys]
        changes.insert(5, item(b"large", b"v" * 5_000))
        answers = await asyncio.gather(*map(batcher.submit, changes), return_exceptions=True)
        assert answers.pop(5) == REQUEST_TOO_LARGE
        assert all(not isinstance(response, BaseException) for response in answers)
        for key in keys:
            assert (await get(node, key)).count == 1
    async with registry_cluster(tmp_path / "full", "b", quota_bytes=1) as cluster:
        node = cluster.registries["b"].member
        removed = BatchItem(b"nothing", ABSENT, BatchAction.DELETE)
        answers = await asyncio.gather(
            *map(WriteBatcher(node).submit, [item(b"one"), removed]), return_exceptions=True
        )
        assert answers[0] == NO_SPACE
        assert not isinstance(answers[1], BaseException)


@pytest.mark.integration
@pytest.mark.parametrize("each", [10, nightly(40)])
@on_loop
async def test_heartbeats_are_not_lost_during_mass_registration(each: int, tmp_path: Path) -> None:
    ttl_s, hosts = 3, 15
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        services = [registry.service for registry in cluster.registries.values()]
        observer = Observer(await cluster.leader())
        loop = asyncio.get_running_loop()
        registering = hosts
        over = float("inf")

        async def host(service: RegistryService, numbers: range) -> None:
            """Registers instances sequentially while sending heartbeats."""
            leases: list[int] = []

            async def register() -> None:
                nonlocal registering, over
                for number in numbers:
                    done = await service.register(payment(number, ttl_s=ttl_s))
                    leases.append(done.entry.lease)
                registering -= 1
                if not registering:
                    over = loop.time() + 2 * ttl_s

            async def live() -> None:
                while loop.time() < over:
                    assert all(await service.heartbeat_async(list(leases)))
                    await asyncio.sleep(ttl_s / 3)

            await asyncio.gather(register(), live())

        await asyncio.gather(
            *(host(services[n % 3], range(n * each, (n + 1) * each)) for n in range(hosts))
        )
        assert observer.events() == ["registered"] * hosts * each
