"""The event loop's side of a member: it carries out what the core's turns ask for.

A turn runs at the end of the loop iteration in which something arrived, so everything that
arrived in one iteration goes into Raft together. (While writes come one by one, there is nothing
to put together, and each has its turn at once.) While the disk works, turns go on. Ticks,
messages, reads and applying do not wait for it; only the next write to disk does. Nobody ever
sleeps in order to fill a batch.

A failed disk or store ends the member at once, without a retry. After a failed write, nothing that
this process remembers of the disk can be believed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from kvstore.base.metrics import Metrics
from kvstore.store.machine.command import UnknownCommandError
from kvstore.store.node.commit_notices import Notices
from kvstore.store.node.errors import StopKind, StopReason
from kvstore.store.node.limits import (
    APPLY_PAUSE_S,
    LEARNERS_AT_ONCE,
    LEARNERS_PAUSE_S,
    LONG_TURN_S,
)
from kvstore.store.node.member import MemberCore, Work
from kvstore.store.node.threads import Worker
from kvstore.store.node.thrift import Thrift
from kvstore.store.storage.errors import StorageError, StoreCorrupt
from kvstore.store.storage.wal import Wal, WalBatch
from raft.messages import Append, AppendReply, CommitNotice, Message
from raft.node import Persist
from raft.types import Entry, Fetch

__all__ = ("MemberLoop", "Outside")

_LOG = logging.getLogger(__name__)
_WATCHDOG_S: Final = 0.02
_OF_WRITES: Final = frozenset((Append, AppendReply))
_COMPLAINT_PAUSE_S: Final = 10.0
"""Long turns are counted each time, but logged no more often than this."""


class Outside(Protocol):
    """The work that the loop leaves to others."""

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends messages to a peer, or drops them, because Raft repeats itself."""

    def send_snapshot(self, peer_id: int) -> None:
        """Makes or finds a snapshot and sends it, in the background."""

    def fetch(self, fetch: Fetch) -> None:
        """Reads entries from the log's files in the background, then calls `MemberLoop.fetched`."""

    def begin_install(self, persist: Persist) -> None:
        """Installs `persist.snapshot`, in the background, then calls `MemberLoop.installed`."""

    def background(self) -> bool:
        """Does one slice of work for idle moments (old revisions). Returns True
        if more is waiting."""

    def after_tick(self) -> None:
        """Called once per tick, for work that need not be done in every turn."""


class MemberLoop:
    """The turns, ticks and disk writes of one member."""

    def __init__(
        self,
        core: MemberCore,
        wal: Wal,
        disk: Worker,
        outside: Outside,
        metrics: Metrics,
        *,
        fail: Callable[[StopReason], None],
        expect_writes: Callable[[Callable[[], bool]], None],
        fsync: bool = True,
    ) -> None:
        # The parts that the loop works with.
        self.core = core
        self.wal = wal
        self.disk = disk
        self._outside = outside
        self._metrics = metrics
        self._fail = fail
        self._expect_writes = expect_writes
        self._fsync = fsync
        self._loop = asyncio.get_running_loop()
        self._notices = Notices(self._loop, outside.send)
        self._thrift = Thrift(self._loop, outside.send, self._notices)
        core.applier.on_loop = self._from_thread
        self.on_turn: Callable[[], None] = lambda: None
        """Called in each turn, when Raft has done its part."""
        # What is under way, and what the next turn needs to know.
        self._scheduled = False
        self._running = False
        self.background_awaited = False
        """Somebody waits for the end of the background work, which may have come already."""
        self._writing = False
        self._turning = False
        self._wrote_entries = 0
        """How many entries the last write to disk had. While it is one, writes come one by one."""
        self._late_notices: list[CommitNotice] = []
        """The commit notices of this turn. They leave after its answers."""
        self._stored = False
        """A write has ended since the last turn."""
        self._apply_due = False
        """Committed entries have waited for APPLY_PAUSE_S, or applying them has begun."""
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._next_tick = 0.0
        self._late_ticks = 0
        self._looked_at = 0.0
        self._complained_at = -_COMPLAINT_PAUSE_S

    # ---- life ------------------------------------------------------------------------------

    def start(self) -> None:
        """Begins ticking and turning."""
        self._running = True
        self._next_tick = self._loop.time() + self.core.timing.tick_s
        self._timers["tick"] = self._loop.call_at(self._next_tick, self._tick)
        self.wake()

    async def stop(self) -> None:
        """Ends ticks and turns, and waits for the disk, so that the files may be closed.

        Raises StorageError if that takes too long: the files must not be touched then.
        """
        self._running = False
        for timer in self._timers.values():
            timer.cancel()
        self._notices.close()
        self._thrift.close()
        await self._in_time(self.disk.close())

    async def write_last(self, batch: WalBatch) -> None:
        """Writes the last bytes, after which nothing else comes. Raises
        StorageError as `stop` does."""
        await self._in_time(self.disk.run(lambda: self.wal.write(batch, True)))

    async def _in_time(self, work: Awaitable[None]) -> None:
        """Waits for the thread that writes the log, for as long as a disk may take
        that is only slow.

        Whatever is not on disk by then, this member has never promised.
        """
        try:
            # This is no task of its own, because a task would begin later. A vote may still come,
            # and what a turn writes for it must be behind this.
            async with asyncio.timeout(self.core.timing.disk_patience_s):
                await work
        except TimeoutError:
            sentence = "the log was still being written when this member had to end"
            raise StorageError(sentence) from None

    def wake(self) -> None:
        """Asks for a turn at the end of this loop iteration."""
        self._schedule()
        if "watch" not in self._timers and self._running:
            due = self._loop.time() + _WATCHDOG_S
            self._timers["watch"] = self._loop.call_at(due, self._watch, due)

    def _schedule(self) -> None:
        """Like `wake`, but for work that comes all the time and is soon done."""
        if not self._scheduled and self._running:
            self._scheduled = True
            self._loop.call_soon(self._scheduled_turn)

    def receive(self, messages: Sequence[Message]) -> None:
        """Takes messages of one peer that have arrived."""
        voters = self.core.raft.conf.voters
        if self.core.is_leader:
            self._thrift.received(messages, self.core.term, voters)
            self._notices.received(messages)
        self.core.receive(messages)
        if messages and type(messages[0]) in _OF_WRITES and messages[0].sender in voters:
            # No write waits for a learner.
            self.wrote()
        else:
            self._schedule()

    def wrote(self) -> None:
        """A write has come or has made progress. While writes come one by one, it gets a turn at
        once, because there is no other write that could share a later turn."""
        alone = self._wrote_entries <= 1 and len(self.core.proposals) <= 1
        if alone and not (self._scheduled or self._turning or self._writing):
            self._turn()
        else:
            self.wake()

    def turn_now(self) -> None:
        """Runs a turn at once, for callers who need to see its results."""
        self._turn()

    # ---- turns -----------------------------------------------------------------------------

    def _scheduled_turn(self) -> None:
        # This is cleared only here, and not by other turns, which leave the scheduled one in
        # place. If they cleared it, each of them would add a turn to every loop iteration for as
        # long as there is work.
        self._scheduled = False
        self._turn()

    def _turn(self) -> None:
        if not self._running:
            return
        self._turning = True
        try:
            busy = self._work()
        except Exception as error:
            self.broken(error)
            return
        finally:
            self._turning = False
        if busy:
            self.wake()

    def _work(self) -> bool:
        """Does one turn of everything. Returns True if there is more to do right now."""
        core = self.core
        stored, self._stored = self._stored, False
        work = core.turn(self._send)
        if work.persist is not None or work.snapshot_targets or work.fetches:
            self._carry_out(work)
        self.on_turn()
        busy = False
        if core.applier.busy and self._applies_now(stored):
            busy = core.apply_slice()
            self._apply_due = busy
        if self._late_notices:
            notices, self._late_notices = self._late_notices, []
            for notice in notices:
                self._notices.add(notice)
        if core.jobs.busy:
            busy |= core.jobs.step()
        if not core.jobs.paused:
            # Watches that begin in the past read the store, so they rest while it
            # is being replaced.
            busy |= core.hub.pump()
            if core.applier.idle and (self.background_awaited or not core.machine.swept):
                busy |= self._outside.background()
        if core.raft.learners_wait and "learners" not in self._timers:
            # In a millisecond the answers of this turn have left.
            self._timers["learners"] = self._loop.call_later(0.001, self._feed_learners)
        return busy or core.has_work

    def _feed_learners(self) -> None:
        """Has Raft tell some learners what is new, again and again until all of them know."""
        raft = self.core.raft
        if not raft.learners_wait:
            del self._timers["learners"]
            return
        raft.feed_learners(LEARNERS_AT_ONCE)
        self._timers["learners"] = self._loop.call_later(LEARNERS_PAUSE_S, self._feed_learners)
        self._schedule()

    def _applies_now(self, stored: bool) -> bool:
        """Whether it is time to apply committed entries. `stored`: a write has just ended.

        The leader waits for a follower's disk, and the disk's thread needs the interpreter to
        begin. So unless somebody waits here for what is applied, applying comes second. But it does
        come after each write, however many writes follow. And if nobody even watches, it comes
        APPLY_PAUSE_S later, with everything that is committed by then. Where members share CPUs, a
        follower that goes on working after its acknowledgement keeps the leader from reading it.
        """
        core = self.core
        if (
            core.is_leader
            or core.proposals.waiting
            or core.applier.owes
            or core.jobs.busy
            or core.rounds.waits_for_apply
        ):
            return True
        if self._writing and not stored:
            return False
        if self._apply_due or core.hub.streams:
            return True
        if "apply" not in self._timers:
            self._timers["apply"] = self._loop.call_later(APPLY_PAUSE_S, self._apply_late)
        return False

    def _apply_late(self) -> None:
        del self._timers["apply"]
        self._apply_due = self.core.applier.busy
        self.wake()

    def _send(self, messages: list[Message]) -> None:
        by_peer: defaultdict[int, list[Message]] = defaultdict(list)
        for message in messages:
            if type(message) is CommitNotice:
                self._late_notices.append(message)
            else:
                by_peer[message.to].append(message)
        for peer_id, messages in by_peer.items():
            self._notices.leaving(peer_id, messages)
            self._thrift.send(peer_id, messages)

    def _carry_out(self, work: Work) -> None:
        if work.persist is not None:
            if work.batch is None:
                self._outside.begin_install(work.persist)
            else:
                self._write(work.persist, work.batch)
        for peer_id in work.snapshot_targets:
            self._outside.send_snapshot(peer_id)
        for fetch in work.fetches:
            self._outside.fetch(fetch)

    def _write(self, persist: Persist, batch: WalBatch) -> None:
        wal = self.wal
        sync = self._fsync

        def write() -> float:
            began = time.perf_counter()
            wal.write(batch, sync)
            return time.perf_counter() - began

        def report(took_s: Any, error: BaseException | None) -> None:
            self._writing = False
            if error is not None:
                self.broken(error)
                return
            try:
                self._written(persist)
            except Exception as failure:
                self.broken(failure)
            self._metrics.wal_fsync_seconds.add(took_s)
            self._metrics.wal_written_bytes.value += len(batch.records)

        self._writing = True
        self._wrote_entries = len(persist.entries)
        self.disk.submit(write, report)

    def _written(self, persist: Persist) -> None:
        """Does what waited for a write to disk. It does not go through `wake`, because the answers
        to what was just stored should not wait for the others."""
        core = self.core
        core.persisted(persist)
        if not self._running:
            return
        if promises := core.raft.take_messages():
            # A leader waits for these, and has nothing else to do until it gets them.
            self._send(promises)
        if core.has_work or (core.applier.busy and self._applies_now(stored=True)):
            self._stored = True
            self._turn()
        if core.is_leader:
            self._expect_writes(self._log_rests)

    def _log_rests(self) -> bool:
        return not self._writing

    def _from_thread(self, call: Callable[[], None]) -> None:
        """Makes `call` part of a turn. It may be called from any thread, and does nothing once
        the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._called, call)

    def _called(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception as error:
            self.broken(error)
            return
        self.wake()

    def fetched(self, fetch: Fetch, entries: list[Entry]) -> None:
        """Entries were read back from the log's files."""
        self.core.raft.fetched(fetch, entries)
        self.wake()

    def installed(self, persist: Persist, batch: WalBatch | None) -> None:
        """A snapshot is in place. The rest of its persist, if there is any, is written now."""
        if batch is None:
            self.core.persisted(persist)
            self.wake()
        else:
            self._write(persist, batch)

    def broken(self, error: BaseException) -> None:
        """Something failed that must not fail, so this member has to end."""
        if not self._running:
            return
        self._running = False
        if isinstance(error, StoreCorrupt):
            kind = StopKind.STORE
        elif isinstance(error, StorageError | OSError):
            kind = StopKind.DISK
        elif isinstance(error, UnknownCommandError):
            kind = StopKind.OUTDATED
        else:
            kind = StopKind.BUG
        trace = None if kind is StopKind.OUTDATED else error
        _LOG.critical("this member stops: %s", error, exc_info=trace)
        self._fail(StopReason(kind, str(error) or repr(error)))

    # ---- time ------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Ticks once per interval. After a pause it makes up so few ticks that at most
        one timeout passes.

        Missed ticks are made up one per loop iteration. So whatever arrived during the pause is
        read before an election timeout is believed.
        """
        if not self._running:
            return
        now = self._look(self._next_tick)
        interval = self.core.timing.tick_s
        missed = int((now - self._next_tick) / interval)
        self._next_tick += interval * (missed + 1)
        self._late_ticks = min(missed, self.core.timing.election_ticks // 2)
        self._timers["tick"] = self._loop.call_at(self._next_tick, self._tick)
        self._one_tick()

    def _one_tick(self) -> None:
        if not self._running:
            return
        self.core.tick()
        self._outside.after_tick()
        self._schedule()
        if self._late_ticks > 0:
            self._late_ticks -= 1
            self._loop.call_soon(self._one_tick)

    def _watch(self, due: float) -> None:
        """Looks for long turns while there is work. An idle member wakes up for its ticks alone."""
        del self._timers["watch"]
        self._look(due)

    def _look(self, due: float) -> float:
        """Counts a loop turn that kept others waiting. The longer it was, the more
        surely it is seen here.

        Returns the time.
        """
        now = self._loop.time()
        late = now - max(due, self._looked_at)
        self._looked_at = now
        if late > LONG_TURN_S:
            self._metrics.long_loop_turns.inc()
            if now - self._complained_at >= _COMPLAINT_PAUSE_S:
                self._complained_at = now
                _LOG.warning("the event loop was held for %.0f ms", late * 1000)
        return now
