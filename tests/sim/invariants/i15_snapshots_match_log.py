"""I15 (reliability R13): snapshot metadata is correct, and installing it never lowers commit.

The index, term and configuration must match the committed log. This is checked for snapshots that
are sent or installed, and for the state at startup.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.messages import InstallSnapshot, Message
from raft.types import ConfState, Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("SnapshotsMatchLog",)


class SnapshotsMatchLog(Invariant):
    """Records each configuration from the first process that applies the change."""

    number = "I15"
    title = (
        "Installing a snapshot never lowers commit, and its index, term and configuration match "
        "the committed log."
    )
    source = "reliability R13"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._committed = committed_log_of(world)
        self._commit: dict[str, int] = {}

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._committed.record_applied(p, entries)
        changes = [
            entry.index
            for entry, result in zip(entries, results, strict=True)
            if result.conf_change is not None
        ]
        if changes:
            # If a batch has several changes, only the final configuration is observable.
            self._learn(p, changes[-1], p.machine.conf_state())

    def _learn(self, p: Process, index: int, conf: ConfState) -> None:
        recorded = self._committed.confs.setdefault(index, conf)
        if recorded != conf:
            raise self.violated(
                f"{p.name} has configuration {conf} after entry {index}, others have {recorded}"
            )

    def changed(self, p: Process) -> None:
        self._commit[p.name] = p.raft.commit_index

    def sent(self, p: Process, message: Message) -> None:
        if isinstance(message, InstallSnapshot):
            meta = message.meta
            self._check(p, "offers a snapshot", meta.index, meta.term, meta.conf)

    def installed(self, p: Process, index: int, term: int) -> None:
        if p.raft.commit_index < self._commit.get(p.name, 0):
            raise self.violated(
                f"{p.name} installed a snapshot at {index} and its commit index fell from "
                f"{self._commit[p.name]} to {p.raft.commit_index}"
            )
        self._check(p, "installed a snapshot", index, term, p.machine.conf_state())

    def started(self, p: Process) -> None:
        self._commit.pop(p.name, None)
        machine = p.machine
        if machine.applied_index:
            self._committed.adopt(machine.applied_index, machine.conf_state())
            self._check(
                p, "starts from", machine.applied_index, machine.applied_term, machine.conf_state()
            )

    def _check(self, p: Process, action: str, index: int, term: int, conf: ConfState) -> None:
        recorded = self._committed.term_at(index)
        if recorded is not None and recorded != term:
            raise self.violated(
                f"{p.name} {action} ({index}, term {term}), but the committed entry has term "
                f"{recorded}"
            )
        expected = self._committed.conf_at(index)
        if expected is not None and expected != conf:
            raise self.violated(
                f"{p.name} {action} ({index}, term {term}) with configuration {conf}, expected "
                f"{expected}"
            )
