"""Tests heartbeat deadlines on a manual clock."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st

from kvstore.registry.health.liveness import Liveness, TrackedLease
from kvstore.registry.limits import CONFIRMED_REMOVAL_DELAY_S, REMOVAL_RETRY_S
from tests.support.sizes import for_examples

ALL = 1 << 30


def promote(liveness, tracked, now):
    """Starts over, as a new leader does."""
    liveness.demote()
    for each in tracked:
        liveness.track(each, now)


def table(*tracked: TrackedLease, now: float = 0.0) -> Liveness:
    liveness = Liveness()
    promote(liveness, tracked, now)
    return liveness


def test_missed_heartbeat_is_reported_once_until_renewal() -> None:
    liveness = table(TrackedLease(1, 10, 30, False))
    assert liveness.due(9.9, ALL) == ([], [])
    assert liveness.due(10.0, ALL) == ([1], [])
    assert liveness.is_silent(1)
    assert liveness.due(20.0, ALL) == ([], [])
    assert liveness.renewed([1, 404], 21.0) == [1]
    assert liveness.renewed([1], 22.0) == []
    assert liveness.due(31.9, ALL) == ([], [])
    assert liveness.due(32.0, ALL) == ([1], [])


def test_grace_counts_from_the_last_heartbeat() -> None:
    liveness = table(TrackedLease(1, 10, 30, False))
    assert liveness.due(15.0, ALL) == ([1], [])
    assert liveness.due(39.9, ALL) == ([], [])
    assert liveness.due(40.0, ALL) == ([], [1])
    assert liveness.due(40.1, ALL) == ([], [])
    assert liveness.due(40.0 + REMOVAL_RETRY_S, ALL) == ([], [1])
    liveness.untrack(1)
    assert liveness.due(1000.0, ALL) == ([], [])


def test_new_leader_grants_full_ttl() -> None:
    liveness = table(TrackedLease(1, 10, 30, False), TrackedLease(2, 10, 30, True), now=100.0)
    assert liveness.due(109.9, ALL) == ([], [])
    assert liveness.due(110.0, ALL) == ([1], [])
    assert liveness.renewed([2], 111.0) == [2]
    assert liveness.due(140.0, ALL) == ([2], [1])


def test_previously_missed_instance_is_removed_without_second_report() -> None:
    liveness = table(TrackedLease(2, 10, 30, True), now=100.0)
    assert liveness.due(139.9, ALL) == ([], [])
    assert liveness.due(140.0, ALL) == ([], [2])


def test_held_lease_is_not_overdue_until_released() -> None:
    liveness = table(TrackedLease(1, 10, 30, False), TrackedLease(2, 10, 30, False))
    liveness.due(10.0, ALL)
    liveness.hold([1, 2, 404])
    assert liveness.due(100.0, ALL) == ([], [])
    liveness.release([1], 100.0, removed=False)
    liveness.release([2, 404], 100.0, removed=True)
    assert liveness.due(101.9, ALL) == ([], [])
    assert liveness.due(102.0, ALL) == ([], [2])
    assert liveness.due(129.9, ALL).overdue == [2]
    assert 1 in liveness.due(130.0, ALL).overdue


def test_a_heartbeat_ends_a_hold() -> None:
    liveness = table(TrackedLease(1, 10, 30, False))
    liveness.due(10.0, ALL)
    liveness.hold([1])
    assert liveness.renewed([1], 50.0) == [1]
    assert liveness.due(60.0, ALL) == ([1], [])
    assert liveness.due(90.0, ALL) == ([], [1])


def test_changed_ttl_counts_from_last_heartbeat() -> None:
    liveness = table(TrackedLease(1, 10, 30, False))
    liveness.renewed([1], 5.0)
    liveness.track(TrackedLease(1, 2, 3, False), 6.0)
    assert liveness.due(7.0, ALL) == ([1], [])
    assert liveness.due(10.0, ALL) == ([], [1])


def test_due_is_bounded_and_loses_nothing() -> None:
    liveness = table(*(TrackedLease(n, 10, 30, False) for n in range(100)))
    found: list[int] = []
    for _ in range(10):
        part = liveness.due(10.0, 10).silent
        assert len(part) == 10
        found += part
    assert sorted(found) == list(range(100))


def test_churn_keeps_heap_small() -> None:
    liveness = table()
    for number in range(10_000):
        liveness.track(TrackedLease(number, 10, 30, False), 0.0)
        liveness.untrack(number)
    assert len(liveness._heap) <= 1_100
    assert len(liveness._states) == 0


@dataclass
class Plain:
    """The reference model's state for one instance."""

    ttl: int
    grace: int
    last: float
    silent: bool
    remove_at: float = 0.0
    held: bool = False


@dataclass
class Brute:
    """A reference model that scans every instance on each call."""

    all: dict[int, Plain] = field(default_factory=dict)

    def due(self, now: float) -> tuple[list[int], list[int]]:
        silent, overdue = [], []
        for lease, each in self.all.items():
            if not each.silent and each.last + each.ttl <= now:
                each.silent = True
                each.remove_at = each.last + each.ttl + each.grace
                silent.append(lease)
            if each.silent and not each.held and each.remove_at <= now:
                overdue.append(lease)
                each.remove_at = now + REMOVAL_RETRY_S
        return sorted(silent), sorted(overdue)


steps = st.lists(
    st.tuples(
        st.sampled_from(["wait", "wait", "renew", "track", "forget", "hold", "let_go", "promote"]),
        st.integers(0, 5),
        st.integers(1, 12),
        st.integers(0, 12),
        st.booleans(),
    ),
    max_size=60,
)


@pytest.mark.integration
@for_examples(100, 400, steps)
def test_table_agrees_with_reference_model(
    moves: list[tuple[str, int, int, int, bool]],
) -> None:
    liveness, brute, now = table(), Brute(), 0.0
    for move, lease, one, two, flag in moves:
        each = brute.all.get(lease)
        match move:
            case "wait":
                now += one / 2
            case "renew":
                expected = [lease] if each is not None and each.silent else []
                assert liveness.renewed([lease], now) == expected
                if each is not None:
                    each.last, each.silent, each.held = now, False, False
            case "track":
                liveness.track(TrackedLease(lease, one, two, flag), now)
                if each is None:
                    brute.all[lease] = Plain(one, two, now, flag, now + one + two)
                else:
                    each.remove_at += one + two - each.ttl - each.grace
                    each.ttl, each.grace = one, two
            case "forget":
                liveness.untrack(lease)
                brute.all.pop(lease, None)
            case "hold":
                liveness.hold([lease])
                if each is not None and each.silent:
                    each.held = True
            case "let_go":
                liveness.release([lease], now, removed=flag)
                if each is not None and each.held:
                    each.held = False
                    if flag:
                        each.remove_at = now + CONFIRMED_REMOVAL_DELAY_S
                    else:
                        each.remove_at = max(each.remove_at, now + each.grace)
            case "promote":
                now += 1
                promote(
                    liveness,
                    [TrackedLease(n, p.ttl, p.grace, p.silent) for n, p in brute.all.items()],
                    now,
                )
                for p in brute.all.values():
                    p.last, p.held, p.remove_at = now, False, now + p.ttl + p.grace
        silent: list[int] = []
        overdue: list[int] = []
        for _ in range(2):  # One heap record can lead to another that is already due.
            found = liveness.due(now, ALL)
            silent += found.silent
            overdue += found.overdue
        assert (sorted(silent), sorted(overdue)) == brute.due(now)
        for number, plain in brute.all.items():
            assert liveness.is_silent(number) is plain.silent
