"""Authorizes and renews keep-alives in batches while authentication is enabled.

A batch of any size costs one linearizable read and, on a follower, one RPC to the leader. As in
group commit, the renewals that arrive while a batch is in flight therefore form the next one. A
renewal never joins a batch whose read has been requested, because that read could miss a permission
change that was acknowledged before the renewal arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.store.node.callbacks import Done
from kvstore.store.node.lease_calls import LeaseCalls
from kvstore.store.node.limits import RENEWAL_BATCH, RENEWAL_BATCH_WAIT_S
from kvstore.store.node.read_queue import Caller
from kvstore.store.node.users import Users


class _Request(NamedTuple):
    lease_id: int
    caller: Caller
    on_checked: Callable[[], object]
    done: Done[int]


class RenewalBatcher:
    """Collects the next batch, and starts it when the previous one is complete or overdue."""

    def __init__(self, leases: LeaseCalls, users: Users) -> None:
        self._leases = leases
        self._users = users
        self._next: list[_Request] = []
        self._scheduled: asyncio.Handle | None = None
        """The scheduled start of the next batch."""
        self._batches = 0
        """The number of batches that have started, which identifies the latest one."""
        self._in_flight = 0
        """The number of unfinished renewals in the latest batch. Earlier ones are overdue."""

    def add(
        self, lease_id: int, caller: Caller, on_checked: Callable[[], object], done: Done[int]
    ) -> None:
        """Queues a renewal. Calls `on_checked` after the permission check, whatever its result, and
        then `done` with the TTL or the error."""
        self._next.append(_Request(lease_id, caller, on_checked, done))
        if len(self._next) >= RENEWAL_BATCH:
            self._start()
        elif self._scheduled is None:
            loop = asyncio.get_running_loop()
            if self._in_flight:
                self._scheduled = loop.call_later(RENEWAL_BATCH_WAIT_S, self._start)
            else:
                self._scheduled = loop.call_soon(self._start)

    def _start(self) -> None:
        if self._scheduled is not None:
            self._scheduled.cancel()
            self._scheduled = None
        batch, self._next = self._next, []
        self._batches += 1
        self._in_flight = len(batch)
        renewals = [(request.caller.principal, request.lease_id) for request in batch]
        self._users.check_renewals(renewals, partial(self._checked, self._batches, batch))

    def _checked(
        self,
        number: int,
        batch: list[_Request],
        denials: list[EtcdError | None] | None,
        error: EtcdError | None,
    ) -> None:
        for position, (lease_id, caller, on_checked, done) in enumerate(batch):
            on_checked()
            denial = error if denials is None else denials[position]
            if denial is None and caller.deliverable:
                self._leases.keep_alive(lease_id, partial(self._finish, number, done), True)
            else:
                self._finish(number, done, None, denial or TOO_MANY_REQUESTS)

    def _finish(
        self, number: int, done: Done[int], ttl_s: int | None, error: EtcdError | None
    ) -> None:
        done(ttl_s, error)
        if number == self._batches:
            self._in_flight -= 1
            if self._next and not self._in_flight:
                self._start()
