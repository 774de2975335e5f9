"""Runs the handlers of one event loop iteration together, and then sends their responses.

Handlers are faster if no system call comes between them, and a batch needs only one callback.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Protocol


class BatchedConnection(Protocol):
    """An HTTP/1 connection."""

    def run_handler(self) -> None:
        """Runs the handler of the current request until it returns or first waits."""

    def flush(self) -> None:
        """Sends the last handler's response."""


class HandlerBatch:
    """The HTTP/1 connections of one server that have a handler to start or a response to send."""

    def __init__(self) -> None:
        self._starting: list[BatchedConnection] = []
        self._unflushed: list[BatchedConnection] = []
        self._is_scheduled = False

    def start_soon(self, connection: BatchedConnection) -> None:
        """Schedules a connection's `run_handler`."""
        self._starting.append(connection)
        if not self._is_scheduled:
            self._schedule()

    def flush_soon(self, connection: BatchedConnection) -> None:
        """Schedules a connection's `flush`."""
        self._unflushed.append(connection)
        if not self._is_scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        asyncio.get_running_loop().call_soon(self.run, context=Context())

    def run(self) -> None:
        """Does the work that has been scheduled so far."""
        try:
            starting, self._starting = self._starting, []
            for each in starting:
                each.run_handler()
            unflushed, self._unflushed = self._unflushed, []
            for each in unflushed:
                each.flush()
        finally:
            self._is_scheduled = False
            if self._starting or self._unflushed:
                self._schedule()
