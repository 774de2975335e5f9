"""The asyncio client's tree cache: a local copy of a key prefix, updated by a watch."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Self

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import ContextManagerBase
from kvstore.client.aio.platform import Signal, Task, cancel
from kvstore.client.aio.watch import AsyncWatch
from kvstore.client.base import ClientBase, check_process, connection_of
from kvstore.client.errors import ClientClosedError, CompactedError, KvError
from kvstore.client.keys import Key
from kvstore.client.limits import WATCH_BACKOFF_MAX_S
from kvstore.client.recipes.tree import TreeCacheBase, read_tree
from kvstore.client.requests import watch_request
from kvstore.client.retry import backoff_s

__all__ = ("AsyncTreeCache",)

logger = logging.getLogger("kvstore.client")


class AsyncTreeCache(ContextManagerBase, TreeCacheBase):
    """A local cache of all keys with a prefix; see `Client.tree_cache`.

    Reads are served from memory. While the cluster is unreachable, they return the last known
    state.
    """

    def __init__(self, client: ClientBase[AsyncConnection] | AsyncConnection, prefix: Key) -> None:
        super().__init__(prefix)
        self._connection: AsyncConnection = connection_of(client)
        self._changed: Signal = Signal()
        self._watch: AsyncWatch | None = None
        self._closed = False
        self._error: KvError | None = None
        self._task: Task | None = None

    async def start(self) -> Self:
        """Loads all keys and starts watching them in a background task.

        Returns:
            This cache.

        Raises:
            KvError: The initial read failed.
        """
        if self._task is None:
            await self._read()
            self._connection.closing.subscribe(self._stop)
            self._task = self._connection.spawn(self._run, "kvstore-tree")
        return self

    async def close(self) -> None:
        """Stops updating the cache. Its contents remain readable."""
        if self._connection.threads_gone:
            return
        self._stop()
        self._connection.closing.unsubscribe(self._stop)
        await self._connection.join(self._task)

    async def wait_for(
        self, condition: Callable[[AsyncTreeCache], object], timeout: float | None = None
    ) -> bool:
        """Waits until the cache satisfies a condition.

        Args:
            condition: Called with the cache, initially and after each update.
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            True if the condition holds; False if the timeout expired or the cache was closed first.
        """
        check_process(self._connection.pid)
        with self._changed:
            await self._changed.wait_for(lambda: self._closed or condition(self), timeout)
            return bool(condition(self))

    @property
    def problem(self) -> KvError | None:
        """The error that is preventing updates, or None if the cache is being updated."""
        watch = self._watch
        return self._error or (watch.current_error if watch is not None else None)

    _on_enter, _on_exit = start, close

    # Internal methods.

    def _stop(self) -> None:
        with self._changed:
            self._closed = True
            watch = self._watch
            self._changed.fire()
        if watch is not None:
            watch._stop()
        cancel(self._task)

    async def _read(self) -> None:
        kvs, revision = await self._connection.run(read_tree(self.prefix))
        with self._changed:
            events = self._tree.load(kvs, revision)
        self._notify(events)

    async def _run(self) -> None:
        failures, needs_reload = 0, False
        while not self._closed:
            try:
                if needs_reload:
                    await self._read()
                    needs_reload = False
                await self._apply_watch_events()
            except ClientClosedError as error:
                self._error = error
                return
            except CompactedError:
                needs_reload = True
            except KvError as error:
                self._error = error
                failures += 1
                logger.warning("tree cache %r failed: %s; retrying", self.prefix, error)
                backoff = backoff_s(failures, self._connection.random, WATCH_BACKOFF_MAX_S)
                await self._changed.wait_for(lambda: self._closed, backoff)

    async def _apply_watch_events(self) -> None:
        """Applies watch events until the cache is closed. Raises if it must be reloaded."""
        create = watch_request(self.prefix, prefix=True, start_revision=self.revision + 1)
        async with AsyncWatch(self._connection, create, seen=self.revision) as watch:
            with self._changed:
                self._watch, self._error = watch, None
                if self._closed:
                    return
            try:
                async for response in watch:
                    with self._changed:
                        events = self._tree.apply(response.events, response.revision)
                    self._notify(events)
            finally:
                self._watch = None
