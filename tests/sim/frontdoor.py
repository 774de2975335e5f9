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

from kvstore.doors.grpc.call import BidiMethod, Call, Session, StreamMethod, UnaryMethod
from kvstore.errors import EtcdError, detach, lookup
from tests.sim.badges import ROOT, Badge
from tests.sim.observer import Violated
from tests.sim.prng import Prng
from tests.sim.world import World

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("Answer", "FrontDoor", "ServerStream", "Stream", "Told")

_TAKE_MESSAGES = 16
_TAKE_BYTES = 64 * 1024


class Told(Enum):
    """The outcome of a call, as seen by the client."""

    OK = "ok"
    ERROR = "error"
    UNREACHED = "unreached"
    LOST = "lost"


class Answer(NamedTuple):
    """The result of a call, as seen by the client."""

    told: Told
    body: bytes = b""
    error: EtcdError | None = None

    @property
    def effectless(self) -> bool:
        """Whether the request is guaranteed to have no effect."""
        if self.told is Told.UNREACHED:
            return True
        if self.error is None:
            return False
        # A client sees only the code and message, so look the error up in the catalog.
        known = lookup(self.error.code, self.error.message)
        return known is not None and known.outcome_known

    @property
    def text(self) -> str:
        """The error message to record in the history."""
        return self.error.message if self.error is not None else self.told.value


Done = Callable[[Answer], None]


class _SimCall(Call):
    __slots__ = ("_answered", "_badge")

    def __init__(
        self, payload: bytes, badge: Badge, answered: Callable[[bytes, EtcdError | None], None]
    ) -> None:
        super().__init__(payload, badge.metadata, "client", None)
        self._badge = badge
        self._answered = answered

    @property
    def certificate_user(self) -> str | None:
        return self._badge.certificate_user

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        self._answered(body, error)


class FrontDoor:
    """The network between all clients and all members."""

    def __init__(self, world: World, delay_ns: tuple[int, int], loss_rate: int) -> None:
        self.world = world
        self.chance: Prng = world.prng.fork("client network")
        self.loss_rate = loss_rate
        """Lost requests or responses per 10,000. Set to 0 when faults stop."""
        self._delay_ns = delay_ns

    def delay_ns(self) -> int:
        """Returns a random delay for one message between a client and a member."""
        return self.chance.between(*self._delay_ns)

    def lost(self) -> bool:
        """Randomly decides whether the next message is lost."""
        if self.loss_rate and self.chance.below(10_000) < self.loss_rate:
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
        badge: Badge = ROOT,
    ) -> None:
        """Calls a unary method and passes the result to `done` exactly once."""
        _Exchange(self, process, path, payload, done, badge).begin(timeout_ns)

    def crashed(self, process: Process, path: str, error: BaseException) -> None:
        """Reports an unexpected exception from a handler as a violation."""
        self.world.violate(Violated("K3", f"{process.name}: {path} raised {error!r}"))


class _Exchange:
    """A unary call in flight."""

    def __init__(
        self,
        door: FrontDoor,
        process: Process,
        path: str,
        payload: bytes,
        done: Done,
        badge: Badge,
    ) -> None:
        self._door = door
        self._process = process
        self._path = path
        self._payload = payload
        self._done: Done | None = done
        self._badge = badge
        self._ticket = 0

    def begin(self, timeout_ns: int) -> None:
        """Sends the request."""
        door = self._door
        door.world.after(timeout_ns, self._end, Answer(Told.LOST))
        if not door.lost():
            door.world.after(door.delay_ns(), self._arrive)

    def _end(self, answer: Answer) -> None:
        done, self._done = self._done, None
        self._process.guests.pop(self._ticket, None)
        if done is not None:
            done(answer)

    def _arrive(self) -> None:
        process, door = self._process, self._door
        if self._done is None:
            return
        if not process.accepts:
            door.world.after(door.delay_ns(), self._end, Answer(Told.UNREACHED))
            return
        self._ticket = process.admit(self._cut_off)
        process.loop.call_soon(self._run)

    def _cut_off(self) -> None:
        """Fails the call because the member died."""
        door = self._door
        door.world.after(door.delay_ns(), self._end, Answer(Told.LOST))

    def _run(self) -> None:
        process = self._process
        table = process.table
        method = table.get(self._path) if table is not None else None
        if method is None:
            self._cut_off()  # The member is shutting down.
            return
        assert isinstance(method, UnaryMethod), self._path
        call = _SimCall(self._payload, self._badge, self._answered)
        try:
            answer = method.handler(call)
        except EtcdError as error:
            call.fail(error)
            return
        except Exception as error:
            self._door.crashed(process, self._path, error)
            return
        if isinstance(answer, bytes):
            call.reply(answer)
        elif answer is not None:
            process.loop.create_task(self._await(call, answer))

    async def _await(self, call: Call, answer: Coroutine[Any, Any, bytes]) -> None:
        try:
            call.reply(await answer)
        except EtcdError as error:
            call.fail(error)
        except Exception as error:
            if not self._process.loop.dead:  # Ignore errors during teardown.
                self._door.crashed(self._process, self._path, error)

    def _answered(self, body: bytes, error: EtcdError | None) -> None:
        door = self._door
        if not self._process.alive:
            return
        self._process.guests.pop(self._ticket, None)
        if door.lost():
            return  # The client will time out.
        if error is None:
            answer = Answer(Told.OK, body)
        else:
            answer = Answer(Told.ERROR, b"", EtcdError(error.code, error.message))
        door.world.after(door.delay_ns(), self._end, answer)


class Stream:
    """A bidirectional client stream that delivers messages in order.

    `received(bytes)` and `ended(error or None)` are called on the client side. While the client is
    not reading (`stalled`), messages stay queued on the member.
    """

    def __init__(
        self,
        door: FrontDoor,
        process: Process,
        path: str,
        received: Callable[[bytes], None],
        ended: Callable[[EtcdError | None], None],
        badge: Badge = ROOT,
    ) -> None:
        self.process = process
        self.metadata = badge.metadata
        self.certificate_user = badge.certificate_user
        self.peer = "client"
        self.stalled = False
        self._door = door
        self._path = path
        self._received = received
        self._ended = ended
        self._session: Session | None = None
        self._over = False
        self._told = False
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

    def read_on(self) -> None:
        """Resumes reading after a stall."""
        self.stalled = False
        self._to_member(self.wake)

    def close(self) -> None:
        """Closes the stream from the client side."""
        self._told = True
        self._to_member(self._leave)

    def _to_member(self, event: Callable[..., None], *args: Any) -> None:
        world = self._door.world
        self._departure_ns = max(self._departure_ns + 1, world.now_ns + self._door.delay_ns())
        world.at(self._departure_ns, self._at_member, event, args)

    def _at_member(self, event: Callable[..., None], args: tuple[Any, ...]) -> None:
        if self._over:
            return
        if event == self._open:
            if not self.process.accepts:
                self._over = True
                self._to_client(self._tell_end, None)
                return
            self._ticket = self.process.admit(self._cut_off)
        self.process.loop.call_soon(event, *args)

    def _to_client(self, event: Callable[..., None], *args: Any) -> None:
        world = self._door.world
        self._arrival_ns = max(self._arrival_ns + 1, world.now_ns + self._door.delay_ns())
        world.at(self._arrival_ns, event, *args)

    def _tell(self, message: bytes) -> None:
        if not self._told:
            self._received(message)

    def _tell_end(self, error: EtcdError | None) -> None:
        if not self._told:
            self._told = True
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
            self._door.crashed(self.process, self._path, error)

    def _request(self, payload: bytes) -> None:
        if self._session is None or self._over:
            return
        try:
            self._session.received(payload)
        except EtcdError as error:
            self.finish(error)
        except Exception as error:
            self._door.crashed(self.process, self._path, error)

    def _leave(self) -> None:
        if not self._over:
            self._over = True
            self._close_session()

    def wake(self) -> None:
        """Schedules delivery of the session's queued messages."""
        if not self._pumping and not self._over and self._session is not None:
            self._pumping = True
            self.process.loop.call_soon(self._pump)

    def offer(self, message: bytes) -> bool:
        """Sends a message immediately unless the client is stalled. Returns whether it was sent."""
        if not self.stalled:
            self._to_client(self._tell, message)
        return not self.stalled

    def _pump(self) -> None:
        self._pumping = False
        session = self._session
        if self._over or self.stalled or session is None:
            return
        taken = session.take(_TAKE_MESSAGES, _TAKE_BYTES)
        for message in taken:
            self._to_client(self._tell, message)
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
        if not self._over:
            self._over = True
            self._close_session()
            self._to_client(self._tell_end, error)

    def _close_session(self) -> None:
        self.process.guests.pop(self._ticket, None)
        session, self._session = self._session, None
        if session is not None:
            session.closed()

    def _cut_off(self) -> None:
        """Closes the stream because the member died."""
        if not self._over:
            self._over = True
            self._session = None
            self._to_client(self._tell_end, None)


class ServerStream(Stream):
    """A server-streaming call."""

    def __init__(
        self,
        door: FrontDoor,
        process: Process,
        path: str,
        payload: bytes,
        received: Callable[[bytes], None],
        ended: Callable[[EtcdError | None], None],
        badge: Badge = ROOT,
    ) -> None:
        self._payload = payload
        self._badge = badge
        self._task: asyncio.Task[None] | None = None
        self._woken: asyncio.Event | None = None
        super().__init__(door, process, path, received, ended, badge)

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
        call = _SimCall(self._payload, self._badge, lambda body, error: None)
        try:
            async with aclosing(method.handler(call)) as messages:  # type: ignore[type-var]
                async for message in messages:
                    while self.stalled:
                        self._woken.clear()
                        await self._woken.wait()
                    self._to_client(self._tell, message)
        except EtcdError as error:
            detach(error)
            self.finish(error)
        except Exception as error:
            # Live processes' loops are also torn down at the end of a seed.
            if not self._over and not self.process.loop.dead:
                self._door.crashed(self.process, self._path, error)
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
