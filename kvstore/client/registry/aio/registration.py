"""The asyncio client's registrations. A single task sends all heartbeats of a client."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import nullcontext

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import AutoStarted
from kvstore.client.aio.platform import Lock, Signal, Task, current_task, look_up, run_concurrently
from kvstore.client.base import check_process
from kvstore.client.errors import ClientClosedError, InvalidRequestError, KvError
from kvstore.client.registry import operations
from kvstore.client.registry.limits import (
    CONCURRENT_REGISTRATIONS,
    DEREGISTER_TIMEOUT_S,
    LINGER_S,
    REGISTER_TIMEOUT_S,
)
from kvstore.client.registry.registration import (
    DueWork,
    RegistrationBase,
    RegistrationState,
    Schedule,
    recording_failure,
)
from kvstore.client.registry.results import DeregisterResult, RegisterResult
from kvstore.client.registry.sigterm import SigtermHandler
from kvstore.client.registry.values import Instance, Status
from kvstore.client.transport.endpoints import outgoing_address

__all__ = ("AsyncHeartbeater", "AsyncRegistration")


class AsyncRegistration(AutoStarted, RegistrationBase):
    """An instance that stays registered until it is deregistered or the client is closed.

    Used as a context manager, it is deregistered on exit.

    With asyncio, the instance is registered when this object is awaited or entered.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        heart: AsyncHeartbeater,
        wanted: Instance,
        drain_s: float,
        *,
        required: bool,
        handle_sigterm: bool,
        timeout: float | None,
        owner_token: str = "",
    ) -> None:
        super().__init__(wanted, drain_s, connection.random, owner_token)
        self._connection = connection
        self._heartbeater = heart
        self._required = required
        self._handle_sigterm = handle_sigterm
        self._timeout_s = timeout
        # Serializes the requests for this instance, so that they are applied in order.
        self._calls = Lock()
        self._started = False

    async def set_status(
        self, status: Status, reason: str = "", *, timeout: float | None = None
    ) -> Instance:
        """Reports the instance's status.

        If the request fails, the status is still reported in the background once the cluster is
        reachable.

        Args:
            status: The new status.
            reason: Human-readable explanation of the change.
            timeout: Timeout in seconds. Defaults to the client's timeout.

        Returns:
            The updated instance.

        Raises:
            ClientClosedError: The instance has been deregistered or released.
            PreconditionError: Another process has registered the same ID.
        """
        check_process(self._connection.pid)
        if self._state is RegistrationState.ENDED:
            raise ClientClosedError(f"{self._desired.name} was deregistered")
        self._set_reported_status(status)
        async with self._calls:
            call = operations.set_status(
                self._desired.service,
                self._desired.id,
                namespace=self._desired.namespace,
                reported=status,
                reason=reason,
                owner=self._owner,
                timeout=timeout,
            )
            try:
                result = await self._connection.call(call)
            except KvError:
                self._heartbeater.reregister(self)
                raise
            self._current = result.instance
        return self._current

    async def deregister(
        self, *, wait: float | None = None, reason: str = "", timeout: float | None = None
    ) -> DeregisterResult:
        """Stops the heartbeats and removes the instance. Call this first in a graceful shutdown.

        If the request fails, the instance expires after its TTL and grace period. If another
        process has registered the same ID, its registration is not removed.

        Args:
            wait: Maximum seconds to wait for all subscribers to acknowledge the removal, or None to
                not wait.
            reason: Human-readable explanation of the removal.
            timeout: Timeout in seconds. Defaults to the client's timeout, extended to cover `wait`.

        Returns:
            The result. If `wait` was set, its `acknowledged` field shows the outcome of the wait.
        """
        self.release()
        async with nullcontext() if self._connection.threads_gone else self._calls:
            return await self._connection.call(
                operations.deregister(
                    self._desired.service,
                    self._desired.id,
                    namespace=self._desired.namespace,
                    wait=wait,
                    owner=self._owner,
                    reason=reason,
                    timeout=timeout,
                )
            )

    def release(self) -> None:
        """Stops the heartbeats without deregistering, so that the instance expires."""
        if self._connection.threads_gone:
            return  # this process sends no heartbeats
        self._end()
        self._heartbeater.drop(self)

    async def close(self) -> None:
        """Deregisters without waiting for subscribers. Failures are logged, not raised."""
        if self._state is RegistrationState.ENDED:
            return
        try:
            await self.deregister()
        except KvError as error:
            self._deregistration_failed(error)

    async def _on_enter(self) -> None:
        if self._desired.address == "0.0.0.0":
            rotation = self._connection.rotation
            targets = dict.fromkeys(each.target for each in (rotation.current, *rotation.all))
            self._set_address(await look_up(outgoing_address, *targets))
        if not self._started:
            self._connection.check_usable()
            self._started = True
            await self._heartbeater.register(
                self,
                required=self._required,
                handle_sigterm=self._handle_sigterm,
                timeout=self._timeout_s,
            )

    _on_exit = close

    async def _register(self, timeout: float | None) -> None:
        """Sends the registration request. Raises KvError if it fails."""
        async with self._calls:
            if self._state is RegistrationState.ENDED:
                return
            sent_at, changes = self._connection.clock(), self._changes
            call = operations.register_instance(self._desired, owner=self._owner, timeout=timeout)
            result: RegisterResult = await self._connection.call(call)
            self._registered(result, sent_at, changes)

    async def _leave(self) -> None:
        """Deregisters, then waits for all subscribers to acknowledge or the drain time to pass."""
        clock = self._connection.clock
        drain_deadline = clock() + self._drain_s
        try:
            result = await self.deregister(
                wait=self._drain_s, reason="SIGTERM", timeout=self._drain_s + DEREGISTER_TIMEOUT_S
            )
        except KvError as error:
            self._deregistration_failed(error)
            acknowledged = False
        else:
            acks = result.acknowledged
            acknowledged = acks is not None and acks.everyone
            # The drain begins with the removal, which a failover may have delayed.
            drain_deadline = clock() - (acks.waited_s if acks else 0.0) + self._drain_s
        remaining_s = drain_deadline - clock()
        await self._connection.sleep(
            max(min(remaining_s, LINGER_S) if acknowledged else remaining_s, 0.0)
        )


class AsyncHeartbeater:
    """Sends a client's heartbeats from a task that runs only while there are registrations.

    Lost instances are registered again in separate tasks, so that heartbeats are not delayed.
    """

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._schedule: Schedule[AsyncRegistration] = Schedule()
        self._changed = Signal()
        self._task: Task | None = None
        self._lost: deque[AsyncRegistration] = deque()
        """Registrations that are waiting to be registered again."""
        self._registering: set[Task] = set()
        """The tasks that work through `_lost`."""
        self._closed = False
        self._sigterm: SigtermHandler[AsyncRegistration] = SigtermHandler()
        connection.closing.subscribe(self.close)

    async def register(
        self,
        registration: AsyncRegistration,
        *,
        required: bool,
        handle_sigterm: bool,
        timeout: float | None,
    ) -> None:
        """Registers an instance and schedules its heartbeats.

        A failure is raised if `required` is true or a retry cannot succeed.
        """
        if handle_sigterm:
            self._sigterm.install(
                self._connection.signal_safe_starter(self._deregister_all, "kvstore-leave")
            )
            self._sigterm.registrations.add(registration)
        try:
            await registration._register(timeout)
        except KvError as error:
            if required or isinstance(error, (InvalidRequestError, ClientClosedError)):
                registration._end()
                self._sigterm.discard(registration)
                raise
            registration._failed(error, self._connection.clock())
        with self._changed:
            if self._task is None and not self._closed:
                self._task = self._connection.spawn(self._run, "kvstore-heartbeat")
            self._schedule.add(registration)
            self._changed.fire()

    def reregister(self, registration: AsyncRegistration) -> None:
        """Schedules an immediate re-registration in the background."""
        with self._changed:
            registration._mark_lost(self._connection.clock())
            self._changed.fire()

    def drop(self, registration: AsyncRegistration) -> None:
        """Stops sending heartbeats for a registration."""
        with self._changed:
            self._schedule.discard(registration)
            self._changed.fire()
        self._sigterm.discard(registration)

    def close(self) -> None:
        """Stops all heartbeats. Instances that are still registered then expire."""
        with self._changed:
            self._closed = True
            registrations = list(self._schedule)
            self._changed.fire()
        for registration in registrations:
            registration._end()
        self._sigterm.discard(*self._sigterm.registrations)

    async def _run(self) -> None:
        while True:
            with self._changed:
                work = await self._next()
                if work is None:
                    self._task = None
                    return
                self._lost.extend(work.registrations)
                free = CONCURRENT_REGISTRATIONS - len(self._registering)
                self._begin_registering(min(len(work.registrations), free))
            if work.heartbeats:
                await self._send_heartbeats(work.heartbeats, work.timeout_s)

    async def _next(self) -> DueWork[AsyncRegistration] | None:
        """Waits for heartbeats or registrations to be due. Returns None when the loop should
        exit."""
        while not self._closed and self._schedule:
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
        """Registers the queued instances one at a time until the queue is empty."""
        while True:
            with self._changed:
                if self._closed or not self._lost:
                    self._registering.discard(current_task())
                    return
                registration = self._lost.popleft()
            with recording_failure([registration], self._connection.clock):
                await registration._register(REGISTER_TIMEOUT_S)
            with self._changed:
                if self._schedule.tried(registration):
                    self._changed.fire()

    async def _send_heartbeats(
        self, registrations: Sequence[AsyncRegistration], timeout_s: float
    ) -> None:
        sent_at = self._connection.clock()
        with recording_failure(registrations, self._connection.clock):
            leases = [each.instance.lease for each in registrations]
            result = await self._connection.call(operations.heartbeat(leases, timeout=timeout_s))
            for registration, ttl_s in zip(registrations, result.ttl_s, strict=True):
                registration._on_heartbeat(ttl_s, sent_at)

    async def _deregister_all(self) -> None:
        """Deregisters the instances after a SIGTERM, then forwards the signal."""
        registrations = list(self._sigterm.registrations)
        # Allow time for a registration that is in flight to finish first.
        timeout_s = max((each._drain_s for each in registrations), default=0.0)
        timeout_s += REGISTER_TIMEOUT_S + DEREGISTER_TIMEOUT_S + LINGER_S
        await run_concurrently([each._leave for each in registrations], timeout_s)
        self._sigterm.forward_signal()
