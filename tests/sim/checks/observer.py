"""The base class of invariants, which observe the simulated cluster.

The kernel calls each hook on every registered invariant in order. A hook that detects a violation
raises `ViolationError`, which ends the seed. Invariants track their own state, do not rely on the
product's checks, and never modify what they observe.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.messages import Message
    from raft.types import Entry
    from tests.linear.history import Operation, WatchRecord, WatchResponse
    from tests.sim.process import Process
    from tests.sim.workloads.backups import Backup
    from tests.sim.workloads.credentials import AccessRecord
    from tests.sim.workloads.registry_history import (
        HistoryResult,
        Reading,
        RegistryCall,
        RegistryWatch,
        RegistryWatchResponse,
    )
    from tests.sim.world import World

__all__ = ("Invariant", "ViolationError")


class ViolationError(AssertionError):
    """An invariant violation. `number` identifies the invariant, and `message` gives the
    details."""

    def __init__(self, number: str, message: str) -> None:
        super().__init__(f"{number}: {message}")
        self.number = number
        self.message = message

    def __reduce__(self) -> tuple[type[ViolationError], tuple[str, str]]:
        """Supports pickling, so that workers can return violations."""
        return (ViolationError, (self.number, self.message))


class Invariant:
    """A property checked throughout a seed. Hooks do nothing unless overridden.

    The letters show when a hook is called: T after a step, A on apply, R on a restart, and E at the
    end of a phase.
    """

    number: ClassVar[str] = "I0"
    title: ClassVar[str] = ""
    """A one-line statement of the property."""
    source: ClassVar[str] = ""
    """Its origin, such as a section of the Raft thesis or another system's issue."""

    def __init__(self, world: World) -> None:
        self.world = world

    def violated(self, message: str) -> ViolationError:
        """Returns the exception to raise: `raise self.violated("...")`."""
        return ViolationError(self.number, message)

    def stepped(self, p: Process) -> None:
        """T: a process did work in a loop iteration."""

    def changed(self, p: Process) -> None:
        """T: like `stepped`, but only if Raft or state machine state has changed.

        Use it for checks of the role, term, vote, leader, configuration, log, indexes or revisions.
        Most steps change none of these.
        """

    def sent(self, p: Process, message: Message) -> None:
        """T: a process sent a Raft message."""

    def received(self, p: Process, message: Message) -> None:
        """T: a process received a Raft message, which it handles in its next iteration."""

    def completing(self, p: Process, has_changes: bool) -> None:
        """A: a batch is in the state machine of a process, which now publishes its effects."""

    def observed(self, p: Process) -> None:
        """A: a process notified its observers of changes."""

    def responded(self, p: Process, result: ApplyResult) -> None:
        """A: a process passed a successful result to its proposer."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        """A: a batch of entries was committed to the store of a process."""

    def installed(self, p: Process, index: int, term: int) -> None:
        """A: a process installed a snapshot at (index, term)."""

    def started(self, p: Process) -> None:
        """R: a process finished recovery. `p.start` holds the recovered state."""

    def stopped(self, p: Process, why: str) -> None:
        """R: a process crashed, was killed, lost power or exited."""

    def invoked(self, op: Operation) -> None:
        """T: a client sent a request."""

    def completed(self, op: Operation) -> None:
        """T: a client received a response or timed out."""

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        """T: a client received a watch response, now the last of `record.responses`."""

    def lease_event(self, kind: str, lease_id: int, ttl_s: float, p: Process) -> None:
        """T: a client learned that a lease was "granted", "renewed" or "revoked"."""

    def registry_invoked(self, call: RegistryCall) -> None:
        """T: a client sent a registry write or heartbeat."""

    def registry_completed(self, call: RegistryCall) -> None:
        """T: a registry write or heartbeat completed or timed out."""

    def registry_read(self, p: Process, reading: Reading) -> None:
        """T: the registry or its DNS front end served a lookup."""

    def registry_watched(self, watch: RegistryWatch, response: RegistryWatchResponse) -> None:
        """T: a client received a registry watch response."""

    def registry_history(self, past: HistoryResult) -> None:
        """T: the registry served a history request."""

    def used(self, use: AccessRecord) -> None:
        """T: a user completed an access that requires permissions."""

    def backup_saved(self, p: Process, backup: Backup) -> None:
        """T: a client has received a complete backup from this process."""

    def phase_ended(self, name: str) -> None:
        """E: the phase "safety", "liveness", "silence" (registry seeds only) or "end" has
        finished."""
