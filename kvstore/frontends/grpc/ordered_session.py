"""Streams that process requests concurrently but respond in request order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from mypy_extensions import mypyc_attr

from kvstore.errors import USER_EMPTY, EtcdError
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.authentication import Authenticator, carries_token
from kvstore.frontends.grpc.call import StreamWriter
from kvstore.store.member.users import Principal


class ResponseSlot:
    """A slot in the response queue. `response` is None until the request completes."""

    __slots__ = ("response",)

    def __init__(self, response: bytes | None = None) -> None:
        self.response = response


@mypyc_attr(allow_interpreted_subclasses=True)  # reflection is not compiled
class OrderedSession:
    """Base class of ordered streams. Subclasses implement `received`, which queues one slot per
    request."""

    def __init__(self, authenticator: Authenticator, writer: StreamWriter) -> None:
        self._authenticator = authenticator
        self._writer = writer
        self._has_token = carries_token(writer.metadata)
        """Whether the client sent a token. If so, or if authentication is enabled, each request
        must be authorized."""
        self._auth_tasks: dict[asyncio.Task[None], None] = {}
        """Tasks that are authenticating and authorizing requests."""
        self._queue: deque[ResponseSlot] = deque()
        self._half_closed = False
        self._failed = False
        self.is_open = True

    @property
    def accepting(self) -> bool:
        return len(self._queue) < limits.KEEP_ALIVES_IN_FLIGHT

    def authorize(
        self,
        permit: Callable[[Principal | None], Coroutine[Any, Any, None]],
        start: Callable[[bool], None],
    ) -> None:
        """Authorizes a request in the background and then starts it.

        `permit` raises if the user lacks permission. `start` receives whether `permit` was called.
        """
        self._start_task(self._admit_caller(permit, start))

    def retry_checked(self, retry: Callable[[], None]) -> None:
        """Handles the leader's denial of a renewal whose permissions this member has not checked.

        Calls `retry` once this member has learned that authentication is enabled.
        """
        self._start_task(self._catch_up_and_retry(retry))

    async def _catch_up_and_retry(self, retry: Callable[[], None]) -> None:
        users = self._authenticator.users
        await users.try_catch_up()
        if users.state.enabled:
            retry()
        else:
            self.fail(USER_EMPTY)

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` as a task that is canceled when the stream closes."""
        task = asyncio.get_running_loop().create_task(work)
        self._auth_tasks[task] = None
        task.add_done_callback(lambda done: self._auth_tasks.pop(done, None))

    async def _admit_caller(
        self,
        permit: Callable[[Principal | None], Coroutine[Any, Any, None]],
        start: Callable[[bool], None],
    ) -> None:
        try:
            principal = await self._authenticator.wait(self._writer, is_renewal=True)
            permitted = self._authenticator.auth.enabled
            if permitted:
                await permit(principal)
        except EtcdError as error:
            self.fail(error)
        else:
            start(permitted)

    def complete(self, slot: ResponseSlot) -> None:
        """Sends a completed response once all earlier ones have been sent."""
        queue = self._queue
        if len(queue) == 1 and slot.response is not None and self._writer.offer(slot.response):
            queue.clear()
            if self._half_closed:
                self._writer.finish(None)
        elif queue and queue[0] is slot:
            self._writer.wake()

    def fail(self, error: EtcdError) -> None:
        """Closes the stream with an error."""
        self._failed = True
        self._writer.finish(error)

    def half_closed(self) -> None:
        self._half_closed = True
        if not self._queue:
            self._writer.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        responses: list[bytes] = []
        size = 0
        queue = self._queue
        while queue and len(responses) < max_messages and size < max_bytes:
            response = queue[0].response
            if response is None:
                break
            queue.popleft()
            responses.append(response)
            size += len(response)
        if self._half_closed and not queue and not self._failed:
            self._writer.finish(None)
        return responses

    def closed(self) -> None:
        self.is_open = False
        self._queue.clear()
        if self._auth_tasks:
            for task in list(self._auth_tasks):
                task.cancel()
