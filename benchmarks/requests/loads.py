"""The ways in which a row is measured: concurrently, sequentially, or just after a change."""

from __future__ import annotations

import gzip
import http.client
import itertools
import json
import select
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Protocol

from benchmarks.comparison.processes import InvalidRunError, cpu_s, run_tool
from benchmarks.comparison.results import Run
from benchmarks.discovery.tools import WRK, parse_wrk
from benchmarks.generator.connection import Connection
from benchmarks.generator.jobs import Job
from benchmarks.generator.requests import framed, request
from benchmarks.generator.unary import Loop
from benchmarks.requests.targets import Members, Row, Target

CLIENTS = 32
HOT = 50
"""The number of names that requests cycle through. It is the same at every size, so that the hit
rate of a cache does not appear as growth."""
NUMBERS = itertools.count(0, 10**7)
"""Yields the start of a range of numbers that no request has used."""
TIMEOUT_S = 60
_TIMED_REQUESTS = 15


class Operation(Protocol):
    def connect(self, target: Any) -> AbstractContextManager[Callable[[int], bytes]]:
        """Yields a function that sends the request with a given number and returns the response."""

    def is_valid(self, target: Any, response: bytes) -> bool: ...


def validate(operation: Operation, target: Any, response: bytes) -> None:
    if not operation.is_valid(target, response):
        raise InvalidRunError(f"unexpected response of {len(response)} bytes: {response[:300]!r}")


def sample(operation: Operation, target: Any) -> None:
    """Validates the responses to a few requests."""
    with operation.connect(target) as send:
        for number in (0, HOT - 1):
            validate(operation, target, send(next(NUMBERS) + number))


def counted(target: Target, load: Callable[[], int]) -> Run:
    """Measures the rate of a load that returns its number of operations."""
    before, started = cpu_s(target.pids), time.perf_counter()
    count = load()
    if not count:
        raise InvalidRunError("no request was completed")
    return Run(count / (time.perf_counter() - started), (cpu_s(target.pids) - before) * 1e6 / count)


def sequential(operation: Operation) -> Row:
    """Returns a row for the rate of one client that waits for each response."""

    def run(target: Target, seconds: int) -> Run:
        def load() -> int:
            first, count, end = next(NUMBERS), 0, time.perf_counter() + seconds
            while time.perf_counter() < end:
                validate(operation, target, send(first + count))
                count += 1
            return count

        with operation.connect(target) as send:
            return counted(target, load)

    return Row(run)


def after_change(operation: Operation) -> Row:
    """Returns a row for the median time of single requests, each just after a change.

    `p99_ms` is the longest wait of another request during the one before them, which in the first
    round finds nothing cached.
    """

    def run(target: Target, seconds: int) -> Run:
        with operation.connect(target) as send:
            target.change()
            with target.probe() as probe, ThreadPoolExecutor() as pool:
                probe()
                first, waits = pool.submit(send, next(NUMBERS)), [0.0]
                while not first.done():
                    started = time.perf_counter()
                    probe()
                    waits.append(time.perf_counter() - started)
                    time.sleep(0.001)
            response = first.result()
            times: list[float] = []
            cpu = []
            while len(times) < 3 or (len(times) < _TIMED_REQUESTS and sum(times) < seconds / 2):
                target.change()
                time.sleep(0.005)  # the other servers apply the change
                before, started = cpu_s(target.pids), time.perf_counter()
                response = send(next(NUMBERS))
                times.append(time.perf_counter() - started)
                cpu.append(cpu_s(target.pids) - before)
        validate(operation, target, response)
        return Run(median(times) * 1e3, median(cpu) * 1e6, max(waits) * 1e3, len(response))

    return Row(run, "ms")


# ---- gRPC ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Rpc:
    """A gRPC call. `message` takes the request's number, and `check` the response and the size."""

    path: str
    message: Callable[[int], Any]
    response: Any
    check: Callable[[Any, int], object]

    @contextmanager
    def connect(self, target: Members) -> Iterator[Callable[[int], bytes]]:
        with target.caller() as call:
            yield lambda number: call(self.path, self.message(number).SerializeToString())

    def is_valid(self, target: Target, response: bytes) -> bool:
        return bool(self.check(self.response.FromString(response), target.size))

    def send_all(
        self, target: Members, numbers: Iterator[int], seconds: float, clients: int = CLIENTS
    ) -> int:
        """Sends requests until the numbers or the time run out, and returns how many."""
        bodies = (framed(self.message(number).SerializeToString()) for number in numbers)
        requests = (request(self.path, body, token=target.token) for body in bodies)
        job = Job("unary", [target.port], 4, clients, seconds, 0, token=target.token)
        with closing(Loop(job, partial(next, requests, None))) as loop:
            loop.run_until(time.perf_counter() + seconds)
            loop.drain()
        for each in loop.connections:
            if each.failures or each.pending:
                raise InvalidRunError(f"{self.path}: {', '.join(each.failures) or 'no response'}")
        return sum(each.done for each in loop.connections)

    def rate(self, target: Any, seconds: int) -> Run:
        numbers = itertools.count(next(NUMBERS))
        run = counted(target, lambda: self.send_all(target, numbers, seconds))
        sample(self, target)
        return run


@contextmanager
def stream(
    target: Members, path: str, message: Any, *, last: bool
) -> Iterator[Callable[[], bytes]]:
    """Starts a streaming call, and yields a function that waits for its next response."""
    chunks: deque[bytes] = deque()
    received = bytearray()

    def read(size: int) -> bytes:
        while len(received) < size:
            if chunks:
                received.extend(chunks.popleft())
            elif connection.pending and select.select([connection], [], [], TIMEOUT_S)[0]:
                connection.receive()
            else:
                raise InvalidRunError(f"{path}: {', '.join(connection.failures) or 'no response'}")
        data = bytes(memoryview(received)[:size])
        del received[:size]
        return data

    body = framed(message.SerializeToString())
    connection = Connection(target.port, lambda _, data: chunks.append(data))
    with closing(connection):
        connection.open_stream(request(path, body, last=last, token=target.token))
        connection.flush()
        yield lambda: read(int.from_bytes(read(5)[1:]))


# ---- HTTP ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Http:
    """An HTTP request, in which `$i` cycles below `HOT` and `$n` is different every time.

    The response must contain `marker` `count` times, where `count` may depend on the size. The
    target's `http` method supplies the port and the headers for a path.
    """

    path: str
    marker: bytes = b""
    count: int | Callable[[int], int] = 1
    method: str = "GET"
    body: Callable[[int], object] | None = None
    """Takes `$i`, and returns a JSON value."""

    def _line(self, hot: int) -> str:
        body = json.dumps(self.body(hot)) if self.body else ""
        return f"{self.path}\t{body}".replace("$i", str(hot))

    @contextmanager
    def connect(self, target: Any) -> Iterator[Callable[[int], bytes]]:
        def send(number: int) -> bytes:
            path, body = self._line(number % HOT).replace("$n", str(number)).split("\t")
            client.request(self.method, path, body.encode() or None, headers)
            response = client.getresponse()
            data = response.read()
            if response.status >= 300:
                raise InvalidRunError(f"{path} returned {response.status}: {data[:200]!r}")
            return data

        port, headers = target.http(self.path)
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as client:
            client.connect()
            yield send

    def is_valid(self, target: Target, response: bytes) -> bool:
        text = gzip.decompress(response) if response.startswith(b"\x1f\x8b") else response
        expected = self.count if isinstance(self.count, int) else self.count(target.size)
        return text.count(self.marker) == expected if self.marker else not text

    def rate(self, target: Any, seconds: int) -> Run:
        sample(self, target)
        port, headers = target.http(self.path)
        lines = target.server.directory / "requests"
        lines.write_text("".join(f"{self._line(each)}\n" for each in range(HOT)))
        command = [
            WRK.path(), "--threads=1", f"--connections={CLIENTS}", f"--duration={seconds}s",
            "--timeout=10s", "--latency", f"--script={Path(__file__).with_name('requests.lua')}",
            *(f"--header={name}: {value}" for name, value in headers.items()),
            f"http://127.0.0.1:{port}", "--", self.method, str(lines), str(next(NUMBERS)),
        ]  # fmt: skip
        before = cpu_s(target.pids)
        done = parse_wrk(run_tool(command, seconds + TIMEOUT_S))
        cpu_us = (cpu_s(target.pids) - before) * 1e6 / done.count
        return Run(done.rate, cpu_us, done.p99_ms, done.response_bytes)
