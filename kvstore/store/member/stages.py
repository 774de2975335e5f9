"""Measures the stages of traced requests inside a member.

A front end marks the code that serves a traced request with `TraceScope`. The core and the loop
report their progress to a `StageRecorder`, which exists only while tracing is enabled. Entries are
recognized by their request ID, so tracing adds nothing to the log or to peer messages.

    write   queue ──► replicate ──► apply          read   read_index ──► read
                      fsync (parallel to replicate)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from time import perf_counter
from typing import Final, NamedTuple, Protocol

from kvstore.errors import EtcdError
from kvstore.store.member.callbacks import Done
from kvstore.store.member.reads.read_jobs import Read
from kvstore.store.statemachine import ApplyResult, Job, StateView
from raft.types import Entry

_HEAD_BYTES: Final = 9
"""An entry starts with its kind and its request ID, which together identify it."""


class Stage(NamedTuple):
    """A completed stage of a request. The times are those of `time.perf_counter`."""

    name: str
    began: float
    ended: float
    attributes: dict[str, int | str]
    failed: bool = False


class Trace(Protocol):
    """A traced request."""

    def add(self, stage: Stage) -> None:
        """Records a stage. A stage may end after the response has been sent."""


_SCOPE: Final[ContextVar[TraceScope | None]] = ContextVar("trace_scope", default=None)


class TraceScope:
    """Attributes the reads and writes that the current task or callback starts to `traces`.

    Timers and tasks inherit the context of the code that created them, but may serve other
    requests. A scope therefore applies only to the task that entered it, and only until it exits.
    """

    def __init__(self, traces: Sequence[Trace]) -> None:
        self.traces = traces
        self.task = asyncio.current_task()
        self._outer = _SCOPE.get()

    def __enter__(self) -> None:
        _SCOPE.set(self)

    def __exit__(self, *_: object) -> None:
        _SCOPE.set(self._outer)
        self.traces, self.task, self._outer = (), None, None


def current_traces() -> Sequence[Trace]:
    """Returns the traced requests that the running code serves. Usually there are none."""
    scope = _SCOPE.get()
    return scope.traces if scope is not None and scope.task is asyncio.current_task() else ()


class _Timeline:
    """The consecutive stages of one read or write."""

    def __init__(self, traces: Sequence[Trace], stage: str) -> None:
        self.traces = traces
        self.stage = stage
        """The stage in progress, or "" after the last one."""
        self.began = perf_counter()
        self.index = 0
        """The log index of a write, once it is committed."""

    def advance(self, stage: str, attributes: dict[str, int | str], failed: bool = False) -> None:
        """Ends the stage in progress and begins `stage`."""
        now = perf_counter()
        self.report(Stage(self.stage, self.began, now, attributes, failed))
        self.stage, self.began = stage, now

    def report(self, stage: Stage) -> None:
        for trace in self.traces:
            trace.add(stage)


class StageRecorder:
    """Follows the traced reads and writes of one member. It runs on the event loop."""

    def __init__(self, is_turning: Callable[[], bool]) -> None:
        """A write can start a turn immediately, which runs the callbacks of other requests.
        `is_turning` returns whether that is the case."""
        self._is_turning = is_turning
        self._uncommitted: dict[bytes, _Timeline] = {}
        self._unwritten: dict[bytes, _Timeline] = {}
        """The writes that have not reached the local WAL. A quorum may commit them without it."""
        self._unapplied: list[_Timeline] = []

    def __len__(self) -> int:
        """Returns the number of outstanding measurements."""
        return len(self._uncommitted) + len(self._unwritten) + len(self._unapplied)

    # ---- writes ----------------------------------------------------------------------------

    def write(self, data: bytes, done: Done[ApplyResult]) -> Done[ApplyResult]:
        """Reports that an entry was queued. Returns the callback to use instead of `done`."""
        traces = current_traces()
        if not traces or self._is_turning():
            return done
        head = data[:_HEAD_BYTES]
        write = self._uncommitted[head] = self._unwritten[head] = _Timeline(traces, "queue")

        def finish(result: ApplyResult | None, error: EtcdError | None) -> None:
            if self._uncommitted.pop(head, None) is not None:
                self._unwritten.pop(head, None)
                write.advance("", {}, failed=True)
            done(result, error)

        return finish

    def proposed(self, chunk: Sequence[tuple[int, bytes]], is_leader: bool) -> None:
        """Reports that Raft appended entries or forwarded them to the leader."""
        if not self._uncommitted:
            return
        for _, data in chunk:
            write = self._uncommitted.get(data[:_HEAD_BYTES])
            # An entry that a leader change loses is proposed again, within its replicate stage.
            if write is not None and write.stage == "queue":
                write.advance("replicate", {"raft.role": "leader" if is_leader else "follower"})

    def writing(self, entries: Sequence[Entry]) -> Callable[[float, float], None] | None:
        """Reports that a WAL write starts. If it contains traced entries, returns a callback for
        the times at which the WAL thread began and ended it."""
        unwritten = self._unwritten
        if not (unwritten and entries):
            return None
        heads = (entry.data[:_HEAD_BYTES] for entry in entries)
        writes = [unwritten.pop(head) for head in heads if head in unwritten]
        # An entry that arrived in a snapshot is never written.
        for head in [head for head, each in unwritten.items() if 0 < each.index < entries[0].index]:
            del unwritten[head]
        count = len(entries)

        def written(began: float, ended: float) -> None:
            for write in writes:
                write.report(Stage("fsync", began, ended, {"wal.entries": count}))

        return written if writes else None

    def committed(self, entries: Sequence[Entry]) -> None:
        """Reports that this member has learned that entries are committed."""
        if not self._uncommitted:
            return
        for entry in entries:
            write = self._uncommitted.pop(entry.data[:_HEAD_BYTES], None)
            if write is not None:
                write.index = entry.index
                write.advance("apply", {"raft.index": entry.index, "raft.term": entry.term})
                self._unapplied.append(write)

    def applied(self, index: int) -> None:
        """Reports the applied index."""
        if self._unapplied and self._unapplied[0].index <= index:
            for write in self._unapplied:
                if write.index <= index:
                    write.advance("", {})
            self._unapplied = [write for write in self._unapplied if write.stage]

    # ---- reads -----------------------------------------------------------------------------

    def confirm(
        self, ready: Callable[[EtcdError | None], None]
    ) -> Callable[[EtcdError | None], None]:
        """Reports a wait for the read index. Returns the callback to use instead of `ready`."""
        traces = current_traces()
        if not traces or self._is_turning():
            return ready
        wait = _Timeline(traces, "read_index")

        def confirmed(error: EtcdError | None) -> None:
            wait.advance("", {}, failed=error is not None)
            ready(error)

        return confirmed

    def read(self, read: Read) -> Read:
        """Returns a read that reports its stage, which begins when it gets a view of the store."""
        traces = current_traces()
        if not traces or self._is_turning():
            return read
        start, done = read.start, read.done
        timeline = _Timeline(traces, "")

        def timed_start(view: StateView) -> Job[object]:
            timeline.stage, timeline.began = "read", perf_counter()
            return start(view)

        def finish(result: object, error: EtcdError | None) -> None:
            if timeline.stage:
                timeline.advance("", {}, failed=error is not None)
            done(result, error)

        return Read(timed_start, finish, read.caller, read.short, read.has_memory)
