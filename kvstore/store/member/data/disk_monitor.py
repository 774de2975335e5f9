"""Fences a member whose disk is short of space or stalled, so that the others continue.

Each member monitors its own data and WAL disks, and notifies its peers while one has a problem.
None of this state is replicated. A disk is *short* when the member cannot free enough space by
itself (see `disk_space`). It is *stalled* when I/O neither completes nor fails, as with a network
volume that has lost its server. (Raft itself transfers leadership if the leader's WAL stalls; see
`raft/transfer.py`.)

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
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from kvstore import errors
from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError, detach
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.limits import (
    DISK_CHECK_S,
    DISK_REPORT_TTL_S,
    ENOUGH_FREE_DISK_BYTES,
)
from kvstore.store.member.peer_rpc import DISK_SHORT, DISK_STALLED, MALFORMED_REQUEST, PeerRpcClient
from kvstore.store.member.transport import PeerTransport
from kvstore.store.member.worker import Report
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES
from raft.messages import Append, CommitNotice, Heartbeat, InstallSnapshot, Message, TimeoutNow
from raft.types import NO_NODE

_LOG = logging.getLogger(__name__)
_FROM_LEADERS = (Append, CommitNotice, Heartbeat, InstallSnapshot, TimeoutNow)
_PROBLEMS: Final = (DISK_SHORT, DISK_STALLED)
"""Each problem has its own RPC, which has its name."""


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that the disk monitor uses."""

    peers: PeerTransport
    peer_rpc: PeerRpcClient
    space: DiskSpace

    @property
    def repairing(self) -> bool: ...

    @property
    def connected_members(self) -> list[int]: ...

    async def hand_over(self, voters: Iterable[int], /) -> None: ...

    def submit_disk_read(self, operation: Callable[[], object], report: Report, /) -> None: ...


class DiskMonitor:
    """Monitors this member's disks, tracks its peers' disk problems, and reacts to both."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._problems: frozenset[str] = frozenset()
        self._peer_problems: dict[tuple[str, int], float] = {}
        """The loop time at which each (problem, member) report expires."""
        self._can_spare: dict[int, bool] = {}
        """Whether each member can form a majority without this one, according to its last
        response."""
        self._query_started_at: float | None = None
        """The start time of the free space query in flight, or None."""
        self._measured = asyncio.Event()
        """Set when the latest query for free space has returned."""
        self.fenced = False
        self.leader_ignored_at = float("-inf")
        """The time at which fencing last dropped a message from the current leader."""
        self.low_on_space = False
        """Whether this member rejects writes that add data."""
        self.write_error: EtcdError | None = None
        """The error with which this member rejects all writes, or None."""

    @property
    def problem(self) -> EtcdError | None:
        """The error that clients currently get because of a disk problem, or None."""
        if DISK_STALLED in self._problems:
            is_full = self._runtime.space.is_log_waiting
            return errors.DISK_SPACE_LOW if is_full else errors.DISK_STALLED
        if self.fenced:
            return errors.MEMBER_FENCED
        return errors.DISK_SPACE_LOW if self.low_on_space else None

    @property
    def free_bytes(self) -> int:
        """The free space on the fuller disk at the last measurement."""
        return self._runtime.space.account.usage.least_free_bytes

    @property
    def missing_bytes(self) -> int:
        """How much disk space the member lacks for its quota."""
        quota_bytes = self._runtime.config.quota_bytes or DEFAULT_QUOTA_BYTES
        return self._runtime.space.account.missing_bytes(quota_bytes)

    @property
    def hears_leader(self) -> bool:
        """Whether this member is in contact with a leader, even if fencing drops its messages."""
        core, timing = self._runtime.core, self._runtime.timing
        if self.fenced:
            return core.clock() - self.leader_ignored_at <= timing.election_s
        return core.leader_id != NO_NODE and core.raft.ticks_since_leader < timing.election_ticks

    @property
    def fenced_error(self) -> EtcdError | None:
        """The error for clients while this member is fenced, or None."""
        return self.problem if self.fenced else None

    @property
    def _reported(self) -> frozenset[str]:
        """The problems to report. Like a stalled member, one under repair cannot replace a peer."""
        return self._problems | {DISK_STALLED} if self._runtime.repairing else self._problems

    async def watch(self) -> None:
        """Monitors the disks until it is canceled."""
        loop = asyncio.get_running_loop()
        while True:
            next_check = loop.time() + DISK_CHECK_S
            self._measure()
            await wait_event(self._measured, next_check - loop.time())
            before = self._problems
            self._update_problems()
            if self._problems < before:
                # Recovery needs no other member's consent, so do not wait for their responses.
                self.reevaluate()
            changed = before | self._reported
            await asyncio.gather(
                *(self._notify_peers(each) for each in _PROBLEMS if each in changed)
            )
            spare = self.reevaluate()
            if spare and self._runtime.core.is_leader:
                await self._runtime.hand_over(spare)
                self.reevaluate()
            await asyncio.sleep(max(next_check - loop.time(), 0))

    # ---- this member's disks ---------------------------------------------------------------

    def _measure(self) -> None:
        """Queries the free space in a thread, because even that can block on a lost volume."""
        if self._query_started_at is None:
            self._query_started_at = asyncio.get_running_loop().time()
            self._measured.clear()
            self._runtime.submit_disk_read(self._runtime.opened.files.usage, self._on_measured)

    def _on_measured(self, result: Any, error: BaseException | None) -> None:
        self._query_started_at = None
        self._measured.set()
        if error is None:
            self._runtime.space.update(result)
        else:
            _LOG.error("cannot determine the free disk space: %s", error)

    def _update_problems(self) -> None:
        before = self._problems
        short = DISK_SHORT in before
        is_short = self._runtime.space.is_short(was_short=short)
        detected = {DISK_SHORT: is_short, DISK_STALLED: self._is_stalled()}
        self._problems = frozenset(problem for problem in _PROBLEMS if detected[problem])
        if is_short != short:
            _LOG.warning(
                "%d MiB are free on the disk of %s: %s",
                self.free_bytes >> 20,
                self._runtime.space.account.usage.fullest_dir,
                f"too little; at least {ENOUGH_FREE_DISK_BYTES >> 20} MiB are required to resume"
                if is_short
                else "sufficient again",
            )
        if detected[DISK_STALLED] != (DISK_STALLED in before):
            if detected[DISK_STALLED]:
                _LOG.error(
                    "the disk is stalled: I/O has neither completed nor failed within the timeout"
                )
            else:
                _LOG.warning("the disk has recovered")

    def _is_stalled(self) -> bool:
        core, timeout_s = self._runtime.core, self._runtime.timing.disk_stall_s
        timed_out = (
            self._query_started_at is not None and core.clock() - self._query_started_at > timeout_s
        )
        # A log write may wait for as long as it takes to free the space for it.
        space = self._runtime.space
        is_log_stalled = core.raft.disk_stalled and not (space.is_log_waiting and space.is_busy)
        return timed_out or is_log_stalled or core.applier.commit_stalled

    # ---- reacting --------------------------------------------------------------------------

    def reevaluate(self) -> Sequence[int]:
        """Updates this member's fencing and write rejection.

        Returns the healthy voters if they can continue without this member, or an empty sequence.
        """
        runtime = self._runtime
        core = runtime.core
        now = asyncio.get_running_loop().time()
        self._peer_problems = {
            key: expires_at for key, expires_at in self._peer_problems.items() if expires_at > now
        }
        others = self.others_without(*_PROBLEMS)
        spare = bool(self._problems) and self._is_majority(others) and self._is_spared_by(others)
        self._set_fenced(spare and not core.is_leader)
        if DISK_SHORT in self._problems:
            self._set_low_on_space(not spare)
        else:
            able = self._is_majority([*self.others_without(DISK_SHORT), runtime.member_id])
            self._set_low_on_space(
                not able and any(kind == DISK_SHORT for kind, _ in self._peer_problems)
            )
        unable = self.fenced or DISK_STALLED in self._problems
        self.write_error = self.problem if unable else None
        return others if spare else ()

    def is_unable(self, member_id: int) -> bool:
        """Returns whether another member reports that it cannot take part in a quorum."""
        return (DISK_STALLED, member_id) in self._peer_problems

    def has_problem(self, member_id: int) -> bool:
        """Returns whether another member reports that its disk is nearly full or stalled."""
        return any((problem, member_id) in self._peer_problems for problem in _PROBLEMS)

    def others_without(self, *problems: str) -> list[int]:
        """Returns the other connected voters whose disks have none of the given problems."""
        runtime = self._runtime
        return [
            voter
            for voter in runtime.core.raft.conf.voters
            if voter != runtime.member_id
            and not any((problem, voter) in self._peer_problems for problem in problems)
            and runtime.peers.active_since(voter) is not None
        ]

    @property
    def leader_candidates(self) -> list[int]:
        """The other connected voters whose disks are healthy enough to lead."""
        return self.others_without(*_PROBLEMS)

    def _is_majority(self, members: Sequence[int]) -> bool:
        voters = self._runtime.core.raft.conf.voters
        return sum(voter in members for voter in voters) > len(voters) // 2

    def _is_spared_by(self, others: Sequence[int]) -> bool:
        """Returns whether one of these members reports that it reaches a majority without this one.

        Being connected to this member does not imply that they are connected to each other.
        """
        return any(self._can_spare.get(voter, False) for voter in others)

    def _set_fenced(self, fenced: bool) -> None:
        if fenced == self.fenced:
            return
        self.fenced = fenced
        self._runtime.core.raft.suppress_campaigns(fenced)
        if fenced:
            _LOG.warning(
                "this member is fenced until its disk recovers; the other members continue "
                "without it"
            )
        else:
            _LOG.warning("this member is no longer fenced")

    def _set_low_on_space(self, low_on_space: bool) -> None:
        if low_on_space == self.low_on_space:
            return
        self.low_on_space = low_on_space
        if low_on_space:
            _LOG.error("rejecting writes: there is no quorum of members with enough disk space")
        else:
            _LOG.warning("accepting writes again")

    def admitted(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Filters out the leader's messages while this member is fenced.

        Those of an earlier term pass, because Raft only replies to them with the current term.
        """
        if not self.fenced:
            return messages
        core = self._runtime.core
        if any(isinstance(each, _FROM_LEADERS) and each.term >= core.term for each in messages):
            self.leader_ignored_at = core.clock()
        return [it for it in messages if not isinstance(it, _FROM_LEADERS) or it.term < core.term]

    # ---- notifying peers -------------------------------------------------------------------

    async def _notify_peers(self, problem: str) -> None:
        others = self._runtime.connected_members
        await asyncio.gather(*(self._notify_peer(member, problem) for member in others))

    async def _notify_peer(self, member_id: int, problem: str) -> None:
        request = [self._runtime.member_id, problem in self._reported]
        try:
            response = await self._runtime.peer_rpc.call(member_id, problem, request, DISK_CHECK_S)
            self._can_spare[member_id] = response is True
        except EtcdError as error:
            detach(error)
            self._can_spare.pop(member_id, None)
            _LOG.debug("cannot report the disk status to member %x: %s", member_id, error)

    def rpc_handlers(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """Returns the peer RPC handlers."""
        return {problem: partial(self._on_peer_report, problem) for problem in _PROBLEMS}

    async def _on_peer_report(self, problem: str, request: Any) -> bool:
        """Records a peer's disk status. Returns whether this member reaches a healthy majority.

        A member under repair does not count itself, because its own report may not have arrived.
        """
        match request:
            case [int(member_id), bool(has_it)]:
                pass
            case _:
                raise MALFORMED_REQUEST
        self._peer_problems.pop((problem, member_id), None)
        if has_it:
            expires_at = asyncio.get_running_loop().time() + DISK_REPORT_TTL_S
            self._peer_problems[problem, member_id] = expires_at
        self.reevaluate()
        return self._is_majority(
            self.leader_candidates + ([] if self._runtime.repairing else [self._runtime.member_id])
        )
