"""A non-blocking HTTP/2 connection that multiplexes the generator's calls."""

from __future__ import annotations

import struct
from array import array
from collections import Counter
from collections.abc import Callable
from time import perf_counter

from benchmarks.generator.requests import Request
from benchmarks.generator.transport import PLAINTEXT, ConnectionSettings
from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.http2.flow import DEFAULT_WINDOW
from kvstore.frontends.grpc.http2.frames import Setting
from kvstore.frontends.grpc.http2.headers import Field, HeaderDecoder

__all__ = ("Connection", "ConnectionLostError")

RECEIVE_WINDOW = 64 * 1024 * 1024
"""The connection's flow control window, which is replenished when half of it is used."""
STREAM_WINDOW = 2**31 - 1
READ_BYTES = 256 * 1024
OK = "ok"
NOT_YET = "no status"

_HEAD = struct.Struct(">BHBBL")


class ConnectionLostError(Exception):
    """The server closed the connection or violated the HTTP/2 protocol."""


def _parse_status(fields: tuple[Field, ...] | None) -> str:
    """Returns OK or the failure in a header list, or NOT_YET for initial response headers."""
    found = {name: value.decode(errors="replace") for name, value in fields or ()}
    status = found.get(b"grpc-status")
    if status is not None:
        return OK if status == "0" else f"grpc-status {status}: {found.get(b'grpc-message', '')}"
    http = found.get(b":status")
    return NOT_YET if http == "200" else f"HTTP status {http}"


class Connection:
    """An HTTP/2 connection. `submit` sends calls as flow control allows; `receive` reads.

    The optional `on_data(stream, payload)` callback receives every DATA frame.
    """

    __slots__ = (
        "_backlog",
        "_decoder",
        "_held",
        "_initial_window",
        "_next_stream",
        "_out",
        "_rest",
        "_send_window",
        "_unacknowledged",
        "done",
        "failures",
        "latencies",
        "max_streams",
        "on_data",
        "pending",
        "received_bytes",
        "sent",
        "socket",
        "was_blocked",
        "writes",
    )  # fmt: skip

    def __init__(
        self,
        port: int,
        on_data: Callable[[int, bytes], None] | None = None,
        settings: ConnectionSettings = PLAINTEXT,
    ) -> None:
        self.socket = settings.connect(port)
        self.socket.sendall(
            frames.PREFACE
            + frames.settings(
                [(Setting.ENABLE_PUSH, 0), (Setting.INITIAL_WINDOW_SIZE, STREAM_WINDOW)]
            )
            + frames.window_update(0, RECEIVE_WINDOW - DEFAULT_WINDOW)
        )
        self.socket.setblocking(False)
        self.on_data = on_data
        self.pending: dict[int, float] = {}
        """The send time of each open call, by stream ID."""
        self.latencies = array("d")
        self.failures: Counter[str] = Counter()
        self.done = self.sent = self.writes = self.received_bytes = 0
        self.max_streams = 2**31
        self.was_blocked = False
        """The value of `blocked` when the polling loop last updated its registration."""
        self._decoder = HeaderDecoder(_parse_status, 1 << 20)
        self._next_stream = 1
        self._send_window = self._initial_window = DEFAULT_WINDOW
        self._unacknowledged = 0
        self._rest = b""
        self._backlog = b""
        self._out: list[bytes] = []
        self._held: Request | None = None

    def fileno(self) -> int:
        return self.socket.fileno()

    def close(self) -> None:
        self.socket.close()

    @property
    def blocked(self) -> bool:
        """Whether unsent data remains. Call `flush` when the socket is writable."""
        return bool(self._backlog)

    def submit(self, count: int, take: Callable[[], Request | None]) -> int:
        """Sends up to `count` calls, as flow control allows, and returns the number sent."""
        out, pending = self._out, self.pending
        stream = self._next_stream
        window = self._send_window
        now = perf_counter()
        writes = sent = 0
        count = min(count, self.max_streams - len(pending))
        while sent < count:
            request = self._held or take()
            if request is None:
                break
            fragments, size, revisions = request
            if size > window:
                assert size <= self._initial_window, "the request is larger than a stream's window"
                self._held = request
                break
            self._held = None
            window -= size
            out.append(stream.to_bytes(4, "big").join(fragments))
            pending[stream] = now
            stream += 2
            sent += 1
            writes += revisions
        self._next_stream = stream
        self._send_window = window
        self.sent += sent
        self.writes += writes
        if out:
            self.flush()
        return sent

    def open_stream(self, request: Request) -> int:
        """Opens a stream with a first message, leaves it open, and returns its ID."""
        stream = self._next_stream
        self._next_stream += 2
        self.queue_frames(stream.to_bytes(4, "big").join(request[0]), request[1])
        self.pending[stream] = perf_counter()
        return stream

    def queue_frames(self, frame_bytes: bytes, size: int) -> None:
        """Queues frames with `size` bytes of DATA; `flush` sends them."""
        assert size <= self._send_window, "the data exceeds the connection's window"
        self._send_window -= size
        self._out.append(frame_bytes)

    def flush(self) -> None:
        """Writes as much queued data as the socket accepts."""
        data = b"".join((self._backlog, *self._out)) if self._backlog else b"".join(self._out)
        self._out.clear()
        try:
            count = self.socket.send(data) if data else 0
        except BlockingIOError:
            count = 0
        self._backlog = data[count:]

    def receive(self) -> int:
        """Reads once and returns the number of completed calls. Raises ConnectionLostError."""
        try:
            data = self.socket.recv(READ_BYTES)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise ConnectionLostError(str(error)) from error
        if not data:
            raise ConnectionLostError("closed by the server")
        now = perf_counter()
        if self._rest:
            data = self._rest + data
        pending, latencies = self.pending, self.latencies
        unpack, read_block, on_data = _HEAD.unpack_from, self._decoder.read, self.on_data
        position, end = 0, len(data)
        received = done = 0
        while end - position >= 9:
            high, low, kind, flags, stream = unpack(data, position)
            start = position + 9
            stop = start + (high << 16 | low)
            if stop > end:
                break
            position = stop
            if kind == 0:
                received += stop - start
                if on_data is not None:
                    on_data(stream, data[start:stop])
                if flags & 1:
                    self._ended(stream, "no trailers")
                    done += 1
            elif kind == 1 and flags & 0x2C == 4:
                status = read_block(data[start:stop])
                if flags & 1:
                    done += 1
                    if status == OK and stream in pending:
                        latencies.append(now - pending.pop(stream))
                    else:
                        self._ended(stream, status)
                elif status != NOT_YET:
                    self.failures[status] += 1
            else:
                done += self._handle_control_frame(kind, flags, stream, data[start:stop])
        self._rest = data[position:]
        self.done += done
        self.received_bytes += received
        self._unacknowledged += received
        if self._unacknowledged > RECEIVE_WINDOW // 2:
            self._out.append(frames.window_update(0, self._unacknowledged))
            self._unacknowledged = 0
        if self._out:
            self.flush()
        return done

    def widen(self, size_bytes: int) -> None:
        """Increases the flow control window of the open streams by `size_bytes`."""
        for stream in self.pending:
            self._out.append(frames.window_update(stream, size_bytes))
        self.flush()

    def _ended(self, stream: int, reason: str) -> None:
        """Records a failed call."""
        self.failures[
            reason if self.pending.pop(stream, None) else f"{reason}, stream not open"
        ] += 1

    def _handle_control_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> int:
        """Handles a frame outside the fast path, and returns the number of calls it completed."""
        if kind == frames.PING:
            if not flags & frames.ACK:
                self._out.append(frames.ping(payload, ack=True))
        elif kind == frames.WINDOW_UPDATE:
            # Stream windows can be ignored, because no request exceeds the initial window.
            if stream == 0:
                self._send_window += int.from_bytes(payload, "big")
        elif kind == frames.SETTINGS:
            if not flags & frames.ACK:
                for name, value in frames.parse_settings(payload):
                    if name == Setting.INITIAL_WINDOW_SIZE:
                        self._initial_window = value
                    elif name == Setting.MAX_CONCURRENT_STREAMS:
                        self.max_streams = value
                self._out.append(frames.SETTINGS_ACK)
        elif kind == frames.RST_STREAM:
            # After the trailers, a reset only closes the client's half of the stream.
            if stream in self.pending:
                self._ended(stream, f"reset with code {int.from_bytes(payload, 'big')}")
                return 1
        elif kind == frames.GOAWAY:
            raise ConnectionLostError(f"GOAWAY {payload[8:].decode(errors='replace')}")
        else:
            raise ConnectionLostError(f"unexpected frame of type {kind} with flags {flags:#x}")
        return 0
