"""Sends the same abusive requests to every port of a member; none may delay other clients.

The member has every declared listener, and the ports are read from /proc.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import select
import socket
import time
import zlib
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from pathlib import Path

import pytest

from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.http.server import IDLE_S
from tests.contract.declarations import PORT_FLAGS
from tests.contract.drivers import ONE_PER_API, Driver, each_driver, new_name
from tests.contract.members import Member, single_member
from tests.support.event_loops import in_real_time
from tests.support.faults.attacks import (
    PREFACE,
    SETTINGS,
    Bystander,
    anonymous_mib,
    h2_frame,
    p99_s,
)
from tests.support.servers import Server
from tests.support.time_limits import within_s
from tests.support.zookeeper import frames as zookeeper_frames
from tests.unit.frontends.grpc.http2.raw import request_headers

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(300)]

MIB = 1024 * 1024
PATHS = ("/", "/v3/kv/txn", "/v3/watch", "/api/v1/login", "/v1/txn", "/eureka/apps/a")
"""Paths at which some front end reads a request body."""
CHUNKS = 100
"""The chunks of an endless request at scale 1. A body then exceeds every size limit."""
SEND_S = 4.0
"""How long a client waits for the member to accept more bytes."""
GROWTH_MIB = 700
"""Covers the request buffer budget, the bodies being parsed, and allocator overhead."""

RawRequest = Iterable[bytes]


def head(path: str, *lines: str, method: str = "POST") -> bytes:
    fixed = (f"{method} {path} HTTP/1.1", "Host: localhost", "Content-Type: application/json")
    return "\r\n".join((*fixed, *lines, "", "")).encode()


class Endless:
    """A reusable request that consists of a prefix and an endlessly repeated chunk."""

    def __init__(self, first: bytes, again: bytes) -> None:
        self._first = first
        self._again = again

    def __iter__(self) -> Iterator[bytes]:
        return chain((self._first,), repeat(self._again))


def gzip_bomb() -> bytes:
    """Returns the first 200 MiB of a stream of zeros. A full flush makes a block repeatable."""
    packer = zlib.compressobj(9, zlib.DEFLATED, 31)
    first, block = (packer.compress(bytes(MIB)) + packer.flush(zlib.Z_FULL_FLUSH) for _ in range(2))
    return first + 199 * block


def abusive_requests() -> Iterator[tuple[str, list[RawRequest]]]:
    """Yields named groups of requests, with one request per path where that applies."""
    chunk = b"10000\r\n" + b" " * 65_536 + b"\r\n"
    zipped = gzip_bomb()
    length = f"Content-Length: {4 * MIB}"
    call = b"".join(
        b"\0" + bytes((len(name),)) + name.encode() + bytes((len(value),)) + value.encode()
        for name, value in request_headers(path="/etcdserverpb.KV/Put")
    )
    http2 = PREFACE + SETTINGS
    zookeeper = zookeeper_frames.connect(40_000)
    large_node = zookeeper_frames.frame(zookeeper_frames.create("/large", bytes(MIB - 100)))
    yield (
        "endless header",
        [
            Endless(b"GET / HTTP/1.1\r\nX: ", b"a" * 65_536),
            Endless(b"GET / HTTP/1.1\r\n", b"X: a\r\n" * 10_000),
            Endless(
                http2 + h2_frame(frames.HEADERS, 0, 1, call), h2_frame(9, 0, 1, b"\0\1a\1b" * 3000)
            ),
            Endless(b"", b"\xff" * 65_536),
        ],
    )
    yield (
        "endless body",
        [
            *(Endless(head(path, "Transfer-Encoding: chunked"), chunk) for path in PATHS),
            Endless(
                http2 + h2_frame(frames.HEADERS, 4, 1, call),
                h2_frame(frames.DATA, 0, 1, b"\0\0\x10\0\0" + b"x" * 16_000),
            ),
        ],
    )
    yield (
        "packed body",
        [
            [head(path, "Content-Encoding: gzip", f"Content-Length: {len(zipped)}"), zipped]
            for path in PATHS
        ],
    )
    for name, text in (
        ("deep nesting", b'{"a":' + b"[" * (4 * MIB - 5)),
        ("scattered values", b"[" + b"[]," * (4 * MIB // 3 - 1) + b"[]]"),
        ("numbers", b'{"a":[' + b"1.5," * (MIB - 2) + b"1]"),
    ):
        yield name, [[head(path, f"Content-Length: {len(text)}"), text] for path in PATHS]
    yield (
        "stall in the middle",
        [
            [b""],
            [b"\x40\0"],
            [b"GET / HT"],
            [zookeeper, large_node[:-1]],
            *([head(path, length), b" " * (4 * MIB - 1)] for path in PATHS),
            [http2 + h2_frame(frames.HEADERS, 4, 1, call) + h2_frame(0, 0, 1, b"\0\0\x10\0\0x")],
        ],
    )
    yield (
        "slow reading",
        [
            Endless(
                b"", b"".join(head(path, method="GET") for path in ("/metrics", "/", "/v1/kv/"))
            ),
            Endless(http2, h2_frame(6, 0, 0, bytes(8)) * 100),
            Endless(
                zookeeper + large_node,
                zookeeper_frames.frame(zookeeper_frames.get_data("/large")) * 1000,
            ),
        ],
    )


def listeners(server: Server) -> list[int]:
    """Returns the TCP ports that the server process listens on."""
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    opened = set()
    for each in (process / "fd").iterdir():
        with contextlib.suppress(OSError):  # already closed
            opened.add(os.readlink(each))
    rows = [line.split() for line in (process / "net/tcp").read_text().splitlines()[1:]]
    # The kernel repeats rows if another process opens a socket while it prints the table.
    port_by_inode = {
        row[9]: int(row[1].rpartition(":")[2], 16)
        for row in rows
        if row[3] == "0A" and f"socket:[{row[9]}]" in opened
    }
    return sorted(port_by_inode.values())


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with single_member(tmp_path_factory.mktemp("listeners")) as started:
        found = listeners(started.server)
        assert set(started.ports.values()) <= set(found)
        assert len(found) == len(PORT_FLAGS)
        yield started


@pytest.fixture
def server(member: Member) -> Server:
    return member.server


@each_driver(ONE_PER_API, slow=ONE_PER_API)
def test_a_client_that_does_not_read_is_paused_or_disconnected(
    member: Member, driver: type[Driver]
) -> None:
    """It sends valid requests until the member accepts no more. Others are served meanwhile."""
    other, name = driver(member), new_name()
    other.write(name)
    requests, unsent, sent = other.pipeline(name), b"", 0
    before = anonymous_mib(member.server)
    with socket.socket() as connection:
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            connection.setsockopt(socket.SOL_SOCKET, option, 65_536)
        connection.connect(("127.0.0.1", other.port))
        connection.setblocking(False)
        with contextlib.suppress(ConnectionError):
            while select.select([], [connection], [], SEND_S)[1]:
                unsent = unsent or b"".join(islice(requests, 5000))
                size = connection.send(unsent)
                unsent, sent = unsent[size:], sent + size
                assert sent < 64 * MIB, "the member keeps accepting requests"
                assert other.read(name)
        grown = anonymous_mib(member.server) - before
        other.write(later := new_name())
        assert other.read(later)
    print(f"{driver.api}: accepted {sent / MIB:.1f} MiB, {grown:+.0f} MiB")
    assert grown < GROWTH_MIB


async def send(port: int, request: RawRequest, connections: contextlib.ExitStack) -> None:
    """Sends the request without reading, until the server disconnects or accepts no more."""
    with contextlib.suppress(OSError, TimeoutError):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        connections.callback(writer.transport.abort)
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        for chunk in request:
            writer.write(chunk)
            await asyncio.wait_for(writer.drain(), SEND_S)
            await asyncio.sleep(0.01)


REQUESTS = dict(abusive_requests())


@pytest.mark.parametrize("scale", [1, pytest.param(4, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("name", REQUESTS)
@in_real_time("the member is a process", limit_s=240)
async def test_abusive_requests_do_not_delay_other_clients(
    server: Server, name: str, scale: int
) -> None:
    """`scale` multiplies the length of endless requests, and the clients of finite ones."""

    async def everywhere(connections: contextlib.ExitStack) -> None:
        senders = [
            send(port, islice(request, scale * CHUNKS), connections)
            for port in listeners(server)
            for request in REQUESTS[name]
            for _ in range(1 if isinstance(request, Endless) else scale)
        ]
        random.Random(name).shuffle(senders)
        await asyncio.gather(*senders)
        await asyncio.to_thread(bystander.wait_for_samples, 10 * scale**2, timeout_s=within_s(10))

    log_offset = len(server.log())
    before = anonymous_mib(server)
    grown = 0.0
    with Bystander(server.endpoint) as bystander, contextlib.ExitStack() as connections:
        began = time.monotonic()
        sending = asyncio.create_task(everywhere(connections))
        while not sending.done():
            await asyncio.wait((sending,), timeout=0.3)
            grown = max(grown, anonymous_mib(server) - before)
        await sending
    puts, gets = p99_s(bystander.puts), p99_s(bystander.gets)
    turns = [int(each) for each in re.findall(r"blocked for (\d+) ms", server.log()[log_offset:])]
    print(
        f"{name}: {time.monotonic() - began:.1f} s, {grown:+.0f} MiB, others waited "
        f"{puts * 1000:.0f} ms (puts), {gets * 1000:.0f} ms (gets); longest event loop iteration: "
        f"{max(turns, default=0)} ms"
    )
    assert not bystander.failures
    assert grown < GROWTH_MIB
    assert max(turns, default=0) < 1000 * within_s(0.5)
    assert gets < within_s(1.0)
    assert server.healthy()


@pytest.mark.nightly
@in_real_time("the member is a process", limit_s=IDLE_S + 60)
async def test_idle_connections_are_closed(server: Server) -> None:
    async def stays_open(port: int, data: bytes) -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(data)
        try:
            async with asyncio.timeout(IDLE_S + 10):
                while await reader.read(65_536):
                    pass
        except TimeoutError:
            return f"{port} after {data[:30]!r}"
        except ConnectionError:
            pass
        finally:
            writer.transport.abort()
        return ""

    data = [b"", b"GET / HT", b"\0", head("/v3/kv/put", "Content-Length: 99") + b"{"]
    each = [stays_open(port, begun) for port in listeners(server) for begun in data]
    assert [one for one in await asyncio.gather(*each) if one] == []
