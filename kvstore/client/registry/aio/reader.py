"""Reads a registry or mesh policy stream in a background task, reconnecting after failures."""

from __future__ import annotations

import logging
from typing import Any, Protocol

import grpc

from kvstore.client.aio.connection import AsyncConnection, AsyncStreamLoop
from kvstore.client.aio.platform import CLOSED_CHANNEL
from kvstore.client.errors import ClientClosedError, KvError, UnavailableError
from kvstore.client.registry.acks import AckSender
from kvstore.client.registry.results import Update
from kvstore.client.registry.stream import Position
from kvstore.client.transport.endpoints import Endpoint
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


class AsyncReader(AsyncStreamLoop):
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
        super().__init__(connection)
        self._acknowledges = acknowledges
        self._cursor = cursor
        self._sink = sink
        self._established = False
        self._acks = AckSender(connection, cursor)

    def start(self) -> None:
        """Starts the background task."""
        self._connection.check_usable()
        self.spawn(lambda: self.run(self._read_stream, self._may_resume), "kvstore-registry-watch")

    def applied(self, update: Update) -> None:
        """Acknowledges an update and all earlier ones."""
        self._acks.applied(update)

    def _may_resume(self, error: KvError) -> bool:
        login = self._connection.login
        error = login.after_stream(error, self.sent_metadata, established=self._established)
        rejected = not self._cursor.failed(error, len(self._connection.rotation.all))
        logger.debug("registry watch of %s was interrupted: %s", self._cursor.service, error)
        return self._sink.lost(error, rejected) and not self._connection.closed

    async def _read_stream(self, endpoint: Endpoint) -> KvError:
        """Reads one stream until it closes, and returns or raises the error that closed it."""
        try:
            if self._cursor.revision:
                await self._connection.run(self._cursor.check_for_restore(endpoint.text))
            call = await self.open(
                endpoint,
                self._cursor.method,
                self._cursor.request(),
                require_leader=self._established,
            )
            async for message in call:
                update = self._cursor.feed(message, endpoint.text)
                self.failures = 0
                self._established = True
                await self._sink.apply(update)
                if self._acknowledges:
                    self.applied(update)
                if self._cursor.subscriber and self._connection.rotation.was_renewed(endpoint):
                    # Acknowledgments use the new connection, which may lead to another member.
                    return UnavailableError("the client has changed its connection")
        except grpc.RpcError, KvError:
            raise
        except CLOSED_CHANNEL:
            return ClientClosedError("the client was closed")
        except Exception as error:
            # Report unexpected errors to the sink, or its consumers would wait forever.
            logger.exception("registry watch of %s failed", self._cursor.service)
            return KvError(f"registry watch: {error!r}", code=Code.INTERNAL)
        return UnavailableError("the server closed the registry watch", endpoint=endpoint.text)
