"""I25 (ATC'20): a process has no further effects after a write or sync error.

The disk may drop the failed write and report the next sync as successful, so the process can no
longer trust its view of the disk. The writer thread sees the error shortly before the loop does,
and must stop writing immediately.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import Message
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.durable import durable_logs
from tests.sim.tracking.internals import loop_is_running

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("NothingAfterAFailedWrite",)

_REPORTED_WITHIN_NS = 2_000_000_000
"""The time allowed for a failure to reach the loop: twice the latency of the slowest disk."""
_STEP_NS = 100_000_000
"""The maximum time counted between two steps. Longer gaps are pauses."""


class NothingAfterAFailedWrite(Invariant):
    """Observes the WAL's disk operations and the process's outgoing messages."""

    number = "I25"
    title = (
        "After a reported write or sync error the process performs no further effect of any kind."
    )
    source = "ATC'20"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._durable = durable_logs(world)
        self._since: dict[str, tuple[int, int]] = {}
        """For each process, the true time of its last step and its running time since the
        failure."""

    def started(self, p: Process) -> None:
        self._durable.begin(p)
        self._since.pop(p.name, None)

    def stopped(self, p: Process, why: str) -> None:
        self._check_disk(p)
        self._durable.end(p)

    def stepped(self, p: Process) -> None:
        if not self._durable.failures:
            return
        log = self._durable.of(p)
        if log is not None and log.failed:
            now = self.world.now_ns
            last, ran = self._since.get(p.name, (now, 0))
            self._since[p.name] = (now, ran + min(now - last, _STEP_NS))
            self._check_disk(p)

    def _check_disk(self, p: Process) -> None:
        effect = self._durable.after_failure(p)
        if effect:
            raise self.violated(f"{p.name} {effect} its log after its disk had failed")

    def sent(self, p: Process, message: Message) -> None:
        if not self._durable.failures:
            return
        log = self._durable.of(p)
        if log is None or not log.failed:
            return
        overdue = self._since.get(p.name, (0, 0))[1] > _REPORTED_WITHIN_NS
        if overdue or not loop_is_running(p):
            raise self.violated(
                f"{p.name} sent a {type(message).__name__} of term {message.term} after its disk "
                f"had failed: {log.failed}"
            )
