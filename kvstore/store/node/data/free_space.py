"""Fences a member whose disk is nearly full or stalled, so that the cluster continues without it.

Each member monitors its own data and WAL disks, and notifies its peers while one has a problem.
None of this state is replicated. A disk is *stalled* when I/O neither completes nor fails, as with
a network volume that has lost its server. (Raft itself transfers leadership if the leader's WAL
stalls; see `raft/transfer.py`.)

A member with a disk problem is in one of two states:

- *Fenced*: the other members form a majority without it, and one of them confirms that it can reach
  enough of the rest. The leader treats the member as down. It accepts no entries or snapshots and
  does not campaign, but it still votes, which takes only a few bytes, and serves serializable
  reads. A leader transfers leadership first.
- *Needed for quorum*: too few other members are healthy, so it keeps taking part in the cluster's
  internal work. If it is low on space, all members reject writes that add data until space is freed
  or another member takes over. If its disk is stalled, it rejects all writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from kvstore import errors
from kvstore.errors import EtcdError, detach
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.limits import (
    DISK_CHECK_S,
    DISK_NEWS_S,
    ENOUGH_FREE_DISK_BYTES,
    MIN_FREE_DISK_BYTES,
)
from kvstore.store.node.member_calls import DISK_HANGS, DISK_SHORT, UNREADABLE_QUESTION, LeaderCalls
from kvstore.store.node.threads import Report
from kvstore.store.node.transport import PeerTransport
from raft.messages import Append, CommitNotice, Heartbeat, InstallSnapshot, Message, TimeoutNow

__all__ = ("DiskSpace",)

_LOG = logging.getLogger(__name__)
_FROM_LEADERS = (Append, CommitNotice, Heartbeat, InstallSnapshot, TimeoutNow)
_TROUBLES: Final = (DISK_SHORT, DISK_HANGS)
"""Each problem has its own RPC, because older members know only the first."""


class _Runtime(StorageContext, Protocol):
    """The part of `Running` that the disk monitor uses."""

    peers: PeerTransport
    calls: LeaderCalls

    @property
    def connected_members(self) -> list[int]: ...

    async def hand_over(self, voters: Iterable[int], /) -> None: ...

    def ask_disk(self, operation: Callable[[], object], report: Report, /) -> None: ...

    def free_disk_bytes(self) -> int: ...


class DiskSpace:
    """Monitors this member's disks, tracks its peers' disk problems, and reacts to both."""

    def __init__(self, running: _Runtime) -> None:
        self._running = running
        self._troubles: frozenset[str] = frozenset()
        self._others_troubles: dict[tuple[str, int], float] = {}
        """The loop time at which each (problem, member) report expires."""
        self._can_spare: dict[int, bool] = {}
        """Whether each member can form a majority without this one, according to its last
        response."""
        self._asked_at: float | None = None
        """The start time of the free space query in flight, or None."""
        self._measured = asyncio.Event()
        """Set when the latest query for free space has returned."""
        self.free_bytes = ENOUGH_FREE_DISK_BYTES
        self._fullest: object = ""
        """The directory with the least free space at the last measurement."""
        self.aside = False
        self.lacking = False
        """Whether this member rejects writes that add data."""
        self.refusal: EtcdError | None = None
        """The error with which this member rejects all writes, or None."""

    @property
    def problem(self) -> EtcdError | None:
        """The error that clients currently get because of a disk problem, or None."""
        if DISK_HANGS in self._troubles:
            return errors.DISK_HANGS
        if self.aside:
            return errors.STANDS_ASIDE
        return errors.DISK_SPACE_LOW if self.lacking else None

    async def watch(self) -> None:
        """Monitors the disks until it is canceled."""
        loop = asyncio.get_running_loop()
        while True:
            next_check = loop.time() + DISK_CHECK_S
            self._ask()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(next_check):
                    await self._measured.wait()
            before = self._troubles
            self._judge()
            if self._troubles < before:
                # Recovery needs no other member's consent, so do not wait for their responses.
                self.weigh()
            changed = before | self._troubles
            await asyncio.gather(*(self._tell(each) for each in _TROUBLES if each in changed))
            spare = self.weigh()
            if spare and self._running.core.is_leader:
                await self._running.hand_over(spare)
                self.weigh()
            await asyncio.sleep(max(next_check - loop.time(), 0))

    # ---- this member's disks ---------------------------------------------------------------

    def _ask(self) -> None:
        """Queries the free space in a thread, because even that can block on a lost volume."""
        if self._asked_at is None:
            self._asked_at = asyncio.get_running_loop().time()
            self._measured.clear()
            running = self._running
            running.ask_disk(
                lambda: (running.free_disk_bytes(), running.opened.files.fullest_dir),
                self._answered,
            )

    def _answered(self, answer: Any, error: BaseException | None) -> None:
        self._asked_at = None
        self._measured.set()
        if error is None:
            self.free_bytes, self._fullest = answer
        else:
            _LOG.error("cannot determine the free disk space: %s", error)

    def _judge(self) -> None:
        before = self._troubles
        short = DISK_SHORT in before
        is_short = self.free_bytes < (ENOUGH_FREE_DISK_BYTES if short else MIN_FREE_DISK_BYTES)
        found = {DISK_SHORT: is_short, DISK_HANGS: self._hangs()}
        self._troubles = frozenset(trouble for trouble in _TROUBLES if found[trouble])
        if is_short != short:
            _LOG.warning(
                "%d MiB are free on the disk of %s: %s",
                self.free_bytes >> 20,
                self._fullest,
                f"too little; at least {ENOUGH_FREE_DISK_BYTES >> 20} MiB are required to resume"
                if is_short
                else "sufficient again",
            )
        if found[DISK_HANGS] != (DISK_HANGS in before):
            if found[DISK_HANGS]:
                _LOG.error(
                    "the disk is stalled: I/O has neither completed nor failed within the timeout"
                )
            else:
                _LOG.warning("the disk has recovered")

    def _hangs(self) -> bool:
        core, patience_s = self._running.core, self._running.timing.disk_patience_s
        silent = self._asked_at is not None and core.clock() - self._asked_at > patience_s
        return silent or core.raft.disk_hangs or core.applier.commit_hangs

    # ---- reacting --------------------------------------------------------------------------

    def weigh(self) -> Sequence[int]:
        """Updates this member's fencing and write rejection.

        Returns the healthy voters if they can continue without this member, or an empty sequence.
        """
        running = self._running
        core = running.core
        now = asyncio.get_running_loop().time()
        self._others_troubles = {
            who: end for who, end in self._others_troubles.items() if end > now
        }
        others = self.others_without(*_TROUBLES)
        spare = bool(self._troubles) and self._is_majority(others) and self._is_spared_by(others)
        self._stand_aside(spare and not core.is_leader)
        if DISK_SHORT in self._troubles:
            self._refuse(not spare)
        else:
            able = self._is_majority([*self.others_without(DISK_SHORT), running.member_id])
            self._refuse(not able and any(what == DISK_SHORT for what, _ in self._others_troubles))
        unable = self.aside or DISK_HANGS in self._troubles
        self.refusal = self.problem if unable else None
        return others if spare else ()

    def others_without(self, *troubles: str) -> list[int]:
        """Returns the other connected voters whose disks have none of the given problems."""
        running = self._running
        return [
            voter
            for voter in running.core.raft.conf.voters
            if voter != running.member_id
            and not any((trouble, voter) in self._others_troubles for trouble in troubles)
            and running.peers.active_since(voter) is not None
        ]

    @property
    def heirs(self) -> list[int]:
        """The other connected voters whose disks are healthy enough to lead."""
        return self.others_without(*_TROUBLES)

    def _is_majority(self, members: Sequence[int]) -> bool:
        voters = self._running.core.raft.conf.voters
        return sum(voter in members for voter in voters) > len(voters) // 2

    def _is_spared_by(self, others: Sequence[int]) -> bool:
        """Returns whether one of these members reports that it reaches a majority without this one.

        Being connected to this member does not imply that they are connected to each other.
        """
        return any(self._can_spare.get(voter, False) for voter in others)

    def _stand_aside(self, aside: bool) -> None:
        if aside == self.aside:
            return
        self.aside = aside
        self._running.core.raft.abstain(aside)
        if aside:
            _LOG.warning(
                "this member is fenced until its disk recovers; the other members continue "
                "without it"
            )
        else:
            _LOG.warning("this member is no longer fenced")

    def _refuse(self, lacking: bool) -> None:
        if lacking == self.lacking:
            return
        self.lacking = lacking
        if lacking:
            _LOG.error("rejecting writes: there is no quorum of members with enough disk space")
        else:
            _LOG.warning("accepting writes again")

    def admitted(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Filters out the leader's messages while this member is fenced."""
        if not self.aside:
            return messages
        return [message for message in messages if not isinstance(message, _FROM_LEADERS)]

    # ---- notifying peers -------------------------------------------------------------------

    async def _tell(self, trouble: str) -> None:
        others = self._running.connected_members
        await asyncio.gather(*(self._tell_one(member, trouble) for member in others))

    async def _tell_one(self, member_id: int, trouble: str) -> None:
        question = [self._running.member_id, trouble in self._troubles]
        try:
            answer = await self._running.calls.ask(member_id, trouble, question, DISK_CHECK_S)
            # Older members return no value, and are assumed to reach all others.
            self._can_spare[member_id] = answer is not False
        except EtcdError as error:
            detach(error)
            self._can_spare.pop(member_id, None)
            _LOG.debug("cannot report the disk status to member %x: %s", member_id, error)

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """Returns the peer RPC handlers."""
        return {trouble: partial(self._told, trouble) for trouble in _TROUBLES}

    async def _told(self, trouble: str, question: Any) -> bool:
        """Records a peer's disk status. Returns whether this member reaches a healthy majority."""
        match question:
            case [int(member_id), bool(has_it)]:
                pass
            case _:
                raise UNREADABLE_QUESTION
        self._others_troubles.pop((trouble, member_id), None)
        if has_it:
            end = asyncio.get_running_loop().time() + DISK_NEWS_S
            self._others_troubles[trouble, member_id] = end
        self.weigh()
        return self._is_majority([*self.heirs, self._running.member_id])
