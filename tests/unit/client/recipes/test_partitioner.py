"""Tests for the partitioner: the assignment of items and their handover between clients."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.client import (
    KvError,
    LeaseLostError,
    LockCanceledError,
    LockTimeoutError,
    PartitionState,
    Put,
)
from kvstore.client.recipes import divide
from tests.support.client.clock import Clock
from tests.support.sizes import for_examples, sized
from tests.support.time_limits import until
from tests.unit.client.recipes.conftest import MakeClient, Spawn
from tests.unit.client.recipes.waiting import notice_loss

names = st.lists(st.binary(min_size=1, max_size=4), unique=True, max_size=20)


@for_examples(25, 100, items=names, members=names.filter(bool))
def test_each_item_has_one_member_and_shares_are_even(
    items: list[bytes], members: list[bytes]
) -> None:
    shares = divide(items, members)
    assert set(shares) == set(members)
    assert sorted(item for share in shares.values() for item in share) == sorted(items)
    sizes = [len(share) for share in shares.values()]
    assert max(sizes) - min(sizes) <= 1
    assert divide(items[::-1], members[::-1]) == shares


def test_no_members_gives_empty_assignment() -> None:
    assert divide([b"a"], []) == {}


def test_membership_change_moves_few_items() -> None:
    items = [b"item-%d" % i for i in range(400)]
    members = [b"member-%d" % i for i in range(10)]
    before, after = divide(items, members[:9]), divide(items, members)
    moved = sum(len(before[each] - after[each]) for each in members[:9])
    assert 40 <= moved <= 80  # at least the new member's share must move


def test_items_are_handed_over_when_a_member_joins(
    clock: Clock, client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    items = [f"shard/{i}" for i in range(6)]
    one = client.partitioner(name, items, ttl=30, identifier="one")
    two = other.partitioner(name, items, ttl=30, identifier="two")
    assert one.state is PartitionState.FAILED
    with one:
        assert one.state is PartitionState.ALLOCATING
        assert one.acquire() == {each.encode() for each in items}
        assert one.state is PartitionState.ACQUIRED
        with clock.skipping(1):
            assert not one.wait_change(timeout=1)
        tokens = {each: one.item_token(each) for each in items}
        changing = spawn(one.wait_change)
        with two:
            assert changing.result(30)
            assert one.state is PartitionState.RELEASE
            assert len(one.leaving) == 3
            with (
                clock.skipping(1),
                pytest.raises(LockTimeoutError, match="still owned by another member"),
            ):
                two.acquire(timeout=1)
            acquiring = spawn(two.acquire)
            going = set(one.leaving)
            guard = one.item_guard(sorted(going)[0])
            one.release()
            assert acquiring.result(30) == going
            assert one.acquire(timeout=5) == {each.encode() for each in items} - going
            assert one.state is PartitionState.ACQUIRED
            assert [each.identifier for each in one.members()] == [b"one", b"two"]
            # Only moved items get new tokens, and the previous owner's writes fail.
            assert not client.txn().when(guard).then(Put(name, "late")).commit().succeeded
            for item in items:
                owner = two if item.encode() in going else one
                assert (owner.item_token(item) > tokens[item]) == (owner is two)
            with pytest.raises(KvError, match="is not owned"):
                one.item_token(sorted(going)[0])
        assert one.wait_change(timeout=5)
        one.release()
        assert len(one.acquire(timeout=5)) == 6
    assert client.get_prefix(f"{name}/").count == 0


def test_acquire_returns_while_items_remain_to_be_released(
    client: Any, other: Any, name: str
) -> None:
    """Waiting for new items first could deadlock with the member that needs the old ones."""
    with client.partitioner(name, "ab", ttl=30) as ours:
        ours.acquire()
        with other.partitioner(name, "ab", ttl=30):
            ours.release([])
            assert len(ours.acquire()) == 2
            assert (ours.state, len(ours.leaving)) == (PartitionState.RELEASE, 1)


def test_items_of_a_crashed_member_are_taken_over(client: Any, other: Any, name: str) -> None:
    items = [f"{i}" for i in range(4)]
    one, two = client.partitioner(name, items, ttl=30), other.partitioner(name, items, ttl=30)
    with one, two:
        assert {len(each.acquire(timeout=5)) for each in (one, two)} == {2}
        client.lease_revoke(two.lease.id)
        assert one.wait_change(timeout=5)
        one.release()
        assert len(one.acquire(timeout=5)) == 4
        notice_loss(two)
        assert two.state is PartitionState.FAILED
        assert two.owned == frozenset()
        assert two.wait_change(timeout=5)
        with pytest.raises(LeaseLostError, match="was lost"):
            two.acquire()
        two.join()
        assert one.wait_change(timeout=5)
        one.release()
        assert len(two.acquire(timeout=5)) == 2


def test_cancel_interrupts_only_the_current_wait(
    client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    with client.partitioner(name, "ab", ttl=30) as ours:
        ours.cancel()  # no wait is in progress
        assert len(ours.acquire()) == 2
        waiting = spawn(ours.wait_change)
        until(lambda: ours._recipe._changed._callbacks)
        ours.cancel()
        with pytest.raises(LockCanceledError):
            waiting.result(30)
        with other.partitioner(name, "ab", ttl=30) as theirs:
            waiting = spawn(theirs.acquire)
            until(lambda: theirs._recipe._canceled._callbacks)
            theirs.cancel()
            with pytest.raises(LockCanceledError):
                waiting.result(30)
            assert ours.wait_change(5)
            ours.release()
            assert len(theirs.acquire(timeout=5)) == 1


def test_partitioner_handles_lower_revision_after_restore(
    client: Any, other: Any, name: str
) -> None:
    with client.partitioner(name, "ab", ttl=30) as ours:
        assert len(ours.acquire()) == 2
        ours._recipe._revision = 10**9  # a revision from before the restore
        with other.partitioner(name, "ab", ttl=30):
            ours.release()
            assert len(ours.acquire(timeout=5)) == 1
            ours._recipe._revision = 10**9
            ours.leave()
            ours.join()
            assert len(ours.acquire(timeout=5)) == 1
            ours._recipe.see([ours.key], 1, reloaded=True)  # as after a reload of the tree cache
            assert ours.state is PartitionState.RELEASE


def test_supplied_lease_is_not_revoked(client: Any, name: str) -> None:
    with client.lease(30) as lease:
        with client.partitioner(name, [f"{i}" for i in range(120)], lease=lease) as alone:
            assert len(alone.acquire()) == 120
        assert client.lease_time_to_live(lease.id, keys=True).keys == ()


@sized("rounds", 1, 3)
def test_no_item_has_two_owners_during_membership_changes(
    rounds: int, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    items = [f"{i}" for i in range(7)]
    guarding = threading.Lock()
    working: dict[bytes, int] = {}
    wrong: list[str] = []
    done = threading.Event()

    def begin(number: int, share: frozenset[bytes]) -> None:
        with guarding:
            wrong.extend(
                f"{item!r} is worked on by {working[item]} and {number}"
                for item in share
                if working.setdefault(item, number) != number
            )

    def end(number: int, share: frozenset[bytes]) -> None:
        with guarding:
            for item in share:
                if working.get(item) == number:
                    del working[item]

    def work(client: Any, number: int, turns: int) -> None:
        """On a change, odd members stop all work and even members only the reassigned items."""
        with client.partitioner(name, items, ttl=30) as mine:
            while turns != 0 and not done.is_set():
                turns -= 1
                begin(number, mine.acquire(timeout=20))
                if turns < 0 and not done.is_set():
                    mine.wait_change()
                going = mine.leaving
                end(number, mine.owned if number % 2 else going)
                mine.release(None if number % 2 else going)
            end(number, mine.owned)

    long = [spawn(work, make_client(), i, -1) for i in range(2)]
    for round_ in range(rounds):
        for each in [spawn(work, make_client(), 10 * round_ + i, 2) for i in (3, 4)]:
            each.result(60)
    done.set()
    with make_client().partitioner(name, items, ttl=30):  # a last change ends their waits
        for each in long:
            each.result(60)
    assert not wrong
    assert make_client().get_prefix(f"{name}/").count == 0
