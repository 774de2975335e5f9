"""Tests for the lock, election and maintenance generators, driven by scripted responses."""

from __future__ import annotations

import math
from asyncio import CancelledError
from typing import Any

import pytest

from kvstore.client import recipes
from kvstore.client.call import Effect, Unary
from kvstore.client.errors import (
    ElectionError,
    KvError,
    LeaseLostError,
    LockTimeoutError,
    Outcome,
    PermissionDeniedError,
    UnavailableError,
)
from kvstore.client.recipes import Claim, RecipeGenerator, WaitDeleted
from kvstore.client.recipes.steps import Revoke, Sleep, waiting_until
from kvstore.client.values import (
    Alarm,
    AlarmsResult,
    AlarmType,
    Header,
    KeyValue,
    LeaseTimes,
    PutResult,
    RangeResult,
    Status,
    TxnResult,
)


def kv(key: bytes, create: int, value: bytes = b"") -> KeyValue:
    return KeyValue(key, value, create, create, 1, 0)


def found(*kvs: KeyValue, revision: int = 20) -> RangeResult:
    return RangeResult(Header(revision=revision), kvs, False, len(kvs))


def drive(generator: RecipeGenerator[Any], *responses: Any) -> tuple[list[Any], Any]:
    """Sends each response, or throws it if it is an exception. Returns the steps and result."""
    steps = [next(generator)]
    try:
        for response in responses:
            if isinstance(response, Exception):
                steps.append(generator.throw(response))
            else:
                steps.append(generator.send(response))
    except StopIteration as done:
        assert len(steps) == len(responses)
        return steps, done.value
    raise AssertionError(f"the generator needs more responses after {len(steps)} steps")


def test_uncontended_lock_takes_one_call() -> None:
    won = TxnResult(Header(revision=8), True, (PutResult(Header(), None), found(kv(b"l/1f", 8))))
    steps, claim = drive(recipes.claim("l", 0x1F), won)
    assert claim == Claim(b"l/1f", 8, 0x1F, True, 8)
    request = steps[0].request
    assert steps[0].effect is Effect.REPEATABLE
    assert request.compare[0].key == b"l/1f"
    assert request.success[0].request_put.lease == 0x1F
    oldest = request.success[1].request_range
    assert (oldest.key, oldest.range_end, oldest.limit) == (b"l/", b"l0", 1)
    assert request.failure[1].request_range == oldest


def test_waiter_watches_each_predecessor_in_turn() -> None:
    lost = TxnResult(Header(revision=9), True, (PutResult(Header(), None), found(kv(b"l/1", 3))))
    steps, claim = drive(
        recipes.claim("l", 2),
        lost,
        found(kv(b"l/5", 7), revision=10),
        None,
        found(kv(b"l/1", 3), revision=12),
        None,
        found(),
        found(kv(b"l/2", 9)),
    )
    assert claim.owned
    assert claim.token == 9
    assert steps[1].request.max_create_revision == 8
    assert steps[2] == WaitDeleted(b"l/5", 11)
    assert steps[4] == WaitDeleted(b"l/1", 13)


def test_missing_key_after_wait_raises_lease_lost() -> None:
    lost = TxnResult(Header(revision=9), True, (PutResult(Header(), None), found(kv(b"l/1", 3))))
    for own in (found(), found(kv(b"l/2", 11))):
        with pytest.raises(LeaseLostError):
            drive(recipes.claim("l", 2), lost, found(), own)


def test_same_lease_finds_its_existing_claim() -> None:
    again = TxnResult(Header(revision=30), False, (found(kv(b"l/2", 9)), found(kv(b"l/2", 9))))
    _, claim = drive(recipes.claim("l", 2), again)
    assert (claim.token, claim.owned) == (9, True)


def test_campaign_with_new_value_proclaims_it() -> None:
    own = kv(b"e/2", 9, b"old")
    again = TxnResult(Header(revision=30), False, (found(own), found(own)))
    steps, claim = drive(
        recipes.enqueue("e", 2, "new"), again, TxnResult(Header(revision=31), True, ())
    )
    assert claim.owned
    assert steps[1].request.success[0].request_put.value == b"new"


def test_proclaim_requires_the_claim() -> None:
    place = Claim(b"e/2", 9, 2, True, 9)
    steps, revision = drive(recipes.proclaim(place, "x"), TxnResult(Header(revision=31), True, ()))
    assert revision == 31
    assert steps[0].effect is Effect.WRITE
    assert steps[0].request.compare[0].create_revision == 9
    with pytest.raises(ElectionError, match="not leader"):
        drive(recipes.proclaim(place, "x"), TxnResult(Header(), False, ()))


def status(member: int, leader: int) -> Status:
    return Status("", Header(member_id=member), "", "", 0, 0, 0, leader, 0, 0, 0, False, ())


def test_move_leader_skips_unreachable_members() -> None:
    steps, old = drive(
        recipes.move_leader(["a", "b", "c"], 7, None),
        UnavailableError("down"),
        status(2, 3),
        status(3, 3),
        None,
    )
    assert old == 3
    assert [each.endpoint for each in steps] == ["a", "b", "c", "c"]
    assert steps[3].request.targetID == 7
    with pytest.raises(KvError, match="no leader among the endpoints a, b"):
        drive(recipes.move_leader(["a", "b"], 7, None), status(1, 0), status(2, 0))


def test_disarm_clears_only_matching_alarms() -> None:
    raised = (Alarm(1, AlarmType.NOSPACE), Alarm(2, AlarmType.NOSPACE))
    steps, cleared = drive(
        recipes.disarm(AlarmType.NONE, 2, None),
        AlarmsResult(Header(), raised),
        AlarmsResult(Header(revision=4), ()),
    )
    assert cleared.alarms == (Alarm(2, AlarmType.NOSPACE),)
    assert (steps[1].request.memberID, steps[1].request.action) == (2, 2)


@pytest.mark.parametrize(
    ("responses", "problem"),
    [
        ((found(), AlarmsResult(Header(), ())), ""),
        ((UnavailableError("gone"),), "gone"),
        (
            (found(), AlarmsResult(Header(), (Alarm(1, AlarmType.CORRUPT),))),
            "active alarms: CORRUPT",
        ),
        ((PermissionDeniedError("no"), AlarmsResult(Header(), ())), ""),
        ((found(), PermissionDeniedError("no")), ""),
    ],
)
def test_health_reports_errors_and_alarms(responses: tuple[Any, ...], problem: str) -> None:
    times = iter([1.0, 1.5, 9.0])
    steps, health = drive(recipes.health("e", 1.0, lambda: next(times)), *responses)
    assert (health.healthy, health.error) == (not problem, problem)
    assert health.took_s == 0.5
    assert all(isinstance(each, Unary) and each.endpoint == "e" for each in steps)


class _Lease:
    id, lost = 0x1F, False

    def __init__(self) -> None:
        self._held_keys: set[tuple[bytes, int]] = set()
        self._cleanups: list[Any] = []

    def on_lost(self, callback: Any) -> None: ...

    def off_lost(self, callback: Any) -> None: ...


@pytest.mark.parametrize("own", [True, False])
def test_cleanup_finishes_by_the_deadline_or_continues_in_background(own: bool) -> None:
    """Simulates an unresponsive server."""
    lease = _Lease()
    lock = recipes.LockRecipe("l", lambda: 100.0, ttl=9, lease=None if own else lease)
    generator = lock.acquire(timeout=2)
    step: Any = next(generator)
    if own:
        step = generator.send(lease)
    assert step.limits.deadline == 101.8
    step = generator.throw(LockTimeoutError("time is up"))
    assert step.limits.deadline == 102.0
    assert isinstance(step.step, Revoke) is own
    later: Any = generator.throw(LockTimeoutError("no answer"))
    with pytest.raises(LockTimeoutError, match="was not acquired within 2 s"):
        next(generator)
    left = next(later.program)
    assert isinstance(left, Revoke) is own
    # A new claim on the same lease waits for the cleanup, which would otherwise delete it.
    again = recipes.LockRecipe("l", lambda: 100.0, ttl=9, lease=lease).acquire(timeout=2)
    waiting: Any = next(again)
    assert isinstance(waiting.step, Sleep)
    stop = waiting.limits.stops[-1]
    assert stop.reason() is None
    with pytest.raises(StopIteration):
        later.program.send(found())
    assert isinstance(again.throw(stop.reason()).step, Unary)


def held_lock(name: str, lease: Any) -> Any:
    lock = recipes.LockRecipe(name, lambda: 100.0, ttl=9, lease=lease)
    place = found(kv(f"{name}/1f".encode(), 8))
    won = TxnResult(Header(revision=8), True, (PutResult(Header(), None), place))
    generator = lock.acquire()
    next(generator)
    with pytest.raises(StopIteration):
        generator.send(won)
    return lock


def test_failed_release_is_retried_in_background() -> None:
    """The caller's lease stays alive, so a leftover key would block all other clients."""
    generator = held_lock("l", _Lease()).release()
    next(generator)
    later: Any = generator.throw(UnavailableError("away"))
    with pytest.raises(UnavailableError):
        next(generator)
    assert isinstance(next(later.program), Unary)
    for _ in range(100):
        assert isinstance(later.program.throw(UnavailableError("away")).step, Sleep)
        assert isinstance(later.program.throw(LockTimeoutError("time is up")), Unary)
    with pytest.raises(StopIteration):
        later.program.send(None)


def test_canceled_release_continues_in_background() -> None:
    generator = held_lock("l", _Lease()).release()
    next(generator)
    later: Any = generator.throw(CancelledError())
    assert isinstance(next(later.program), Unary)
    with pytest.raises(CancelledError):
        next(generator)


def test_acquire_waits_for_all_pending_cleanups_of_its_lease() -> None:
    lease, leaving = _Lease(), []
    for lock in [held_lock(name, lease) for name in "ab"]:
        generator = lock.release()
        next(generator)
        leaving.append(generator.throw(UnavailableError("away")).program)
        next(leaving[-1])
    again = recipes.LockRecipe("a", lambda: 100.0, ttl=9, lease=lease).acquire()
    step: Any = next(again)
    for each in leaving:
        assert isinstance(step.step, Sleep)
        with pytest.raises(StopIteration):
            each.send(None)
        step = again.throw(step.limits.stops[-1].reason() or LockTimeoutError("too early"))
    assert isinstance(step.step, Unary)


@pytest.mark.parametrize("left_s", [7, -1])
def test_consume_succeeds_after_lost_response_if_lease_is_alive(left_s: int) -> None:
    lease = _Lease()
    queue = recipes.LockingQueueRecipe("q", lambda: 100.0, ttl=9, lease=lease)
    generator = queue.get()
    entry, place = kv(b"q/entries/1", 3, b"order"), found(kv(b"q/line/1f", 8))
    next(generator)
    generator.send(TxnResult(Header(revision=8), True, (PutResult(Header(), None), place)))
    generator.send(TxnResult(Header(revision=8), True, (found(entry), found())))
    with pytest.raises(StopIteration, match="order"):
        generator.send(TxnResult(Header(revision=9), True, ()))
    generator = queue.consume()
    assert next(generator).effect is Effect.REPEATABLE
    generator.send(TxnResult(Header(revision=11), False, (found(),)))
    with pytest.raises(StopIteration if left_s > 0 else LeaseLostError):
        generator.send(LeaseTimes(Header(), lease.id, left_s, 9, ()))


def test_barrier_create_returns_true_after_lost_response() -> None:
    generator = recipes.BarrierRecipe("b", lambda: 100.0).create()
    step: Any = next(generator)
    written = step.request.success[0].request_put.value
    with pytest.raises(StopIteration) as done:
        generator.send(TxnResult(Header(revision=8), False, (found(kv(b"b", 7, written)),)))
    assert done.value.value is True


def test_short_timeout_reserves_only_a_fraction_for_cleanup() -> None:
    assert waiting_until(100.0, 100.4) == pytest.approx(100.3)
    assert waiting_until(100.0, math.inf) == math.inf
    assert waiting_until(100.0, 99.0) == 99.0


def test_queue_get_applies_the_timeout_to_its_first_request() -> None:
    queue = recipes.QueueRecipe("q", lambda: 100.0, ttl=9)
    generator = queue.get(timeout=2)
    step: Any = next(generator)
    assert step.limits.deadline == 102.0
    step = generator.send(found(kv(b"q/entries/1", 3, b"mail")))
    with pytest.raises(LockTimeoutError) as caught:
        generator.throw(LockTimeoutError("no answer", outcome=Outcome.UNKNOWN))
    assert caught.value.outcome is Outcome.UNKNOWN  # the entry may have been taken
