"""Misbehaving clients (raw bytes, stalls, floods) and a probe that measures their impact."""

from __future__ import annotations

import os
import random
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.time_limits import QUIET, within_s

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\0\0\0\x04\0\0\0\0\0"
# A TLS 1.2 ClientHello without extensions, as sent by a client with an https:// endpoint.
TLS_HELLO = bytes.fromhex("16030100310100002d0303" + "5a" * 32 + "00" + "0006c02bc02f009c" + "0100")


def garbage(seed: int, size: int = 4096) -> bytes:
    return random.Random(seed).randbytes(size)


def h2_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload
    )


OPENINGS: dict[str, bytes] = {
    "nothing at all": b"",
    "an HTTP/1 request": b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n",
    "a huge HTTP/1 header": b"GET / HTTP/1.1\r\nX: " + b"a" * 200_000,
    "random bytes": garbage(1),
    "many random bytes": garbage(2, 300_000),
    "zeros": bytes(10_000),
    "a TLS hello": TLS_HELLO,
    "half a preface": PREFACE[:11],
    "a preface and then nothing": PREFACE,
    "a preface and settings": PREFACE + SETTINGS,
    "random frames": PREFACE + SETTINGS + garbage(3),
    "a frame of 16 MiB announced": PREFACE + SETTINGS + b"\xff\xff\xff\0\0\0\0\0\x01",
    "headers that are no HPACK": PREFACE + SETTINGS + h2_frame(1, 4, 1, garbage(4, 200)),
    "headers without an end": PREFACE + SETTINGS + h2_frame(1, 0, 1, b"\x82") * 1,
    "continuations without end": PREFACE
    + SETTINGS
    + h2_frame(1, 0, 1, b"\x82\x86")
    + h2_frame(9, 0, 1, b"\x00\x01a\x01b" * 1000) * 200,
    "data on a stream that is not open": PREFACE + SETTINGS + h2_frame(0, 1, 7, b"x" * 100),
    "a window of 2^31": PREFACE + SETTINGS + h2_frame(8, 0, 0, b"\x7f\xff\xff\xff") * 3,
    "pings": PREFACE + SETTINGS + h2_frame(6, 0, 0, b"12345678") * 20_000,
    "settings": PREFACE + SETTINGS * 20_000,
}
"""Byte sequences that a non-gRPC client might send on a new connection."""


def send_raw(port: int, data: bytes, *, linger_s: float = 0.0) -> socket.socket | None:
    """Connects and sends `data`. Returns the socket, or None if the server closed it."""
    sock = socket.create_connection(("127.0.0.1", port), timeout=within_s(2))
    sock.settimeout(2)
    try:
        sock.sendall(data)
    except OSError:
        sock.close()
        return None
    if linger_s:
        time.sleep(linger_s)
    return sock


INTERVAL_S = 0.005 if os.environ.get(QUIET) else 0.02
"""Delay between probe requests, long enough that the probe adds no real load."""


class Bystander:
    """Well-behaved clients that put and get in a loop and record each request's latency.

    Puts also wait for the disk, which other tests share, so sync latency is measured too.
    """

    def __init__(
        self, endpoint: str, *, pause_s: float = INTERVAL_S, timeout_s: float = 10.0
    ) -> None:
        self.puts: list[float] = []
        self.gets: list[float] = []
        self.syncs: list[float] = []
        """Durations of the probe's own single-block syncs."""
        self.failures: list[BaseException] = []
        self._endpoint = endpoint
        self._pause_s = pause_s
        self._timeout_s = timeout_s
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(self.puts, _put)),
            threading.Thread(target=self._run, args=(self.gets, _get)),
            threading.Thread(target=self._time_the_disk),
        ]

    def _run(self, latencies: list[float], call: Callable[[Rpc], object]) -> None:
        with Rpc(self._endpoint, timeout_s=self._timeout_s) as rpc:
            while not self._stopping.is_set():
                start = time.monotonic()
                try:
                    call(rpc)
                except Exception as error:
                    self.failures.append(error)
                    return
                latencies.append(time.monotonic() - start)
                self._stopping.wait(self._pause_s)

    def _time_the_disk(self) -> None:
        with tempfile.TemporaryFile(buffering=0) as file:
            while not self._stopping.wait(4 * self._pause_s):
                start = time.monotonic()
                file.write(bytes(4096))
                os.fdatasync(file.fileno())
                self.syncs.append(time.monotonic() - start)

    def __enter__(self) -> Bystander:
        for thread in self._threads:
            thread.start()
        self.wait_for_samples(5, timeout_s=within_s(10))
        return self

    def __exit__(self, *_: object) -> None:
        missing = 25 - min(len(self.gets), len(self.puts))  # minimum sample size
        self.wait_for_samples(max(0, missing), timeout_s=within_s(10))
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def wait_for_samples(self, calls: int, *, timeout_s: float) -> None:
        """Waits for `calls` more puts and gets, or until the timeout."""
        puts, gets = len(self.puts) + calls, len(self.gets) + calls
        deadline = time.monotonic() + timeout_s
        while (
            (len(self.puts) < puts or len(self.gets) < gets)
            and not self.failures
            and time.monotonic() < deadline
        ):
            time.sleep(0.01)

    def worst_p99_s(self) -> float:
        """Returns the larger of the get p99 and the put p99 minus the slowest disk sync."""
        enough = len(self.puts) > 20 and len(self.gets) > 20
        assert enough, f"{len(self.puts)} puts, {len(self.gets)} gets"
        return max(p99_s(self.gets), p99_s(self.puts) - max(self.syncs, default=0.0))


def p99_s(latencies: Sequence[float]) -> float:
    """Returns the 99th percentile, which never exceeds the maximum even for small samples."""
    return statistics.quantiles(latencies, n=100, method="inclusive")[98]


def _put(rpc: Rpc) -> object:
    return rpc.put("bystander", "x" * 100)


def _get(rpc: Rpc) -> object:
    return rpc.get("bystander")


def rss_mib(server: Server) -> float:
    """Returns the resident memory of the server process."""
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) / 1024


def anonymous_mib(server: Server) -> float:
    """Returns the resident memory without file-backed pages, which the kernel can reclaim."""
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) / 1024


def open_files(server: Server) -> int:
    assert server.process is not None
    return len(list(Path(f"/proc/{server.process.pid}/fd").iterdir()))
