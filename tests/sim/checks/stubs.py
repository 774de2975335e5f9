"""Stub worlds and processes for testing invariants on constructed histories.

A stub has only the attributes that invariants read. It uses a real `RaftLog` and a real
`StateMachine` with an in-memory store.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.store.statemachine import ApplyResult, MemberRecord, StateMachine
from kvstore.store.statemachine.command import CommandKind, encode
from raft.config import Config
from raft.log import RaftLog
from raft.state import ReadQueue
from raft.types import NO_NODE, ConfState, Entry, EntryKind, HardState, Role
from tests.linear.history import Operation, Outcome, Response, WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant, ViolationError
from tests.sim.params import Params
from tests.sim.prng import Prng
from tests.support.memory_store import MemoryStore

__all__ = (
    "StubProcess",
    "StubRaft",
    "StubWorld",
    "apply",
    "command",
    "done",
    "entry",
    "expect_violation",
    "invoke",
    "watch",
)

GENESIS = 1
"""The index and term that precede every log."""


class StubWorld:
    """A world with only a clock and processes."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.prng = Prng(1)
        self.params = Params(1)
        self.processes: dict[str, StubProcess] = {}
        self.shared_state: dict[Any, Any] = {}
        self.election_ns = 1_000_000_000
        self.decided: tuple[dict[int, MemberRecord], int] = ({}, 0)


class StubRaft:
    """RaftNode's observable state as mutable fields. The indexes come from its log."""

    def __init__(self, member_id: int) -> None:
        log = RaftLog((GENESIS, GENESIS), [], commit=GENESIS, applied=GENESIS)
        self.role = Role.FOLLOWER
        self.repairing = False
        self.term = GENESIS
        self.vote = NO_NODE
        self.leader_id = NO_NODE
        self.conf = ConfState((1, 2, 3))
        self._state: Any = SimpleNamespace(
            log=log,
            pending_snapshot=None,
            progress={},
            reads=ReadQueue(),
            uncommitted_bytes=0,
            config=Config(member_id, random=lambda bound: 0),
        )

    @property
    def log(self) -> RaftLog:
        """The log, which tests may modify."""
        log: RaftLog = self._state.log
        return log

    commit_index = property(lambda self: self.log.commit)
    applied_index = property(lambda self: self.log.applied)
    last_index = property(lambda self: self.log.last_index)
    stable_index = property(lambda self: self.log.stable)

    def term_at(self, index: int) -> int | None:
        return self.log.term_at(index)

    def lead(self, term: int) -> None:
        """Makes this member the leader of `term`."""
        self.role, self.term, self.vote = Role.LEADER, term, self._state.config.node_id
        self.leader_id = self.vote

    def follow(self, term: int, leader_id: int = NO_NODE) -> None:
        """Makes this member a follower in `term`."""
        self.role, self.term, self.leader_id = Role.FOLLOWER, term, leader_id

    def append(self, *entries: Entry, commit: int = 0) -> None:
        """Appends entries durably, replacing any conflicting suffix."""
        log = self.log
        if entries:
            log._entries[entries[0].index - log.base_index - 1 :] = entries
            log.stable = log.in_flight = log.last_index = entries[-1].index
        log.commit = max(log.commit, commit)


class StubProcess:
    """A running process. MemberRecord 1 is named `n1`, and so on."""

    def __init__(self, world: StubWorld, member_id: int = 1) -> None:
        self.name = f"n{member_id}"
        self.member_id = member_id
        self.incarnation = 1
        self.alive = True
        self.paused = False
        self.outdated = False
        self.repair_term = 0
        self.disk: Any = SimpleNamespace(
            fired=Counter(), damaged_snapshot_index=-1, slow_reads_ns=[]
        )
        self.raft = StubRaft(member_id)
        self.machine = StateMachine(MemoryStore(StateMachine.TABLES))
        members = [MemberRecord(number, (f"http://n{number}",)) for number in (1, 2, 3)]
        self.machine.bootstrap(members, index=GENESIS, term=GENESIS)
        self.config = SimpleNamespace(
            unsafe_no_fsync=False,
            max_request_bytes=1024,
            election_ms=1000,
            pre_vote=True,
            compact_hash_check_s=10.0,
            corrupt_check_s=0.0,
        )
        self.core = SimpleNamespace(
            applier=SimpleNamespace(_committing=False),
            persisting=None,
            _inbox=[],
            raft=SimpleNamespace(has_ready=lambda: False),
            proposals=_Sized(0),
            rounds=SimpleNamespace(_arrived=[]),
            jobs=SimpleNamespace(_running=[], paused=False),
            lessor=SimpleNamespace(renew=lambda lease_ids, now, done: done([0], None)),
        )
        self.hub = SimpleNamespace(_streams=[])
        self.wal = SimpleNamespace(
            _writer=SimpleNamespace(_segments=[SimpleNamespace(first_index=GENESIS + 1)])
        )
        self.snapshots = [SimpleNamespace(index=GENESIS)]
        files = SimpleNamespace(snapshots=lambda: self.snapshots, store_open=True, is_frozen=False)
        self.runtime = SimpleNamespace(
            snapshots=SimpleNamespace(_files=files),
            opened=SimpleNamespace(files=files),
            loop=SimpleNamespace(_running=True),
        )
        self.start = SimpleNamespace(
            unloaded=None,
            hard_state=HardState(GENESIS, NO_NODE, GENESIS),
            base=(GENESIS, GENESIS),
            entries=[],
            votes_from_term=0,
        )
        world.processes[self.name] = self

    @property
    def recovered_hard_state(self) -> HardState:
        return self.start.hard_state

    def restarted(self) -> None:
        """Simulates a restart that recovers the current log and hard state."""
        self.incarnation += 1
        log = self.raft.log
        self.start = SimpleNamespace(
            unloaded=None,
            hard_state=HardState(self.raft.term, self.raft.vote, log.commit),
            base=(log.base_index, log.base_term),
            entries=list(log._entries),
            votes_from_term=0,
        )


class _Sized:
    """A fake queue with a settable length."""

    def __init__(self, length: int) -> None:
        self.length = self.queued = length

    def __len__(self) -> int:
        return self.length


def entry(index: int, term: int, data: bytes = b"", *, kind: int = EntryKind.NORMAL) -> Entry:
    return Entry(index, term, int(kind), data)


_requests = [0]


def command(kind: CommandKind, request: Any, *, member_id: int = 1) -> bytes:
    """Encodes a request as entry data with a unique request ID."""
    _requests[0] += 1
    payload = request if isinstance(request, bytes) else request.SerializeToString()
    return encode(kind, member_id << 48 | _requests[0], payload)


def apply(
    p: StubProcess, *datas: bytes, term: int = 2, watchers: Sequence[Invariant] = ()
) -> tuple[list[Entry], list[ApplyResult]]:
    """Applies the data as one batch of entries and reports it to `watchers`."""
    first = p.machine.applied_index + 1
    entries = [entry(index, term, data) for index, data in enumerate(datas, first)]
    batch = p.machine.begin(entries)
    while not batch.step():
        pass
    for invariant in watchers:
        invariant.applied(p, entries, batch.results)  # type: ignore[arg-type]
    return entries, batch.results


@contextmanager
def expect_violation(number: str) -> Iterator[None]:
    """Asserts that the block raises a violation of this invariant."""
    with pytest.raises(ViolationError) as raised:
        yield
    assert raised.value.number == number
    assert len(raised.value.message) > 20


def invoke(invariant: Invariant, client: int, call: int, request: Any) -> Operation:
    """Reports the start of an operation to the invariant."""
    op = Operation(client, call, request)
    invariant.invoked(op)
    return op


def done(
    invariant: Invariant,
    op: Operation,
    ret: int,
    response: Response | None,
    outcome: Outcome = Outcome.OK,
) -> None:
    """Reports the completion of an operation to the invariant."""
    op.ret, op.response, op.outcome = ret, response, outcome
    invariant.completed(op)


def watch(invariant: Invariant, record: WatchRecord, *responses: WatchResponse) -> None:
    """Reports watch responses to the invariant."""
    for response in responses:
        record.responses.append(response)
        invariant.watched(record, response)
