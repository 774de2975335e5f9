"""Drives a member's core on the event loop, and performs the I/O that it requests.

A *turn* is one call of `MemberCore.turn`, followed by a time slice of applying entries, running
reads and serving watchers. It runs at the end of the loop iteration in which input arrived, so that
all input of that iteration enters Raft together. (While writes arrive one at a time there is
nothing to batch, and each triggers a turn immediately.) The WAL is written in a thread, so ticks,
messages, reads and applies continue meanwhile. Only the next WAL write has to wait. The loop never
sleeps to fill a batch.

A disk or store failure stops the member immediately, without a retry, because the contents of the
disk are unknown after a failed write.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from kvstore.base.metrics import Metrics
from kvstore.errors import LEADER_CHANGED, EtcdError
from kvstore.store.member.core import MemberCore, Work
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.limits import (
    LEARNER_ROUND_INTERVAL_S,
    LEARNERS_PER_ROUND,
    LOOP_STALL_S,
)
from kvstore.store.member.replication.deferred_sender import DeferredSender
from kvstore.store.member.worker import Worker
from kvstore.store.statemachine.command import UnknownCommandError
from kvstore.store.storage.errors import StorageError, StoreCorruptError
from kvstore.store.storage.wal.log import Wal, WalBatch
from raft.errors import LogLost
from raft.messages import Append, AppendReply, Message
from raft.node import Persist
from raft.types import Entry, Fetch

_LOG = logging.getLogger(__name__)
_WATCHDOG_S: Final = 0.02
_TIMER_RESOLUTION_S: Final = 0.001
"""The event loop rounds delays to this, so a timer could fire just before its time."""
_WRITE_MESSAGES: Final = frozenset((Append, AppendReply))
_STALL_LOG_INTERVAL_S: Final = 10.0
"""The minimum interval between log messages about loop stalls. Every stall is counted."""


def _set_result(outcome: asyncio.Future[Any], result: object) -> None:
    if not outcome.done():
        outcome.set_result(result)


class LoopDelegate(Protocol):
    """The operations that the loop needs from the rest of the member, such as sending messages."""

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends messages to a peer. They may be dropped, because Raft retransmits."""

    def send_snapshot(self, peer_id: int) -> None:
        """Sends a snapshot in the background, creating one if necessary."""

    def fetch(self, fetch: Fetch) -> None:
        """Reads entries from the WAL in the background, then calls `MemberLoop.fetched`."""

    def begin_install(self, persist: Persist) -> None:
        """Installs `persist.snapshot`, in the background, then calls `MemberLoop.installed`."""

    def reserve_segment(self, size_bytes: int, write: Callable[[], None]) -> None:
        """Calls `write` once there is disk space for another WAL segment."""

    def background(self) -> bool:
        """Runs one slice of background work (the compaction sweep). Returns whether more is due."""

    def after_tick(self) -> None:
        """Called once per tick, for work that is not needed in every turn."""


class MemberLoop:
    """Schedules the turns, ticks and WAL writes of one member."""

    def __init__(
        self,
        core: MemberCore,
        wal: Wal,
        disk: Worker,
        delegate: LoopDelegate,
        metrics: Metrics,
        *,
        fail: Callable[[StopReason], None],
        fsync: bool = True,
    ) -> None:
        self.core = core
        self.wal = wal
        self.disk = disk
        self._delegate = delegate
        self._metrics = metrics
        self._fail = fail
        self._fsync = fsync
        self._loop = asyncio.get_running_loop()
        self._deferred = DeferredSender(self._loop, delegate.send, core.raft.forwarded_index)
        self._turn_subscribers: list[Callable[[], None]] = []
        # Scheduling state.
        self._scheduled = False
        self._running = False
        self.background_awaited = False
        """Whether a caller is waiting for the background work, which may already have finished."""
        self._writing = False
        self._turning = False
        self._wrote_entries = 0
        """The number of entries in the last WAL write. 1 means that writes arrive one at a time."""
        self._leases_at = math.inf
        """The time for which the timer of `_wake_for_leases` is set."""
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._next_tick = 0.0
        self._late_ticks = 0
        self._checked_at = 0.0
        self._stall_logged_at = -_STALL_LOG_INTERVAL_S

    # ---- lifecycle -------------------------------------------------------------------------

    def start(self) -> None:
        """Starts ticks and turns."""
        self._running = True
        self._next_tick = self._loop.time() + self.core.timing.tick_s
        self._timers["tick"] = self._loop.call_at(self._next_tick, self._tick)
        self.wake()

    async def stop(self) -> None:
        """Stops ticks and turns, and waits for the WAL thread, so that the files can be closed.

        Raises StorageError on timeout, in which case the files must not be touched.
        """
        self._running = False
        for timer in self._timers.values():
            timer.cancel()
        self._deferred.close()
        await self._with_disk_timeout(self.disk.close())

    async def write_last(self, batch: WalBatch) -> None:
        """Performs the final WAL write. Raises StorageError on timeout, like `stop`."""
        await self._with_disk_timeout(self.disk.run(lambda: self.wal.write(batch, True)))

    async def _with_disk_timeout(self, work: Awaitable[None]) -> None:
        """Waits for the WAL thread, up to the disk stall timeout.

        The member has not acknowledged anything that is not on disk by then.
        """
        try:
            # Do not wrap this in a task, which would start later. A vote may still arrive, and its
            # write must be queued after this one.
            async with asyncio.timeout(self.core.timing.disk_stall_s):
                await work
        except TimeoutError:
            message = "timed out waiting for a WAL write during shutdown"
            raise StorageError(message) from None

    def wake(self) -> None:
        """Schedules a turn at the end of this loop iteration."""
        self._schedule()
        if "watch" not in self._timers and self._running:
            due = self._loop.time() + _WATCHDOG_S
            self._timers["watch"] = self._loop.call_at(due, self._watch, due)

    def _schedule(self) -> None:
        """Like `wake`, but does not start the timer that detects stalls of the event loop.

        Frequent and short work, such as ticks, uses this to avoid the cost of the timer.
        """
        if not self._scheduled and self._running:
            self._scheduled = True
            self._loop.call_soon(self._scheduled_turn)

    def receive(self, messages: Sequence[Message]) -> None:
        """Processes messages received from one peer."""
        voters = self.core.raft.conf.voters
        if self.core.is_leader:
            self._deferred.received(messages, self.core.term, voters)
        self.core.receive(messages)
        if messages and type(messages[0]) in _WRITE_MESSAGES and messages[0].sender in voters:
            # Learners are excluded, because no write waits for them.
            self.wrote()
        else:
            self._schedule()

    def wrote(self) -> None:
        """Schedules a turn because a write has arrived or made progress.

        While writes arrive one at a time, there is nothing to batch. The turn then runs
        immediately, which saves the client the wait for the end of the loop iteration.
        """
        alone = self._wrote_entries <= 1 and len(self.core.proposals) <= 1
        if alone and not (self._scheduled or self._turning or self._writing):
            self.turn_now()
        else:
            self.wake()

    async def linearize(self) -> None:
        """Waits until this member has applied every entry that was committed before the call.

        If the leader changes meanwhile, it tries again until the request timeout has passed.
        """
        deadline = 0.0
        while True:
            outcome: asyncio.Future[EtcdError | None] = self._loop.create_future()
            self.core.confirm(partial(_set_result, outcome))
            self.wake()
            if (error := await outcome) is None:
                return
            deadline = deadline or self._loop.time() + self.core.timing.request_s
            if error != LEADER_CHANGED or self._loop.time() >= deadline:
                raise error.copy()

    def subscribe_to_turns(self, callback: Callable[[], None]) -> None:
        """Calls `callback` in every turn, after Raft has run."""
        self._turn_subscribers.append(callback)

    def is_turning(self) -> bool:
        """Returns whether a turn is in progress."""
        return self._turning

    # ---- turns -----------------------------------------------------------------------------

    def _scheduled_turn(self) -> None:
        # Only the scheduled turn may clear this flag. If direct turns cleared it too, each would
        # add another turn to every loop iteration for as long as there is work.
        self._scheduled = False
        self.turn_now()

    def turn_now(self) -> None:
        """Runs a turn immediately."""
        if not self._running:
            return
        self._turning = True
        try:
            busy = self._work()
        except Exception as error:
            self.fail(error)
            return
        finally:
            self._turning = False
        if busy:
            self.wake()

    def _work(self) -> bool:
        """Runs Raft, then one time slice each of applying, reading, watching and compacting.

        Returns whether more work is ready, in which case the caller schedules another turn.
        """
        core = self.core
        work = core.turn(self._send)
        if work.persist is not None or work.snapshot_targets or work.fetches:
            self._perform(work)
        for callback in self._turn_subscribers:
            callback()
        busy = core.applier.busy and core.apply_slice()
        if core.recorder is not None:
            core.recorder.applied(core.applier.applied_index)
        if core.jobs.busy:
            busy |= core.jobs.step()
        if not core.jobs.paused:
            # Watches that replay history read the store, so they pause while it is being replaced.
            busy |= core.hub.pump()
            if (
                core.applier.idle
                and (self.background_awaited or not core.machine.swept)
                and not core.hub.needs_history(core.machine.compact_revision)
            ):
                busy |= self._delegate.background()
        if core.raft.has_lagging_learners and "learners" not in self._timers:
            # Wait a millisecond, so that this turn's client responses are sent first.
            self._timers["learners"] = self._loop.call_later(0.001, self._replicate_to_learners)
        if core.lessor.wake_at < self._leases_at:
            self._wake_for_leases(core.lessor.wake_at)
        return busy or core.has_work

    def _wake_for_leases(self, at: float) -> None:
        """Schedules a turn for the next lease deadline, so that it need not wait for a tick."""
        if (timer := self._timers.get("leases")) is not None:
            timer.cancel()
        self._leases_at = at
        delay_s = max(0.0, at - self._loop.time() + _TIMER_RESOLUTION_S)
        self._timers["leases"] = self._loop.call_later(delay_s, self._leases_due)

    def _leases_due(self) -> None:
        self._leases_at = math.inf
        self._schedule()

    def _replicate_to_learners(self) -> None:
        """Replicates to one group of learners, and reschedules itself until all are up to date."""
        raft = self.core.raft
        if not raft.has_lagging_learners:
            del self._timers["learners"]
            return
        raft.replicate_to_learners(LEARNERS_PER_ROUND)
        self._timers["learners"] = self._loop.call_later(
            LEARNER_ROUND_INTERVAL_S, self._replicate_to_learners
        )
        self._schedule()

    def _send(self, messages: list[Message]) -> None:
        by_peer: dict[int, list[Message]] = {}
        for message in messages:
            by_peer.setdefault(message.to, []).append(message)
        for peer_id, messages in by_peer.items():
            self._deferred.send(peer_id, messages)

    def _perform(self, work: Work) -> None:
        """Starts the I/O that a turn has requested. None of it blocks the event loop."""
        if work.persist is not None:
            if work.batch is None:
                self._delegate.begin_install(work.persist)
            else:
                self._write(work.persist, work.batch)
        for peer_id in work.snapshot_targets:
            self._delegate.send_snapshot(peer_id)
        for fetch in work.fetches:
            self._delegate.fetch(fetch)

    def _write(self, persist: Persist, batch: WalBatch) -> None:
        """Hands a batch to the WAL thread, and arranges for Raft to learn when it is on disk."""
        wal = self.wal
        sync = self._fsync
        recorder = self.core.recorder
        traced = None if recorder is None else recorder.writing(persist.entries)

        def write() -> tuple[float, float]:
            began = time.perf_counter()
            wal.write(batch, sync)
            return began, time.perf_counter()

        def report(times: Any, error: BaseException | None) -> None:
            self._writing = False
            if error is not None:
                self.fail(error)
                return
            began, ended = times
            if traced is not None:
                traced(began, ended)
            try:
                self._written(persist)
            except Exception as failure:
                self.fail(failure)
            self._metrics.wal_fsync_seconds.add(ended - began)
            self._metrics.wal_written_bytes.value += len(batch.records)

        def submit() -> None:
            self._writing = True
            self.disk.submit(write, report)

        self._wrote_entries = len(persist.entries)
        if segment_bytes := wal.new_segment_bytes(batch):
            # The batch needs a new segment, and may have to wait for disk space. Entries are still
            # applied meanwhile, because old segments can be deleted only once their entries are
            # applied.
            self._delegate.reserve_segment(segment_bytes, submit)
        else:
            self._writing = True
            self.disk.submit(write, report)

    def _written(self, persist: Persist) -> None:
        """Reports a completed WAL write to the core.

        The next turn runs directly instead of through `wake`, so that the clients that wait for
        this write do not also wait for other callbacks of the event loop.
        """
        core = self.core
        core.persisted(persist)
        if not self._running:
            return
        if replies := core.raft.take_messages():
            # Send these first, because the leader is blocked on them.
            self._send(replies)
        if core.has_work or core.applier.busy:
            self.turn_now()

    def call_from_thread(self, call: Callable[[], None]) -> None:
        """Schedules `call` and a turn from any thread. Does nothing if the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._called, call)

    def _called(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception as error:
            self.fail(error)
            return
        self.wake()

    def fetched(self, fetch: Fetch, entries: list[Entry]) -> None:
        """Delivers entries that were read from the WAL to Raft."""
        self.core.raft.fetched(fetch, entries)
        self.wake()

    def installed(self, persist: Persist, batch: WalBatch | None) -> None:
        """Completes a snapshot installation, and writes the rest of its `persist`, if any."""
        if batch is None:
            self.core.persisted(persist)
            self.wake()
        else:
            self._write(persist, batch)

    def fail(self, error: BaseException) -> None:
        """Stops the member because of a fatal error."""
        if not self._running:
            return
        self._running = False
        self._deferred.close()
        if isinstance(error, StoreCorruptError):
            kind = StopKind.STORE
        elif isinstance(error, LogLost):
            kind = StopKind.LOG
        elif isinstance(error, StorageError | OSError):
            kind = StopKind.DISK
        elif isinstance(error, UnknownCommandError):
            kind = StopKind.OUTDATED
        else:
            kind = StopKind.BUG
        trace = None if kind is StopKind.OUTDATED else error
        _LOG.critical("stopping after a fatal error: %s", error, exc_info=trace)
        self._fail(StopReason(kind, str(error) or repr(error)))

    # ---- time ------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Ticks the core, and schedules the next tick.

        If the event loop was blocked, the missed ticks are made up, to a maximum of half an
        election timeout. They run one per loop iteration, so that the messages that arrived during
        the stall are processed before an election timeout can fire.
        """
        if not self._running:
            return
        now = self._check_stall(self._next_tick)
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
        self._delegate.after_tick()
        self._schedule()
        if self._late_ticks > 0:
            self._late_ticks -= 1
            self._loop.call_soon(self._one_tick)

    def _watch(self, due: float) -> None:
        """Detects loop stalls while there is work. An idle member wakes up only for ticks."""
        del self._timers["watch"]
        self._check_stall(due)

    def _check_stall(self, due: float) -> float:
        """Counts a stall if the timer due at `due` fired late, and returns the current time.

        Detection is by sampling, so longer stalls are detected more reliably.
        """
        now = self._loop.time()
        late = now - max(due, self._checked_at)
        self._checked_at = now
        if late > LOOP_STALL_S:
            self._metrics.event_loop_stalls.inc()
            if now - self._stall_logged_at >= _STALL_LOG_INTERVAL_S:
                self._stall_logged_at = now
                _LOG.warning("the event loop was blocked for %.0f ms", late * 1000)
        return now
