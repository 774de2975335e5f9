"""I42 (Eureka, Consul and ZooKeeper issues): instances expire promptly, but never early.

After an acknowledged heartbeat, an instance is not marked DOWN before its TTL, nor removed before
its TTL plus grace period. The limit is measured from the client's send time, allows for clock drift
(90 to 110% of true time), and holds across leader changes. Once faults and heartbeats have stopped,
both transitions must occur within one check period plus one commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvstore.registry.limits import REMOVAL_RETRY_S
from kvstore.store.member import timing
from raft.types import Role
from tests.linear.history import Outcome
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.instances import InstanceChange, InstanceState, instances_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.registry_history import RegistryCall
    from tests.sim.world import World

__all__ = ("TimelyInstanceExpiry",)

_NS: Final = 1_000_000_000
_FASTEST_PERCENT: Final = 110
_HEARTBEATS_MAX: Final = 64
_CONFIRMED: Final = "an operator confirmed"
"""The removal reason for an unresponsive instance that gets no grace period."""
_CHECKED_NS: Final = _NS
"""The time that the product allows for detecting and committing an expiry."""


class TimelyInstanceExpiry(Invariant):
    """Tracks each instance's earliest allowed expiry, extended by every acknowledged heartbeat."""

    number = "I42"
    title = (
        "An instance vanishes from every view within TTL + one check period + one commit of its "
        "last heartbeat, and never earlier."
    )
    source = "project requirements; late and early evictions in Eureka and Consul"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)
        self._canon = canonical_history_of(world)
        self._seen = 0
        self._heartbeats: dict[str, deque[tuple[int, int]]] = {}
        """The (send time, response time) of each instance's acknowledged heartbeats."""
        self._touched: dict[str, int] = {}
        """The latest time at which a request for each instance may have been in flight."""
        self._healed_ns: int | None = None
        """The time at which the faults ended."""
        self._calm_ns: int | None = None
        """The time since which there have been no faults or leader changes."""
        self._term = 0
        self._self_preservation_seen = False
        """Whether self-preservation has been active since then."""

    def started(self, p: Process) -> None:
        self._history.observe(p)

    def registry_completed(self, call: RegistryCall) -> None:
        assert call.completed_ns is not None
        ended_ns = call.completed_ns
        if call.outcome is Outcome.UNKNOWN and call.invoked_ns < (self._healed_ns or ended_ns):
            # A follower that a fault has cut off forwards the request until its own timeout.
            request_ns = int(timing.REQUEST_TIMEOUT_BASE_S * _NS) + 2 * self.world.election_ns
            ended_ns = max(ended_ns, call.invoked_ns + request_ns)
        self._touched[call.name] = max(ended_ns, self._touched.get(call.name, 0))
        if call.outcome is Outcome.OK and call.kind in ("register", "beat") and call.ttl_s:
            heartbeats = self._heartbeats.setdefault(call.name, deque(maxlen=_HEARTBEATS_MAX))
            heartbeats.append((call.invoked_ns, call.completed_ns))

    def changed(self, p: Process) -> None:
        if p.raft.role is Role.LEADER and p.raft.term > self._term:
            self._term = p.raft.term
            if self._calm_ns is not None:
                self._calm_ns = self.world.now_ns

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        steps = self._history.record_applied(p, entries, results)
        new_changes, self._seen = steps[self._seen :], len(steps)
        for step in new_changes:
            self._check(step)
        if self._calm_ns is not None and any(
            self._history.self_preservation_at(service, self._canon.last_revision)
            for service in self._history.self_preservation
        ):
            self._self_preservation_seen = True

    def _check(self, step: InstanceChange) -> None:
        before, after = step.before, step.after
        if before is None or not before.owned:
            return
        if after is None:
            if step.reason.startswith("expired") or step.reason == "LEASE_EXPIRE":
                # No heartbeat is acknowledged after the decision, so all acknowledgments so far
                # apply.
                lifetime_s = before.ttl_s + (0 if _CONFIRMED in step.reason else before.grace_s)
                self._not_early(step, before, step.at_ns, lifetime_s, "removed")
                self._not_late(step, before.ttl_s + before.grace_s, "removed")
        elif (after.silent or after.stale) and not (before.silent or before.stale):
            decided_ns = self._history.decided_ns(step)
            self._not_early(step, before, decided_ns, before.ttl_s, "marked DOWN or stale")
            self._not_late(step, before.ttl_s, "marked DOWN or stale")

    def _not_early(
        self,
        step: InstanceChange,
        before: InstanceState,
        known_ns: int,
        lifetime_s: int,
        transition: str,
    ) -> None:
        sent = [
            sent
            for sent, acknowledged_ns in self._heartbeats.get(step.name, ())
            if acknowledged_ns <= known_ns
        ]
        if not sent:
            return
        earliest = max(sent) + lifetime_s * _NS * 100 // _FASTEST_PERCENT
        if step.at_ns < earliest:
            raise self.violated(
                f"{step.name} was {transition} at revision {step.revision} ({step.reason}), "
                f"{(earliest - step.at_ns) / _NS:.3f} s early: a heartbeat sent at {max(sent)} "
                f"ns was acknowledged, TTL {before.ttl_s} s, grace {before.grace_s} s, now "
                f"{step.at_ns} ns"
            )

    def _not_late(self, step: InstanceChange, lifetime_s: int, transition: str) -> None:
        if self._calm_ns is None or self._self_preservation_seen:
            return
        since = max(self._calm_ns, self._touched.get(step.name, 0))
        wait_ns = lifetime_s * _NS
        if transition == "removed":
            # A removal that failed or lost a race is retried later. That delay began before
            # `since`, so it overlaps the instance's lifetime instead of adding to it.
            wait_ns = max(wait_ns, int(REMOVAL_RETRY_S * _NS))
        latest = since + wait_ns + _CHECKED_NS + 2 * self.world.election_ns
        if step.at_ns > latest:
            raise self.violated(
                f"{step.name} was {transition} at revision {step.revision} only "
                f"{(step.at_ns - since) / _NS:.3f} s after its last request, despite a lifetime "
                f"of {lifetime_s} s, a healthy leader and no self-preservation"
            )

    def phase_ended(self, name: str) -> None:
        if name == "liveness":
            self._healed_ns = self._calm_ns = self.world.now_ns
            self._self_preservation_seen = any(
                self._history.self_preservation_at(service, self._canon.last_revision)
                for service in self._history.self_preservation
            )
        elif name == "silence" and self._history.complete and not self._canon.alarms:
            left = sorted(name for name, state in self._history.now().items() if state.owned)
            if left:
                raise self.violated(
                    "instances remain after every TTL, grace period and self-preservation period "
                    f"has passed without heartbeats: {left}"
                )
