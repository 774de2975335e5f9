"""A member whose disk is nearly full, or hangs, stands aside while the others go on without it.

Every member looks at its own disks (the data may have one, and the log another), and tells the
others while one is in trouble. Nothing of this is replicated, so it leaves no trace. A disk *hangs*
when it neither works nor fails, as a volume does that has lost its server. (If the log of a leader
hangs, the leader hands over; that is Raft's own affair: `raft/transfer.py`.)

*Aside*: the others are a majority without this member, and one of them says that it reaches enough
of them. The leader treats this member as if it were down. It takes no entries and no snapshots, and
does not campaign. But it votes, which takes a few bytes, and it answers reads that may be old. A
leader hands over first.
*Needed*: too few others are left, so this member goes on with everything that the cluster does by
itself. If it lacks space, no member takes a write that adds data, until there is space again or
another member takes its place. If its disk hangs, it takes no write at all.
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
"""Members ask about each trouble separately, because older ones know only the first."""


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
    """What one member does when its disk is nearly full or hangs, and what it knows of
    the others' disks."""

    def __init__(self, running: _Runtime) -> None:
        self._running = running
        self._troubles: frozenset[str] = frozenset()
        self._others_troubles: dict[tuple[str, int], float] = {}
        """Until when, in loop time, to believe that a member has this trouble."""
        self._can_spare: dict[int, bool] = {}
        """Whether each member can do without this one, as it answered to the last
        news of this disk."""
        self._asked_at: float | None = None
        """When the disk was asked for its free space. None if it has answered."""
        self._measured = asyncio.Event()
        """Set when the latest query for free space has returned."""
        self.free_bytes = ENOUGH_FREE_DISK_BYTES
        self._fullest: object = ""
        """What the disk last said: the space left on the fullest disk, and where that is."""
        self.aside = False
        self.lacking = False
        """True while writes that add data are refused at this member."""
        self.refusal: EtcdError | None = None
        """The error for clients that want to change anything at this member; None if they may."""

    @property
    def problem(self) -> EtcdError | None:
        """The error that clients get because of the disk, if there is one."""
        if DISK_HANGS in self._troubles:
            return errors.DISK_HANGS
        if self.aside:
            return errors.STANDS_ASIDE
        return errors.DISK_SPACE_LOW if self.lacking else None

    async def watch(self) -> None:
        """Looks at the disks for as long as the member runs."""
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
        """Asks for the free space in a thread, because even that may hang if a volume is gone."""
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
            _LOG.error("nobody knows how much space is free: %s", error)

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
                f"too little, until it is {ENOUGH_FREE_DISK_BYTES >> 20} MiB"
                if is_short
                else "enough again",
            )
        if found[DISK_HANGS] != (DISK_HANGS in before):
            if found[DISK_HANGS]:
                _LOG.error("the disk hangs: it has neither done its work nor failed for too long")
            else:
                _LOG.warning("the disk works again")

    def _hangs(self) -> bool:
        core, patience_s = self._running.core, self._running.timing.disk_patience_s
        silent = self._asked_at is not None and core.clock() - self._asked_at > patience_s
        return silent or core.raft.disk_hangs or core.applier.commit_hangs

    # ---- what follows from it --------------------------------------------------------------

    def weigh(self) -> Sequence[int]:
        """Decides what this member does now. Returns the voters that can go on
        without it, if they can."""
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
        """The other voters that this member reaches, and whose disks do not have these troubles."""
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
        """The other voters that can lead, as far as their disks matter."""
        return self.others_without(*_TROUBLES)

    def _is_majority(self, members: Sequence[int]) -> bool:
        voters = self._running.core.raft.conf.voters
        return sum(voter in members for voter in voters) > len(voters) // 2

    def _is_spared_by(self, others: Sequence[int]) -> bool:
        """Whether one of these members can lead the others. Each may reach this
        member and nobody else."""
        return any(self._can_spare.get(voter, False) for voter in others)

    def _stand_aside(self, aside: bool) -> None:
        if aside == self.aside:
            return
        self.aside = aside
        self._running.core.raft.abstain(aside)
        if aside:
            _LOG.warning("this member stands aside until its disk is well; the others go on")
        else:
            _LOG.warning("this member takes part again")

    def _refuse(self, lacking: bool) -> None:
        if lacking == self.lacking:
            return
        self.lacking = lacking
        if lacking:
            _LOG.error("writes are refused: a majority is not there without disks that are full")
        else:
            _LOG.warning("writes are taken again")

    def admitted(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Those of the messages that this member listens to now."""
        if not self.aside:
            return messages
        return [message for message in messages if not isinstance(message, _FROM_LEADERS)]

    # ---- telling each other ----------------------------------------------------------------

    async def _tell(self, trouble: str) -> None:
        others = self._running.connected_members
        await asyncio.gather(*(self._tell_one(member, trouble) for member in others))

    async def _tell_one(self, member_id: int, trouble: str) -> None:
        question = [self._running.member_id, trouble in self._troubles]
        try:
            answer = await self._running.calls.ask(member_id, trouble, question, DISK_CHECK_S)
            # Older members do not say, so they are taken to reach everybody.
            self._can_spare[member_id] = answer is not False
        except EtcdError as error:
            detach(error)
            self._can_spare.pop(member_id, None)
            _LOG.debug("%x was not told of this member's disk: %s", member_id, error)

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """The news that other members may send."""
        return {trouble: partial(self._told, trouble) for trouble in _TROUBLES}

    async def _told(self, trouble: str, question: Any) -> bool:
        """Takes in the news of another member. Returns whether this member could lead a
        majority without it."""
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
