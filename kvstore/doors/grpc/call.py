"""What a call is, and the table of API methods, which is between services and transports.

A method is a function of bytes. Services fill a `MethodTable`, and transports serve it: the HTTP/2
server, and gateways by `gateway_calls`. Neither knows the other. There are three kinds of methods:

*Unary*: `handler(call)` answers with bytes at once. Or it returns a coroutine, which runs as a task
that is cancelled when the client leaves. Or it returns None, and later calls `call.reply(bytes)` or
`call.fail(error)`. That costs neither a task nor a future, so frequent methods do it.

*Server stream*: `handler(call)` is an asynchronous iterator of encoded messages. The transport
takes them as fast as the client reads.

*Bidirectional stream*: `handler(outlet)` opens a `Session`. The transport pushes
requests into it. When `outlet.wake()` says that there is something, it takes encoded
messages out, as many as the client's window has room for. So messages are written
together, and a slow client holds up only itself.

Everything here runs on the event loop. A method fails by raising or passing an `EtcdError`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Container, Coroutine, Iterator, Mapping
from typing import Any, ClassVar, Final, Protocol

from mypy_extensions import mypyc_attr

from kvstore.base.metrics import Durations
from kvstore.errors import Code, EtcdError, detach
from kvstore.store.node.answers import Response
from kvstore.store.node.callbacks import Done
from kvstore.store.node.users import Asker

__all__ = (
    "BidiMethod",
    "Call",
    "Method",
    "MethodTable",
    "Outlet",
    "Session",
    "SessionHandler",
    "StreamHandler",
    "StreamMethod",
    "UnaryAnswer",
    "UnaryHandler",
    "UnaryMethod",
    "crashed",
    "detach",
    "replying",
)

UnaryAnswer = bytes | Coroutine[Any, Any, bytes] | None
UnaryHandler = Callable[["Call"], UnaryAnswer]
StreamHandler = Callable[["Call"], AsyncIterator[bytes]]
SessionHandler = Callable[["Outlet"], "Session"]

_CODES: Final = len(Code)
_DURATION_BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""These bounds are those of Go's library."""


@mypyc_attr(allow_interpreted_subclasses=True)  # tests have calls of their own
class Call(ABC):
    """A unary or server-streaming call. Each transport has a subclass that supplies `_send`."""

    __slots__ = (
        "_metadata",
        "asker",
        "cancelled",
        "deadline",
        "finished",
        "payload",
        "peer",
    )
    via_gateway: ClassVar[bool] = False
    """Whether the call came by another protocol. A certificate that its client has shown
    then names no user."""

    def __init__(
        self,
        payload: bytes,
        metadata: Mapping[str, str | bytes] | tuple[tuple[str, str | bytes], ...],
        peer: str,
        deadline: float | None,
    ) -> None:
        self.payload = payload
        self._metadata = metadata
        self.asker: Asker | None = None
        """The user, once the guard has found out who it is. None if nobody is known."""
        self.peer = peer
        self.deadline = deadline
        """How many seconds the client gave, counted from the call's arrival.
        None means no limit."""
        self.cancelled = False
        """The client has left, or its deadline has passed. An answer would reach nobody."""
        self.finished = False
        """The call was answered or cancelled. Later answers are ignored."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request's metadata. Of a repeated key it has the last value."""
        metadata = self._metadata
        if type(metadata) is tuple:
            metadata = self._metadata = dict(metadata)
        return metadata  # type: ignore[return-value]

    @property
    def certificate_user(self) -> str | None:
        """The user in the client's certificate, which may be empty. None if certificates
        name no users here."""
        return None

    @property
    def congested(self) -> bool:
        """Whether the client reads its answers so slowly that reads with large
        answers must be refused."""
        return False

    @property
    def waits(self) -> bool:
        """Whether an answer would reach the client."""
        return not (self.finished or self.congested)

    def reply(self, body: bytes) -> None:
        """Ends a unary call with its response."""
        if not self.finished:
            self.finished = True
            self._send(body, None)

    def fail(self, error: EtcdError) -> None:
        """Ends a unary call with an error status."""
        detach(error)
        if not self.finished:
            self.finished = True
            self._send(b"", error)

    def cancel(self) -> None:
        """The transport calls this when the client has left."""
        if not self.finished:
            self.cancelled = self.finished = True

    @abstractmethod
    def _send(self, body: bytes, error: EtcdError | None) -> None:
        """Hands the one answer to the transport: a body or an error."""


class Outlet(Protocol):
    """The transport's side of a bidirectional stream, as its session sees it."""

    @property
    def via_gateway(self) -> bool:
        """The same as for a `Call`."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request's metadata. Of a repeated key it has the last value."""

    @property
    def peer(self) -> str:
        """The client's address as gRPC writes it, or that of a proxy in between."""

    @property
    def certificate_user(self) -> str | None:
        """The same as for a `Call`."""

    def wake(self) -> None:
        """Says that `Session.take` has something, or that `Session.accepting` has changed. It
        is cheap to repeat."""

    def offer(self, message: bytes) -> bool:
        """Sends a message at once if the client has room for it, which spares `wake` and `take`.
        Returns whether it did. The session must have no earlier message waiting."""

    def finish(self, error: EtcdError | None) -> None:
        """Ends the stream once everything that `take` still returns was sent. None
        stands for status OK."""


class Session(Protocol):
    """A service's side of a bidirectional stream. The transport only calls it on the loop."""

    @property
    def accepting(self) -> bool:
        """While this is False, the transport reads no requests until it has taken output again."""

    def received(self, payload: bytes) -> None:
        """Takes one request message. If it raises EtcdError, the stream ends with that."""

    def half_closed(self) -> None:
        """The client will send no more, but still reads."""

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        """Returns the encoded messages to send next, in order. The list is empty if
        there are none now.

        If there is any message, at least one is returned, whatever its size.
        """

    def closed(self) -> None:
        """The stream is over, whoever ended it, so everything must be released. This is
        called exactly once."""


class Method:
    """One method of the table, with its counts. These are plain integers, because every
    call changes them."""

    __slots__ = (
        "durations",
        "handled",
        "name",
        "path",
        "received",
        "sent",
        "service",
        "started",
    )
    kind = ""

    def __init__(self, path: str) -> None:
        self.path = path
        self.service, self.name = path[1:].split("/")
        self.started = 0
        self.received = 0
        self.sent = 0
        self.handled = [0] * _CODES
        """How many calls were completed, by status code."""
        self.durations: Durations | None = None
        """How long the calls took, if that is measured."""


class UnaryMethod(Method):
    """One request, one response."""

    __slots__ = ("handler",)
    kind = "unary"

    def __init__(self, path: str, handler: UnaryHandler) -> None:
        super().__init__(path)
        self.handler = handler


class StreamMethod(Method):
    """One request, many responses."""

    __slots__ = ("handler",)
    kind = "server_stream"

    def __init__(self, path: str, handler: StreamHandler) -> None:
        super().__init__(path)
        self.handler = handler


class BidiMethod(Method):
    """Many requests, many responses, each at its own pace."""

    __slots__ = ("handler",)
    kind = "bidi_stream"

    def __init__(self, path: str, handler: SessionHandler) -> None:
        super().__init__(path)
        self.handler = handler


def _anybody(_source: object) -> None:
    """Accepts every caller."""


class MethodTable:
    """The methods that a server serves, by path."""

    def __init__(self, allowed: Container[str] | None = None) -> None:
        """`allowed`: the paths for which there is a rule. None means that there are no rules."""
        self._allowed = allowed
        self._methods: dict[str, Method] = {}
        self.received_bytes = 0
        """The sum of all request messages, of all methods."""
        self.sent_bytes = 0
        """The sum of all response messages, of all methods."""
        self.writers: list[Callable[[], None]] = []
        """Some servers let answers gather until the loop's turn ends. They add a function
        here that sends them."""
        self.know: Callable[[Any], None] = _anybody
        """Raises if the source of a call must be known and is not. It is asked before much of
        a request is read."""

    def measure(self) -> None:
        """From now on, measures how long calls take."""
        for method in self:
            method.durations = Durations(_DURATION_BOUNDS_S)

    def write_answers(self) -> None:
        """Sends the answers that were given in this turn of the loop, because the turn
        goes on for a while."""
        for write in self.writers:
            write()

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
            raise ValueError(f"{method.path} is in the table already")
        if self._allowed is not None and method.path not in self._allowed:
            raise ValueError(
                f"no rule says who may call {method.path}: see kvstore/doors/grpc/rules.py"
            )
        self._methods[method.path] = method

    def get(self, path: str) -> Method | None:
        """The method that is served under this path. None if there is none."""
        return self._methods.get(path)

    def __iter__(self) -> Iterator[Method]:
        return iter(self._methods.values())

    def __len__(self) -> int:
        return len(self._methods)


def replying(call: Call, header: Callable[[int], bytes]) -> Done[Response]:
    """Returns the callback that answers a call with what the node says. `header` makes the encoded
    header for a revision."""

    def done(answer: Response | None, error: EtcdError | None) -> None:
        if answer is not None:
            call.reply(header(answer.revision) + answer.body)
        elif error is not None:
            call.fail(error)

    return done


def crashed(method: Method, error: BaseException) -> EtcdError:
    """The client's error if a handler raised something that is not an EtcdError."""
    return EtcdError(
        Code.INTERNAL,
        f"internal error in {method.path}: {type(error).__name__}",
        outcome_known=False,
    )
