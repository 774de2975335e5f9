"""Sans-I/O state machine for one HTTP/2 connection.

`feed` processes all frames of a read in one pass. Output accumulates in `out` until the socket's
owner flushes it, once per event loop iteration. `on_output` notifies the owner of output produced
outside `feed`.

`feed` never raises. Any input is either served, or resets its stream, or closes the connection with
GOAWAY.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from kvstore.base.memory import MEMORY, Reservation
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.frontends.grpc.http2 import frames, limits, responses
from kvstore.frontends.grpc.http2.errors import ErrorCode, Http2Error
from kvstore.frontends.grpc.http2.flow import DEFAULT_WINDOW, MAX_WINDOW, ReceiveWindow
from kvstore.frontends.grpc.http2.frames import Setting
from kvstore.frontends.grpc.http2.headers import HeaderDecoder
from kvstore.frontends.grpc.http2.output import Output, Stream
from kvstore.frontends.grpc.http2.requests import (
    MALFORMED,
    Request,
    RequestAndTimeout,
    trailers_are_valid,
)

_SETTINGS: Final = (
    (Setting.INITIAL_WINDOW_SIZE, limits.STREAM_WINDOW_BYTES),
    (Setting.MAX_HEADER_LIST_SIZE, limits.HEADER_LIST_BYTES),
)

_PREFIXED: Final = frames.PADDED | frames.PRIORITY_FLAG

_BDP_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""The payload of the ping with which grpc-go estimates the bandwidth-delay product."""

_OVERLOADED: Final = Request(
    None, rejection=responses.trailers_only(TOO_MANY_REQUESTS.code, TOO_MANY_REQUESTS.message)
)


def _no_extra_info(_name: str, default: Any) -> Any:
    return default


class _PartialMessage(Protocol):
    """A stream's receive buffer that holds an incomplete message."""

    def is_timed_out(self, now: float, /) -> bool: ...


class StreamFactory(Protocol):
    """Parses requests and opens streams on behalf of connections."""

    def read_request(self, fields: tuple[tuple[bytes, bytes], ...] | None) -> RequestAndTimeout:
        """Parses a header list into a request."""

    def open(
        self, connection: Connection, stream_id: int, request: Request, timeout_s: float | None
    ) -> Stream:
        """Starts a call. `request.method` is not None."""


class Connection(Output):
    """The state of one connection. `peer` is the client's address in gRPC's format."""

    def __init__(
        self,
        factory: StreamFactory,
        peer: str,
        *,
        clock: Callable[[], float],
        on_output: Callable[[], None],
        max_streams: int = limits.STREAMS_PER_CONNECTION,
        min_ping_s: float = 0.0,
    ) -> None:
        super().__init__(on_output, peer)
        self._factory = factory
        self.clock = clock
        self.peer = peer
        self.extra_info: Callable[[str, Any], Any] = _no_extra_info
        """Returns information about the client's socket, like
        `asyncio.BaseTransport.get_extra_info`."""
        self.certificate_user: str | None = None
        """The user name in the client certificate, or None if certificate authentication is not in
        use."""
        self._max_streams = min(max_streams, limits.STREAMS_PER_CONNECTION)
        self._state = Reservation(MEMORY.state, peer)
        self._reserved_streams = limits.STREAMS_PER_RESERVATION
        self._header_bytes = 0
        """The memory of the largest headers so far that streams do not share."""
        self.buffered = Reservation(MEMORY.requests, peer)
        """Request bytes buffered across all streams, either in incomplete messages or not yet
        read."""
        self.unfinished: dict[int, _PartialMessage] = {}
        """The inboxes that hold an incomplete message, by stream ID."""
        self.established = False
        """Whether the preface and the first SETTINGS have arrived."""
        self.finished = False
        """Whether GOAWAY was sent because of an error. Nothing is written after the current
        `out`."""
        self.draining = False
        """Whether GOAWAY was sent for a graceful shutdown. New streams are rejected."""
        self.on_redirect: Callable[[str], None] | None = None
        """Called with `peer` when the client is asked to connect to another member."""
        self.deferred_frames: list[frames.Frame] = []
        """Frames deferred to the next event loop iteration. `feed` resumes them even when given no
        data."""
        self.delayed_ack = b""
        """The acknowledgment of a BDP ping. The socket's owner decides when to send it."""
        self.sent_at_ack = 0
        """The value of `sent` when the last one was released."""
        # Frame parsing and input limits.
        self._splitter = frames.FrameSplitter()
        self._preface = frames.PREFACE
        self._decoder = HeaderDecoder(factory.read_request)
        self._window = ReceiveWindow(limits.CONNECTION_WINDOW_BYTES)
        self._flood_detector = FloodDetector(clock)
        self._pings = PingPolicy(clock, min_ping_s)
        self._last_id = 0
        self._opened = 0
        """The number of streams opened. It does not follow from their IDs, which may have gaps."""
        self._earlier_id = 0
        """The last stream opened before the current read. The client cannot have seen a response on
        a later one."""
        self._canceled: set[int] = set()
        """The streams that the client resets in the current read. Their requests are not run: the
        client may have retried them elsewhere and moved on, as when this process was paused."""
        self._block: bytearray | None = None
        self._block_owner = (0, 0)
        self._block_frames = 0
        # Handlers by frame type.
        self._handlers: dict[int, Callable[[int, int, bytes], None]] = {
            frames.DATA: self._data,
            frames.HEADERS: self._headers,
            frames.PRIORITY: self._priority,
            frames.RST_STREAM: self._rst_stream,
            frames.SETTINGS: self._settings,
            frames.PUSH_PROMISE: self._push_promise,
            frames.PING: self._ping,
            frames.GOAWAY: self._goaway,
            frames.WINDOW_UPDATE: self._window_update,
            frames.CONTINUATION: self._continuation,
        }

    # Interface for the socket's owner.

    def feed(self, data: bytes) -> None:
        """Processes bytes received from the client, starting with the connection preface."""
        if self.finished:
            return
        self._busy = True
        self._earlier_id = self._last_id
        try:
            if self._preface:
                data = self._read_preface(data)
            handlers = self._handlers
            received = self._splitter.feed(data)
            if self.deferred_frames:
                received = self.deferred_frames + received
                self.deferred_frames = []
            self.decompressed_bytes = 0
            if received and not self.established:
                self._establish(received[0])
            self._canceled = {each[2] for each in received if each[0] == frames.RST_STREAM}
            for frame in received:
                if self.decompressed_bytes and self.decompression_exhausted:
                    self.deferred_frames.append(frame)
                    continue
                kind, flags, stream_id, payload = frame
                if self._block is not None and kind != frames.CONTINUATION:
                    raise Http2Error(ErrorCode.PROTOCOL_ERROR, "header block interrupted")
                handler = handlers.get(kind)
                if handler is not None:
                    handler(flags, stream_id, payload)
                else:
                    self._flood_detector.frame(self._progress)
            if self._splitter.oversized and not self.deferred_frames:
                raise Http2Error(
                    ErrorCode.FRAME_SIZE_ERROR, "frame exceeds SETTINGS_MAX_FRAME_SIZE"
                )
        except Http2Error as error:
            self._fail(error)
        finally:
            self._busy = False

    def _read_preface(self, data: bytes) -> bytes:
        expected = self._preface
        count = min(len(expected), len(data))
        if data[:count] != expected[:count]:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
        self._preface = expected[count:]
        if not self._preface:
            pairs = (*_SETTINGS, (Setting.MAX_CONCURRENT_STREAMS, self._max_streams))
            self.out.append(frames.settings(pairs))
            increment = limits.CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW
            self.out.append(frames.window_update(0, increment))
        return data[count:]

    def _establish(self, first: frames.Frame) -> None:
        kind, flags, _, _ = first
        if kind != frames.SETTINGS or flags & frames.ACK:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        self.established = True

    def _fail(self, error: Http2Error) -> None:
        self.finished = True
        self.lost()
        self.out.append(frames.goaway(self._last_id, error.code, error.reason))

    def lost(self) -> None:
        """Notifies every call that the client has disconnected."""
        self._ready.clear()
        self._starved.clear()
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream.lost()

    def close(self) -> None:
        """Releases the connection after its socket has closed."""
        self.finished = True
        self._handlers = {}  # bound methods, which form reference cycles
        self.lost()
        self._state.release()

    def drain(self, reason: str = "server is shutting down") -> None:
        """Starts a graceful shutdown: rejects new streams and lets open ones continue."""
        if not self.draining and not self.finished:
            self.draining = True
            self.out.append(frames.goaway(self._last_id, ErrorCode.NO_ERROR, reason))
            self._notify()

    def redirect(self) -> None:
        """Drains the connection, so that the client selects a member again."""
        if self.on_redirect is not None:
            self.on_redirect(self.peer)
        self.drain("connect to another member")

    def stop(self) -> None:
        """Fails the calls that are still open."""
        for stream in list(self.streams.values()):
            stream.stop()

    def ping(self) -> None:
        """Sends a keepalive ping."""
        self.out.append(frames.ping(b"kvstore?", ack=False))
        self._notify()

    def add_buffered(self, count: int) -> None:
        """Adds `count` to the number of buffered request bytes."""
        self.buffered.charge(count)

    @property
    def exceeds_request_limit(self) -> bool:
        """Whether the client must not send more of its incomplete requests."""
        size = self.buffered.size_bytes
        return size > limits.BUFFERED_REQUEST_BYTES or not self.buffered.share.admits(size)

    def sweep(self) -> None:
        """Fails slow requests and stalled responses, and returns the memory of closed streams."""
        self.expire_slow_requests()
        self.reset_stalled(self.clock())
        if self._state.size_bytes:
            self._reserve_streams()

    def _reserve_streams(self) -> bool:
        """Adjusts the reservation to the open streams and a few more. Returns False if the member
        has no memory for that."""
        step = limits.STREAMS_PER_RESERVATION
        count = len(self.streams) // step * step
        more = count * (limits.STREAM_BYTES + self._header_bytes) - self._state.size_bytes
        if more <= 0:
            self._state.charge(more)
        elif not self._state.try_grow(more):
            return False
        self._reserved_streams = count + step
        return True

    def expire_slow_requests(self) -> None:
        """Fails the calls whose requests have exceeded the read timeout."""
        now = self.clock()
        for stream_id, inbox in list(self.unfinished.items()):
            stream = self.streams.get(stream_id)
            if stream is not None and inbox.is_timed_out(now):
                stream.expire()

    def traffic(self) -> tuple[str, int, int]:
        """Returns the peer, and the numbers of requests started and frames sent so far."""
        return self.peer, self._opened, self._frames_sent

    # Frame handlers.

    @property
    def _progress(self) -> int:
        return self._opened + self._frames_sent

    def _data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        if flags & frames.PADDED:
            payload = frames.strip(flags, payload)
        increment = self._window.pass_through(size)
        if increment:
            if increment < 0:
                raise Http2Error(
                    ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the flow control window"
                )
            self.out.append(frames.window_update(0, increment))
        stream = self.streams.get(stream_id)
        if stream is None:
            self._data_on_closed(flags, stream_id)
        elif not stream.open:
            self.reset(stream_id, ErrorCode.STREAM_CLOSED)
        elif flags & frames.END_STREAM:
            stream.open = False
            if stream_id not in self._canceled:
                stream.data(payload, size, True)
        else:
            if not payload:
                self._flood_detector.frame(self._progress)
            stream.data(payload, size, False)

    def _data_on_closed(self, flags: int, stream_id: int) -> None:
        self._check_opened(stream_id)
        if stream_id not in self._dropped:
            self._flood_detector.frame(self._progress)
            self.reset(stream_id, ErrorCode.STREAM_CLOSED)
        if flags & frames.END_STREAM:
            self._dropped.pop(stream_id, None)

    def _check_opened(self, stream_id: int) -> None:
        if stream_id > self._last_id or not stream_id & 1:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, f"no such stream: {stream_id}")

    def _headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id & 1:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, f"invalid client stream ID: {stream_id}")
        if flags & _PREFIXED:
            payload = frames.strip(flags, payload, priority=True)
        if flags & frames.END_HEADERS:
            self._header_block(flags, stream_id, payload)
        else:
            self._block = bytearray(payload)
            self._block_owner = flags, stream_id
            self._block_frames = 0

    def _continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        block = self._block
        if block is None or stream_id != self._block_owner[1]:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        block += payload
        self._block_frames += 1
        if (
            len(block) > limits.HEADER_BLOCK_BYTES
            or self._block_frames > limits.CONTINUATION_FRAMES
        ):
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "header block too large")
        if flags & frames.END_HEADERS:
            self._block = None
            self._header_block(*self._block_owner, bytes(block))

    def _header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        if stream_id <= self._last_id:
            self._trailers(flags, stream_id, block)
            return
        self._last_id = stream_id
        self._opened += 1
        request, timeout_s = self._decoder.read(block)
        if (
            request.method is None
            or len(self.streams) >= self._max_streams
            or self.draining
            or stream_id in self._canceled
        ):
            self._reject(flags, stream_id, request)
            return
        if self.blocked and self.congested:
            self.unsent.share.rejections += 1
            self._reject(flags, stream_id, _OVERLOADED)
            return
        self._header_bytes = max(self._header_bytes, request.unshared_bytes)
        if len(self.streams) >= self._reserved_streams and not self._reserve_streams():
            self._state.share.rejections += 1
            self._reject(flags, stream_id, _OVERLOADED)
            return
        stream = self._factory.open(self, stream_id, request, timeout_s)
        if stream_id in self._dropped:  # the handler rejected the call, which closed the stream
            return
        self.streams[stream_id] = stream
        if flags & frames.END_STREAM:
            stream.open = False
            stream.half_closed()

    def _reject(self, flags: int, stream_id: int, request: Request) -> None:
        ended = flags & frames.END_STREAM
        if request is MALFORMED:
            code = ErrorCode.PROTOCOL_ERROR
        elif request.method is not None:
            code = ErrorCode.REFUSED_STREAM
        else:
            self.write_headers(stream_id, request.rejection, end_stream=True)
            if not ended:
                self._drop(stream_id, ErrorCode.NO_ERROR)
            return
        if ended:
            self.out.append(frames.rst_stream(stream_id, code))
        else:
            self._drop(stream_id, code)

    def _trailers(self, flags: int, stream_id: int, block: bytes) -> None:
        fields = self._decoder.decode(block)
        stream = self.streams.get(stream_id)
        if stream is None:
            if stream_id not in self._dropped:
                raise Http2Error(ErrorCode.STREAM_CLOSED, f"HEADERS on closed stream {stream_id}")
            self._flood_detector.frame(self._progress)
        elif not stream.open:
            self.reset(stream_id, ErrorCode.STREAM_CLOSED)
        elif not flags & frames.END_STREAM or fields is None or not trailers_are_valid(fields):
            self.reset(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif stream_id not in self._canceled:
            stream.open = False
            stream.half_closed()

    def _rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid RST_STREAM length")
        self._check_opened(stream_id)
        stream = self.streams.get(stream_id)
        late = stream_id <= self._earlier_id and (stream is None or stream.responded)
        self._flood_detector.reset(self._opened, late=late)
        self._dropped.pop(stream_id, None)
        if stream is not None:
            del self.streams[stream_id]
            stream.lost()

    def _window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid WINDOW_UPDATE length")
        increment = int.from_bytes(payload, "big") & MAX_WINDOW
        if stream_id == 0:
            self.send_window += increment
            self._total_window += increment
            if not increment or self.send_window > MAX_WINDOW:
                code = ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
                raise Http2Error(code, f"invalid WINDOW_UPDATE increment: {increment}")
            self._wake_starved()
            return
        self._check_opened(stream_id)
        stream = self.streams.get(stream_id)
        if stream is None:
            return
        if not increment:
            self.reset(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif not stream.increase_window(increment):
            self.reset(stream_id, ErrorCode.FLOW_CONTROL_ERROR)
        else:
            self._ready[stream_id] = stream

    def _settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if len(payload) % 6 or (flags & frames.ACK and payload):
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS length")
        self._flood_detector.frame(self._progress)
        if flags & frames.ACK:
            return
        for name, value in frames.parse_settings(payload):
            if name == Setting.INITIAL_WINDOW_SIZE:
                self._set_initial_window(value)
            elif name == Setting.HEADER_TABLE_SIZE and value < self._encoder_table:
                # Response headers never use the dynamic table, so later limits are irrelevant once
                # its size is 0.
                self._encoder_table = 0
                self._table_update_pending = True
            elif (name == Setting.ENABLE_PUSH and value > 1) or (
                name == Setting.MAX_FRAME_SIZE and not frames.MAX_FRAME <= value < 2**24
            ):
                raise Http2Error(
                    ErrorCode.PROTOCOL_ERROR, f"invalid value for setting {name}: {value}"
                )
        self.out.append(frames.SETTINGS_ACK)

    def _set_initial_window(self, size: int) -> None:
        # This visits every open stream, and one frame can carry 2,700 such settings.
        weight = len(self.streams) // limits.STREAMS_PER_OVERHEAD_FRAME
        self._flood_detector.frame(self._progress, weight)
        if size > MAX_WINDOW or any(
            size + stream.delta > MAX_WINDOW for stream in self.streams.values()
        ):
            raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "initial window too large")
        if size > self.initial_window:
            self._ready |= self.streams
        self.initial_window = size

    def _ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid PING length")
        self._flood_detector.frame(self._progress)
        if not flags & frames.ACK:
            self._pings.ping(self.sent, bool(self.streams))
            ack = frames.ping(payload, ack=True)
            if payload == _BDP_PING and not self.delayed_ack:
                self.delayed_ack = ack
            else:
                self.release_ack()
                self.out.append(ack)

    def release_ack(self) -> None:
        """Moves the delayed acknowledgment, if any, to the output."""
        if self.delayed_ack:
            self.out.append(self.delayed_ack)
            self.delayed_ack, self.sent_at_ack = b"", self.sent

    def _priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        """Ignores priorities, which RFC 9113 deprecates."""
        if not stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PRIORITY without a stream")
        self._flood_detector.frame(self._progress)
        if len(payload) != 5 and stream_id in self.streams:
            self.reset(stream_id, ErrorCode.FRAME_SIZE_ERROR)

    def _goaway(self, _flags: int, stream_id: int, payload: bytes) -> None:
        """Validates GOAWAY. The client opens no more streams and closes the connection itself."""
        if stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY length")
        self._flood_detector.frame(self._progress)

    def _push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "clients must not push")


# ---- abuse limits -------------------------------------------------------------------------------
# Flood protection against frames that cost CPU but carry no requests: pings, empty frames and
# resets.
#
# A connection that exceeds a limit is closed.


class FloodDetector:
    """Counts the overhead frames of one connection. The clock is read only when a count exceeds its
    limit."""

    __slots__ = (
        "_clock",
        "_frames",
        "_frames_progress",
        "_frames_since",
        "_late_resets",
        "_resets",
        "_resets_opened",
        "_resets_since",
    )

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._frames = self._frames_progress = 0
        self._resets = self._resets_opened = self._late_resets = 0
        self._frames_since = self._resets_since = clock()

    def frame(self, progress: int, weight: int = 1) -> None:
        """Counts an overhead frame, such as a PING, SETTINGS or empty frame, `weight` times.

        `progress` is the number of streams opened plus DATA frames sent, and raises the allowance.
        Raises Http2Error if the limit is exceeded.
        """
        self._frames += weight
        if self._frames <= limits.OVERHEAD_FRAMES + progress - self._frames_progress:
            return
        now = self._clock()
        if now - self._frames_since < limits.FLOOD_PERIOD_S:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many pings or empty frames")
        self._frames, self._frames_since, self._frames_progress = 0, now, progress

    def reset(self, opened: int, *, late: bool) -> None:
        """Counts a client reset, given the total number of streams `opened`. Raises Http2Error if
        the limit is exceeded.

        A `late` reset follows the stream's response, which is how Go's KeepAliveOnce closes every
        stream. One such reset per stream is free.
        """
        if late and self._late_resets < opened:
            self._late_resets += 1
            return
        self._resets += 1
        completed = opened - self._resets_opened - self._resets
        if self._resets <= limits.RESETS + max(completed, 0):
            return
        now = self._clock()
        if now - self._resets_since < limits.FLOOD_PERIOD_S:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many stream resets")
        self._resets, self._resets_since, self._resets_opened = 0, now, opened


class PingPolicy:
    """Keepalive enforcement for one connection. Pings must be `min_time_s` apart; 0 disables the
    check."""

    __slots__ = ("_clock", "_last_at", "_min_time_s", "_sent", "_strikes")

    def __init__(self, clock: Callable[[], float], min_time_s: float) -> None:
        self._clock = clock
        self._min_time_s = min_time_s
        self._last_at = float("-inf")
        self._sent = 0
        self._strikes = 0

    def ping(self, sent: int, busy: bool) -> None:
        """Records a client ping, and raises Http2Error if the client pings too often.

        `sent` increases with every DATA and HEADERS frame sent, because a client may ping after
        those to estimate bandwidth. `busy` is whether it has calls in flight. gRPC clients
        recognize the error text `too_many_pings` and back off.
        """
        if not self._min_time_s:
            return
        now = self._clock()
        interval_s, self._last_at = now - self._last_at, now
        if sent != self._sent:
            self._sent, self._strikes = sent, 0
        elif interval_s < (self._min_time_s if busy else limits.IDLE_PING_S):
            self._strikes += 1
            if self._strikes > limits.PING_STRIKES:
                raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")
