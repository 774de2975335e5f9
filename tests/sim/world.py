"""The simulation kernel: true time, the event queue, the trace and the observers.

Simultaneous events run in an order that the seed determines. The trace has one line per event, and
two runs are compared by its SHA-256. The lines themselves are kept only on request.
"""

from __future__ import annotations

import hashlib
import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from kvstore.store.storage.errors import StorageError
from tests.sim.checks.event_log import EventLog
from tests.sim.checks.observer import Invariant, ViolationError
from tests.sim.prng import Prng
from tests.sim.storage.disk import ProcessDied

if TYPE_CHECKING:
    from kvstore.store.statemachine import MemberRecord, StateMachine
    from tests.sim.params import Params
    from tests.sim.process import Process

__all__ = ("MS", "SECOND", "TICK", "US", "World")

US: Final = 1_000
MS: Final = 1_000_000
SECOND: Final = 1_000_000_000
TICK: Final = 10 * MS
"""The unit of campaign length: 10 ms of true time."""

_MASK: Final = (1 << 64) - 1
_LINES_HASHED_AT: Final = 512
_HOOKS: Final = (
    "stepped",
    "changed",
    "sent",
    "received",
    "completing",
    "observed",
    "responded",
    "applied",
    "installed",
    "started",
    "stopped",
    "invoked",
    "completed",
    "watched",
    "lease_event",
    "registry_invoked",
    "registry_completed",
    "registry_read",
    "registry_watched",
    "registry_history",
    "used",
    "backup_saved",
    "phase_ended",
)


class World:
    """The global state of one seed."""

    def __init__(self, params: Params, *, keep_log: bool = False) -> None:
        self.params = params
        self.prng = Prng(params.seed)
        self.now_ns = 0
        self.processes: dict[str, Process] = {}
        self.acting: Process | None = None
        """The process whose code is running now, on its loop or in a worker."""
        self.event_log = EventLog(self)
        self.decided: tuple[Mapping[int, MemberRecord], int] = ({}, 0)
        """The membership on the process with the highest applied index, and that index."""
        self.shared_state: dict[Any, Any] = {}
        """The invariants' shared state; see `tests.sim.tracking.singletons`."""
        self.outdated: list[Process] = []
        """Processes left over from an earlier cluster, which clients may still contact."""
        self.inherit: Callable[[StateMachine], None] | None = None
        """Set between the loss of a cluster and its successor's first start, and called with the
        successor's state. Responses in between come from the old cluster and are not reported."""
        self.violation: ViolationError | None = None
        self.fired: Counter[str] = Counter()
        """The number of faults of each kind that took effect."""
        self.lines: list[str] | None = [] if keep_log else None
        self._heap: list[tuple[int, int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0
        self._mix = self.prng.fork("ties").next64() | 1
        self._digest = hashlib.sha256()
        self._unhashed: list[str] = []
        self._hooks: dict[str, list[Callable[..., None]]] = {name: [] for name in _HOOKS}
        self._watching: list[type[Invariant]] = []

    # ---- time ------------------------------------------------------------------------------

    def at(self, time_ns: int, event: Callable[..., None], *args: Any) -> None:
        """Schedules `event(*args)` at `time_ns`, or now if that is in the past."""
        self._count += 1
        # A linear congruential generator is good enough to order simultaneous events.
        self._mix = mix = (self._mix * 6364136223846793005 + 1442695040888963407) & _MASK
        when = time_ns if time_ns > self.now_ns else self.now_ns
        heapq.heappush(self._heap, (when, mix >> 40, self._count, event, args))

    def after(self, delay_ns: int, event: Callable[..., None], *args: Any) -> None:
        """Schedules `event(*args)` after `delay_ns`."""
        self.at(self.now_ns + delay_ns, event, *args)

    def run(self, until_ns: int, stop: Callable[[], bool] | None = None) -> None:
        """Runs all events up to `until_ns`. Stops early on a violation or if `stop`, which is
        called after every event, returns True."""
        heap = self._heap
        while heap and heap[0][0] <= until_ns:
            self.now_ns, _, _, event, args = heapq.heappop(heap)
            event(*args)
            if self.violation is not None:
                return
            if stop is not None and stop():
                return
        self.now_ns = max(self.now_ns, until_ns)

    @property
    def events(self) -> int:
        """The number of events scheduled so far."""
        return self._count

    @property
    def tick(self) -> int:
        """The elapsed true time in ticks."""
        return self.now_ns // TICK

    # ---- process reports

    def note_changes(self, p: Process, changes: Iterable[Any]) -> None:
        """Records the changes that a process applied."""
        if not self.is_outdated(p):
            self.event_log.record(p.name, changes)

    def note_state(self, p: Process, machine: StateMachine) -> None:
        """Records a process's state after a start or snapshot install."""
        if not self.is_outdated(p):
            inherit, self.inherit = self.inherit, None
            if inherit is not None:
                inherit(machine)
            self.event_log.catch_up(p.name, machine)
            self.note_members(p, machine)

    def note_members(self, p: Process, machine: StateMachine) -> None:
        """Updates `decided` if this process has the highest applied index."""
        if machine.applied_index > self.decided[1] and not self.is_outdated(p):
            self.decided = machine.members, machine.applied_index

    @property
    def election_ns(self) -> int:
        """The longest election timeout of any member."""
        configs = [process.config for process in self.processes.values()]
        return max(config.election_ms for config in configs) * MS

    # ---- trace -----------------------------------------------------------------------------

    def log(self, line: str) -> None:
        """Appends a line to the trace."""
        stamped = f"{self.now_ns} {line}"
        unhashed = self._unhashed
        unhashed.append(stamped)
        if self.lines is not None:
            self.lines.append(stamped)
        if len(unhashed) >= _LINES_HASHED_AT:
            self._hash()

    def _hash(self) -> None:
        self._digest.update("\n".join(self._unhashed).encode())
        self._digest.update(b"\n")
        self._unhashed.clear()

    def trace_sha256(self) -> str:
        """Returns the digest of the trace so far."""
        self._hash()
        return self._digest.copy().hexdigest()

    def fire(self, kind: str, times: int = 1) -> None:
        """Counts a fault that took effect."""
        self.fired[kind] += times

    # ---- observers

    def watch(self, invariants: Iterable[Invariant]) -> None:
        """Registers the hooks that these invariants override."""
        for invariant in invariants:
            self._watching.append(type(invariant))
            for name in _HOOKS:
                if getattr(type(invariant), name) is not getattr(Invariant, name):
                    self._hooks[name].append(getattr(invariant, name))

    def reset_for_new_cluster(self) -> None:
        """Replaces all invariants and shared state when a new cluster starts."""
        self.shared_state.clear()
        self.event_log = EventLog(self)
        self.decided = ({}, 0)
        for hooks in self._hooks.values():
            hooks.clear()
        watching, self._watching = self._watching, []
        self.watch([kind(self) for kind in watching])

    def is_outdated(self, candidate: object) -> bool:
        """Returns whether this is a process of an earlier cluster."""
        return any(candidate is process for process in self.outdated)

    def hooks(self, name: str) -> list[Callable[..., None]]:
        """Returns the live list of callbacks registered for a hook."""
        return self._hooks[name]

    def notify(self, name: str, *args: Any) -> None:
        """Calls a hook on all invariants. The first violation ends the seed.

        Violations are recorded instead of raised, because the caller is often product code that
        would catch the exception.
        """
        if self.outdated and args and self.is_outdated(args[0]):
            return
        if self.inherit is not None:
            return
        for hook in self._hooks[name]:
            try:
                hook(*args)
            except ViolationError as violated:
                self.violate(violated)
                return
            except StorageError, ProcessDied:
                continue  # The observed store is corrupt or its process is dead.

    def violate(self, violated: ViolationError) -> None:
        """Records a violation unless there already is one."""
        if self.violation is None:
            self.violation = violated
            self.log(f"violated {violated}")
