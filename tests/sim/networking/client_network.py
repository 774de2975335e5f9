"""The simulated network between clients and members' gRPC method tables.

A request is delayed, handled on the member's loop, and its response is delayed again. A client
observes one of four outcomes: a response, a server error, an unreachable member (the request had no
effect), or a lost connection or timeout (the request may still take effect).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.errors import EtcdError, detach, lookup
from kvstore.frontends.grpc.call import BidiMethod, Call, Session, StreamMethod, UnaryMethod
from tests.sim.checks.observer import ViolationError
from tests.sim.prng import Prng
from tests.sim.workloads.credentials import ROOT, Credentials
from tests.sim.world import World

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("CallResult", "ClientNetwork", "ServerStream", "Stream", "CallStatus")

_TAKE_MESSAGES = 16
_TAKE_BYTES = 64 * 1024


class CallStatus(Enum):
    """The outcome of a call, as seen by the client."""

    OK = "ok"
    ERROR = "error"
    UNREACHED = "unreached"
    LOST = "lost"


class CallResult(NamedTuple):
    """The result of a call, as seen by the client."""

    status: CallStatus
    body: bytes = b""
    error: EtcdError | None = None

    @property
    def has_no_effect(self) -> bool:
        """Whether the request is guaranteed to have no effect."""
        if self.status is CallStatus.UNREACHED:
            return True
        if self.error is None:
            return False
        # A client sees only the code and message, so look the error up in the catalog.
        definition = lookup(self.error.code, self.error.message)
        return definition is not None and definition.outcome_known

    @property
    def text(self) -> str:
        """The error message to record in the history."""
        return self.error.message if self.error is not None else self.status.value


Done = Callable[[CallResult], None]


class _SimCall(Call):
    __slots__ = ("_credentials", "_on_response")

    def __init__(
        self,
        payload: bytes,
        credentials: Credentials,
        on_response: Callable[[bytes, EtcdError | None], None],
    ) -> None:
        super().__init__(payload, credentials.metadata, "client", None)
        self._credentials = credentials
        self._on_response = on_response

    @property
    def certificate_user(self) -> str | None:
        return self._credentials.certificate_user

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        self._on_response(body, error)


class ClientNetwork:
    """The network between all clients and all members."""

    def __init__(self, world: World, delay_ns: tuple[int, int], loss_rate: int) -> None:
        self.world = world
        self.rng: Prng = world.prng.fork("client network")
        self.loss_rate = loss_rate
        """Lost requests or responses per 10,000. Set to 0 when faults stop."""
        self._delay_ns = delay_ns

    def delay_ns(self) -> int:
        """Returns a random delay for one message between a client and a member."""
        return self.rng.between(*self._delay_ns)

    def lost(self) -> bool:
        """Randomly decides whether the next message is lost."""
        if self.loss_rate and self.rng.below(10_000) < self.loss_rate:
            self.world.fire("client message lost")
            return True
        return False

    def call(
        self,
        process: Process,
        path: str,
        payload: bytes,
        timeout_ns: int,
        done: Done,
        credentials: Credentials = ROOT,
    ) -> None:
        """Calls a unary method and passes the result to `done` exactly once."""
        _UnaryCall(self, process, path, payload, done, credentials).begin(timeout_ns)

    def crashed(self, process: Process, path: str, error: BaseException) -> None:
        """Reports an unexpected exception from a handler as a violation."""
        self.world.violate(ViolationError("K3", f"{process.name}: {path} raised {error!r}"))


class _UnaryCall:
    """A unary call in flight."""

    def __init__(
        self,
        network: ClientNetwork,
        process: Process,
        path: str,
        payload: bytes,
        done: Done,
        credentials: Credentials,
    ) -> None:
        self._network = network
        self._process = process
        self._path = path
        self._payload = payload
        self._done: Done | None = done
        self._credentials = credentials
        self._ticket = 0
        self._task: asyncio.Task[None] | None = None

    def begin(self, timeout_ns: int) -> None:
        """Sends the request."""
        network = self._network
        network.world.after(timeout_ns, self._time_out)
        if not network.lost():
            network.world.after(network.delay_ns(), self._arrive)

    def _time_out(self) -> None:
        """Cancels a registry call, as the real transports do, because a pending one keeps its
        instance alive. Other calls continue, like those of a client that has vanished."""
        task = self._task
        if task and not task.done() and self._process.alive and ".Registry/" in self._path:
            self._process.loop.call_soon(task.cancel)
        self._end(CallResult(CallStatus.LOST))

    def _end(self, result: CallResult) -> None:
        done, self._done = self._done, None
        self._process.connections.pop(self._ticket, None)
        if done is not None:
            done(result)

    def _arrive(self) -> None:
        process, network = self._process, self._network
        if self._done is None:
            return
        if not process.accepts:
            network.world.after(network.delay_ns(), self._end, CallResult(CallStatus.UNREACHED))
            return
        self._ticket = process.admit(self._connection_lost)
        process.loop.call_soon(self._run)

    def _connection_lost(self) -> None:
        """Fails the call because the member died."""
        network = self._network
        network.world.after(network.delay_ns(), self._end, CallResult(CallStatus.LOST))

    def _run(self) -> None:
        process = self._process
        table = process.table
        method = table.get(self._path) if table is not None else None
        if method is None:
            self._connection_lost()  # The member is shutting down.
            return
        assert isinstance(method, UnaryMethod), self._path
        call = _SimCall(self._payload, self._credentials, self._on_response)
        try:
            result = method.handler(call)
        except EtcdError as error:
            call.fail(error)
            return
        except Exception as error:
            self._network.crashed(process, self._path, error)
            return
        if isinstance(result, bytes):
            call.reply(result)
        elif result is not None:
            self._task = process.loop.create_task(self._await(call, result))

    async def _await(self, call: Call, result: Coroutine[Any, Any, bytes]) -> None:
        try:
            call.reply(await result)
        except EtcdError as error:
            call.fail(error)
        except Exception as error:
            if not self._process.loop.dead:  # Ignore errors during teardown.
                self._network.crashed(self._process, self._path, error)

    def _on_response(self, body: bytes, error: EtcdError | None) -> None:
        network = self._network
        if not self._process.alive:
            return
        self._process.connections.pop(self._ticket, None)
        if network.lost():
            return  # The client will time out.
        if error is None:
            result = CallResult(CallStatus.OK, body)
        else:
            result = CallResult(CallStatus.ERROR, b"", EtcdError(error.code, error.message))
        network.world.after(network.delay_ns(), self._end, result)


class Stream:
    """A bidirectional client stream that delivers messages in order.

    `received(bytes)` and `ended(error or None)` are called on the client side. While the client is
    not reading (`stalled`), messages stay queued on the member.
    """

    def __init__(
        self,
        network: ClientNetwork,
        process: Process,
        path: str,
        received: Callable[[bytes], None],
        ended: Callable[[EtcdError | None], None],
        credentials: Credentials = ROOT,
    ) -> None:
        self.process = process
        self.metadata = credentials.metadata
        self.certificate_user = credentials.certificate_user
        self.peer = "client"
        self.is_counted = False
        self.stalled = False
        self._network = network
        self._path = path
        self._received = received
        self._ended = ended
        self._session: Session | None = None
        self._closed = False
        self._client_closed = False
        self._pumping = False
        self._arrival_ns = 0
        self._departure_ns = 0
        self._ticket = 0
        self._finish: tuple[EtcdError | None] | None = None
        self._to_member(self._open)

    # client side

    def send(self, payload: bytes) -> None:
        """Sends a message to the member."""
        self._to_member(self._request, payload)

    def resume_reading(self) -> None:
        """Resumes reading after a stall."""
        self.stalled = False
        self._to_member(self.wake)

    def close(self) -> None:
        """Closes the stream from the client side."""
        self._client_closed = True
        self._to_member(self._leave)

    def _to_member(self, event: Callable[..., None], *args: Any) -> None:
        world = self._network.world
        self._departure_ns = max(self._departure_ns + 1, world.now_ns + self._network.delay_ns())
        world.at(self._departure_ns, self._at_member, event, args)

    def _at_member(self, event: Callable[..., None], args: tuple[Any, ...]) -> None:
        if self._closed:
            return
        if event == self._open:
            if not self.process.accepts:
                self._closed = True
                self._to_client(self._deliver_end, None)
                return
            self._ticket = self.process.admit(self._connection_lost)
        self.process.loop.call_soon(event, *args)

    def _to_client(self, event: Callable[..., None], *args: Any) -> None:
        world = self._network.world
        self._arrival_ns = max(self._arrival_ns + 1, world.now_ns + self._network.delay_ns())
        world.at(self._arrival_ns, event, *args)

    def _deliver(self, message: bytes) -> None:
        if not self._client_closed:
            self._received(message)

    def _deliver_end(self, error: EtcdError | None) -> None:
        if not self._client_closed:
            self._client_closed = True
            self._ended(error)

    # member side, run on the member's loop

    def _open(self) -> None:
        table = self.process.table
        method = table.get(self._path) if table is not None else None
        if method is None:
            self.finish(None)
            return
        assert isinstance(method, BidiMethod), self._path
        try:
            self._session = method.handler(self)
        except EtcdError as error:
            self.finish(error)
        except Exception as error:
            self._network.crashed(self.process, self._path, error)

    def _request(self, payload: bytes) -> None:
        if self._session is None or self._closed:
            return
        try:
            self._session.received(payload)
        except EtcdError as error:
            self.finish(error)
        except Exception as error:
            self._network.crashed(self.process, self._path, error)

    def _leave(self) -> None:
        if not self._closed:
            self._closed = True
            self._close_session()

    def wake(self) -> None:
        """Schedules delivery of the session's queued messages."""
        if not self._pumping and not self._closed and self._session is not None:
            self._pumping = True
            self.process.loop.call_soon(self._pump)

    def redirect(self) -> None:
        """Does nothing, because the stream has no connection."""

    def offer(self, message: bytes) -> bool:
        """Sends a message immediately unless the client is stalled. Returns whether it was sent."""
        if not self.stalled:
            self._to_client(self._deliver, message)
        return not self.stalled

    def _pump(self) -> None:
        self._pumping = False
        session = self._session
        if self._closed or self.stalled or session is None:
            return
        taken = session.take(_TAKE_MESSAGES, _TAKE_BYTES)
        for message in taken:
            self._to_client(self._deliver, message)
        if taken:
            self.wake()
        elif self._finish is not None:
            self._end_with(self._finish[0])

    def finish(self, error: EtcdError | None) -> None:
        """Closes the stream from the member side after sending all queued messages."""
        if error is not None:
            error = EtcdError(error.code, error.message)
        if self._session is None:
            self._end_with(error)
        else:
            self._finish = (error,)
            self.wake()

    def _end_with(self, error: EtcdError | None) -> None:
        if not self._closed:
            self._closed = True
            self._close_session()
            self._to_client(self._deliver_end, error)

    def _close_session(self) -> None:
        self.process.connections.pop(self._ticket, None)
        session, self._session = self._session, None
        if session is not None:
            session.closed()

    def _connection_lost(self) -> None:
        """Closes the stream because the member died."""
        if not self._closed:
            self._closed = True
            self._session = None
            self._to_client(self._deliver_end, None)


class ServerStream(Stream):
    """A server-streaming call."""

    def __init__(
        self,
        network: ClientNetwork,
        process: Process,
        path: str,
        payload: bytes,
        received: Callable[[bytes], None],
        ended: Callable[[EtcdError | None], None],
        credentials: Credentials = ROOT,
    ) -> None:
        self._payload = payload
        self._credentials = credentials
        self._task: asyncio.Task[None] | None = None
        self._woken: asyncio.Event | None = None
        super().__init__(network, process, path, received, ended, credentials)

    def _open(self) -> None:
        table = self.process.table
        method = table.get(self._path) if table is not None else None
        if method is None:
            self.finish(None)
            return
        assert isinstance(method, StreamMethod), self._path
        self._woken = asyncio.Event()
        self._task = self.process.loop.create_task(self._run(method))

    async def _run(self, method: StreamMethod) -> None:
        assert self._woken is not None
        call = _SimCall(self._payload, self._credentials, lambda body, error: None)
        try:
            async with aclosing(method.handler(call)) as messages:  # type: ignore[type-var]
                async for message in messages:
                    while self.stalled:
                        self._woken.clear()
                        await self._woken.wait()
                    self._to_client(self._deliver, message)
        except EtcdError as error:
            detach(error)
            self.finish(error)
        except Exception as error:
            # Live processes' loops are also torn down at the end of a seed.
            if not self._closed and not self.process.loop.dead:
                self._network.crashed(self.process, self._path, error)
        else:
            self.finish(None)

    def wake(self) -> None:
        if self._woken is not None:
            self._woken.set()

    def _close_session(self) -> None:
        super()._close_session()
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
