"""Replicates the remaining time of idle leases, so that a leader change does not restart them.

This is etcd's `LeaseCheckpoint` feature gate. The gate only decides whether a leader writes
checkpoints. Once the cluster has enabled the feature, every leader honors and clears them.

A checkpoint must never shorten what a later grant or renewal promised:

- The renewal of a lease with a checkpoint is acknowledged only after an entry has cleared it.
- An entry applies only in its leader's term, so it cannot follow another leader's renewal.
- A lease ID can be revoked and granted again while an entry is in flight. A lease's first
  checkpoint therefore only stores its full TTL (`leases.lower_checkpoints`), and the leader
  proposes a shorter one only after it has applied that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import islice

from kvstore.errors import EtcdError
from kvstore.store.node.callbacks import Done
from kvstore.store.node.leases.deadlines import Lessor
from kvstore.store.node.limits import (
    LEASE_CHECKPOINT_INTERVAL_S,
    LEASE_CHECKPOINT_MIN_TTL_S,
    LEASE_CHECKPOINT_SCAN,
    LEASE_CHECKPOINT_SCAN_S,
)
from kvstore.store.statemachine import ApplyResult, StateMachine
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.statemachine.leases import checkpoints_payload


class LeaseCheckpointer:
    """Proposes a leader's checkpoints, one entry at a time."""

    def __init__(
        self,
        lessor: Lessor,
        propose: Callable[[bytes, Done[ApplyResult]], None],
        term: Callable[[], int],
        clock: Callable[[], float],
        writes_checkpoints: bool,
    ) -> None:
        self._lessor = lessor
        self._term = term
        self._propose = propose
        self._clock = clock
        self._writes_checkpoints = writes_checkpoints
        self._in_flight_term = 0
        """The term of the entry in flight, or 0."""
        self._in_doubt = False
        """Whether an entry has failed and may still apply. The next one only clears checkpoints."""
        self._unscanned: Iterator[int] = iter(())
        self._next_scan = 0.0

    def tick(self, machine: StateMachine, now: float) -> None:
        """Proposes an entry that clears the checkpoints of renewed leases and writes due ones."""
        lessor, term = self._lessor, self._term()
        if (
            LEASE_CHECKPOINTS not in machine.features
            or lessor.awaits_checkpoints
            or self._in_flight_term == term
        ):
            return
        cleared = lessor.renewed_checkpoints()
        remaining = dict.fromkeys(cleared, 0)
        if self._writes_checkpoints and not self._in_doubt:
            remaining.update(self._due(machine, now))
        if not (remaining or self._in_doubt):
            return

        def applied(_result: ApplyResult | None, error: EtcdError | None) -> None:
            if self._term() == term:  # Otherwise the entry may have had no effect.
                self._in_flight_term = 0
                self._in_doubt = error is not None
                if error is None:
                    lessor.cleared(cleared, self._clock())

        self._in_flight_term = term
        self._propose(checkpoints_payload(term, remaining), applied)

    def _due(self, machine: StateMachine, now: float) -> dict[int, int]:
        """Scans some leases, and returns the remaining seconds of those that need a checkpoint."""
        leases = machine.leases
        scanned = list(islice(self._unscanned, LEASE_CHECKPOINT_SCAN))
        if not scanned and now >= self._next_scan:
            self._next_scan = now + LEASE_CHECKPOINT_SCAN_S
            self._unscanned = iter(list(leases))
        due: dict[int, int] = {}
        for lease_id in scanned:
            lease = leases.get(lease_id)
            if lease is None or lease.ttl_s < LEASE_CHECKPOINT_MIN_TTL_S:
                continue
            # Clients renew after a third of the TTL, so a lease in normal use needs no entries.
            is_idle = lease.remaining_s > 0
            interval_s = min(LEASE_CHECKPOINT_INTERVAL_S, lease.ttl_s / (10 if is_idle else 2))
            left_s = self._lessor.remaining_s(lease_id, now) or 0.0
            outdated = 0 < left_s <= (lease.remaining_s or lease.ttl_s) - interval_s
            if outdated and self._lessor.begin_checkpoint(lease_id):
                due[lease_id] = math.ceil(left_s) if is_idle else lease.ttl_s
        return due
