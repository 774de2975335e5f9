"""I17 (etcd #14370; reliability R8): state is durable before a message that depends on it is sent.

Every vote, acknowledgment and leader message is checked against the synced log (see `durable`), and
a sample against a full scan of the durable image. Client responses are covered indirectly: they are
sent for applied entries, which are on the local disk (I13) and on a quorum (I11).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.messages import (
    Append,
    AppendReply,
    CommitNotice,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
)
from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.durable import DurableLog, durable_logs, image_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("PromisesAreDurable",)

_FULL_SCAN_EVERY = 200
"""The number of checked messages per process between full scans of its durable image."""


class PromisesAreDurable(Invariant):
    """Compares each message's term, vote and index with the durable log."""

    number = "I17"
    title = (
        "No vote, append acknowledgment or successful response is sent before the state that it "
        "depends on is durable on that node."
    )
    source = "etcd #14370; reliability R8"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._durable = durable_logs(world)
        self._promises: dict[str, int] = {}

    def started(self, p: Process) -> None:
        self._durable.begin(p)

    def stopped(self, p: Process, why: str) -> None:
        self._durable.end(p)

    def sent(self, p: Process, message: Message) -> None:
        promise = _promised(message)
        if promise is None:
            return
        log = self._durable.of(p)
        if log is None:
            return
        term, vote, last = promise
        if isinstance(message, RequestVote) and p.raft.role is not Role.CANDIDATE:
            # Another member was elected while this request waited for the disk, and may have
            # overwritten the entries that it refers to. The request is obsolete.
            last = 0
        self._check(p, message, log, "the synced log", term, vote, last)
        count = self._promises.get(p.name, 0) + 1
        self._promises[p.name] = count
        if count % _FULL_SCAN_EVERY == 0:
            self._check(p, message, image_of(p), "the durable image", term, vote, last)

    def _check(
        self,
        p: Process,
        message: Message,
        log: DurableLog,
        where: str,
        term: int,
        vote: int,
        last: int,
    ) -> None:
        name = type(message).__name__
        hard_state = log.hard_state
        if hard_state.term < term or (vote and hard_state.term == term and hard_state.vote != vote):
            raise self.violated(
                f"{p.name} sent a {name} of term {term}"
                + (f" with its vote for {vote:x}" if vote else "")
                + f", but {where} has term {hard_state.term}, vote {hard_state.vote:x}"
            )
        if last > log.last:
            raise self.violated(
                f"{p.name} sent a {name} of term {term} that promises entry {last}, but {where} "
                f"ends at {log.last}"
            )
        held, durable = p.raft.term_at(last), log.term_at(last)
        if held is not None and durable is not None and held != durable and p.raft.term == term:
            raise self.violated(
                f"{p.name} sent a {name} of term {term} that promises entry {last} of term "
                f"{held}, but {where} has term {durable} at that index"
            )

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        log = self._durable.of(p)
        if log is None:
            return
        newest = entries[-1]
        durable = log.term_at(newest.index)
        if newest.index > log.last or durable not in (None, newest.term):
            raise self.violated(
                f"{p.name} applied entry {newest.index} of term {newest.term}, but its synced log "
                f"ends at {log.last} and has term {durable} at that index"
            )


def _promised(message: Message) -> tuple[int, int, int] | None:
    """Returns the (term, vote or 0, last index) that must be durable before the message is sent, if
    any."""
    match message:
        case VoteReply(granted=True):
            return message.term, message.to, 0
        case RequestVote():
            return message.term, message.sender, message.last_index
        case AppendReply(rejected=False):
            return message.term, 0, message.index
        case Append() | CommitNotice() | Heartbeat() | InstallSnapshot():
            return message.term, message.sender, 0
        case _:
            return None
