"""Runs one client under one load: reads a task from stdin and prints the result.

    python -m benchmarks.clients.worker

No server code is imported, so this runs in any Python that has the client's package.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass

from benchmarks.clients.adapters import ADAPTERS, Adapter, AsyncAdapter

__all__ = ("EVENTS_EACH", "LOADS", "WorkerResult", "EventChecker", "Task", "key_of", "value_of")

LOADS = ("put", "get", "put-pipelined", "get-pipelined", "watch")
EVENTS_EACH = 10
"""Puts per transaction, and therefore events per revision, while a watch is measured."""
PREFIX = b"bench/"


def key_of(number: int) -> bytes:
    return b"%s%012d" % (PREFIX, number)


def value_of(size: int) -> bytes:
    return random.Random(size).randbytes(size)


@dataclass(frozen=True, slots=True)
class Task:
    """The parameters of one worker run."""

    client: str
    load: str
    port: int
    inflight: int
    seconds: float
    warmup_s: float
    keys: int
    value_bytes: int

    @property
    def pipelined(self) -> int:
        """The number of requests in flight."""
        return self.inflight if self.load.endswith("-pipelined") else 1


@dataclass(frozen=True, slots=True)
class WorkerResult:
    """The result of the measured period. `writes` counts all puts, including the warm-up."""

    count: int
    seconds: float
    cpu_s: float
    writes: int
    void: tuple[str, ...] = ()


class EventChecker:
    """Counts events and detects missing or duplicate ones."""

    def __init__(self) -> None:
        self.count = 0
        self.wrong = 0
        self._revision = 0
        self._left = 0

    def take(self, revisions: list[int]) -> None:
        """Checks that revisions are consecutive and have `EVENTS_EACH` events each."""
        self.count += len(revisions)
        for revision in revisions:
            if self._left == 0:
                self.wrong += self._revision not in (0, revision - 1)
                self._revision, self._left = revision, EVENTS_EACH
            self.wrong += revision != self._revision
            self._left -= 1

    def void(self) -> tuple[str, ...]:
        return (f"{self.wrong} events were missing or out of order",) if self.wrong else ()


class _Stopwatch:
    """A stopwatch for wall-clock time and this process's CPU time."""

    def __init__(self) -> None:
        self._began, self._cpu = time.perf_counter(), time.process_time()

    def end(self, count: int, writes: int = 0, void: tuple[str, ...] = ()) -> WorkerResult:
        took, used = time.perf_counter() - self._began, time.process_time() - self._cpu
        return WorkerResult(count, took, used, writes, void)


def _check_size(value: bytes, size: int) -> None:
    if len(value) != size:
        raise ValueError(f"read a value of {len(value)} bytes, expected {size}")


def blocking_calls(task: Task, adapter: Adapter) -> WorkerResult:
    """Runs a put or get load with one thread per in-flight request."""
    value, size = value_of(task.value_bytes), task.value_bytes
    put = task.load.startswith("put")
    done = [0] * task.pipelined
    failed: list[BaseException] = []
    over = threading.Event()

    def work(index: int) -> None:
        rng = random.Random(index)
        try:
            while not over.is_set():
                key = key_of(rng.randrange(task.keys))
                if put:
                    adapter.put(key, value)
                else:
                    _check_size(adapter.get(key), size)
                done[index] += 1
        except Exception as error:
            failed.append(error)

    threads = [threading.Thread(target=work, args=(index,)) for index in range(len(done))]
    for thread in threads:
        thread.start()
    time.sleep(task.warmup_s)
    before, span = sum(done), _Stopwatch()
    time.sleep(task.seconds)
    result = span.end(sum(done) - before)
    over.set()
    for thread in threads:
        thread.join()
    return _settled(result, sum(done) if put else 0, failed)


async def awaited_calls(task: Task, adapter: AsyncAdapter) -> WorkerResult:
    """Runs a put or get load with one coroutine per in-flight request."""
    value, size = value_of(task.value_bytes), task.value_bytes
    put = task.load.startswith("put")
    done = 0
    failed: list[BaseException] = []
    over = False

    async def work(index: int) -> None:
        nonlocal done
        rng = random.Random(index)
        try:
            while not over:
                key = key_of(rng.randrange(task.keys))
                if put:
                    await adapter.put(key, value)
                else:
                    _check_size(await adapter.get(key), size)
                done += 1
        except Exception as error:
            failed.append(error)

    async def clock() -> WorkerResult:
        nonlocal over
        await asyncio.sleep(task.warmup_s)
        before, span = done, _Stopwatch()
        await asyncio.sleep(task.seconds)
        result = span.end(done - before)
        over = True
        return result

    calls = asyncio.gather(*(work(index) for index in range(task.pipelined)))
    result = await clock()
    await calls
    return _settled(result, done if put else 0, failed)


def _settled(result: WorkerResult, writes: int, failed: list[BaseException]) -> WorkerResult:
    void = tuple(f"a call failed: {error!r}" for error in failed)
    return WorkerResult(result.count, result.seconds, result.cpu_s, writes, void)


def blocking_watch(task: Task, adapter: Adapter) -> WorkerResult:
    """Counts the events of one watch after the warm-up."""
    events = adapter.watch(PREFIX)
    print("ready", flush=True)
    return _counted(task, events)


def _counted(task: Task, events: Iterator[list[int]]) -> WorkerResult:
    checker, watch = EventChecker(), _WatchTimer(task)
    for revisions in events:
        checker.take(revisions)
        if watch.over(checker.count):
            break
    return watch.result(checker)


async def awaited_watch(task: Task, adapter: AsyncAdapter) -> WorkerResult:
    events: AsyncIterator[list[int]] = await adapter.watch(PREFIX)
    print("ready", flush=True)
    checker, watch = EventChecker(), _WatchTimer(task)
    async for revisions in events:
        checker.take(revisions)
        if watch.over(checker.count):
            break
    return watch.result(checker)


class _WatchTimer:
    """Tracks the warm-up and measured period of a watch as its events arrive."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._began = 0.0
        self._before = 0
        self._span: _Stopwatch | None = None
        self._result: WorkerResult | None = None

    def over(self, count: int) -> bool:
        """Returns whether the measured period is over. Called after each batch of events."""
        now = time.perf_counter()
        self._began = self._began or now
        left = now - self._began - self._task.warmup_s
        if left >= 0 and self._span is None:
            self._span, self._before = _Stopwatch(), count
        if left < self._task.seconds or self._span is None:
            return False
        self._result = self._span.end(count - self._before)
        return True

    def result(self, checker: EventChecker) -> WorkerResult:
        measured = self._result or WorkerResult(0, self._task.seconds, 0.0, 0)
        void = checker.void() + (() if self._result else ("the watch closed unexpectedly",))
        return WorkerResult(measured.count, measured.seconds, measured.cpu_s, 0, void)


async def _awaited(task: Task, make: Callable[[str, int], AsyncAdapter]) -> WorkerResult:
    adapter = make("127.0.0.1", task.port)
    run: Callable[[Task, AsyncAdapter], Awaitable[WorkerResult]]
    run = awaited_watch if task.load == "watch" else awaited_calls
    result = await run(task, adapter)
    await adapter.close()
    return result


def main() -> None:
    task = Task(**json.loads(sys.stdin.readline()))
    kind = ADAPTERS[task.client]
    if issubclass(kind, AsyncAdapter):
        result = asyncio.run(_awaited(task, kind))
    else:
        adapter = kind("127.0.0.1", task.port)
        result = (blocking_watch if task.load == "watch" else blocking_calls)(task, adapter)
        adapter.close()
    print(json.dumps(asdict(result)), flush=True)
    # Skip interpreter shutdown, where grpcio can deadlock while finalizing an abandoned stream
    # (observed once in fifty watches).
    os._exit(0)


if __name__ == "__main__":
    main()
