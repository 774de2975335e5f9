"""Reads a registry or mesh policy stream in a background task, reconnecting after failures."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import grpc

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.platform import CLOSED_CHANNEL, Signal, Task, cancel
from kvstore.client.call import Unary
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientClosedError, KvError, UnavailableError
from kvstore.client.logins import Metadata
from kvstore.client.registry import operations
from kvstore.client.registry.limits import ACK_TIMEOUT_S
from kvstore.client.registry.results import Update
from kvstore.client.registry.stream import Position
from kvstore.client.retry import LeaderPreference
from kvstore.errors import Code

__all__ = ("AsyncReader", "AsyncSink")

logger = logging.getLogger("kvstore.client")


class AsyncSink(Protocol):
    """The consumer of a reader's updates. Its methods are called in the reader's task."""

    async def apply(self, update: Any) -> None:
        """Applies an update. The reader acknowledges it once this returns."""

    def lost(self, error: KvError, refused: bool) -> bool:
        """Handles a stream failure and returns whether to reconnect.

        `refused` is true if the server rejected the request itself, so a retry would fail too.
        """


class AsyncReader:
    """Reads one watch from `start` until `stop`, or until its sink declines to reconnect."""

    def __init__(
        self,
        connection: AsyncConnection,
        cursor: Position,
        sink: AsyncSink,
        *,
        acknowledges: bool = True,
    ) -> None:
        """Creates a reader. If `acknowledges` is false, the sink must call `applied` itself."""
        self._connection = connection
        self._acknowledges = acknowledges
        self._cursor = cursor
        self._sink = sink
        self._preference = LeaderPreference()
        self._call: Any = None
        self._failures = 0
        self._sent_metadata: Metadata = ()
        self._established = False
        self._stopped = False
        self._changed = Signal()
        self._acks = _Acks(connection, cursor)
        self._task: Task | None = None

    @property
    def started(self) -> bool:
        return self._task is not None

    def start(self) -> None:
        """Starts the background task."""
        self._connection.check_usable()
        self._task = self._connection.spawn(self._run, "kvstore-registry-watch")

    def stop(self) -> None:
        """Signals the task to exit; call `join` to wait for it. Idempotent."""
        with self._changed:
            self._stopped = True
            call = self._call
            self._changed.fire()
        if call is not None:
            call.cancel()
        cancel(self._task)

    async def join(self) -> None:
        """Waits for the task to exit."""
        await self._connection.join(self._task)

    def applied(self, update: Update) -> None:
        """Acknowledges an update and all earlier ones."""
        self._acks.applied(update)

    async def _run(self) -> None:
        rotation = self._connection.rotation
        while not self._stopped:
            endpoint = rotation.current
            error = await self._read_stream(endpoint)
            if self._stopped:
                return
            if not self._preference.has_failed(endpoint, error):
                continue
            login = self._connection.login
            error = login.after_stream(error, self._sent_metadata, established=self._established)
            rejected = not self._cursor.failed(error, len(rotation.all))
            logger.debug("registry watch of %s was interrupted: %s", self._cursor.service, error)
            if not self._sink.lost(error, rejected) or self._connection.closed:
                return
            rotation.failed(endpoint)
            self._failures += 1
            backoff = self._connection.reconnect_delay_s(self._failures)
            await self._changed.wait_for(lambda: self._stopped, backoff)

    async def _read_stream(self, endpoint: Endpoint) -> KvError:
        """Reads one stream until it closes, and returns the error that closed it."""
        call: Any = None
        try:
            if self._cursor.revision:
                await self._connection.run(self._cursor.check_for_restore(endpoint.text))
            self._sent_metadata = await self._connection.ensure_logged_in()
            options = self._preference.options(
                endpoint, self._sent_metadata, required=self._established
            )
            call = self._connection.open_stream(
                endpoint, self._cursor.method, self._cursor.request(), **options
            )
            with self._changed:
                self._call = call
                if self._stopped:
                    call.cancel()
            async for message in call:
                update = self._cursor.feed(message, endpoint.text)
                self._failures = 0
                self._established = True
                await self._sink.apply(update)
                if self._acknowledges:
                    self.applied(update)
        except grpc.RpcError as failure:
            return await self._connection.handle_failure(failure, endpoint)
        except KvError as error:
            return error
        except CLOSED_CHANNEL:
            return ClientClosedError("the client was closed")
        except Exception as error:
            # Report unexpected errors to the sink, or its consumers would wait forever.
            logger.exception("registry watch of %s failed", self._cursor.service)
            return KvError(f"registry watch: {error!r}", code=Code.INTERNAL)
        finally:
            self._call = None
            if call is not None:
                call.cancel()
        return UnavailableError("the server closed the registry watch", endpoint=endpoint.text)


class _Acks:
    """Sends acknowledgments without blocking. While one is in flight, only the latest is queued."""

    def __init__(self, connection: AsyncConnection, cursor: Position) -> None:
        self._connection = connection
        self._cursor = cursor
        self._lock = threading.Lock()
        self._in_flight = False
        self._next: Update | None = None

    def applied(self, update: Update) -> None:
        """Queues the acknowledgment of `update`."""
        if not self._cursor.subscriber:
            return
        with self._lock:
            self._next = update
            if self._in_flight:
                return
            self._in_flight = True
        self._send()

    def _send(self) -> None:
        with self._lock:
            update, self._next = self._next, None
            if update is None:
                self._in_flight = False
                return
        cursor, connection = self._cursor, self._connection
        call = operations.ack(
            cursor.subscriber,
            cursor.service,
            update.revision,
            namespace=cursor.namespace,
            timeout=ACK_TIMEOUT_S,
            # Use the member that sent the update, because each tracks only its own subscribers.
            endpoint=update.endpoint,
        )
        endpoint = connection.endpoint(update.endpoint)
        sent_metadata = connection.login.metadata or ()

        def on_response(response: Any) -> None:
            if isinstance(response, grpc.RpcError):
                response = connection.failure(response, endpoint)
            if isinstance(response, KvError):
                # The stream will fail too, and its replacement resends what was not acknowledged.
                logger.debug("acknowledgment failed: %s", response)
                if connection.login.handle_stale_token(response, sent_metadata):
                    self._retry(call)
                    return
            self._send()

        with self._starting_call():
            connection.send_nowait(call, endpoint, ACK_TIMEOUT_S, sent_metadata, on_response)

    def _retry(self, call: Unary[Any]) -> None:
        """Resends an acknowledgment with a new token. The stream outlives an expired token."""

        async def work() -> None:
            try:
                await self._connection.call(call)
            except KvError as error:
                logger.debug("acknowledgment failed: %s", error)
            self._send()

        with self._starting_call():
            self._connection.spawn(work, "kvstore-registry-ack")

    @contextmanager
    def _starting_call(self) -> Iterator[None]:
        """Handles a failure to start a call, as when the client is closed or out of threads."""
        try:
            yield
        except KvError as error:
            logger.debug("cannot send acknowledgment: %s", error)
            with self._lock:
                self._in_flight = False
