"""Tests for read/write locks, semaphores, elections, barriers and parties with several clients."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from kvstore.client import (
    Client,
    ElectionError,
    LeaseLostError,
    LockCanceledError,
    LockTimeoutError,
    PreconditionError,
)
from tests.support.client.clock import Clock
from tests.support.sizes import sized
from tests.support.time_limits import until
from tests.unit.client.recipes.conftest import MakeClient, Spawn
from tests.unit.client.recipes.waiting import notice_loss


def test_readers_share_and_writers_do_not(client: Any, other: Any, spawn: Spawn, name: str) -> None:
    one = client.read_lock(name, ttl=30, identifier="r1").acquire()
    two = other.read_lock(name, ttl=30, identifier="r2").acquire()
    assert not other.write_lock(name).try_acquire()
    writer = other.write_lock(name, ttl=30, identifier="w")
    writing = spawn(writer.acquire)
    until(lambda: len(one.contenders()) == 3)
    # A reader waits behind a queued writer, so that writers do not starve.
    late = client.read_lock(name, ttl=30, identifier="r3")
    assert not late.try_acquire()
    reading = spawn(late.acquire)
    until(lambda: len(one.contenders()) == 4)
    assert [each.identifier for each in one.contenders()] == [b"r1", b"r2", b"w", b"r3"]
    one.release()
    assert not writing.done()
    two.release()
    writing.result(30)
    assert not reading.done()
    before = writer.fencing_token
    writer.release()
    reading.result(30)
    assert late.fencing_token > before
    late.release()


def test_lock_upgrade_is_rejected_instead_of_deadlocking(client: Any, name: str) -> None:
    with client.lease(30) as lease:
        reader, writer = client.read_lock(name, lease=lease), client.write_lock(name, lease=lease)
        reader.acquire()
        with pytest.raises(PreconditionError, match="would wait for itself"):
            writer.acquire()
        reader.release()
        writer.acquire()
        with pytest.raises(PreconditionError, match="use another lease"):
            reader.acquire()
        writer.release()
    assert client.get_prefix(f"{name}/").count == 0


@sized("rounds", 1, 3)
def test_semaphore_admits_up_to_its_limit(
    rounds: int, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    counting = threading.Lock()
    together = threading.Barrier(3)
    inside = most = 0

    def work(client: Any) -> None:
        nonlocal inside, most
        for _ in range(rounds):
            with client.semaphore(name, 3, ttl=30):
                together.wait(20)  # requires three concurrent holders
                with counting:
                    inside += 1
                    most = max(most, inside)
                together.wait(20)
                with counting:
                    inside -= 1

    clients = [make_client() for _ in range(3)]
    for each in [spawn(work, clients[i % 3]) for i in range(9)]:
        each.result(30)
    assert most == 3
    assert clients[0].get_prefix(f"{name}/", keys_only=True).kvs[0].key == f"{name}/limit".encode()


def test_semaphore_limit_must_match_while_in_use(
    clock: Clock, client: Any, other: Any, name: str
) -> None:
    held = client.semaphore(name, 2, ttl=30, identifier="a").acquire()
    with pytest.raises(PreconditionError, match="in use with max_leases 2, not 5"):
        other.semaphore(name, 5).acquire()
    with other.semaphore(name, 2, ttl=30, identifier="b") as second:
        assert [each.identifier for each in second.holders()] == [b"a", b"b"]
        third = other.semaphore(name, 2, ttl=600)
        with clock.skipping(1), other.lease(30) as lease:
            for waiter in (third, other.semaphore(name, 2, lease=lease)):
                with pytest.raises(LockTimeoutError, match="all 2 slots are taken"):
                    waiter.acquire(timeout=1)
                assert len(second.contenders()) == 2
    held.release()
    with other.semaphore(name, 5, ttl=30) as bigger:  # no longer in use, so the limit can change
        assert bigger.max_leases == 5
    with pytest.raises(ValueError, match="at least 1, not 0"):
        client.semaphore(name, 0)
    with client.lease(30) as lease, client.semaphore(name, 2, lease=lease) as one:
        with pytest.raises(PreconditionError, match="already holds a slot"):
            client.semaphore(name, 2, lease=lease).acquire()
        assert len(one.contenders()) == 1


def test_semaphore_slot_is_freed_when_lease_is_revoked(
    client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    first = client.semaphore(name, 2, ttl=30).acquire()
    client.semaphore(name, 2, ttl=30).acquire()
    waiting = spawn(other.semaphore(name, 2, ttl=30).acquire)
    until(lambda: len(first.contenders()) == 3)
    client.lease_revoke(first.lease.id)
    waiting.result(30).release()


def test_election_hands_over_leadership_and_notifies_observers(
    client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    election, rival = client.election(name), other.election(name)
    with pytest.raises(ElectionError):
        election.leader()
    first = election.campaign("a", ttl=30)
    seen = rival.observe()
    assert next(seen).value == b"a"
    campaigning = spawn(rival.campaign, "b", ttl=30)
    until(lambda: len(election.contenders()) == 2)
    assert [each.identifier for each in rival.contenders()] == [b"a", b"b"]
    first.proclaim("a, busy")
    assert next(seen).value == b"a, busy"
    first.resign()
    second = campaigning.result(30)
    assert next(seen).value == b"b"
    assert second.fencing_token > 0
    assert election.leader().create_revision == second.fencing_token
    waiting = spawn(election.campaign, "a again", ttl=30)
    until(lambda: len(election.contenders()) == 2)
    election.cancel()
    with pytest.raises(LockCanceledError):
        waiting.result(30)
    client.lease_revoke(second.lease.id)
    with pytest.raises(ElectionError):
        election.leader()
    notice_loss(second)
    with pytest.raises(LeaseLostError):
        second.proclaim("still me")


def test_election_run_resigns_after_the_work(client: Any, name: str) -> None:
    def work(leadership: Any) -> Any:
        return leadership.key

    async def awaited(leadership: Any) -> Any:
        return leadership.key

    key = client.election(name).run("me", work if isinstance(client, Client) else awaited)
    assert key.startswith(f"{name}/".encode())
    assert client.get_prefix(f"{name}/").count == 0


def test_barrier_blocks_until_removed(
    clock: Clock, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    barrier = client.barrier(name)
    assert barrier.wait(timeout=1)  # the barrier does not exist yet
    assert barrier.create()
    assert not other.barrier(name).create()
    with clock.skipping(1):
        assert not barrier.wait(timeout=1)
    waiting = [spawn(other.barrier(name).wait) for _ in range(3)]
    assert barrier.remove()
    assert all(each.result(30) for each in waiting)
    assert not barrier.remove()


@sized("rounds", 2, 4)
def test_double_barrier_is_reusable(
    rounds: int, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    """No participant enters or leaves before all are ready to, and rounds do not overlap."""
    counting = threading.Lock()
    entered, left = [0] * rounds, [0] * rounds
    wrong: list[str] = []

    def work(client: Any) -> None:
        barrier = client.double_barrier(name, 3, ttl=30)
        for turn in range(rounds):
            with counting:
                entered[turn] += 1
            barrier.enter(timeout=20)
            if entered[turn] != 3:
                wrong.append(f"entered round {turn} with {entered[turn]} arrived")
            with counting:
                left[turn] += 1
            barrier.leave(timeout=20)
            if left[turn] != 3:
                wrong.append(f"left round {turn} with {left[turn]} leaving")

    for each in [spawn(work, make_client()) for _ in range(3)]:
        each.result(60)
    assert not wrong
    assert make_client().get_prefix(f"{name}/").count == 0


def test_leaving_a_double_barrier_can_be_canceled(
    client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    here, there = (each.double_barrier(name, 2, ttl=30) for each in (client, other))
    entered = [spawn(each.enter) for each in (here, there)]
    for each in entered:
        each.result(30)
    leaving = spawn(here.leave)
    until(lambda: here._recipe._canceled._callbacks)
    here.cancel()
    with pytest.raises(LockCanceledError):
        leaving.result(30)
    there.leave(5)  # the last participant does not wait


def test_double_barrier_survives_crashed_participants(
    clock: Clock, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    lonely = client.double_barrier(name, 2, ttl=600)
    with clock.skipping(1), pytest.raises(LockTimeoutError, match="1 of 2 participants"):
        lonely.enter(timeout=1)
    assert client.get_prefix(f"{name}/").count == 0
    # A participant that never leaves makes the other time out instead of hanging.
    entering = spawn(lonely.enter)
    dying = other.double_barrier(name, 2, ttl=30)
    dying.enter(timeout=5)
    entering.result(30)
    with clock.skipping(1), pytest.raises(LockTimeoutError, match="did not leave within"):
        lonely.leave(timeout=0.5)
    entering = spawn(lonely.enter)  # a new round waits for the previous one
    until(lambda: len(dying.contenders()) == 1)
    assert not entering.done()
    client.lease_revoke(dying.lease.id)  # the last participant crashes without deleting `ready`
    late = client.double_barrier(name, 2, ttl=30)
    late.enter(timeout=5)
    entering.result(30)
    leaving = spawn(lonely.leave)
    late.leave(timeout=5)
    leaving.result(30)
    assert client.get_prefix(f"{name}/").count == 0


def test_party_lists_live_members(client: Any, other: Any, name: str) -> None:
    here = client.party(name, "a", ttl=30)
    with here, other.party(name, "b", ttl=30) as there:
        here.join()  # joining is idempotent
        assert [each.identifier for each in here.members()] == [b"a", b"b"]
        other.lease_revoke(here.lease.id)
        assert [each.identifier for each in there.members()] == [b"b"]
        notice_loss(here)
        assert here.lost
        here.join()
        assert [each.identifier for each in here.members()] == [b"b", b"a"]
    assert here.members() == ()
