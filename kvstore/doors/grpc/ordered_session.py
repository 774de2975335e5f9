"""Streams that process requests concurrently but respond in request order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from kvstore.doors.grpc import limits
from kvstore.doors.grpc.call import Outlet
from kvstore.doors.grpc.identities import Identities, carries_token
from kvstore.errors import EtcdError
from kvstore.store.node.users import Asker

__all__ = ("Answer", "OrderedSession")


class Answer:
    """A slot in the response queue. `response` is None until the request completes."""

    __slots__ = ("response",)

    def __init__(self, response: bytes | None = None) -> None:
        self.response = response


class OrderedSession:
    """Base class of ordered streams. Subclasses implement `received`, which queues one slot per
    request."""

    def __init__(self, identities: Identities, outlet: Outlet) -> None:
        self._identities = identities
        self._outlet = outlet
        self._named = carries_token(outlet.metadata)
        """Whether the client sent a token. If so, or if authentication is enabled, each request
        goes through `enter`."""
        self._entering: dict[asyncio.Task[None], None] = {}
        """Tasks that are authenticating and authorizing requests."""
        self._line: deque[Answer] = deque()
        self._half_closed = False
        self._failed = False

    @property
    def accepting(self) -> bool:
        return len(self._line) < limits.KEEP_ALIVES_IN_FLIGHT

    def enter(
        self,
        permit: Callable[[Asker | None], Coroutine[Any, Any, None]],
        begin: Callable[[bool], None],
    ) -> None:
        """Authorizes a request in the background and then starts it.

        `permit` raises if the user lacks permission. `begin` receives whether `permit` was called.
        """
        task = asyncio.get_running_loop().create_task(self._enter(permit, begin))
        self._entering[task] = None
        task.add_done_callback(lambda done: self._entering.pop(done, None))

    async def _enter(
        self,
        permit: Callable[[Asker | None], Coroutine[Any, Any, None]],
        begin: Callable[[bool], None],
    ) -> None:
        try:
            asker = await self._identities.wait(self._outlet)
            permitted = self._identities.auth.enabled
            if permitted:
                await permit(asker)
        except EtcdError as error:
            self.fail(error)
        else:
            begin(permitted)

    def answered(self, answer: Answer) -> None:
        """Schedules a completed response for sending once all earlier ones have been sent."""
        if self._line and self._line[0] is answer:
            self._outlet.wake()

    def fail(self, error: EtcdError) -> None:
        """Closes the stream with an error."""
        self._failed = True
        self._outlet.finish(error)

    def half_closed(self) -> None:
        self._half_closed = True
        if not self._line:
            self._outlet.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        taken: list[bytes] = []
        size = 0
        line = self._line
        while line and len(taken) < max_messages and size < max_bytes:
            response = line[0].response
            if response is None:
                break
            line.popleft()
            taken.append(response)
            size += len(response)
        if self._half_closed and not line and not self._failed:
            self._outlet.finish(None)
        return taken

    def closed(self) -> None:
        self._line.clear()
        for task in list(self._entering):
            task.cancel()
