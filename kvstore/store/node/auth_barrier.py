"""Keeps a member from denying a request because its authentication state is stale.

A follower applies a change some time after another member has acknowledged it. Before it rejects an
unknown token or denies a request, it therefore catches up with a linearizable read. Requests that
succeed never wait. All waiting requests share one read at a time, so a flood of invalid credentials
costs no more than one reader and cannot fill the read queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeVar

from kvstore.errors import LEADER_CHANGED, USER_EMPTY, USER_NOT_FOUND, Code, EtcdError, detach
from kvstore.store.node.interfaces import ClusterMember, StateReader
from kvstore.store.statemachine import AuthState

__all__ = ("AuthBarrier", "is_denied")

T = TypeVar("T")


class _Member(ClusterMember, StateReader, Protocol):
    """The part of `Node` that the barrier uses."""


_READ_ATTEMPTS: Final = 3
"""A leader change fails the read in flight."""


def is_denied(error: EtcdError) -> bool:
    """Returns whether an error means that the caller lacks a user or a permission."""
    return error.code is Code.PERMISSION_DENIED or error in (USER_EMPTY, USER_NOT_FOUND)


class AuthBarrier:
    """Brings one member's authentication state up to date on demand."""

    def __init__(self, node: _Member) -> None:
        self._node = node
        self._last: asyncio.Task[bool] | None = None
        """The latest round."""
        self._started = True
        """Whether that round has started its read, and so cannot serve further requests."""

    def next_round(self) -> asyncio.Task[bool]:
        """Returns a shared task that applies all changes that were acknowledged before this call.

        Its result is False if there is no quorum. It must not be canceled.
        """
        if self._last is None or self._started:
            self._started = False
            self._last = asyncio.get_running_loop().create_task(self._run_round(self._last))
        return self._last

    async def catch_up(self) -> bool:
        """Waits for `next_round` and returns its result."""
        return await asyncio.shield(self.next_round())

    async def is_outdated(self, auth: AuthState) -> bool:
        """Returns whether the cluster has replaced `auth`, which has denied a request.

        Without a leader, the denial stands.
        """
        if auth.enabled and auth is self._node.machine.auth and self._node.leader_id:
            await self.catch_up()
        return auth is not self._node.machine.auth

    async def retry_denied(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Runs `attempt`, and runs it once more if it was denied by an outdated state."""
        auth = self._node.machine.auth
        try:
            return await attempt()
        except EtcdError as error:
            if not is_denied(error) or not await self.is_outdated(auth):
                raise
            detach(error)
        return await attempt()

    async def _run_round(self, previous: asyncio.Task[bool] | None) -> bool:
        node = self._node
        had_quorum = previous is None or await previous
        self._started = True
        if not (had_quorum or node.leader_id):
            return False
        # Wait for an election, but not for the request timeout.
        read = asyncio.create_task(self._read())
        while not read.done():
            await asyncio.wait((read,), timeout=node.config.election_ms / 1000)
            if not node.leader_id and read.cancel():
                return False
        return read.result()

    async def _read(self) -> bool:
        for _ in range(_READ_ATTEMPTS):
            try:
                await self._node.linearize()
            except EtcdError as error:
                detach(error)
                if error != LEADER_CHANGED:
                    break
            else:
                return True
        return False
