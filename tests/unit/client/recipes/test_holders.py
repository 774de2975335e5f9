"""Tests for the guarantees common to all locks: exclusion, order, fencing, loss and cleanup."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from typing import Any

import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    ClientClosedError,
    KvError,
    LeaseLostError,
    LeaseNotFoundError,
    LockCanceledError,
    LockTimeoutError,
    PreconditionError,
    Put,
    values,
)
from tests.support.client.bridge import BridgedClient
from tests.support.client.clock import Clock
from tests.support.event_loops import in_real_time, on_loop
from tests.support.time_limits import until
from tests.unit.client.recipes.conftest import MakeClient, Spawn, each_kind
from tests.unit.frontends.grpc.conftest import Local

KINDS = ("lock", "read_lock", "write_lock", "semaphore")


def make(client: Any, kind: str, name: str, **options: Any) -> Any:
    if kind == "semaphore":
        return client.semaphore(name, 1, **options)
    return getattr(client, kind)(name, **options)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@each_kind(*KINDS)
def test_guard_rejects_writes_of_a_former_owner(
    kind: str, client: Any, other: Any, name: str
) -> None:
    """An owner stalls and loses its lease. Its late write must fail."""
    owner = make(client, kind, name, ttl=30).acquire()
    guard, token = owner.guard(), owner.fencing_token
    other.lease_revoke(owner.lease.id)  # simulates expiry while the owner is stalled
    with make(other, kind, name, ttl=30) as successor:
        assert successor.fencing_token > token
        assert other.txn().when(successor.guard()).then(Put(name, "new")).commit().succeeded
        assert not client.txn().when(guard).then(Put(name, "old")).commit().succeeded
        assert client.get(name).value == b"new"


@each_kind(*KINDS)
def test_lease_loss_is_reported(
    clock: Clock, kind: str, client: Any, other: Any, name: str
) -> None:
    held = make(client, kind, name, ttl=30).acquire()
    held.check()
    notified = threading.Event()
    held.lease.on_lost(notified.set)
    other.lease_revoke(held.lease.id)
    clock.expire(10)  # until the next renewal
    assert held.lease.wait_lost(5)
    assert notified.wait(30)
    assert (held.lost, held.held) == (True, False)
    with pytest.raises(LeaseLostError, match=f"{name}.*was lost"):
        held.check()
    # The lock can be acquired again with a new lease.
    before = held.fencing_token
    assert held.acquire().fencing_token > before
    held.release()


@pytest.mark.parametrize("real_client_type", [Client, BridgedClient])
def test_lease_loss_is_detected_from_the_local_clock(
    real_client_type: Any, server: Local, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulates a suspended host, a stopped process or a blocked event loop."""
    with closing(real_client_type(server.target)) as client:
        held = client.lock(name, ttl=30).acquire()
        assert not held.lost
        clock = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda which: clock(which) + 31)
        assert (held.lost, held.held, held.lease.remaining_s()) == (True, False, 0)
        with pytest.raises(LeaseLostError):
            held.check()


def test_slowly_granted_lease_is_not_lost(
    clock: Clock, client: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The grant request takes longer than the lease's TTL."""
    convert, late = values.LeaseInfo, clock.now + 6

    def slow(*fields: Any) -> Any:
        clock.now = late
        return convert(*fields)

    monkeypatch.setattr(values, "LeaseInfo", slow)
    with client.lock(name, ttl=5) as lock:
        assert clock.now == late
        assert lock.held
        assert lock.lease.remaining_s() == 5


def test_wait_lost_returns_after_revoke_and_after_client_close(
    clock: Clock, client: Any, spawn: Spawn
) -> None:
    ours, left = client.lease(30, keep_alive=False), client.lease(600)
    assert ours.wait_lost(0) is False
    waiting = spawn(ours.wait_lost)
    until(lambda: clock.is_waiting(30))
    ours.revoke()
    assert waiting.result(30) is False
    waiting = spawn(left.wait_lost)
    client._connection.close()  # a bridge's own `close` would also stop its event loop
    with clock.skipping(600):
        assert waiting.result(30) is True  # the closed client no longer renews the lease


OPENED: dict[str, Callable[[Any, str], Any]] = {
    "lease": lambda client, name: client.lease(30),
    "lock": lambda client, name: client.lock(name, ttl=30),
    "party": lambda client, name: client.party(name, "me", ttl=30),
    "partitioner": lambda client, name: client.partitioner(name, "ab", ttl=30),
    "double_barrier": lambda client, name: client.double_barrier(name, 1, ttl=30),
    "election": lambda client, name: client.election(name).campaign("me", ttl=30),
}


@pytest.mark.parametrize("what", OPENED)
def test_cleanup_error_does_not_hide_the_blocks_exception(
    what: str, server: Local, name: str
) -> None:
    """An outage fails both the block and the cleanup. The block's exception must propagate."""
    client = Client(server.target)

    def fail() -> None:
        client.close()
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError), OPENED[what](client, name):
        fail()
    client = Client(server.target)
    with pytest.raises(ClientClosedError), OPENED[what](client, f"{name}-2"):
        client.close()


@pytest.mark.parametrize("what", OPENED)
@in_real_time("grpcio")
async def test_asyncio_cleanup_error_does_not_hide_the_blocks_exception(
    what: str, server: Local, name: str
) -> None:
    client = AsyncClient(server.target)
    opened = OPENED[what](client, name)
    with pytest.raises(ZeroDivisionError):  # noqa: PT012
        async with await opened if what == "election" else opened:
            await client.close()
            raise ZeroDivisionError


@each_kind(*KINDS)
def test_misuse_raises_descriptive_errors(kind: str, client: Any, spawn: Spawn, name: str) -> None:
    held = make(client, kind, name, ttl=30)
    with pytest.raises(KvError, match=f"{name}' is not held by this object"):
        _ = held.fencing_token
    held.release()
    with held, pytest.raises(PreconditionError, match="is not reentrant"):
        held.acquire()
    if kind == "read_lock":
        return
    with make(client, kind, name, ttl=30):
        waiting = spawn(held.acquire)
        until(lambda: len(held.contenders()) == 2)
        with pytest.raises(PreconditionError, match="already being acquired"):
            held.acquire()
    waiting.result(30)
    held.release()


def test_entering_a_just_acquired_lock_does_not_acquire_twice(
    kind: str, server: Local, spawn: Spawn, name: str
) -> None:
    with Client(server.target) as client:
        lock = make(client, kind, name, ttl=30)
        with lock.acquire(timeout=60) as same:
            assert same is lock
            with pytest.raises(PreconditionError, match="is not reentrant"), lock:
                pass
        assert not lock.held
        assert lock.try_acquire()
        with pytest.raises(PreconditionError, match="is not reentrant"):
            spawn(lock.__enter__).result(30)  # a different thread did not acquire it
        with lock:
            pass
        assert not lock.held


@in_real_time("grpcio")
async def test_entering_a_just_acquired_asyncio_lock_does_not_acquire_twice(
    kind: str, server: Local, name: str
) -> None:
    async with AsyncClient(server.target) as client:
        lock = make(client, kind, name, ttl=30)
        async with await lock.acquire(timeout=60):
            with pytest.raises(PreconditionError, match="is not reentrant"):
                await lock.__aenter__()
        assert await lock.try_acquire()
        with pytest.raises(PreconditionError, match="is not reentrant"):
            await asyncio.create_task(lock.__aenter__())
        async with lock:
            pass
        assert not lock.held


@each_kind(*KINDS)
def test_failed_acquire_leaves_no_keys_or_leases(
    clock: Clock, kind: str, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    earlier = set(client.leases().ids)  # other tests leave leases that can expire at any time
    blocker = "write_lock" if kind == "read_lock" else kind
    keys = lambda: client.get_prefix(f"{name}/").count  # noqa: E731
    with make(client, blocker, name, ttl=30, identifier="first"):
        inside = keys()
        assert not make(other, kind, name, ttl=30).try_acquire()
        with clock.skipping(1), pytest.raises(LockTimeoutError, match=f"{name}.*within 1 s"):
            make(other, kind, name, ttl=30).acquire(timeout=1)
        with other.lease(30) as given:
            with clock.skipping(1), pytest.raises(LockTimeoutError):
                make(other, kind, name, lease=given).acquire(timeout=1)
            assert keys() == inside
            waiting = make(other, kind, name, lease=given)
            done = spawn(waiting.acquire)
            until(lambda: keys() > inside)
            waiting.cancel()
            with pytest.raises(LockCanceledError, match=r"cancel\(\) was called"):
                done.result(30)
            assert keys() == inside
            assert not given.lost
    assert set(client.leases().ids) <= earlier


def test_timeout_error_names_the_predecessor(clock: Clock, client: Any, name: str) -> None:
    with client.lock(name, identifier="node-7", ttl=30) as held:
        expected = f"waiting for node-7, key {name}/{held.lease.id:x}, lease {held.lease.id:x}"
        with clock.skipping(1), pytest.raises(LockTimeoutError, match=expected):
            client.lock(name).acquire(timeout=1)


def test_acquire_without_time_for_cleanup_cleans_up_in_background(
    clock: Clock, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    with client.lock(name, ttl=30) as held:
        waiting = spawn(other.lock(name, ttl=600).acquire, timeout=1)
        until(lambda: clock.is_waiting(1))
        clock.advance(2)
        with pytest.raises(LockTimeoutError):
            waiting.result(30)
        until(lambda: len(held.contenders()) == 1)


@each_kind(*KINDS)
def test_wait_is_interrupted_when_lease_is_lost(
    kind: str, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    blocker = "write_lock" if kind == "read_lock" else kind
    with make(client, blocker, name, ttl=30), other.lease(30) as mine:
        waiting = spawn(make(other, kind, name, lease=mine).acquire)
        until(lambda: len(client.lease_time_to_live(mine.id, keys=True).keys) == 1)
        client.lease_revoke(mine.id)
        with pytest.raises(LeaseNotFoundError):
            mine.refresh()  # the next background renewal would detect this too
        with pytest.raises(LeaseLostError):
            waiting.result(30)


@each_kind(*KINDS)
def test_waiter_does_not_acquire_before_it_notices_its_lost_lease(
    kind: str, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    blocker = "write_lock" if kind == "read_lock" else kind
    with other.lease(600) as mine:
        with make(client, blocker, name, ttl=30):
            waiting = spawn(make(other, kind, name, lease=mine).acquire)
            until(lambda: len(client.lease_time_to_live(mine.id, keys=True).keys) == 1)
            client.lease_revoke(mine.id)
        with pytest.raises(LeaseLostError):
            waiting.result(30)


def test_wait_is_interrupted_when_client_closes(
    client: Any, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    doomed = make_client()
    with client.lock(name, ttl=30):
        waiting = spawn(doomed.lock(name, ttl=30).acquire)
        until(lambda: client.get_prefix(f"{name}/").count == 2)
        doomed.close()
        with pytest.raises(KvError):
            waiting.result(30)


def test_waiters_acquire_in_fifo_order(make_client: MakeClient, spawn: Spawn, name: str) -> None:
    """Waiters acquire in order with increasing tokens, skipping one whose lease was revoked."""
    clients = [make_client() for _ in range(3)]
    first = clients[0].lock(name, ttl=30).acquire()
    locks = [clients[i % 3].lock(name, ttl=30, identifier=str(i)) for i in range(6)]
    order: list[tuple[bytes, int]] = []
    waiting: list[Future[Any]] = []

    def hold(lock: Any) -> None:
        with lock:
            order.append((lock.contenders()[0].identifier, lock.fencing_token))

    for i, lock in enumerate(locks):
        waiting.append(spawn(hold, lock))
        until(lambda i=i: len(first.contenders()) == i + 2)  # type: ignore[misc]
    assert [each.identifier for each in first.contenders()[1:]] == [b"%d" % i for i in range(6)]
    dead = first.contenders()[3]
    clients[0].lease_revoke(dead.lease_id)
    first.release()
    for i, each in enumerate(waiting):
        if i == 2:
            with pytest.raises(KvError):
                each.result(30)
        else:
            each.result(30)
    assert [identifier for identifier, _ in order] == [b"0", b"1", b"3", b"4", b"5"]
    tokens = [token for _, token in order]
    assert tokens == sorted(set(tokens))


def test_release_wakes_only_the_next_waiter(
    server: Local, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    """Each waiter has exactly one watch."""
    client = make_client()
    first = client.lock(name, ttl=30).acquire()
    waiters = [client.lock(name, ttl=30) for _ in range(3)]
    waiting = [spawn(each.acquire) for each in waiters]
    watchers = lambda: server.thread.call(lambda: server.member.kv.watches.watchers)  # noqa: E731
    until(lambda: watchers() == 3)
    first.release()
    for left in range(2, -1, -1):
        until(partial(_as_many, left, watchers, waiting))
        (holder,) = [each for each in waiters if each.held]
        holder.release()


def _as_many(left: int, watchers: Callable[[], int], waiting: list[Future[Any]]) -> bool:
    return watchers() == left and sum(not each.done() for each in waiting) == left


@in_real_time("grpcio")
async def test_canceled_task_leaves_the_wait_queue(kind: str, server: Local, name: str) -> None:
    async with AsyncClient(server.target) as client:
        leases = set((await client.leases()).ids)
        async with make(client, "write_lock" if kind == "read_lock" else kind, name, ttl=30):
            inside = (await client.get_prefix(f"{name}/")).count
            waiting = make(client, kind, name, ttl=30)
            async with client.watch(f"{name}/", prefix=True) as changes:
                task = asyncio.create_task(waiting.acquire())
                assert await anext(changes)  # the task has joined the queue
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert (await client.get_prefix(f"{name}/")).count == inside
        assert set((await client.leases()).ids) <= leases  # others can expire meanwhile


@on_loop
async def test_ungranted_lease_is_rejected() -> None:
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(ValueError, match="await it first"):
            await client.lock("l", lease=client.lease(5)).acquire()
