"""Exports the counters of `MemberCore` as metrics, so that the core does not depend on metrics."""

from __future__ import annotations

from kvstore.base.metrics import Metrics
from kvstore.store.member.core import MemberCore


class CoreCounters:
    """Tracks the last exported values, because a metric counter can only be incremented."""

    def __init__(self, metrics: Metrics) -> None:
        self._counters = (
            metrics.leader_changes,
            metrics.proposals_failed,
            metrics.slow_reads,
            metrics.reads_failed,
            metrics.slow_apply,
        )
        self._exported = (0, 0, 0, 0, 0)

    def export(self, core: MemberCore) -> None:
        """Adds the core's increments since the last call to the metrics."""
        current = (
            core.leader_changes,
            core.failed_proposals,
            core.rounds.slow,
            core.rounds.failed,
            core.applier.slow,
        )
        if current == self._exported:
            return
        for counter, now, before in zip(self._counters, current, self._exported, strict=True):
            counter.inc(now - before)
        self._exported = current
