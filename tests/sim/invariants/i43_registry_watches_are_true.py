"""I43 (Consul's index, consul #2671 and others): a watcher's view matches the registry.

After each response, the view equals the registry's state at the response's revision. Revisions
never decrease within or across streams, and there are no spurious notifications.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.linear.history import Outcome
from tests.sim.observer import Invariant
from tests.sim.registry_history import Shown
from tests.sim.tracking.instances import instances_of
from tests.sim.tracking.routability import routable

if TYPE_CHECKING:
    from kvstore.store.machine import Result
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.registry_history import Call, Reading, Watch, WatchAnswer
    from tests.sim.world import World

__all__ = ("RegistryWatchesAreTrue",)


class RegistryWatchesAreTrue(Invariant):
    """Tracks every watch stream, and the revisions in each member's responses."""

    number = "I43"
    title = (
        "The registry's revision never decreases on a stream, across resumes, or in one member's "
        "responses; a watcher is notified only when its result has changed."
    )
    source = "Consul's blocking queries; Kubernetes' list and watch"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._book = instances_of(world)
        self._newest: dict[tuple[str, int, str], tuple[int, int, int]] = {}
        """The latest (response time, revision, service revision), by (member, incarnation,
        service)."""
        self._known: list[tuple[int, int]] = [(0, 0)]
        """Ascending (response time, revision) pairs, the lower bounds for linearizable reads."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        self._book.follow(p, entries, results)

    # ---- watches ---------------------------------------------------------------------------

    def registry_watched(self, watch: Watch, answer: WatchAnswer) -> None:
        last = watch.answers[-2].revision if len(watch.answers) > 1 else watch.after
        if answer.revision < last:
            raise self.violated(
                f"watcher {watch.client} of {watch.scope} at {watch.member} was at revision "
                f"{last}, but received {answer.revision}"
            )
        if len(watch.answers) == 1 and not watch.after and not answer.is_snapshot:
            raise self.violated(f"watcher {watch.client} started without a snapshot: {answer}")
        state = watch.state
        if answer.is_snapshot:
            state.clear()
            state.update(answer.snapshot)
        elif not answer.events and not answer.is_progress:
            raise self.violated(
                f"watcher {watch.client} received a spurious notification: {answer}"
            )
        self._take_events(watch, answer, last)
        self._compare(watch, answer)

    def _take_events(self, watch: Watch, answer: WatchAnswer, last: int) -> None:
        for event in answer.events:
            if not last < event.revision <= answer.revision:
                raise self.violated(
                    f"watcher {watch.client} was at {last}, but received {event} in a response up "
                    f"to {answer.revision}"
                )
            before = watch.state.pop(event.name, None)
            if event.left and before is None:
                raise self.violated(
                    f"watcher {watch.client} received the removal of an unknown instance: {event}"
                )
            if not event.left:
                if before == event.shown:
                    raise self.violated(
                        f"watcher {watch.client} received a redundant event: {event}"
                    )
                watch.state[event.name] = event.shown

    def _compare(self, watch: Watch, answer: WatchAnswer) -> None:
        if not self._book.whole:
            return
        states = self._book.at(watch.scope, answer.revision)
        there = {
            name: Shown(state.revision, state.status)
            for name, state in (routable(states) if watch.healthy else states).items()
        }
        if watch.state != there:
            names = sorted({*watch.state, *there})
            wrong = [name for name in names if watch.state.get(name) != there.get(name)][0]
            raise self.violated(
                f"watcher {watch.client} of {watch.scope} at {watch.member} is at revision "
                f"{answer.revision} and has {wrong} as {watch.state.get(wrong)}, expected "
                f"{there.get(wrong)}"
            )

    # ---- responses

    def registry_completed(self, call: Call) -> None:
        if call.outcome is Outcome.OK and call.revision > self._known[-1][1]:
            self._known.append((self.world.now_ns, call.revision))

    def registry_read(self, p: Process, reading: Reading) -> None:
        if reading.how != "get":
            return
        place = (p.name, p.incarnation, reading.service)
        now_ns = self.world.now_ns
        told_ns, revision, service_revision = self._newest.get(place, (now_ns, 0, 0))
        back = reading.revision < revision or reading.service_revision < service_revision
        if back and told_ns < reading.invoked_ns:
            raise self.violated(
                f"{p.name} served {reading.service} at revision {revision} (service revision "
                f"{service_revision}), and later at {reading.revision} "
                f"({reading.service_revision})"
            )
        if (reading.revision, reading.service_revision) >= (revision, service_revision):
            self._newest[place] = (now_ns, reading.revision, reading.service_revision)
        if reading.linearizable:
            known = max(
                known for told, known in self._known if told < reading.invoked_ns or not told
            )
            if reading.revision < known:
                raise self.violated(
                    f"{p.name} served a linearizable read at revision {reading.revision}, but a "
                    f"client had seen {known} before it was sent"
                )
            if reading.revision > self._known[-1][1]:
                self._known.append((now_ns, reading.revision))
