"""Tests for the lessor's deadlines, using a fake clock."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace
from typing import Any

from kvstore.errors import NOT_PRIMARY_LESSOR, EtcdError
from kvstore.store.member.callbacks import converted
from kvstore.store.member.leases.lessor import DEFERRED, Lessor, minimum_ttl_s
from kvstore.store.member.limits import (
    LEASE_EXPIRY_RETRY_S,
    LEASE_HOLD_CHECK_S,
    MAX_LEASES_EXAMINED,
)
from kvstore.store.member.observers import Observers


class Results:
    def __init__(self) -> None:
        self.all: list[tuple[Any, EtcdError | None]] = []

    def __call__(self, value: Any, error: EtcdError | None) -> None:
        self.all.append((value, error))


def lessor_with(leases: dict[int, int], now: float = 0.0) -> tuple[Lessor, dict[int, int]]:
    lessor = Lessor(leases.__contains__, leases.__contains__, 1.0, Observers())
    lessor.promote(leases.items(), now)
    return lessor, leases


def observe(lessor, renewed=lambda _lease_ids, _now: None, holds_lease=lambda _lease_id: False):
    lessor._observers.attach(SimpleNamespace(renewed=renewed, holds_lease=holds_lease))


def due(lessor: Lessor, now: float) -> list[int]:
    return list(lessor.due(now))


def renewed(lessor: Lessor, lease_id: int, now: float) -> Any:
    results = Results()
    lessor.renew([lease_id], now, converted(lambda ttls: ttls[0], results))
    return results.all


def test_minimum_ttl_is_one_and_a_half_election_timeouts_rounded_up() -> None:
    assert minimum_ttl_s(10, 100) == 2
    assert minimum_ttl_s(5, 20) == 1
    assert minimum_ttl_s(50, 1000) == 75


def test_only_the_leader_tracks_deadlines() -> None:
    lessor, _ = lessor_with({})
    lessor.demote()
    lessor.granted(1, 5, 0.0)
    assert len(lessor._deadlines) == 0
    assert due(lessor, 100.0) == []
    assert renewed(lessor, 1, 0.0) == [(None, NOT_PRIMARY_LESSOR)]


def test_a_renewal_moves_the_deadline_without_a_second_heap_record() -> None:
    leases = {1: 10}
    lessor, _ = lessor_with(leases)
    for second in range(1, 2000):
        assert renewed(lessor, 1, float(second)) == [(10, None)]
        assert due(lessor, float(second)) == []
    assert len(lessor._heap) == 1
    assert lessor.remaining_s(1, 1999.0) == 10.0
    assert due(lessor, 2010.0) == [1]


def test_unapplied_expiry_is_proposed_again() -> None:
    lessor, leases = lessor_with({1: 2})
    assert due(lessor, 3.0) == [1]
    assert due(lessor, 3.1) == []
    assert due(lessor, 3.0 + LEASE_EXPIRY_RETRY_S) == [1]
    del leases[1]
    lessor.revoked(1)
    assert due(lessor, 100.0) == []


def test_expiry_of_a_revoked_lease_is_not_proposed() -> None:
    lessor, leases = lessor_with({1: 2, 2: 2})
    del leases[1]
    assert due(lessor, 4.0) == [2]
    assert len(lessor._deadlines) == 1


def test_losing_leadership_fails_pending_renewals() -> None:
    lessor, _ = lessor_with({1: 2})
    due(lessor, 3.5)
    results = Results()
    lessor.renew([1], 3.6, results)
    lessor.demote()
    assert results.all == [(None, NOT_PRIMARY_LESSOR)]


def test_leases_that_the_caller_does_not_take_stay_due() -> None:
    lessor, _ = lessor_with(dict.fromkeys(range(1, 6), 2))
    assert lessor.next_due_at == 3.0
    assert list(islice(lessor.due(3.0), 2)) == [1, 2]
    assert renewed(lessor, 5, 3.0) == []
    assert list(lessor.due(3.0)) == [5, 3, 4]
    assert lessor.next_due_at == 3.0 + LEASE_EXPIRY_RETRY_S


def test_repeated_grant_and_revoke_of_one_id_keeps_the_heap_small() -> None:
    lessor, leases = lessor_with({})
    for _ in range(10_000):
        leases[1] = 60
        lessor.granted(1, 60, 0.0)
        del leases[1]
        lessor.revoked(1)
    assert len(lessor._heap) <= 1100


def test_shorter_lease_with_a_reused_id_expires_at_its_own_deadline() -> None:
    lessor, leases = lessor_with({1: 1000})
    lessor.revoked(1)
    lessor.granted(1, 5, 10.0)
    assert leases
    assert due(lessor, 15.5) == [1]


def test_renewal_callback_reports_only_successful_renewals() -> None:
    lessor, leases = lessor_with({1: 5, 2: 5})
    notifications: list[tuple[list[int], float]] = []
    observe(lessor, renewed=lambda lease_ids, now: notifications.append((list(lease_ids), now)))
    assert renewed(lessor, 1, 1.0) == [(5, None)]
    assert renewed(lessor, 404, 1.0) == [(0, None)]
    results = Results()
    lessor.renew([2, 404, 1], 2.0, results)
    assert results.all == [([5, 0, 5], None)]
    assert notifications == [([1], 1.0), ([2, 1], 2.0)]
    assert lessor.remaining_s(2, 2.0) == 5.0
    del leases[2]
    lessor.renew([2], 3.0, results)
    assert results.all[1:] == [([0], None)]
    assert len(notifications) == 2


def test_batch_renewal_waits_for_in_flight_expiries() -> None:
    lessor, leases = lessor_with({1: 2, 2: 60})
    assert due(lessor, 3.5) == [1]
    results = Results()
    lessor.renew([2, 1], 3.6, results)
    assert results.all == []
    del leases[1]
    lessor.revoked(1)
    assert results.all == [([60, 0], None)]


def test_batch_renewal_fails_when_leadership_is_lost() -> None:
    lessor, _ = lessor_with({1: 2, 2: 60})
    due(lessor, 3.5)
    results = Results()
    lessor.renew([2, 1], 3.6, results)
    lessor.demote()
    lessor.renew([2], 3.7, results)
    assert results.all == [(None, NOT_PRIMARY_LESSOR)] * 2


def test_held_lease_does_not_expire_until_released() -> None:
    lessor, _ = lessor_with({1: 2, 2: 2})
    held = {1}
    checked: list[int] = []

    def is_held(lease_id: int) -> bool:
        checked.append(lease_id)
        return lease_id in held

    observe(lessor, holds_lease=is_held)
    assert due(lessor, 2.9) == []
    assert checked == []
    assert due(lessor, 3.0) == [2]
    assert due(lessor, 3.5) == []
    held.clear()
    assert due(lessor, 3.9) == []
    assert due(lessor, 3.0 + LEASE_HOLD_CHECK_S) == [1]


def test_held_lease_can_be_renewed_after_its_deadline() -> None:
    lessor, _ = lessor_with({1: 2})
    observe(lessor, holds_lease=lambda _lease_id: True)
    assert due(lessor, 10.0) == []
    assert renewed(lessor, 1, 10.5) == [(2, None)]
    observe(lessor)
    assert due(lessor, 12.4) == []
    assert due(lessor, 12.5) == [1]


def test_held_lease_cannot_be_renewed_once_its_holder_expires_it() -> None:
    lessor, leases = lessor_with({1: 2})
    observe(lessor, holds_lease=lambda _lease_id: True)
    lessor.mark_expiring([1, 404], 5.0)
    assert renewed(lessor, 1, 5.1) == []
    assert due(lessor, 5.2) == []
    del leases[1]
    lessor.revoked(1)
    assert len(lessor._deadlines) == 0


def test_number_of_held_leases_checked_at_a_time_is_limited() -> None:
    lessor, _ = lessor_with(dict.fromkeys(range(6_000), 2))
    checked: list[int] = []
    observe(lessor, holds_lease=lambda lease_id: not checked.append(lease_id))
    assert due(lessor, 100.0) == []
    assert len(checked) == MAX_LEASES_EXAMINED
    due(lessor, 100.1)
    due(lessor, 100.2)
    assert sorted(checked) == list(range(6_000))


def test_a_renewal_that_waits_for_its_checkpoint_keeps_the_lease_alive() -> None:
    lessor, _ = lessor_with({1: 10})
    lessor.restore([(1, 3)], 0.0)
    assert lessor.remaining_s(1, 0.0) == 4.0
    results = renewed(lessor, 1, 2.0)
    assert (results, lessor.renewed_checkpoints()) == ([], [1])
    assert not lessor.begin_checkpoint(1)
    assert due(lessor, 60.0) == []
    lessor.cleared([1], 60.0)
    assert results == [(10, None)]
    assert (due(lessor, 69.0), due(lessor, 71.0)) == ([], [1])


def test_a_checkpoint_does_not_shorten_a_lease_whose_renewal_has_arrived() -> None:
    lessor, _ = lessor_with({1: 10, 2: 10})
    lessor.received([1], 0.5)
    lessor.restore([(1, 3), (2, 3)], 1.0)
    assert due(lessor, 6.0) == [2]


def test_a_batch_that_does_not_wait_defers_only_the_leases_that_need_an_entry() -> None:
    lessor, _ = lessor_with({1: 1, 2: 10, 3: 10})
    lessor.restore([(3, 9)], 0.0)
    results = Results()
    lessor.renew([1, 2, 3, 4], 5.0, results, wait=False)
    assert results.all == [([DEFERRED, 10, DEFERRED, 0], None)]
    assert (due(lessor, 5.0), lessor.renewed_checkpoints()) == ([1], [3])


def test_an_overdue_checkpoint_leaves_time_for_a_forwarded_renewal() -> None:
    lessor, _ = lessor_with({1: 10, 2: 10})
    lessor.restore([(1, -30.0), (2, -30.0)], 0.0)
    assert due(lessor, 0.4) == []
    assert renewed(lessor, 1, 0.4) == []
    assert due(lessor, 0.5) == [2]


def test_clearing_a_checkpoint_is_not_reported_as_another_renewal() -> None:
    """The request may have been an extension, which must not revive an instance."""
    lessor, _ = lessor_with({1: 10})
    lessor.restore([(1, 3)], 0.0)
    lessor.renew([1], 1.0, Results(), wait=False)
    notifications: list[float] = []
    observe(lessor, renewed=lambda _lease_ids, now: notifications.append(now))
    lessor.cleared([1], 2.0)
    assert (notifications, lessor.remaining_s(1, 2.0)) == ([], 10.0)
