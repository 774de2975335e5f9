"""The order, retries and limits of the front ends' conditional writes."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import TIMEOUT, Code, EtcdError
from kvstore.model.instances import Instance, Reason, Status
from kvstore.model.names import instance_key
from kvstore.registry import limits
from kvstore.registry.errors import CONTENDED, QUEUE_TIMEOUT
from kvstore.registry.write_path import ConflictError
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST
from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import lagging, payment, registry_cluster
from tests.unit.store.member.nodes import get, put

ONE = payment(1, ttl_s=3600)


def increment(instance: Instance, now_ms: int) -> Instance:
    return instance.changed(Reason("updated"), now_ms, version=str(int(instance.version or 0) + 1))


@on_loop
async def test_requests_for_a_key_run_in_order_and_survive_cancellations(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        writes = cluster.registries["a"].service.writes
        ran: list[int] = []

        async def attempt(number: int) -> None:
            await asyncio.sleep(1 / (number + 1))
            ran.append(number)
            if number == 2:  # the next request is canceled just after it has been given the key
                asyncio.get_running_loop().call_soon(tasks[3].cancel)

        tasks = [asyncio.create_task(writes.run([b"k"], partial(attempt, n))) for n in range(6)]
        await writes.run([b"other"], partial(attempt, 9))
        tasks[0].cancel()
        tasks[4].cancel()
        await asyncio.wait(tasks)
        assert ran == [9, 1, 2, 5]

        opposite = [
            writes.run(keys, partial(attempt, 7)) for keys in [[b"k", b"l"], [b"l", b"k"]] * 2
        ]
        await asyncio.wait_for(asyncio.gather(*opposite), 5)


@pytest.mark.integration
@on_loop
async def test_waiting_is_bounded_unless_the_queue_makes_progress(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        timeout_s, clock = service.member.cluster.timing.request_s, asyncio.get_running_loop().time
        attempts: list[Exception | None] = []

        async def attempt(seconds: float, error: Exception | None) -> None:
            attempts.append(error)
            await asyncio.sleep(seconds)
            if error is not None:
                raise error

        async def results(count: int, *arguments: Any) -> list[Any]:
            runs = [service.writes.run([b"k"], partial(attempt, *arguments)) for _ in range(count)]
            return await asyncio.gather(*runs, return_exceptions=True)

        # A write with an unknown outcome is not retried, and the others are not even attempted.
        assert await results(3, timeout_s, TIMEOUT) == [TIMEOUT, QUEUE_TIMEOUT, QUEUE_TIMEOUT]
        assert attempts == [TIMEOUT]
        assert await results(3, timeout_s / 2, None) == [None] * 3

        started = clock()
        assert await results(2, 0, ConflictError()) == [CONTENDED, QUEUE_TIMEOUT]
        assert timeout_s <= clock() - started < 2 * timeout_s
        assert len(attempts) < 300

        *accepted, rejected = await results(limits.WRITE_QUEUE_MAX + 2, 0, None)
        assert not any(accepted)
        assert rejected.code is Code.RESOURCE_EXHAUSTED


@on_loop
async def test_a_busy_leader_does_not_starve_the_followers(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader = await cluster.leader()
        await leader.service.register(ONE)
        followers = [each for each in cluster.registries.values() if each is not leader]
        slow = asyncio.gather(*(each.service.update(ONE.name, increment) for each in followers * 5))
        count = 10

        async def keep_writing() -> None:
            nonlocal count
            while not slow.done():
                count += 1
                assert count < 2000
                await leader.service.update(ONE.name, increment)

        await asyncio.gather(slow, keep_writing(), keep_writing())
        await leader.catalog.catch_up()
        assert leader.catalog.entry(ONE.name).instance.version == str(count)


@on_loop
async def test_a_priority_request_is_validated_and_limited(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        call = partial(service.member.peer_rpc.call, service.member.member_id, "write_priority")
        for request in (None, [[1], 1.0], [[b"k"], float("nan")], [[b"k"], "1"]):
            with pytest.raises(EtcdError, match=MALFORMED_REQUEST.message):
                await call(request)
        await call([[instance_key(ONE.name)], float("inf")])
        started = service.member.clock()
        await service.register(ONE)
        assert service.member.clock() - started == pytest.approx(limits.PRIORITY_MAX_S, abs=0.5)


@on_loop
async def test_an_instance_is_deregistered_while_it_becomes_persistent(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        ahead, behind = (await cluster.leader()).service, await cluster.follower()

        async def register_during_a_deregistration(**options: Any) -> Any:
            """The deregistration commits after the registration's last read."""
            await ahead.register(ONE)
            await ahead.override(ONE.name, Status.DRAINING)
            await behind.catalog.catch_up()
            if options:
                options["only_at"] = behind.catalog.revision_of(ONE.name)
            write = behind.member.write

            async def overtake(*arguments: Any, **keywords: Any) -> None:
                await ahead.deregister(ONE.name)
                write(*arguments, **keywords)

            def hold(*arguments: Any, **keywords: Any) -> None:
                del behind.member.write
                held.append(asyncio.create_task(overtake(*arguments, **keywords)))

            held: list[asyncio.Task[None]] = []
            behind.member.write = hold  # type: ignore[assignment, method-assign]
            return await behind.service.register(ONE, persistent=True, **options)

        # A change of the stored instance must not bring it back.
        with pytest.raises(ConflictError):
            await register_during_a_deregistration(caught_up=True)
        assert behind.catalog.entry(ONE.name) is None

        entry, created = await register_during_a_deregistration()
        assert (created, entry.lease, entry.instance.override) == (True, 0, None)


@pytest.mark.integration
@on_loop
async def test_a_persistent_instance_gives_up_only_its_own_lease(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        await leader.service.register(ONE)
        async with lagging(follower):
            await leader.service.override(ONE.name, Status.DRAINING)
        entry, created = await follower.service.register(ONE, persistent=True)
        assert (created, entry.lease, entry.instance.override) == (False, 0, Status.DRAINING)
        assert not follower.member.machine.leases

        lease = (await leader.service.register(ONE)).entry.lease
        await put(leader.member, b"attached", lease=lease)
        await leader.service.register(ONE, persistent=True)
        assert (await get(leader.member, b"attached")).kvs
