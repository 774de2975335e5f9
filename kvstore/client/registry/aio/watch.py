"""The asyncio client's registry watch."""

from __future__ import annotations

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.updates import AsyncUpdates
from kvstore.client.errors import KvError
from kvstore.client.registry.aio.reader import AsyncReader
from kvstore.client.registry.reported import ReportedInstances
from kvstore.client.registry.results import Update
from kvstore.client.registry.stream import Cursor

__all__ = ("AsyncRegistryWatch",)


class AsyncRegistryWatch(AsyncUpdates[Update]):
    """An iterator over `Update` objects that resumes after connection failures.

    The first update, and the first after a gap, is a snapshot that replaces all earlier state.
    Each instance that the watch has reported ends with a `deregistered` or `expired` event, even if
    it had left the selection.

    Reading raises `KvError` if the server rejects the watch. The watch runs until it is canceled or
    the client is closed, so use it as a context manager.

    With asyncio, it starts when it is awaited, entered or first read.
    """

    def __init__(self, connection: AsyncConnection, cursor: Cursor, timeout: float | None) -> None:
        super().__init__(connection, timeout)
        self._reported = ReportedInstances(resumes=cursor.revision > 0)
        self._reader: AsyncReader = AsyncReader(connection, cursor, self)

    def _start(self) -> None:
        if not self._reader.started and not self._canceled:
            self._reader.start()
            self._connection.closing.subscribe(self._stop)

    # Callbacks from the reader.

    async def apply(self, update: Update) -> None:
        with self._changed:
            self._established = True
            await self._enqueue(self._reported.filter(update))

    def lost(self, error: KvError, refused: bool) -> bool:
        with self._changed:
            self._last_error = error
            if refused or self._connection.closed:
                self._final_error = error
                self._changed.fire()
        return not refused
