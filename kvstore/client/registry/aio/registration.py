"""Registrations for asyncio: one task per client sends the heartbeats of all of them."""

# ruff: noqa: ASYNC109 - a timeout argument is the shape that both clients share

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.entered import Begun
from kvstore.client.aio.platform import Lock, Signal, Task, current_task, together
from kvstore.client.errors import ClientClosedError, InvalidRequestError, KvError
from kvstore.client.registry import operations
from kvstore.client.registry.answers import DeregisterResult, RegisterResult
from kvstore.client.registry.limits import (
    LEAVE_TIMEOUT_S,
    LINGER_S,
    REGISTER_TIMEOUT_S,
    REGISTRATIONS_TOGETHER,
)
from kvstore.client.registry.registration import (
    RegistrationBase,
    RegistrationState,
    Schedule,
    Work,
)
from kvstore.client.registry.sigterm import Sigterm
from kvstore.client.registry.values import Instance, Status
from kvstore.errors import Code

__all__ = ("AsyncHeart", "AsyncRegistration")

logger = logging.getLogger("kvstore.client")


class AsyncRegistration(Begun, RegistrationBase):
    """An instance that is kept registered until `deregister`, `close`, or the client's `close`.

    As a context manager it is deregistered at the end.

    With asyncio, the registration begins when it is awaited or entered.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        heart: AsyncHeart,
        wanted: Instance,
        drain_s: float,
        *,
        required: bool,
        handle_sigterm: bool,
        timeout: float | None,
    ) -> None:
        super().__init__(wanted, drain_s, connection.random)
        self._connection = connection
        self._heart = heart
        self._required = required
        self._handle_sigterm = handle_sigterm
        self._timeout_s = timeout
        # Held over each call about this instance, so that none overtakes another.
        self._calls = Lock()
        self._begun = False

    async def set_status(
        self, status: Status, reason: str = "", *, timeout: float | None = None
    ) -> Instance:
        """Say how the instance is. When the cluster is away this raises, and the registry learns
        the status all the same as soon as the cluster is back."""
        if self._state is RegistrationState.ENDED:
            raise ClientClosedError(f"{self._wanted.name} was deregistered")
        self._reports(status)
        name = self._wanted
        async with self._calls:
            call = operations.set_status(
                name.service,
                name.id,
                namespace=name.namespace,
                reported=status,
                reason=reason,
                owner=self._owner,
                timeout=timeout,
            )
            try:
                answer = await self._connection.call(call)
            except KvError:
                self._heart.lose(self)
                raise
            self._told = answer.instance
        return self._told

    async def deregister(
        self, *, wait: float | None = None, reason: str = "", timeout: float | None = None
    ) -> DeregisterResult:
        """Remove the instance, first of all that a stopping program does; no more heartbeats.

        With `wait` this returns once all subscribers have acknowledged it, or after so many
        seconds; see `acknowledged` of the result. If it fails, the instance expires after TTL and
        grace. If another process has registered the same ID, its registration stays.
        """
        self.release()
        name = self._wanted
        async with nullcontext() if self._connection.deserted else self._calls:
            return await self._connection.call(
                operations.deregister(
                    name.service,
                    name.id,
                    namespace=name.namespace,
                    wait=wait,
                    owner=self._owner,
                    reason=reason,
                    timeout=timeout,
                )
            )

    def release(self) -> None:
        """Send no more heartbeats and leave the instance as it is: it expires."""
        if self._connection.deserted:
            return  # there are no heartbeats here
        self._end()
        self._heart.drop(self)

    async def close(self) -> None:
        """Deregister without waiting, and without raising: what fails is logged."""
        if self._state is RegistrationState.ENDED:
            return
        try:
            await self.deregister()
        except KvError as error:
            self._last_error = error
            logger.warning("%s could not be deregistered: %s", self._wanted.name, error)

    async def _come(self) -> None:
        if not self._begun:
            self._connection.check_usable()
            self._begun = True
            await self._heart.keep(
                self,
                required=self._required,
                handle_sigterm=self._handle_sigterm,
                timeout=self._timeout_s,
            )

    _go = close

    async def _register(self, timeout: float | None) -> None:
        """Register now; raises what the server says."""
        async with self._calls:
            if self._state is RegistrationState.ENDED:
                return
            sent, changes = self._connection.clock(), self._changes
            call = operations.register_instance(self._wanted, owner=self._owner, timeout=timeout)
            result: RegisterResult = await self._connection.call(call)
            self._registered(result, sent, changes)

    async def _leave(self) -> None:
        """Deregister; return soon after everyone knows it, or when the drain time is over."""
        clock = self._connection.clock
        over = clock() + self._drain_s
        try:
            done = await self.deregister(
                wait=self._drain_s, reason="SIGTERM", timeout=self._drain_s + LEAVE_TIMEOUT_S
            )
        except KvError as error:
            self._last_error = error
            logger.warning("%s could not be deregistered: %s", self._wanted.name, error)
            known = False
        else:
            known = done.acknowledged is not None and done.acknowledged.everyone
        left = over - clock()
        await self._connection.pause(max(min(left, LINGER_S) if known else left, 0.0))


class AsyncHeart:
    """The heartbeats of a client; its task runs while there is an instance to keep.

    Other tasks register the instances again that were lost: no heartbeat waits for that.
    """

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._schedule: Schedule[AsyncRegistration] = Schedule()
        self._changed = Signal()
        self._task: Task | None = None
        self._lost: deque[AsyncRegistration] = deque()
        """To be registered again."""
        self._registering: set[Task] = set()
        """The tasks that do so."""
        self._closed = False
        self._sigterm = Sigterm()
        self._leavers: set[AsyncRegistration] = set()
        connection.closing.subscribe(self.close)

    async def keep(
        self,
        registration: AsyncRegistration,
        *,
        required: bool,
        handle_sigterm: bool,
        timeout: float | None,
    ) -> None:
        """Register, then keep alive. Raises what the registration failed with, unless it is not
        `required` now and may succeed later."""
        if handle_sigterm:
            self._sigterm.install(self._connection.starter(self._all_leave, "kvstore-leave"))
            self._leavers.add(registration)
        try:
            await registration._register(timeout)
        except KvError as error:
            if required or isinstance(error, (InvalidRequestError, ClientClosedError)):
                registration._end()
                self._forget_leaver(registration)
                raise
            registration._failed(error, self._connection.clock())
        with self._changed:
            if self._task is None and not self._closed:
                self._task = self._connection.spawn(self._run, "kvstore-heartbeat")
            self._schedule.add(registration)
            self._changed.fire()

    def lose(self, registration: AsyncRegistration) -> None:
        """Register it again now, in the background."""
        with self._changed:
            registration._lose(self._connection.clock())
            self._changed.fire()

    def drop(self, registration: AsyncRegistration) -> None:
        """Keep it no longer."""
        with self._changed:
            self._schedule.drop(registration)
            self._changed.fire()
        self._forget_leaver(registration)

    def close(self) -> None:
        """No more heartbeats; the instances expire, unless they were deregistered before."""
        with self._changed:
            self._closed = True
            kept = list(self._schedule)
            self._changed.fire()
        for registration in kept:
            registration._end()
        self._leavers.clear()
        self._sigterm.remove()

    def _forget_leaver(self, registration: AsyncRegistration) -> None:
        self._leavers.discard(registration)
        if not self._leavers:
            self._sigterm.remove()

    async def _run(self) -> None:
        while True:
            with self._changed:
                work = await self._next()
                if work is None:
                    self._task = None
                    return
                self._lost.extend(work.registrations)
                free = REGISTRATIONS_TOGETHER - len(self._registering)
                self._begin_registering(min(len(work.registrations), free))
            if work.heartbeats:
                await self._beat(work.heartbeats, work.timeout_s)

    async def _next(self) -> Work[AsyncRegistration] | None:
        """Wait for work; None = there is nothing to keep."""
        while not self._closed and len(self._schedule):
            now = self._connection.clock()
            work = self._schedule.due(now)
            if work.heartbeats or work.registrations:
                return work
            wake = self._schedule.next_wake()
            await self._changed.wait(None if wake is None else max(wake - now, 0.0))
        return None

    def _begin_registering(self, tasks: int) -> None:
        for _ in range(tasks):
            try:
                task = self._connection.spawn(self._register_lost, "kvstore-register")
            except KvError as error:
                while self._lost and not self._registering:
                    registration = self._lost.popleft()
                    registration._failed(error, self._connection.clock())
                    self._schedule.tried(registration)
                return
            self._registering.add(task)

    async def _register_lost(self) -> None:
        """Registers one after the other, until none is left."""
        while True:
            with self._changed:
                if self._closed or not self._lost:
                    self._registering.discard(current_task())
                    return
                registration = self._lost.popleft()
            with self._told(registration):
                await registration._register(REGISTER_TIMEOUT_S)
            with self._changed:
                if self._schedule.tried(registration):
                    self._changed.fire()

    async def _beat(self, registrations: Sequence[AsyncRegistration], timeout_s: float) -> None:
        sent = self._connection.clock()
        with self._told(*registrations):
            leases = [each.instance.lease for each in registrations]
            answer = await self._connection.call(operations.heartbeat(leases, timeout=timeout_s))
            for registration, ttl_s in zip(registrations, answer.ttl_s, strict=True):
                registration._beat(ttl_s, sent)

    @contextmanager
    def _told(self, *registrations: AsyncRegistration) -> Iterator[None]:
        """These registrations learn what fails inside, and it goes no further."""
        try:
            yield
        except Exception as error:
            if not isinstance(error, KvError):
                logger.exception("a heartbeat failed")
                error = KvError(f"heartbeat: {error!r}", code=Code.INTERNAL)
            for registration in registrations:
                registration._failed(error, self._connection.clock())

    async def _all_leave(self) -> None:
        """Deregister everything at a SIGTERM, which then goes on."""
        leavers = list(self._leavers)
        # A registration may be under way, and end first.
        within_s = max((each._drain_s for each in leavers), default=0.0)
        within_s += REGISTER_TIMEOUT_S + LEAVE_TIMEOUT_S + LINGER_S
        await together([each._leave for each in leavers], within_s)
        self._sigterm.left()
