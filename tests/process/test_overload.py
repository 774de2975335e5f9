"""Clients that request more than they read: memory stays bounded and others are still served.

Each test overloads a real member's HTTP/2 server through raw connections and measures the process's
memory under that load, while another client puts continuously.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count

import pytest

from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.http2.frames import Setting
from kvstore.pb import rpc_pb2
from tests.support.faults.attacks import Bystander, anonymous_mib, p99_s
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import within_s
from tests.unit.frontends.grpc.client import create
from tests.unit.frontends.grpc.http2.raw import ClosedError, Raw, frame, message, request_headers

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

RANGE, PUT = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"
WATCH = "/etcdserverpb.Watch/Watch"
TOO_MANY = "etcdserver: too many requests"
WIDE = ((Setting.INITIAL_WINDOW_SIZE, 2**31 - 1),)
SHUT = ((Setting.INITIAL_WINDOW_SIZE, 0),)
LARGE = 1_000_000


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A new member with 4 MB under `big/`, so that memory use reflects only this test."""
    directory = tmp_path_factory.mktemp("overload")
    with make_cluster(directory) as cluster:
        with Rpc(cluster.servers[0].endpoint) as rpc:
            for number in range(4):
                rpc.put(f"big/{number}", bytes(LARGE))
        yield cluster.servers[0]
        log = cluster.servers[0].log()
        assert "Traceback" not in log, log[log.index("Traceback") - 500 :][:3000]


@contextlib.contextmanager
def overloaded(server: Server, most_mib: int, *, puts_p99_s: float = 1.0) -> Iterator[None]:
    """Asserts that the block stays within `most_mib` of growth and does not delay other clients."""
    before = anonymous_mib(server)
    with Bystander(server.endpoint) as bystander:
        yield
        most = anonymous_mib(server)
        for _ in range(5):
            bystander.wait_for_samples(10, timeout_s=4)
            most = max(most, anonymous_mib(server))
    puts, gets = p99_s(bystander.puts), p99_s(bystander.gets)
    print(
        f"grown by {most - before:.0f} MiB; others' p99: "
        f"{puts * 1000:.0f} ms (puts), {gets * 1000:.0f} ms (gets)"
    )
    assert not bystander.failures
    assert most - before < most_mib
    assert puts < within_s(puts_p99_s)
    assert gets < within_s(1.0)


def encoded(path: str) -> bytes:
    """Returns a header block that does not use the HPACK table and can therefore be repeated."""
    with_table = [(name.encode(), value.encode()) for name, value in request_headers(path=path)]
    return b"".join(
        b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value
        for name, value in with_table
    )


def calls(path: str, request: bytes, first: int, number: int) -> bytes:
    """Encodes `number` unary calls starting at stream `first`. The request must fit in one
    frame."""
    block, body = encoded(path), message(request)
    return b"".join(
        frame(frames.HEADERS, frames.END_HEADERS, stream_id, block)
        + frame(frames.DATA, frames.END_STREAM, stream_id, body)
        for stream_id in range(first, first + 2 * number, 2)
    )


def statuses(raw: Raw, number: int) -> Counter[str]:
    """Counts the error messages of the next `number` completed calls. Success is the empty
    string."""
    ends: Counter[str] = Counter()
    while ends.total() < number:
        kind, flags, _, payload = raw.next(frames.RST_STREAM, frames.PING, frames.WINDOW_UPDATE)
        if kind == frames.HEADERS:
            fields = dict(raw.decoder.decode(payload))
            if flags & frames.END_STREAM:
                ends[fields.get("grpc-message", "")] += 1
    return ends


@pytest.mark.nightly
def test_ten_thousand_large_responses_without_a_flow_control_window(server: Server) -> None:
    """1 MB of requests for 10 GB of responses, all sent before the first response."""
    request = rpc_pb2.RangeRequest(key=b"big/0").SerializeToString()
    with Raw(f"127.0.0.1:{server.client_port}", SHUT, timeout=60) as raw:
        with overloaded(server, 450):
            raw.send(calls(RANGE, request, 1, 10_000))
            ends = statuses(raw, 9_800)
        assert set(ends) == {TOO_MANY}
        raw.window_update(0, 2**30)
        raw.send(frames.settings(WIDE))  # open the window to drain the buffered responses
        while statuses(raw, 1) != Counter({"": 1}):
            pass


@pytest.mark.nightly
def test_requests_whose_responses_are_never_read(server: Server) -> None:
    """With all windows open the socket fills up, and the server must stop reading."""
    request = rpc_pb2.RangeRequest(key=b"big/0").SerializeToString()
    with Raw(f"127.0.0.1:{server.client_port}", WIDE) as raw:
        raw.window_update(0, 2**31 - 1 - 65_535)
        raw.socket.settimeout(2)
        with overloaded(server, 450):
            sent = 0
            with contextlib.suppress(TimeoutError):
                for first in range(1, 400_000, 200):
                    raw.send(calls(RANGE, request, first, 100))
                    sent += 100
            assert 0 < sent < 200_000, "the server read everything"


@pytest.mark.nightly
def test_tiny_windows(server: Server) -> None:
    """A client that accepts its responses one byte at a time."""
    request = rpc_pb2.RangeRequest(key=b"big/", range_end=b"big0").SerializeToString()
    with (
        Raw(f"127.0.0.1:{server.client_port}", ((Setting.INITIAL_WINDOW_SIZE, 1),)) as raw,
        overloaded(server, 450),
    ):
        raw.send(calls(RANGE, request, 1, 1_000))
        received: Counter[int] = Counter()
        deadline = time.monotonic() + 4
        while time.monotonic() < deadline:
            kind, _, stream_id, payload = raw.next(frames.RST_STREAM, frames.HEADERS)
            if kind == frames.DATA:
                received[stream_id] += len(payload)
                raw.window_update(0, len(payload))
                raw.window_update(stream_id, 1)
        assert received.total() > 1_000
        assert max(received.values()) <= 2 * min(received.values()) + 2, (
            "streams are served round-robin"
        )


def test_a_thousand_watches_that_are_never_read(server: Server) -> None:
    """Each watch has its own stream and distinct responses, 1.6 GB in total."""
    value = bytes(400_000)
    with Raw(f"127.0.0.1:{server.client_port}", SHUT) as raw, Rpc(server.endpoint, 20) as rpc:
        block = encoded(WATCH)
        for number in range(1_000):
            # Distinct watch IDs prevent the responses from sharing bytes.
            watch_request = create(b"watched", watch_id=number + 1)
            raw.send(
                frame(frames.HEADERS, frames.END_HEADERS, 2 * number + 1, block),
                frame(frames.DATA, 0, 2 * number + 1, message(watch_request.SerializeToString())),
            )
        assert raw.is_alive()
        with overloaded(server, 450):
            for _ in range(4):
                rpc.put("watched", value)
        assert raw.is_alive()


@pytest.mark.nightly
def test_large_writes_beyond_the_log_capacity(server: Server) -> None:
    """1,000 concurrent 1 MB puts on ten connections: some succeed and the rest are rejected."""
    request = message(rpc_pb2.PutRequest(key=b"w", value=bytes(LARGE)).SerializeToString())
    block = encoded(PUT)
    ends: Counter[str] = Counter()
    with contextlib.ExitStack() as stack:
        target = f"127.0.0.1:{server.client_port}"
        raws = [stack.enter_context(Raw(target, timeout=60)) for _ in range(10)]
        # A put waits behind up to 128 MiB of accepted writes.
        with overloaded(server, 1_250, puts_p99_s=8):
            ids = count(1, 2)
            for stream_id in (next(ids) for _ in range(100)):
                for raw in raws:
                    raw.send(frame(frames.HEADERS, frames.END_HEADERS, stream_id, block))
                    with contextlib.suppress(socket.timeout, ClosedError):
                        for at in range(0, len(request), frames.MAX_FRAME):
                            piece = request[at : at + frames.MAX_FRAME]
                            last = at + frames.MAX_FRAME >= len(request)
                            raw.data(stream_id, piece, end=last)
            for raw in raws:
                ends += statuses(raw, 100)
    assert set(ends) <= {"", TOO_MANY}
    assert ends[""] > 10
    with Rpc(server.endpoint) as rpc:
        rpc.put("after", "the flood")
