"""The `Call` abstraction and the method table that decouples services from transports.

Methods take and return encoded bytes. Services register them in a `MethodTable`, and transports
serve the table: the HTTP/2 server directly, other front ends through `in_process`. There are
three kinds of method:

*Unary*: `handler(call)` returns the response bytes; or a coroutine, which runs as a task and is
canceled if the client disconnects; or None, in which case it later calls `call.reply(bytes)` or
`call.fail(error)`. Hot paths use the last form because it allocates neither a task nor a future.

*Server streaming*: `handler(call)` returns an asynchronous iterator of encoded messages, which the
transport consumes as fast as the client reads.

*Bidirectional streaming*: `handler(writer)` returns a `Session`. The transport pushes requests into
the session and, after `writer.wake()`, pulls as many encoded messages as the client's flow control
window allows. This batches writes and keeps a slow client from delaying others.

Everything here runs on the event loop. A method fails by raising an `EtcdError` or passing one to
`call.fail`.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Container, Coroutine, Iterator, Mapping
from typing import Any, Final, Protocol

from mypy_extensions import mypyc_attr

from kvstore.base.memory import MEMORY, Reservation, Share
from kvstore.base.metrics import FastHistogram
from kvstore.base.slow_requests import SlowRequestLog
from kvstore.errors import Code, EtcdError, detach
from kvstore.store.member.callbacks import Done
from kvstore.store.member.limits import LARGE_RESPONSE_BYTES
from kvstore.store.member.results import Response
from kvstore.store.member.users import Principal

__all__ = (
    "NO_MEMORY",
    "BidiMethod",
    "Call",
    "Method",
    "MethodTable",
    "StreamWriter",
    "Session",
    "SessionHandler",
    "StreamHandler",
    "StreamMethod",
    "UnaryResult",
    "UnaryHandler",
    "UnaryMethod",
    "internal_error",
    "detach",
    "reply_callback",
    "report_denial",
)

UnaryResult = bytes | Coroutine[Any, Any, bytes] | None
UnaryHandler = Callable[["Call"], UnaryResult]
StreamHandler = Callable[["Call"], AsyncIterator[bytes]]
SessionHandler = Callable[["StreamWriter"], "Session"]

_LOG = logging.getLogger(__name__)
_CODES: Final = len(Code)
_CANCELLED: Final = EtcdError(Code.CANCELLED, "the call was interrupted", outcome_known=False)
_DURATION_BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The default histogram buckets of the Go Prometheus client."""


@mypyc_attr(allow_interpreted_subclasses=True)  # tests define their own subclasses
class Call(ABC):
    """A unary or server-streaming call. Each transport subclasses it and implements `_send`."""

    __slots__ = (
        "_metadata",
        "cancelled",
        "deadline",
        "finished",
        "observer",
        "payload",
        "peer",
        "principal",
    )

    def __init__(
        self,
        payload: bytes,
        metadata: Mapping[str, str | bytes] | tuple[tuple[str, str | bytes], ...],
        peer: str,
        deadline: float | None,
    ) -> None:
        self.payload = payload
        self._metadata = metadata
        self.principal: Principal | None = None
        """The authenticated principal, set by the interceptor. None if the caller is anonymous."""
        self.peer = peer
        self.deadline = deadline
        """The client's timeout in seconds, measured from when the call was received, or None for no
        timeout."""
        self.cancelled = False
        """Whether the client disconnected or the deadline passed, so that no response can be
        delivered."""
        self.finished = False
        """Whether the call was completed or canceled. Later responses are ignored."""
        self.observer: Callable[[Call, bytes, EtcdError | None], None] | None = None
        """Receives the call's result once, however the call ends. Used for audit and tracing."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request metadata. For a repeated key, the last value wins."""
        metadata = self._metadata
        if type(metadata) is tuple:
            metadata = self._metadata = dict(metadata)
        return metadata  # type: ignore[return-value]

    @property
    def via_gateway(self) -> bool:
        """Whether the call was translated from another protocol. If so, the client certificate does
        not identify a user."""
        return False

    @property
    def is_counted(self) -> bool:
        """Whether the call is a part of a request that has been counted for its user already."""
        return False

    @property
    def certificate_user(self) -> str | None:
        """The user name in the client certificate (possibly empty), or None if certificate
        authentication is not in use."""
        return None

    @property
    def congested(self) -> bool:
        """Whether the client reads so slowly that requests with large responses must be
        rejected."""
        return False

    @property
    def deliverable(self) -> bool:
        """Whether a response could still be delivered to the client."""
        return not (self.finished or self.congested)

    def reply(self, body: bytes) -> None:
        """Completes a unary call with a response."""
        if not self.finished:
            self.finished = True
            observer = self.observer
            if observer is not None:  # `notify`, inlined for the hot path
                self.observer = None
                observer(self, body, None)
            self._send(body, None)

    def fail(self, error: EtcdError) -> None:
        """Completes a unary call with an error status."""
        detach(error)
        if not self.finished:
            self.finished = True
            self.notify(b"", error)
            self._send(b"", error)

    def cancel(self) -> None:
        """Marks the call as canceled. Called by the transport when the client disconnects."""
        if not self.finished:
            self.cancelled = self.finished = True
            self.notify(b"", _CANCELLED)

    def notify(self, body: bytes, error: BaseException | None) -> None:
        """Passes the result to the observer. For results that bypass `reply` and `fail`."""
        observer, self.observer = self.observer, None
        if observer is not None:
            observer(
                self, body, error if error is None or isinstance(error, EtcdError) else _CANCELLED
            )

    @abstractmethod
    def _send(self, body: bytes, error: EtcdError | None) -> None:
        """Passes the call's only result, a body or an error, to the transport."""


class StreamWriter(Protocol):
    """The transport's interface to a session on a bidirectional stream."""

    @property
    def via_gateway(self) -> bool:
        """See `Call.via_gateway`."""

    @property
    def is_counted(self) -> bool:
        """Whether the stream is a part of a request that has been counted for its user already, and
        as a watch if it is one."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request metadata. For a repeated key, the last value wins."""

    @property
    def peer(self) -> str:
        """The address of the client, or of an intermediate proxy, in gRPC's format."""

    @property
    def certificate_user(self) -> str | None:
        """See `Call.certificate_user`."""

    def wake(self) -> None:
        """Signals that `Session.take` has output or that `Session.accepting` changed. Repeated
        calls are cheap."""

    def offer(self, message: bytes) -> bool:
        """Sends a message immediately if flow control allows, bypassing `wake` and `take`.

        Returns whether the message was sent. The session must have no earlier message queued.
        """

    def finish(self, error: EtcdError | None) -> None:
        """Closes the stream after all output from `take` has been sent. None means status OK."""

    def redirect(self) -> None:
        """Asks the client to open a new connection, preferably to another member."""


class Session(Protocol):
    """The service side of a bidirectional stream. The transport calls it only on the event loop."""

    @property
    def accepting(self) -> bool:
        """Whether the session accepts requests. While False, the transport stops reading until it
        has taken more output."""

    def received(self, payload: bytes) -> None:
        """Handles one request message. Raising EtcdError closes the stream with that status."""

    def half_closed(self) -> None:
        """Signals that the client has finished sending but is still reading."""

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        """Returns the next encoded messages to send, in order, or an empty list if there are none.

        If any message is queued, at least one is returned regardless of its size.
        """

    def closed(self) -> None:
        """Releases all resources. Called exactly once, whichever side closed the stream."""


class Method:
    """A method table entry and its counters, which are bare integers because every call updates
    them."""

    __slots__ = (
        "durations",
        "handled",
        "name",
        "path",
        "received",
        "sent",
        "service",
        "size_factor",
        "started",
    )
    kind = ""

    def __init__(self, path: str) -> None:
        self.path = path
        self.service, self.name = path[1:].split("/")
        self.size_factor = 1
        """The multiple of the largest message that a request of this method may have."""
        self.started = 0
        self.received = 0
        self.sent = 0
        self.handled = [0] * _CODES
        """Number of completed calls, indexed by status code."""
        self.durations: FastHistogram | None = None
        """Latency histogram, if enabled."""


class UnaryMethod(Method):
    """A method with one request and one response."""

    __slots__ = ("handler",)
    kind = "unary"

    def __init__(self, path: str, handler: UnaryHandler) -> None:
        super().__init__(path)
        self.handler = handler


class StreamMethod(Method):
    """A method with one request and a stream of responses."""

    __slots__ = ("handler",)
    kind = "server_stream"

    def __init__(self, path: str, handler: StreamHandler) -> None:
        super().__init__(path)
        self.handler = handler


class BidiMethod(Method):
    """A method with independent request and response streams."""

    __slots__ = ("handler",)
    kind = "bidi_stream"

    def __init__(self, path: str, handler: SessionHandler) -> None:
        super().__init__(path)
        self.handler = handler


def _allow_all(_source: object) -> None:
    """Accepts every caller."""


class MethodTable:
    """The methods that a server exposes, indexed by path."""

    def __init__(
        self,
        allowed: Container[str] | None = None,
        authenticate: Callable[[Any], None] = _allow_all,
    ) -> None:
        """`allowed` holds the paths that have an authorization rule. None disables that check.
        `authenticate` raises if a caller must be authenticated and is not."""
        self._allowed = allowed
        self._authenticate = authenticate
        self._methods: dict[str, Method] = {}
        self.received_bytes = 0
        """Total size of the request messages of all methods."""
        self.sent_bytes = 0
        """Total size of the response messages of all methods."""
        self.traffic: list[Callable[[], dict[object, tuple[str, int, int]]]] = []
        """Per transport, returns each connection's peer, requests started and frames sent."""
        self.early_denial_subscribers: list[Callable[[Any, EtcdError], None]] = []
        """Callbacks that receive the source and the error of each failure of `authenticate`."""
        self.slow_requests = SlowRequestLog()
        """Shared by all APIs of the member."""
        self.waiting: set[str] = set()
        """The paths of the unary methods that can wait by design, and so never count as slow."""

    def authenticate(self, source: Any) -> None:
        """Raises if the caller must be authenticated and is not. Called before a large request is
        read."""
        try:
            self._authenticate(source)
        except EtcdError as error:
            for subscriber in self.early_denial_subscribers:
                subscriber(source, error)
            raise

    def enable_histograms(self) -> None:
        """Enables latency histograms for all methods."""
        for method in self:
            method.durations = FastHistogram(_DURATION_BOUNDS_S)

    def unary(self, path: str, handler: UnaryHandler) -> None:
        """Adds a unary method; `path` is the literal HTTP/2 `:path`."""
        self._add(UnaryMethod(path, handler))

    def stream(self, path: str, handler: StreamHandler) -> None:
        """Adds a server-streaming method."""
        self._add(StreamMethod(path, handler))

    def session(self, path: str, handler: SessionHandler) -> None:
        """Adds a bidirectional method."""
        self._add(BidiMethod(path, handler))

    def _add(self, method: Method) -> None:
        if method.path in self._methods:
            raise ValueError(f"method {method.path} is already registered")
        if self._allowed is not None and method.path not in self._allowed:
            raise ValueError(f"no authorization rule for {method.path}: add one to RULES")
        self._methods[method.path] = method

    def request_share(self, method: Method) -> Share:
        """Returns the share of the member's memory that holds a request while its call runs."""
        is_lasting = type(method) is StreamMethod or method.path in self.waiting
        return MEMORY.state if is_lasting else MEMORY.requests

    def get(self, path: str) -> Method | None:
        """Returns the method registered at `path`, or None."""
        return self._methods.get(path)

    def __iter__(self) -> Iterator[Method]:
        return iter(self._methods.values())

    def __len__(self) -> int:
        return len(self._methods)


NO_MEMORY: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    "grpc: out of memory for the response; the call was executed",
    outcome_known=False,
)


def _reply_joined(call: Call, header: bytes, body: bytes) -> None:
    """Completes `call` with a large body, which a thread joins with its header."""
    reservation = Reservation(MEMORY.responses, call.peer)
    reservation.charge(2 * len(body))

    def joined(joining: asyncio.Future[bytes]) -> None:
        if joining.exception():
            call.fail(NO_MEMORY)
        else:
            call.reply(joining.result())
        reservation.release()

    loop = asyncio.get_running_loop()
    loop.run_in_executor(None, b"".join, (header, body)).add_done_callback(joined)


def reply_callback(call: Call, header: Callable[[int], bytes]) -> Done[Response]:
    """Returns a callback that completes `call` with the member's result. `header` encodes the
    response header for a revision."""

    def done(result: Response | None, error: EtcdError | None) -> None:
        if result is not None and len(result.body) < LARGE_RESPONSE_BYTES:
            call.reply(header(result.revision) + result.body)
        elif result is not None:
            _reply_joined(call, header(result.revision), result.body)
        elif error is not None:
            call.fail(error)

    return done


def report_denial(writer: StreamWriter, error: EtcdError, fields: dict[str, Any]) -> None:
    """Records a denial that does not close the stream, if the audit log is enabled."""
    report = getattr(writer, "report_denial", None)
    if report is not None:
        report(error, fields)


def handler_error(method: Method, error: BaseException) -> EtcdError:
    """Returns the error to send to the client when a handler raises. Logs an unexpected one."""
    if isinstance(error, EtcdError):
        return error
    _LOG.error("%s failed", method.path, exc_info=error)
    return internal_error(method, error)


def internal_error(method: Method, error: BaseException) -> EtcdError:
    """Returns the error to send to the client when a handler raises anything other than an
    EtcdError."""
    return EtcdError(
        Code.INTERNAL,
        f"internal error in {method.path}: {type(error).__name__}",
        outcome_known=False,
    )
