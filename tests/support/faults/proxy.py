"""A proxy between cluster members that injects and counts network faults per link.

Every member advertises a proxy port instead of its own. The first frame (HELLO, with the sender's
peer URLs) identifies the dialing member, so each directed link has its own rules. The link from A
to B consists of all connections that A opened to B. Members send Raft messages only on connections
that they opened, so dropping A's bytes there blocks A to B only; B still reaches A. The reverse
direction of a link has separate rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from typing import Final

from kvstore.store.peers.limits import HANDSHAKE_BYTES_MAX
from kvstore.store.peers.wire import FrameError, FrameKind, FrameReader, read_hello, unpack

__all__ = ("CLEAN", "UNKNOWN_PEER", "Cut", "PeerProxy", "Rules")

UNKNOWN_PEER: Final = ""
"""The source of connections that do not identify a member, such as cluster membership queries."""

_CHUNK_BYTES: Final = 64 * 1024
_QUEUED_CHUNKS_MAX: Final = 64
"""Maximum number of delayed chunks. Beyond it the proxy stops reading, like a full pipe."""
_RESET: Final = struct.pack("ii", 1, 0)


class Cut(Enum):
    """How a link is blocked."""

    SWALLOW = "swallowed"
    """Bytes are dropped and the connection stays open. It is reset when the fault is lifted."""
    HOLD = "held"
    """Bytes are held and delivered late, when the fault is lifted."""
    REFUSE = "refused"
    """Existing and new connections are reset."""


@dataclass(frozen=True, slots=True)
class Rules:
    """The faults for one direction of a link. Probabilities are per chunk, from 0 to 1."""

    cut: Cut | None = None
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """Maximum random deviation from the delay. Ordering is preserved."""
    bytes_per_s: float | None = None
    """Bandwidth shared by all connections of the link, first come, first served."""
    reset_chance: float = 0.0
    tear_chance: float = 0.0
    """Probability of forwarding half a chunk and then resetting the connection mid-frame."""
    flip_chance: float = 0.0
    """Probability of flipping one bit in a chunk."""


CLEAN: Final = Rules()


class _Link:
    """All connections that one member opened to another."""

    def __init__(self) -> None:
        self.forward = CLEAN
        self.reverse = CLEAN
        self.changed = asyncio.Event()
        self.connections: set[_Connection] = set()
        self._busy_until = {True: 0.0, False: 0.0}
        """By direction; True is forward."""

    def passes(self, forward: bool, ready: float, takes_s: float) -> float:
        """Reserves the link from `ready` at the earliest and returns the time of completion."""
        self._busy_until[forward] = max(self._busy_until[forward], ready) + takes_s
        return self._busy_until[forward]

    def apply(self, forward: Rules, reverse: Rules) -> None:
        self.forward, self.reverse = forward, reverse
        self.changed.set()
        self.changed = asyncio.Event()
        for connection in list(self.connections):
            refused = Cut.REFUSE in (forward.cut, reverse.cut)
            healed = connection.lost_bytes and Cut.SWALLOW not in (forward.cut, reverse.cut)
            if refused or healed:
                connection.reset()


class PeerProxy:
    """The proxy, running in its own thread. Its methods may be called from any thread."""

    def __init__(self, rng: random.Random) -> None:
        self.fired: Counter[str] = Counter()
        """Injected faults by kind."""
        self.rng = rng
        self._links: dict[tuple[str, str], _Link] = {}
        self._names: dict[int, str] = {}
        """Member names by advertised port."""
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy")
        self._thread.start()

    def add(self, name: str, port: int) -> int:
        """Proxies to the member listening on `port` and returns the port that it must advertise."""
        return asyncio.run_coroutine_threadsafe(self._add(name, port), self._loop).result(10)

    def set(self, source: str, target: str, rules: Rules, reverse: Rules = CLEAN) -> None:
        """Sets the rules of the link from `source` to `target`."""
        self._call(lambda: self.link(source, target).apply(rules, reverse))

    def heal(self) -> None:
        """Clears all faults and resets the connections that lost bytes."""
        self._call(lambda: [link.apply(CLEAN, CLEAN) for link in self._links.values()])

    @contextmanager
    def injecting_faults(self) -> Iterator[None]:
        """Clears all faults at the end of the block."""
        try:
            yield
        finally:
            self.heal()

    def close(self) -> None:
        """Closes all connections and stops the thread."""
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> PeerProxy:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- in the proxy's thread -------------------------------------------------------------

    def link(self, source: str, target: str) -> _Link:
        return self._links.setdefault((source, target), _Link())

    def _call(self, change: Callable[[], object]) -> None:
        async def run() -> None:
            change()

        asyncio.run_coroutine_threadsafe(run(), self._loop).result(10)

    async def _add(self, name: str, port: int) -> int:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = self._loop.create_task(_Connection(self, reader, writer).run(name, port))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        self._servers.append(server)
        advertised: int = server.sockets[0].getsockname()[1]
        self._names[advertised] = name
        return advertised

    def source_of(self, peer_urls: tuple[str, ...]) -> str:
        """Returns the name of the member that advertises these URLs."""
        ports = [int(url.rpartition(":")[2]) for url in peer_urls]
        return next((self._names[port] for port in ports if port in self._names), UNKNOWN_PEER)

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class _Connection:
    """One connection through the proxy."""

    def __init__(
        self, proxy: PeerProxy, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.proxy = proxy
        self.lost_bytes = False
        """Whether bytes were dropped."""
        self._reader = reader
        self._writers = [writer]
        self._task: asyncio.Task[None] | None = None

    async def run(self, target: str, port: int) -> None:
        """Forwards data until either side or a fault closes the connection."""
        self._task = asyncio.current_task()
        link = None
        tasks: list[asyncio.Task[None]] = []
        try:
            first, source = await self._read_hello()
            link = self.proxy.link(source, target)
            link.connections.add(self)
            if Cut.REFUSE in (link.forward.cut, link.reverse.cut):
                self.proxy.fired[Cut.REFUSE.value] += 1
                self.reset()
                return
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            self._writers.append(writer)
            there = _Direction(self, link, self._reader, writer, forward=True)
            back = _Direction(self, link, reader, self._writers[0], forward=False)
            tasks += map(asyncio.create_task, (there.read(first), there.write()))
            tasks += map(asyncio.create_task, (back.read(b""), back.write()))
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        except OSError, asyncio.CancelledError:
            pass  # target down or fault injected; both look the same to the source
        finally:
            if link is not None:
                link.connections.discard(self)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for writer in self._writers:
                writer.close()

    def reset(self) -> None:
        """Resets both sides immediately, like a router that lost its connection state."""
        for writer in self._writers:
            raw = writer.get_extra_info("socket")
            if raw is not None:
                with contextlib.suppress(OSError):
                    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()
        assert self._task is not None
        self._task.cancel()

    async def _read_hello(self) -> tuple[bytes, str]:
        """Returns the first bytes received and the member that sent them."""
        frames, first = FrameReader(HANDSHAKE_BYTES_MAX), b""
        while data := await self._reader.read(_CHUNK_BYTES):
            first += data
            try:
                for packed in frames.feed(data):
                    kind, fields = unpack(packed)
                    if kind == FrameKind.HELLO:
                        return first, self.proxy.source_of(read_hello(fields).peer_urls)
                    return first, UNKNOWN_PEER
            except FrameError:
                return first, UNKNOWN_PEER
        raise ConnectionError("connection closed before the first frame")


class _Direction:
    """One direction of a connection: reads chunks, applies faults, and writes them when due."""

    def __init__(
        self,
        connection: _Connection,
        link: _Link,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        forward: bool,
    ) -> None:
        self.forward = forward
        self._connection = connection
        self._link = link
        self._reader = reader
        self._writer = writer
        self._chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_QUEUED_CHUNKS_MAX)
        self._due = 0.0

    async def read(self, first: bytes) -> None:
        """Reads until EOF and waits for all chunks to be written."""
        data = first or await self._reader.read(_CHUNK_BYTES)
        while data:
            rules = await self._rules()
            if rules.cut is Cut.SWALLOW:
                self._connection.lost_bytes = True
                self._count(Cut.SWALLOW.value)
            else:
                data, is_last = self._apply_faults(data, rules)
                await self._chunks.put((self._due_time(rules, len(data)), data))
                if is_last:
                    await self._chunks.join()
                    self._connection.reset()
                    return
            data = await self._reader.read(_CHUNK_BYTES)
        await self._chunks.join()

    async def write(self) -> None:
        """Writes each chunk at its due time."""
        loop = asyncio.get_running_loop()
        while True:
            due, data = await self._chunks.get()
            if (left_s := due - loop.time()) > 0:
                await asyncio.sleep(left_s)
            self._writer.write(data)
            await self._writer.drain()
            self._chunks.task_done()

    async def _rules(self) -> Rules:
        """Returns the current rules, waiting while the link is on hold."""
        counted = False
        link = self._link
        while (rules := link.forward if self.forward else link.reverse).cut is Cut.HOLD:
            if not counted:
                counted = True
                self._count(Cut.HOLD.value)
            await link.changed.wait()
        return rules

    def _due_time(self, rules: Rules, size_bytes: int) -> float:
        """Returns the due time of a new chunk, which is never before that of the previous one."""
        due = asyncio.get_running_loop().time()
        if rules.delay_s:
            self._count("delayed")
            due += rules.delay_s + self._rng.uniform(-rules.jitter_s, rules.jitter_s)
        if rules.bytes_per_s is not None:
            self._count("throttled")
            due = self._link.passes(self.forward, due, size_bytes / rules.bytes_per_s)
        self._due = max(self._due, due)
        return self._due

    def _apply_faults(self, data: bytes, rules: Rules) -> tuple[bytes, bool]:
        """Applies faults to a chunk. Returns the bytes to forward and whether to reset
        afterward."""
        rng = self._rng
        if rng.random() < rules.reset_chance:
            self._count("reset")
            return b"", True
        if rng.random() < rules.tear_chance:
            self._count("torn")
            return data[: len(data) // 2], True
        if rng.random() < rules.flip_chance:
            self._count("flipped")
            at = rng.randrange(len(data))
            flipped = data[at] ^ 1 << rng.randrange(8)
            return b"".join((data[:at], bytes((flipped,)), data[at + 1 :])), False
        return data, False

    @property
    def _rng(self) -> random.Random:
        return self._connection.proxy.rng

    def _count(self, kind: str) -> None:
        self._connection.proxy.fired[kind] += 1
