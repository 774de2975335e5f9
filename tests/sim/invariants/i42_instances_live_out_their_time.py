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
from raft.types import Role
from tests.linear.history import Outcome
from tests.sim.observer import Invariant
from tests.sim.tracking.canon import canon_of
from tests.sim.tracking.instances import State, Step, instances_of

if TYPE_CHECKING:
    from kvstore.store.machine import Result
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.registry_history import Call
    from tests.sim.world import World

__all__ = ("InstancesLiveOutTheirTime",)

_NS: Final = 1_000_000_000
_FASTEST_PERCENT: Final = 110
_HEARD_MAX: Final = 64
_CONFIRMED: Final = "an operator confirmed"
"""The removal reason for an unresponsive instance that gets no grace period."""
_CHECKED_NS: Final = _NS
"""The time that the product allows for detecting and committing an expiry."""


class InstancesLiveOutTheirTime(Invariant):
    """Tracks each instance's earliest allowed expiry, extended by every acknowledged heartbeat."""

    number = "I42"
    title = (
        "An instance vanishes from every view within TTL + one check period + one commit of its "
        "last heartbeat, and never earlier."
    )
    source = "project requirements; late and early evictions in Eureka and Consul"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._book = instances_of(world)
        self._canon = canon_of(world)
        self._seen = 0
        self._heard: dict[str, deque[tuple[int, int]]] = {}
        """The (send time, response time) of each instance's acknowledged heartbeats."""
        self._touched: dict[str, int] = {}
        """The latest time at which a request for each instance may have been in flight."""
        self._calm_ns: int | None = None
        """The time since which there have been no faults or leader changes."""
        self._term = 0
        self._guarded = False
        """Whether self-preservation has been active since then."""

    def started(self, p: Process) -> None:
        self._book.observe(p)

    def registry_completed(self, call: Call) -> None:
        assert call.told_ns is not None
        self._touched[call.name] = max(call.told_ns, self._touched.get(call.name, 0))
        if call.outcome is Outcome.OK and call.kind in ("register", "beat") and call.ttl_s:
            heard = self._heard.setdefault(call.name, deque(maxlen=_HEARD_MAX))
            heard.append((call.invoked_ns, call.told_ns))

    def changed(self, p: Process) -> None:
        if p.raft.role is Role.LEADER and p.raft.term > self._term:
            self._term = p.raft.term
            if self._calm_ns is not None:
                self._calm_ns = self.world.now_ns

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        steps = self._book.follow(p, entries, results)
        news, self._seen = steps[self._seen :], len(steps)
        for step in news:
            self._look_at(step)
        if self._calm_ns is not None and any(
            self._book.guard_at(service, self._canon.last_revision) for service in self._book.guards
        ):
            self._guarded = True

    def _look_at(self, step: Step) -> None:
        before, after = step.before, step.after
        if before is None or not before.owned:
            return
        if after is None:
            if step.why.startswith("expired") or step.why == "LEASE_EXPIRE":
                # No heartbeat is acknowledged after the decision, so all acknowledgments so far
                # apply.
                lives_s = before.ttl_s + (0 if _CONFIRMED in step.why else before.grace_s)
                self._not_early(step, before, step.at_ns, lives_s, "removed")
                self._not_late(step, before.ttl_s + before.grace_s, "removed")
        elif (after.silent or after.stale) and not (before.silent or before.stale):
            decided_ns = self._book.decided_ns(step)
            self._not_early(step, before, decided_ns, before.ttl_s, "marked DOWN or stale")
            self._not_late(step, before.ttl_s, "marked DOWN or stale")

    def _not_early(self, step: Step, before: State, known_ns: int, lives_s: int, what: str) -> None:
        asked = [asked for asked, told in self._heard.get(step.name, ()) if told <= known_ns]
        if not asked:
            return
        earliest = max(asked) + lives_s * _NS * 100 // _FASTEST_PERCENT
        if step.at_ns < earliest:
            raise self.violated(
                f"{step.name} was {what} at revision {step.revision} ({step.why}), "
                f"{(earliest - step.at_ns) / _NS:.3f} s early: a heartbeat sent at {max(asked)} "
                f"ns was acknowledged, TTL {before.ttl_s} s, grace {before.grace_s} s, now "
                f"{step.at_ns} ns"
            )

    def _not_late(self, step: Step, lives_s: int, what: str) -> None:
        if self._calm_ns is None or self._guarded:
            return
        since = max(self._calm_ns, self._touched.get(step.name, 0))
        wait_ns = lives_s * _NS
        if what == "removed":
            # A removal that failed or lost a race is retried later. That delay began before
            # `since`, so it overlaps the instance's lifetime instead of adding to it.
            wait_ns = max(wait_ns, int(REMOVAL_RETRY_S * _NS))
        latest = since + wait_ns + _CHECKED_NS + 2 * self.world.election_ns
        if step.at_ns > latest:
            raise self.violated(
                f"{step.name} was {what} at revision {step.revision} only "
                f"{(step.at_ns - since) / _NS:.3f} s after its last request, despite a lifetime "
                f"of {lives_s} s, a healthy leader and no self-preservation"
            )

    def phase_ended(self, name: str) -> None:
        if name == "liveness":
            self._calm_ns = self.world.now_ns
            self._guarded = any(
                self._book.guard_at(service, self._canon.last_revision)
                for service in self._book.guards
            )
        elif name == "silence" and self._book.whole and not self._canon.alarms:
            left = sorted(name for name, state in self._book.now().items() if state.owned)
            if left:
                raise self.violated(
                    "instances remain after every TTL, grace period and self-preservation period "
                    f"has passed without heartbeats: {left}"
                )
