"""The asyncio client's key watch, with one reader task per watch."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress

import grpc

from kvstore.client.aio.connection import AsyncConnection, AsyncStreamLoop
from kvstore.client.aio.platform import CLOSED_CHANNEL
from kvstore.client.aio.updates import AsyncUpdates
from kvstore.client.errors import KvError, PermissionDeniedError, UnavailableError, WatchCanceled
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.values import Event, RangeResult, WatchResponse
from kvstore.client.watching import WATCH, WatchCursor
from kvstore.errors import Code
from kvstore.pb import rpc_pb2 as pb

__all__ = ("AsyncWatch",)


class AsyncWatch(AsyncUpdates[WatchResponse]):
    """An iterator over `WatchResponse` objects that resumes after connection failures.

        async with client.watch("k") as watch:
            async for response in watch: ...

    The reader task runs until the watch is canceled or the client is closed, so use the watch as
    a context manager or call `cancel`.

    With asyncio, the watch starts when it is awaited, entered or first read. Awaiting or entering
    it returns once the server has accepted it. Canceling a read loses no events.
    """

    _timeout_message = "timed out waiting for the watch to be created"

    def __init__(
        self,
        connection: AsyncConnection,
        create: pb.WatchCreateRequest,
        *,
        require_leader: bool = False,
        seen: int = 0,
        timeout: float | None = None,
    ) -> None:
        """Creates a watch. `seen` is a revision that the cluster is known to have reached."""
        super().__init__(connection, timeout)
        self._cursor = WatchCursor(create, require_leader=require_leader, seen=seen)
        self._pending_events: deque[Event] = deque()
        self._reader = AsyncStreamLoop(connection)

    # Methods called by the consumer.

    async def events(self) -> AsyncIterator[Event]:
        """Yields individual events. A later call continues where the previous one stopped."""
        while (event := await self._next_event()) is not None:
            yield event

    async def request_progress(self) -> None:
        """Requests a progress notification, which arrives as a response without events.

        None arrives while the watch is catching up or reconnecting.
        """
        call = self._reader.call
        if call is not None and self._cursor.created:
            progress = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
            # If the stream has just closed, the reader task reopens it.
            with suppress(grpc.RpcError, *CLOSED_CHANNEL):
                await call.write(progress)

    @property
    def canceled(self) -> bool:
        """Whether `cancel` was called or the client was closed."""
        return self._canceled

    @property
    def current_error(self) -> KvError | None:
        """The error that is currently interrupting the watch, or None if it is connected."""
        return self._last_error if self._reader.failures else None

    @property
    def next_revision(self) -> int:
        """The first revision not yet received from the server.

        It is 0 until a watch without a start revision has been created.
        """
        return self._cursor.next_revision

    def _start(self) -> None:
        if not self._reader.started and not self._canceled:
            self._connection.check_usable()
            self._connection.closing.subscribe(self._stop)
            self._reader.spawn(self._run, "kvstore-watch")

    def _discard_unread(self) -> None:
        super()._discard_unread()
        self._pending_events.clear()

    async def _next_event(self) -> Event | None:
        with self._changed:
            while not self._pending_events:
                response = await self.get()
                if response is None:
                    return None
                self._pending_events.extend(response.events)
            return self._pending_events.popleft()

    # Methods that run in the reader task.

    async def _run(self) -> None:
        try:
            await self._reader.run(self._read_stream, self._may_resume)
        except Exception as error:
            # Report any failure, so that the consumer does not wait forever.
            self._final_error = KvError(f"watch: {error!r}", code=Code.INTERNAL)
        self._connection.closing.unsubscribe(self._stop)
        self._changed.fire()

    def _may_resume(self, error: KvError) -> bool:
        self._last_error = error
        login = self._connection.login
        error = login.after_stream(error, self._reader.sent_metadata, established=self._established)
        final = self._cursor.stream_failed(error, len(self._connection.rotation.all))
        if final is None and self._connection.closed:
            final = WatchCanceled("the client was closed")
        self._final_error = final
        return final is None

    async def _read_stream(self, endpoint: Endpoint) -> KvError:
        """Reads one stream until it closes, and returns or raises the error that closed it."""
        # This comes first, so that `request_progress` cannot write before it.
        request = self._cursor.open_request()
        required = self._established or self._cursor.require_leader
        try:
            call = await self._reader.open(
                endpoint, WATCH, kind="stream_stream", require_leader=required
            )
            await call.write(request)
            async for message in call:
                await self._accept(self._cursor.feed(message))
                if self._cursor.needs_revision_check:
                    self._cursor.check_revision(await self._read_cluster_revision())
        except PermissionDeniedError as denial:
            denial.detail = denial.detail or await self._read_denial_detail()
            return denial
        except CLOSED_CHANNEL as closed:
            return UnavailableError(str(closed))
        return UnavailableError("the server closed the watch stream", endpoint=endpoint.text)

    async def _read_denial_detail(self) -> str:
        """Returns the missing permission. A canceled watch cannot name it, but a read does."""
        try:
            await self._connection.call(self._cursor.permission_request())
        except KvError as error:
            return error.detail
        return ""

    async def _read_cluster_revision(self) -> RangeResult:
        try:
            return await self._connection.call(self._cursor.revision_request())
        except KvError as error:  # The check is retried on the next stream.
            raise UnavailableError(f"watch: {error}") from error

    async def _accept(self, response: WatchResponse | None) -> None:
        with self._changed:
            if self._cursor.created:
                self._reader.failures = 0
                if not self._established:
                    self._established = True
                    self._changed.fire()
            if response is not None:
                await self._enqueue(response)
