"""A lightweight asyncio client for many calls to one method.

The benchmark's clients share a host with the members, unlike real applications, so they must use
little CPU. Requests are therefore prebuilt frames, as in `benchmarks.generator`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Self

from benchmarks.generator.connection import Connection, ConnectionLostError
from benchmarks.generator.messages import Messages
from benchmarks.generator.requests import Request, framed, request

__all__ = ("Calls", "CallFailedError")

_RETRYABLE = tuple(f"grpc-status {code}:" for code in (4, 8, 14))


class CallFailedError(Exception):
    """A call failed."""

    @property
    def retryable(self) -> bool:
        """Whether the status is DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED or UNAVAILABLE."""
        return str(self).startswith(_RETRYABLE)


class Calls:
    """A connection to one member for calls to one method. A context manager."""

    def __init__(self, endpoint: str, path: str) -> None:
        self._path = path
        self._messages = Messages()
        self._connection = Connection(int(endpoint.rpartition(":")[2]), self._received)
        self._queue: deque[tuple[Request, asyncio.Future[bytes]]] = deque()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._responses: dict[int, bytes] = {}

    def __enter__(self) -> Self:
        asyncio.get_running_loop().add_reader(self._connection, self._read)
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()

    async def __call__(self, message: bytes) -> bytes:
        """Sends a request and returns the serialized response. Raises `CallFailedError`."""
        future = asyncio.get_running_loop().create_future()
        self._queue.append((request(self._path, framed(message)), future))
        self._send()
        return await future

    def _send(self) -> None:
        """Sends the queued requests that flow control allows. The rest wait for the next read."""
        connection, queue = self._connection, self._queue
        while queue and connection.submit(1, lambda: queue[0][0]):
            self._waiting[next(reversed(connection.pending))] = queue.popleft()[1]

    def _received(self, stream: int, payload: bytes) -> None:
        for message in self._messages.feed(stream, payload):
            self._responses[stream] = message

    def _read(self) -> None:
        connection, waiting = self._connection, self._waiting
        try:
            ended = connection.receive()
        except ConnectionLostError as error:
            asyncio.get_running_loop().remove_reader(connection)
            for future in waiting.values():
                future.set_exception(CallFailedError(f"connection lost: {error}"))
            return
        if ended:
            failure = ", ".join(connection.failures)
            connection.failures.clear()
            for stream in [each for each in waiting if each not in connection.pending]:
                future, message = waiting.pop(stream), self._responses.pop(stream, None)
                if message is None:
                    future.set_exception(CallFailedError(failure))
                else:
                    future.set_result(message)
        if connection.blocked:
            connection.flush()
        self._send()
