"""Crashes a workload after every disk operation, under every crash policy.

The workload runs once, and the disk is copied after each operation. Each copy suffers a power loss
or process kill and recovers with the product's code. It must then contain every acknowledged write,
no unrequested write, and exactly the state that its log produces. The member continues, crashes
again, possibly during recovery, and is checked again.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvstore.errors import COMPACTED, EtcdError
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.bootstrap import GENESIS, initial_members
from kvstore.store.statemachine import StateMachine, run
from raft.types import Entry, EntryKind
from tests.sim.prng import Prng
from tests.sim.storage.disk import CrashPolicy, ProcessDied, VirtualDisk
from tests.sim.storage.single_member import SoloHost, SoloMember, solo_config
from tests.sim.storage.sweep_model import Model, draw, pairs_of
from tests.support.memory_store import MemoryStore

__all__ = ("CRASHES", "CrashPoint", "MemberHistory", "record_workload", "sweep", "sweep_recoveries")

CRASHES: Final = (None, *CrashPolicy)
"""All crash types. None is a process kill, which preserves the page cache."""
_CONTINUE_OPERATIONS: Final = 50
_RECOVERY_OPERATIONS: Final = 25
_REPLAYED_IN: Final = 10
"""One in this many second recoveries is also compared with a replay of its log."""
_NAME_CHANGES: Final = ("make dir", "create", "rename", "unlink")
_CONFIG: Final = solo_config(Path("/sim/single_member"))


@dataclass
class Journal:
    """All entries passed to the WAL. A rewritten index replaces the entries from there on."""

    entries: list[Entry] = field(default_factory=list)
    requests: list[int] = field(default_factory=lambda: [0])
    """Element n is the number of client requests among the first n entries."""

    def note(self, entry: Entry) -> None:
        """Records an entry."""
        self.cut(entry.index - 1)
        assert entry.index == GENESIS[0] + len(self.entries) + 1, "a gap in the log"
        is_request = entry.kind == EntryKind.NORMAL and bool(entry.data)
        self.entries.append(entry)
        self.requests.append(self.requests[-1] + is_request)

    def cut(self, last: int) -> None:
        """Discards the entries after `last`."""
        count = last - GENESIS[0]
        del self.entries[count:], self.requests[count + 1 :]

    def at(self, index: int) -> Entry | None:
        """Returns the entry at `index`, if any."""
        position = index - GENESIS[0] - 1
        return self.entries[position] if 0 <= position < len(self.entries) else None

    def requests_through(self, index: int) -> int:
        """Returns the number of client requests up to `index`."""
        return self.requests[max(index - GENESIS[0], 0)]

    def copy(self) -> Journal:
        return Journal(self.entries.copy(), self.requests.copy())


@dataclass
class MemberHistory:
    """A member and its disk across all incarnations, with the expected state."""

    disk: VirtualDisk
    rng: Prng
    journal: Journal = field(default_factory=Journal)
    states: list[Model] = field(default_factory=lambda: [Model()])
    """`states[n]` is the immutable state after the first n requests."""
    acknowledged: int = 0
    term: int = 0
    """The highest term known to be durable."""
    config: MemberConfig = _CONFIG
    member: SoloMember | None = None

    def branch(self, rng: Prng) -> MemberHistory:
        """Returns a copy with the same history and disk contents, but no running process."""
        return MemberHistory(
            self.disk.copy(),
            rng,
            self.journal.copy(),
            self.states.copy(),
            self.acknowledged,
            max(self.term, self.member.persisted_term if self.member is not None else 0),
        )

    # ---- running ---------------------------------------------------------------------------

    def begin(self) -> SoloMember:
        """Starts a process on the current disk."""
        self.member = SoloMember(SoloHost(self.disk), self.config, self.journal.note)
        return self.member

    def write_some(self) -> None:
        """Writes a batch of one to three requests."""
        member = self._running()
        for _ in range(self.rng.pick((1, 1, 2, 3))):
            state = self.states[-1].copy()
            request = draw(state, self.rng)
            state.apply(request)
            self.states.append(state)
            member.write(request.kind, request.payload(), self._on_acknowledged)
        member.settle()
        self.term = member.persisted_term

    def _on_acknowledged(self) -> None:
        self.acknowledged += 1

    def restart(self) -> None:
        """Stops the member gracefully and starts it again."""
        self._running().stop()
        self.begin().lead()

    def run_for(self, operations: int) -> None:
        """Runs writes and occasional maintenance for `operations` disk operations."""
        end = self.disk.operations + operations
        while self.disk.operations < end:
            dice = self.rng.below(40)
            if dice == 0:
                self.restart()
            elif dice <= 2:
                self._running().snapshot()
            elif dice == 3:
                self._running().defragment()
            else:
                self.write_some()

    def _running(self) -> SoloMember:
        assert self.member is not None, "no process is running"
        return self.member

    # ---- crashes ---------------------------------------------------------------------------

    def arm(self, within: int) -> None:
        """Schedules a crash before or after one of the next `within` disk operations."""
        self.die_at(self.rng.below(within), after=self.rng.chance(1, 2))

    def die_at(self, operations: int, *, after: bool = False) -> None:
        """Schedules a crash at the disk operation that follows `operations` others."""
        left = operations

        def hook(_kind: str, _path: Path) -> None:
            nonlocal left
            left -= 1
            if left < 0:
                raise ProcessDied

        if after:
            self.disk.after_operation = hook
        else:
            self.disk.on_operation = hook

    def crash(self, policy: CrashPolicy | None) -> None:
        """Kills the process or, with a `policy`, cuts the power."""
        self.disk.on_operation = self.disk.after_operation = None
        if self.member is not None:
            self.term = max(self.term, self.member.persisted_term)
            self.member = None
        if policy is None:
            self.disk.kill()
        else:
            self.disk.power_loss(policy)

    def recover(self, replay: Replay | None = None) -> None:
        """Starts the member and checks the recovered state."""
        member = self.begin()
        if replay is not None:
            index, state_hash = self.state_hash()
            assert replay.hashes[index] == state_hash, (
                f"the state differs from the replay at entry {index}"
            )
        start = member.start
        last = start.base[0]
        assert start.hard_state.term >= self.term, "the term decreased"
        assert self.journal.at(last) or last == GENESIS[0], f"entry {last} was never written"
        first = start.unloaded.floor[0] + 1 if start.unloaded is not None else last + 1
        for entry in member.wal.reader.read(first, last, sys.maxsize):
            expected = self.journal.at(entry.index)
            assert entry == expected, f"entry {entry.index} is {entry}, expected {expected}"
        recovered = self.journal.requests_through(last)
        assert recovered >= self.acknowledged, (
            f"{self.acknowledged} writes were acknowledged, but only {recovered} were recovered"
        )
        assert recovered < len(self.states), "recovered requests that were never sent"
        machine = member.machine
        assert machine.applied_index <= last, "the state is ahead of the log"
        self._compare(member, self.journal.requests_through(machine.applied_index))
        # Discard the entries that the crash lost.
        self.journal.cut(last)
        del self.states[recovered + 1 :]
        member.lead()
        self.acknowledged = recovered
        self._compare(member, recovered)

    def _compare(self, member: SoloMember, requests: int) -> None:
        state = self.states[requests]
        machine = member.machine
        assert machine.compact_revision == state.compacted
        assert machine.revision == state.revision
        assert frozenset(machine.leases) == state.leases
        oldest = max(state.compacted, 1)
        with member.view() as view:
            for revision in (state.revision, self.rng.between(oldest, state.revision)):
                assert pairs_of(view, revision) == state.history[revision], revision
            if oldest > 1:
                try:
                    pairs_of(view, oldest - 1)
                except EtcdError as error:
                    assert error == COMPACTED
                else:
                    raise AssertionError("a compacted revision was served")

    def state_hash(self) -> tuple[int, int]:
        """Returns the applied index and the hash of the whole state."""
        machine = self._running().machine
        with machine.view() as view:
            return machine.applied_index, run(view.hash())


class Replay:
    """Reference hashes from applying the journal's entries one by one to an empty store."""

    def __init__(self, config: MemberConfig, journal: Journal) -> None:
        members = initial_members(config.initial_cluster, config.initial_cluster_token)
        self._machine = StateMachine(MemoryStore(StateMachine.TABLES))
        self._machine.bootstrap(members.values(), index=GENESIS[0], term=GENESIS[1])
        self.hashes = dict([self._hash()])
        for entry in journal.entries:
            batch = self._machine.begin([entry], ())
            while not batch.step():
                pass
            index, state_hash = self._hash()
            self.hashes[index] = state_hash

    def _hash(self) -> tuple[int, int]:
        with self._machine.view() as view:
            return self._machine.applied_index, run(view.hash())


# ---- the campaign ---------------------------------------------------------------------------


@dataclass
class CrashPoint:
    """A copy of the member just after a disk operation."""

    operation: int
    kind: str
    history: MemberHistory


def record_workload(seed: int, operations: int) -> tuple[list[CrashPoint], MemberHistory]:
    """Runs a workload of about `operations` disk operations, and copies the member after each."""
    rng = Prng(seed)
    history = MemberHistory(VirtualDisk(rng.fork("disk")), rng.fork("requests"))
    moments: list[CrashPoint] = []

    def copied(kind: str, _path: Path) -> None:
        number = len(moments) + 1
        moments.append(CrashPoint(number, kind, history.branch(rng.fork(f"moment {number}"))))

    history.disk.after_operation = copied
    history.begin().lead()
    for turn in range(1, operations):
        history.write_some()
        if turn % 18 == 0:
            history._running().snapshot()
        if turn % 29 == 0:
            history._running().defragment()
        if turn % 41 == 0:
            history.restart()
        if history.disk.operations >= operations:
            break
    history._running().stop()
    history.disk.after_operation = None
    return moments, history


def sweep(moments: list[CrashPoint], final: MemberHistory) -> Counter[str]:
    """Tests every crash point with every crash type, and returns the counters."""
    replay = Replay(final.config, final.journal)
    seen: Counter[str] = Counter()
    for moment in moments:
        for policy in CRASHES:
            name = policy.value if policy is not None else "kill"
            try:
                seen.update(
                    _one(moment.history.branch(moment.history.rng.fork(name)), policy, replay)
                )
            except Exception as error:
                where = f"after operation {moment.operation} ({moment.kind}), {name}"
                raise AssertionError(f"{where}: {error}") from error
    return seen


def sweep_recoveries(moments: list[CrashPoint]) -> Counter[str]:
    """Kills the process after each directory change, then cuts the power at every operation of the
    recovery. The second process sees the first one's unsynced data, but the third does not."""
    seen: Counter[str] = Counter()
    for moment in moments:
        if moment.kind not in _NAME_CHANGES:
            continue
        operations = 0
        while True:
            history = moment.history.branch(Prng(operations))
            history.crash(None)
            history.die_at(operations)
            try:
                history.begin().lead()
            except ProcessDied:
                died = True
            else:
                died = False
            history.crash(CrashPolicy.DROP_ALL)
            try:
                history.recover()
            except Exception as error:
                where = f"killed after operation {moment.operation} ({moment.kind})"
                then = f"power lost at operation {operations} of the recovery"
                raise AssertionError(f"{where}, {then}: {error}") from error
            seen["recoveries"] += 1
            operations += 1
            if not died:
                break
    return seen


def _one(history: MemberHistory, policy: CrashPolicy | None, replay: Replay) -> Iterator[str]:
    """Tests a crash, further work and a second crash. Yields the names of counters to increment."""
    rng = history.rng
    history.disk.prng = rng.fork("disk")
    history.crash(policy)
    crashed_twice = rng.chance(1, 4)
    if crashed_twice:  # it may then have written entries that the replay lacks
        history.arm(_RECOVERY_OPERATIONS)
        try:
            history.begin().lead()
        except ProcessDied:
            yield "crashes in a recovery"
        history.crash(rng.pick(CRASHES))
    history.recover(None if crashed_twice else replay)
    yield "recoveries"
    history.arm(_CONTINUE_OPERATIONS)
    try:
        history.run_for(_CONTINUE_OPERATIONS)
    except ProcessDied:
        yield "second crashes"
    # The next process must not treat a killed process's unsynced data as durable.
    history.crash(CrashPolicy.DROP_ALL if policy is None else rng.pick(CRASHES))
    history.recover()
    yield "recoveries"
    if rng.chance(1, _REPLAYED_IN):
        index, state_hash = history.state_hash()
        assert Replay(history.config, history.journal).hashes[index] == state_hash
        yield "replays compared"
    for kind in history.disk.fired.elements():
        yield f"fault {kind}"
