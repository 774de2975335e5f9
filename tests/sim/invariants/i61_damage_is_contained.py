"""I61 (FAST'18): corrupt pages of a store never spread to a snapshot or another member.

This concerns corruption that reads do not notice and that a copy of the store inherits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import InstallSnapshot, Message
from tests.sim.checks.observer import Invariant
from tests.sim.storage.store import has_corrupt_pages

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("DamageIsContained",)


class DamageIsContained(Invariant):
    """Inspects a member's snapshot files when it offers one and when it stops."""

    number = "I61"
    title = "No snapshot with corrupt pages replaces an older one or is sent to another member."
    source = "FAST'18"

    def sent(self, p: Process, message: Message) -> None:
        if isinstance(message, InstallSnapshot):
            self._check(p)

    def stopped(self, p: Process, why: str) -> None:
        self._check(p)

    def _check(self, p: Process) -> None:
        if not p.disk.fired["store page flipped"]:
            return
        for path, inode in p.disk.names.paths():
            if path.endswith(".kvs") and has_corrupt_pages(inode):
                raise self.violated(f"{p.name} has copied corrupt pages into {path}")
