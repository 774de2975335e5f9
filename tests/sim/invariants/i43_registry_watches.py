"""I43 (Consul's index, consul #2671 and others): a watcher's view matches the registry.

After each response, the view equals the registry's state at the response's revision. Revisions
never decrease within or across streams, and there are no spurious notifications. A watcher receives
the removal of every instance that was reported to it, on this stream or on one that it resumes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.linear.history import Outcome
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.instances import instances_of
from tests.sim.tracking.routability import routable
from tests.sim.workloads.registry_history import Shown

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.registry_history import (
        Reading,
        RegistryCall,
        RegistryWatch,
        RegistryWatchResponse,
    )
    from tests.sim.world import World

__all__ = ("AccurateRegistryWatches",)

_FINAL_EVENTS = ("deregistered", "expired")


class AccurateRegistryWatches(Invariant):
    """Tracks every watch stream, and the revisions in each member's responses."""

    number = "I43"
    title = (
        "The registry's revision never decreases on a stream, across resumes, or in one member's "
        "responses; a watcher is notified only when its result has changed."
    )
    source = "Consul's blocking queries; Kubernetes' list and watch"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)
        self._newest: dict[tuple[str, int, str], tuple[int, int, int]] = {}
        """The latest (response time, revision, service revision), by (member, incarnation,
        service)."""
        self._seen_revisions: list[tuple[int, int]] = [(0, 0)]
        """Ascending (response time, revision) pairs, the lower bounds for linearizable reads."""
        self._reported: dict[int, set[str]] = {}
        """The instances that were reported to each watcher, until their final event."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._history.record_applied(p, entries, results)

    # ---- watches ---------------------------------------------------------------------------

    def registry_watched(self, watch: RegistryWatch, response: RegistryWatchResponse) -> None:
        last = watch.responses[-2].revision if len(watch.responses) > 1 else watch.after
        if response.revision < last:
            raise self.violated(
                f"watcher {watch.client} of {watch.scope} at {watch.member} was at revision "
                f"{last}, but received {response.revision}"
            )
        if len(watch.responses) == 1 and not watch.after and not response.is_snapshot:
            raise self.violated(f"watcher {watch.client} started without a snapshot: {response}")
        state = watch.state
        if not last:
            self._reported[watch.client] = set()
        reported = self._reported.setdefault(watch.client, set(state))
        self._require_final_events(watch, response, last)
        if response.is_snapshot:
            state.clear()
            state.update(response.snapshot)
        elif not response.events and not response.is_progress:
            raise self.violated(
                f"watcher {watch.client} received a spurious notification: {response}"
            )
        self._apply_events(watch, response, last)
        reported.update(response.snapshot)
        self._compare(watch, response)

    def _require_final_events(
        self, watch: RegistryWatch, response: RegistryWatchResponse, last: int
    ) -> None:
        delivered = {each.name for each in response.events if each.event in _FINAL_EVENTS}
        steps = self._history.steps
        for step in steps[bisect_right(steps, last, key=lambda each: each.revision) :]:
            is_due = step.after is None and step.revision <= response.revision
            if is_due and step.name in self._reported[watch.client] and step.name not in delivered:
                raise self.violated(
                    f"watcher {watch.client} at {watch.member} did not learn that {step.name} was "
                    f"removed at revision {step.revision}: {response}"
                )

    def _apply_events(
        self, watch: RegistryWatch, response: RegistryWatchResponse, last: int
    ) -> None:
        reported = self._reported[watch.client]
        # After an interruption, the member cannot tell exactly what the watcher has received.
        is_interrupted = bool(watch.after) or any(each.is_snapshot for each in watch.responses[1:])
        for event in response.events:
            if not last < event.revision <= response.revision:
                raise self.violated(
                    f"watcher {watch.client} was at {last}, but received {event} in a response up "
                    f"to {response.revision}"
                )
            before = watch.state.pop(event.name, None)
            is_final = event.event in _FINAL_EVENTS
            is_expected = is_final and (is_interrupted or event.name in reported)
            if is_final:
                reported.discard(event.name)
            else:
                reported.add(event.name)
            if event.left and before is None and not is_expected:
                raise self.violated(
                    f"watcher {watch.client} received the removal of an unknown instance: {event}"
                )
            if not event.left:
                if before == event.shown:
                    raise self.violated(
                        f"watcher {watch.client} received a redundant event: {event}"
                    )
                watch.state[event.name] = event.shown

    def _compare(self, watch: RegistryWatch, response: RegistryWatchResponse) -> None:
        if not self._history.complete:
            return
        states = self._history.at(watch.scope, response.revision)
        expected = {
            name: Shown(state.revision, state.status)
            for name, state in (routable(states) if watch.healthy else states).items()
        }
        if watch.state != expected:
            names = sorted({*watch.state, *expected})
            wrong = [name for name in names if watch.state.get(name) != expected.get(name)][0]
            raise self.violated(
                f"watcher {watch.client} of {watch.scope} at {watch.member} is at revision "
                f"{response.revision} and has {wrong} as {watch.state.get(wrong)}, expected "
                f"{expected.get(wrong)}"
            )

    # ---- responses

    def registry_completed(self, call: RegistryCall) -> None:
        if call.outcome is Outcome.OK and call.revision > self._seen_revisions[-1][1]:
            self._seen_revisions.append((self.world.now_ns, call.revision))

    def registry_read(self, p: Process, reading: Reading) -> None:
        if reading.how != "get":
            return
        key = (p.name, p.incarnation, reading.service)
        now_ns = self.world.now_ns
        response_ns, revision, service_revision = self._newest.get(key, (now_ns, 0, 0))
        regressed = reading.revision < revision or reading.service_revision < service_revision
        if regressed and response_ns < reading.invoked_ns:
            raise self.violated(
                f"{p.name} served {reading.service} at revision {revision} (service revision "
                f"{service_revision}), and later at {reading.revision} "
                f"({reading.service_revision})"
            )
        if (reading.revision, reading.service_revision) >= (revision, service_revision):
            self._newest[key] = (now_ns, reading.revision, reading.service_revision)
        if reading.linearizable:
            seen_revision = max(
                seen_revision
                for seen_ns, seen_revision in self._seen_revisions
                if seen_ns < reading.invoked_ns or not seen_ns
            )
            if reading.revision < seen_revision:
                raise self.violated(
                    f"{p.name} served a linearizable read at revision {reading.revision}, but a "
                    f"client had seen {seen_revision} before it was sent"
                )
            if reading.revision > self._seen_revisions[-1][1]:
                self._seen_revisions.append((now_ns, reading.revision))
