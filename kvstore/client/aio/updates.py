"""Base class of the asyncio client's watches: an iterator over a bounded buffer."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator

from kvstore.client.aio.connection import AsyncConnection, AsyncStreamLoop
from kvstore.client.aio.context_manager import AutoStarted
from kvstore.client.aio.platform import Signal
from kvstore.client.base import check_process
from kvstore.client.errors import DeadlineError, KvError
from kvstore.client.limits import WATCH_BUFFER

__all__ = ("AsyncUpdates",)


class AsyncUpdates[T](AutoStarted, ABC):
    """An iterator over updates that a background task reads. Canceled on exit from `with`.

    With asyncio, it starts when it is awaited, entered or first read.
    """

    _timeout_message = "timed out waiting for the watch to be established"
    _reader: AsyncStreamLoop

    def __init__(self, connection: AsyncConnection, timeout: float | None) -> None:
        self._connection = connection
        self._timeout_s = connection.timeout_s if timeout is None else timeout
        self._ready: deque[T] = deque()
        self._changed = Signal()
        self._established = False
        """Whether the server has accepted the watch."""
        self._canceled = False
        self._final_error: KvError | None = None
        self._last_error: KvError | None = None

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        update = await self.get()
        if update is None:
            raise StopAsyncIteration
        return update

    async def get(self, timeout: float | None = None) -> T | None:
        """Waits for the next update.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The update, or None if the timeout expired or the watch was canceled.

        Raises:
            KvError: The watch failed permanently, and all earlier updates have been read.
        """
        check_process(self._connection.pid)
        self._start()
        with self._changed:
            if not self._ready:
                await self._changed.wait_for(
                    lambda: self._ready or self._final_error or self._canceled, timeout
                )
            if self._ready:
                update = self._ready.popleft()
                if len(self._ready) == WATCH_BUFFER - 1:
                    self._changed.fire()
                return update
            if self._final_error is not None and not self._canceled:
                raise self._final_error
            return None

    async def cancel(self) -> None:
        """Cancels the watch and stops iteration. Calling this again has no effect."""
        self._stop()
        await self._reader.join()

    _on_exit = cancel

    @abstractmethod
    def _start(self) -> None:
        """Starts the reader, unless it has already been started or canceled."""

    def _stop(self) -> None:
        """Cancels the watch without waiting for the reader task to exit."""
        if self._connection.threads_gone:
            self._canceled = True
            return
        with self._changed:
            self._canceled = True
            self._discard_unread()
            self._changed.fire()
        self._reader.stop()
        self._connection.closing.unsubscribe(self._stop)

    def _discard_unread(self) -> None:
        self._ready.clear()

    async def _on_enter(self) -> None:
        """Waits until the server accepts the watch. On timeout, raises the last error."""
        check_process(self._connection.pid)
        try:
            self._start()
            await self._changed.wait_for(
                lambda: self._established or self._final_error or self._canceled, self._timeout_s
            )
            if not self._established and not self._canceled:
                raise self._final_error or self._last_error or DeadlineError(self._timeout_message)
        except BaseException:
            self._stop()
            raise

    async def _enqueue(self, update: T) -> None:
        """Appends an update to the buffer, waiting for space. The caller must hold the signal."""
        if len(self._ready) >= WATCH_BUFFER:
            await self._changed.wait_for(lambda: len(self._ready) < WATCH_BUFFER or self._canceled)
        if not self._canceled:
            self._ready.append(update)
            self._changed.fire()
