"""Replicates the remaining time of idle leases, so that a leader change does not restart them.

This is etcd's `LeaseCheckpoint` feature gate. The gate only decides whether a leader writes
checkpoints. Once the cluster has enabled the feature, every leader honors and clears them.

A checkpoint must never shorten what a later grant or renewal promised:

- The renewal of a lease with a checkpoint is acknowledged only after an entry has cleared it.
- An entry applies only in its leader's term, so it cannot follow another leader's renewal.
- A lease ID can be revoked and granted again while an entry is in flight. A lease's first
  checkpoint therefore only stores its full TTL (`leases.lower_checkpoints`), and the leader
  proposes a shorter one only after it has applied that.

Every member counts that shorter checkpoint down (see `countdown`), so one is enough for any number
of leader changes. Later ones only limit the time that a restart adds.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvstore.errors import EtcdError
from kvstore.store.member.callbacks import Done
from kvstore.store.member.leases.countdown import CheckpointCountdown
from kvstore.store.member.leases.lessor import Lessor
from kvstore.store.member.limits import (
    LEASE_CHECKPOINT_INTERVAL_S,
    LEASE_CHECKPOINT_MIN_TTL_S,
    LEASE_CHECKPOINT_SCAN,
    LEASE_CHECKPOINT_SCAN_S,
)
from kvstore.store.statemachine import ApplyResult, StateMachine
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.statemachine.leases import checkpoints_payload
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S
from kvstore.store.statemachine.write_txn import Lease

_STEP_S: Final = 1.0
"""Checkpoints are in whole seconds, so a lease that was idle for less has nothing to record."""


class LeaseCheckpointer:
    """Proposes a leader's checkpoints, one entry at a time."""

    def __init__(
        self,
        lessor: Lessor,
        countdown: CheckpointCountdown,
        *,
        propose: Callable[[bytes, Done[ApplyResult]], None],
        term: Callable[[], int],
        clock: Callable[[], float],
        election_s: float,
        writes_checkpoints: bool,
    ) -> None:
        self._lessor = lessor
        self._countdown = countdown
        self._term = term
        self._propose = propose
        self._clock = clock
        self._election_s = election_s
        self._writes_checkpoints = writes_checkpoints
        self.needs_feature = asyncio.Event()
        """Set when a checkpoint is due, but the cluster has not enabled the feature."""
        self._in_flight_term = 0
        """The term of the entry in flight, or 0."""
        self._proposed_at = 0.0
        self._in_doubt = False
        """Whether an entry has failed and may still apply. The next one only clears checkpoints."""
        self._unscanned: Iterator[int] = iter(())
        """The rest of the current scan. It continues in this member's next term, so that short
        terms do not keep examining the same leases."""
        self._next_scan = 0.0
        self._scans_next = False
        """Whether the next entry continues the scan, which it does once per tick."""
        self._begun: list[int] = []
        """The leases whose checkpoint the last entry has only set to their full TTL."""
        self._leader_since_s = 0.0
        self._previous_tenure_s = 0.0
        """When the current leader took over, and how long the previous one lasted, in led time."""

    def leader_changed(self, now: float) -> None:
        """Records that this member has learned of a new leader, which may be itself."""
        led_s = self._countdown.led_s
        self._previous_tenure_s, self._leader_since_s = led_s - self._leader_since_s, led_s
        self._next_scan = now + _STEP_S

    @property
    def waiting_since(self) -> float:
        """When the entry that renewals are waiting for was proposed, or infinity."""
        is_awaited = self._in_flight_term == self._term() and self._lessor.renewed_checkpoints()
        return self._proposed_at if is_awaited else math.inf

    def tick(self) -> None:
        """Lets the next run examine some more leases."""
        self._scans_next = True

    def run(self, machine: StateMachine, now: float) -> None:
        """Proposes an entry that clears the checkpoints of renewed leases and writes due ones."""
        lessor, term = self._lessor, self._term()
        if lessor.awaits_checkpoints or self._in_flight_term == term:
            return
        due = self._due(machine, now) if self._writes_checkpoints and not self._in_doubt else {}
        if LEASE_CHECKPOINTS not in machine.features:
            if due:
                self.needs_feature.set()
            return
        remaining = {each: due[each] for each in due if lessor.begin_checkpoint(each)}
        begun = [each for each in remaining if not machine.leases[each].remaining_s]
        cleared = lessor.renewed_checkpoints()
        remaining.update(dict.fromkeys(cleared, 0))
        if not (remaining or self._in_doubt):
            return

        def applied(_result: ApplyResult | None, error: EtcdError | None) -> None:
            if self._term() == term:  # Otherwise the entry may have had no effect.
                self._in_flight_term = 0
                self._in_doubt = error is not None
                if error is None:
                    self._begun = begun
                    lessor.cleared(cleared, self._clock())
                    lessor.wake()

        self._in_flight_term, self._proposed_at = term, now
        self._propose(checkpoints_payload(term, remaining), applied)

    def _due(self, machine: StateMachine, now: float) -> dict[int, int]:
        """Examines some leases, and returns the checkpoints that they need, in seconds."""
        leases = machine.leases
        examined, self._begun = self._begun, []
        if self._scans_next and now >= self._next_scan:
            self._scans_next = False
            scanned = list(islice(self._unscanned, LEASE_CHECKPOINT_SCAN))
            if not scanned:
                self._unscanned = iter(list(leases))
                scanned = list(islice(self._unscanned, LEASE_CHECKPOINT_SCAN))
            if len(scanned) < LEASE_CHECKPOINT_SCAN:
                self._next_scan = now + LEASE_CHECKPOINT_SCAN_S
            examined += scanned
        due: dict[int, int] = {}
        for lease_id in examined:
            lease = leases.get(lease_id)
            if lease is None or lease.ttl_s >= LEASE_TTL_MAX_S:  # That TTL never runs out.
                continue
            is_counting = 0 < lease.remaining_s < lease.ttl_s
            remaining_s = (
                self._next_checkpoint(lease) if is_counting else self._first_checkpoint(lease, now)
            )
            if remaining_s:
                due[lease_id] = remaining_s
        return due

    def _first_checkpoint(self, lease: Lease, now: float) -> int:
        """Returns the checkpoint for a lease that is not being counted down, or 0 if none is due.

        Clients renew after a third of the TTL, so a lease in normal use needs no entries. But if
        the previous leader did not outlast the TTL, this one may not either, so it does not wait.
        """
        lessor, ttl_s = self._lessor, lease.ttl_s
        interval_s = min(LEASE_CHECKPOINT_INTERVAL_S, ttl_s / 2)
        needed_s = interval_s if ttl_s >= LEASE_CHECKPOINT_MIN_TTL_S else math.inf
        extension_s = 0.0
        if lessor.is_inherited(lease.id):
            extension_s = self._election_s  # The next leader adds it again.
            if self._previous_tenure_s < 2 * (interval_s + self._election_s):
                needed_s = _STEP_S
        elif now - lessor.renewed_at(lease.id) < needed_s:
            return 0  # Most leases end here, without a look at the leader's stalls.
        left_s = (lessor.remaining_s(lease.id, now) or 0.0) - extension_s
        remaining_s = max(1, math.ceil(left_s))
        if ttl_s - left_s < needed_s or remaining_s >= ttl_s:
            return 0
        return remaining_s if lease.remaining_s else ttl_s

    def _next_checkpoint(self, lease: Lease) -> int:
        """Returns a shorter checkpoint for a lease that is being counted down, or 0 if none is due.

        A member that started recently writes them more often, because it may keep restarting.
        An overdue lease gets none, because those entries would slow down a mass expiry.
        """
        countdown = self._countdown
        interval_s = min(LEASE_CHECKPOINT_INTERVAL_S, lease.ttl_s / 10, countdown.led_s / 2)
        remaining_s = max(0, math.ceil(countdown.remaining_s(lease)))
        return remaining_s if lease.remaining_s - remaining_s >= max(interval_s, _STEP_S) else 0
