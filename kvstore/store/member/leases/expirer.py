"""Proposes the expiry of leases when their deadlines pass.

If many leases expire together, their entries must not delay other requests for long. The expirer
therefore counts the work of an expiry: one unit for each lease and each attached key, and more for
long keys. It keeps at most LEASE_EXPIRY_WINDOW units proposed but not yet applied. Expiry thus runs
as fast as the cluster applies it, and slows down with a slow disk or many watchers.

A lease is revoked atomically, so a single lease with more keys can exceed the window.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.errors import EtcdError
from kvstore.store.member.callbacks import Done
from kvstore.store.member.leases.lessor import Lessor
from kvstore.store.member.limits import LEASE_EXPIRY_INTERVAL_S, LEASE_EXPIRY_WINDOW
from kvstore.store.statemachine import ApplyResult, StateMachine
from kvstore.store.statemachine.command import expiry_payload

_CLOCK_RESOLUTION_S: Final = 0.002
"""A deadline can be too early by this much: the event loop may use a clock that advances once per
millisecond, and it rounds that down to milliseconds."""


class LeaseExpirer:
    """Proposes a leader's expiry entries."""

    def __init__(
        self,
        lessor: Lessor,
        propose: Callable[[bytes, Done[ApplyResult]], None],
        wall_s: Callable[[], float],
    ) -> None:
        self._lessor = lessor
        self._propose = propose
        self._wall_s = wall_s
        self.work_in_flight = 0
        """The work of the entries that are proposed but not applied yet."""

    def run(self, machine: StateMachine, term: int, now: float) -> None:
        """Proposes the expiries that are due and fit in the window, and schedules the next run."""
        lessor, passed = self._lessor, now - _CLOCK_RESOLUTION_S
        if self.work_in_flight < LEASE_EXPIRY_WINDOW and lessor.next_due_at <= passed:
            self._propose_due(machine, term, passed)
        if self.work_in_flight < LEASE_EXPIRY_WINDOW:
            due_at = lessor.next_due_at + _CLOCK_RESOLUTION_S
            lessor.wake_at = min(lessor.wake_at, max(due_at, now + LEASE_EXPIRY_INTERVAL_S))

    def _propose_due(self, machine: StateMachine, term: int, now: float) -> None:
        lease_ids: list[int] = []
        work, room = 0, LEASE_EXPIRY_WINDOW - self.work_in_flight
        with machine.peek() as view:
            for lease_id in self._lessor.due(now):
                lease_ids.append(lease_id)
                work += view.revocation_work(lease_id, LEASE_EXPIRY_WINDOW)
                if work >= room:
                    break
        if lease_ids:
            self.work_in_flight += work
            payload = expiry_payload(term, lease_ids, int(self._wall_s() * 1000))
            self._propose(payload, partial(self._finished, work))

    def _finished(self, work: int, _result: ApplyResult | None, _error: EtcdError | None) -> None:
        """Frees an entry's part of the window. If the entry failed, the lessor retries it later."""
        if self.work_in_flight >= LEASE_EXPIRY_WINDOW:
            self._lessor.wake()
        self.work_in_flight -= work
