"""Leases of the asyncio client. A single task renews all leases of a client."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Self

import grpc

from kvstore.client import operations
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import AutoStarted
from kvstore.client.aio.platform import Signal, Task
from kvstore.client.errors import KvError, LeaseNotFoundError
from kvstore.client.keepalive import KeepAliveSchedule, LeaseBase, Renewal, is_due
from kvstore.client.logins import Metadata
from kvstore.client.recipes.steps import deadline_of
from kvstore.client.values import LeaseTimes

__all__ = ("AsyncLeaseRenewer", "AsyncLease")

logger = logging.getLogger("kvstore.client")


class AsyncLease(AutoStarted, LeaseBase):
    """A lease that is renewed in the background until it is revoked, released or lost.

    Used as a context manager, it is revoked on exit, which deletes its keys.

    Attributes:
        id: Lease ID.
        ttl_s: Granted time to live in seconds.

    With asyncio, the lease is granted when it is awaited or entered:

        async with client.lease(10) as lease: ...
        lease = await client.lease(10)
    """

    def __init__(
        self,
        connection: AsyncConnection,
        *,
        ttl: int = 0,
        lease_id: int = 0,
        existing: bool = False,
        keep_alive: bool = True,
        timeout: float | None = None,
    ) -> None:
        super().__init__(lease_id, ttl)
        self._connection: AsyncConnection = connection
        self._changed: Signal = Signal()
        self._existing = existing
        self._keep_alive = keep_alive
        self._timeout_s = timeout
        self._granted = False

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lease is lost.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            True if the lease is lost; False on timeout or if `revoke` was called.
        """
        deadline = deadline_of(self._connection.lease_clock(), timeout)
        while not self.lost and not self._revoked:
            remaining_s = deadline - self._connection.lease_clock()
            if remaining_s <= 0:
                return False
            await self._changed.wait_for(
                lambda: self._lost or self._revoked, min(remaining_s, self._time_left_s())
            )
        return self.lost

    async def refresh(self) -> int:
        """Renews the lease immediately.

        Returns:
            The new TTL in seconds.

        Raises:
            LeaseNotFoundError: The lease has expired or been revoked.
        """
        sent_at = self._connection.lease_clock()
        response = await self._connection.call(operations.keep_alive_once(self.id))
        ttl_s = response.ttl_s
        if ttl_s <= 0:
            self.release()
            self._set_lost()
            raise LeaseNotFoundError(f"lease {self.id:x} has expired or been revoked")
        self._connection.singleton(AsyncLeaseRenewer).renewed(self.id, ttl_s, sent_at)
        self._expires = sent_at + ttl_s
        return ttl_s

    async def time_to_live(self, *, keys: bool = False) -> LeaseTimes:
        """Queries the server for the lease's remaining TTL.

        Args:
            keys: Also list the keys attached to the lease.

        Returns:
            The remaining and the granted TTL.
        """
        return await self._connection.call(operations.lease_time_to_live(self.id, keys=keys))

    def release(self) -> None:
        """Stops renewing the lease, which expires after its TTL unless another object renews it."""
        if self._connection.threads_gone:
            return  # this process has no keep-alive loop
        self._connection.singleton(AsyncLeaseRenewer).drop(self)

    async def revoke(self) -> None:
        """Revokes the lease and deletes its keys. Does nothing if the lease no longer exists."""
        await self._revoke(math.inf)

    async def _revoke(self, deadline: float) -> None:
        self._revoked = True
        if not self._connection.threads_gone:
            self._changed.fire()
        self.release()
        # Safe to retry, because "lease not found" is ignored.
        call = operations.lease_revoke(self.id).repeatable()
        try:
            await self._connection.call(call, deadline)
        except LeaseNotFoundError:
            pass

    async def _grant(self) -> Self:
        if self._granted:
            return self
        connection = self._connection
        if self._existing:
            call = operations.keep_alive_once(self.id, timeout=self._timeout_s)
        else:
            call = operations.lease_grant(self.ttl_s, lease_id=self.id, timeout=self._timeout_s)
        deadline = connection.clock() + connection.timeout_of(call)
        sent_at = connection.lease_clock()
        response = await connection.call(call)
        if is_due(response.ttl_s, connection.lease_clock() - sent_at):
            # An unresponsive member delayed the grant until the lease is close to its local expiry
            # time. Renew it before returning it.
            sent_at = connection.lease_clock()
            response = await connection.call(operations.keep_alive_once(response.id), deadline)
        if response.ttl_s <= 0:
            raise LeaseNotFoundError(f"lease {response.id:x} does not exist")
        self.id, self.ttl_s = response.id, response.ttl_s
        self._expires = sent_at + response.ttl_s
        self._granted = True
        self._share_recipe_state()
        if self._keep_alive:
            connection.singleton(AsyncLeaseRenewer).add(self, sent_at)
        return self

    _on_enter, _on_exit = _grant, revoke


class AsyncLeaseRenewer:
    """Renews a client's leases in a task that runs only while there are leases."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._schedule = KeepAliveSchedule()
        self._leases: dict[int, list[AsyncLease]] = {}
        """The objects of each lease. `keep_alive` can create several."""
        self._renewals: deque[Renewal] = deque()
        self._changed = Signal()
        self._task: Task | None = None
        self._closed = False
        connection.closing.subscribe(self.close)

    def add(self, lease: AsyncLease, sent_at: float) -> None:
        """Starts renewing a lease whose grant request was sent at the time `sent_at`."""
        with self._changed:
            if self._task is None and not self._closed:
                self._task = self._connection.spawn(self._run, "kvstore-keepalive")
            self._schedule.add(lease.id, lease.ttl_s, sent_at)
            self.renewed(lease.id, lease.ttl_s, sent_at)  # for the lease's other objects
            self._leases.setdefault(lease.id, []).append(lease)
            self._changed.fire()

    def drop(self, lease: AsyncLease) -> None:
        """Removes a lease object, and stops renewing the lease if that was its last one."""
        with self._changed:
            if others := [each for each in self._leases.pop(lease.id, ()) if each is not lease]:
                self._leases[lease.id] = others
            else:
                self._schedule.drop(lease.id)
            self._changed.fire()

    def renewed(self, lease_id: int, ttl_s: int, sent_at: float) -> bool:
        """Records a renewal sent at the time `sent_at`. Returns False if the lease is gone."""
        with self._changed:
            if ttl_s > 0:
                for lease in self._leases.get(lease_id, ()):
                    lease._expires = sent_at + ttl_s
            return self._schedule.renewed(lease_id, ttl_s, sent_at)

    def close(self) -> None:
        """Stops all renewals and lets the leases expire."""
        with self._changed:
            self._closed = True
            self._changed.fire()

    async def _run(self) -> None:
        clock = self._connection.lease_clock
        while True:
            with self._changed:
                due, lost = await self._next(clock)
                if due is None:
                    self._task = None
                    return
            for lease in lost:
                lease._set_lost()
            if due:
                await self._renew(due)

    async def _next(
        self, clock: Callable[[], float]
    ) -> tuple[list[tuple[int, float]] | None, list[AsyncLease]]:
        """Waits for work and returns the renewals to send and the leases that were lost.

        The first element is None when the loop should exit.
        """
        while not self._closed and (len(self._schedule) or self._renewals):
            # Check expiry first: a lease that has expired locally stays lost, even if a late
            # response renewed it.
            lost = self._remove_leases(self._schedule.expired(clock()))
            lost += self._remove_leases(await self._process_responses())
            due = self._schedule.take_due(clock())
            if lost or due:
                return due, lost
            wake = self._schedule.next_wake()
            await self._changed.wait(None if wake is None else max(wake - clock(), 0.0))
        return None, []

    def _remove_leases(self, lost_ids: list[int]) -> list[AsyncLease]:
        return [lease for each in lost_ids for lease in self._leases.pop(each, ())]

    async def _process_responses(self) -> list[int]:
        """Processes completed renewals and returns the IDs of leases that no longer exist."""
        lost_ids = []
        while self._renewals:
            lease_id, sent_at, endpoint, metadata, response = self._renewals.popleft()
            if isinstance(response, grpc.RpcError):
                response = await self._connection.handle_failure(response, endpoint)
            if isinstance(response, KvError):
                self._connection.login.handle_stale_token(response, metadata)
                logger.debug("failed to renew lease %x: %s", lease_id, response)
                self._schedule.failed(lease_id, self._connection.lease_clock())
            elif not self.renewed(lease_id, response.TTL, sent_at):
                lost_ids.append(lease_id)
        return lost_ids

    async def _renew(self, due: list[tuple[int, float]]) -> None:
        """Sends the renewals that are due, logging in first if necessary."""
        connection = self._connection
        try:
            metadata = await connection.ensure_logged_in(
                connection.clock() + min(each[1] for each in due)
            )
        except KvError as error:
            logger.debug("cannot renew leases: %s", error)
            with self._changed:
                for lease_id, _ in due:
                    self._schedule.failed(lease_id, connection.lease_clock())
            return
        for lease_id, timeout_s in due:
            self._send(lease_id, timeout_s, metadata)

    def _send(self, lease_id: int, timeout_s: float, metadata: Metadata) -> None:
        endpoint = self._connection.rotation.current
        sent_at = self._connection.lease_clock()
        call = operations.keep_alive_once(lease_id)
        probe = self._connection.leader_probe(call)

        def on_response(response: Any) -> None:
            if probe and not isinstance(response, Exception):
                self._connection.leader_confirmed = True
            with self._changed:
                self._renewals.append(Renewal(lease_id, sent_at, endpoint, metadata, response))
                self._changed.fire()

        try:
            self._connection.send_nowait(call, endpoint, timeout_s, metadata + probe, on_response)
        except KvError as error:
            on_response(error)
