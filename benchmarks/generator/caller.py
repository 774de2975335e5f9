"""A blocking unary client for the harness's own requests between runs."""

from __future__ import annotations

import select
import time

from benchmarks.generator.connection import Connection, ConnectionLostError
from benchmarks.generator.requests import framed, request
from benchmarks.generator.transport import PLAINTEXT, ConnectionSettings

__all__ = ("CallError", "Caller")


class CallError(Exception):
    """The call failed or timed out."""


class Caller:
    """Sends one unary call at a time on its own connection. A context manager."""

    def __init__(self, port: int, settings: ConnectionSettings = PLAINTEXT) -> None:
        self._chunks: list[bytes] = []
        self._token = settings.token
        self._connection = Connection(
            port, lambda _, payload: self._chunks.append(payload), settings
        )

    def __enter__(self) -> Caller:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._connection.close()

    def __call__(self, path: str, message: bytes, timeout_s: float = 30.0) -> bytes:
        """Sends a request and returns the serialized response. Raises CallError."""
        self._chunks.clear()
        connection = self._connection
        deadline = time.monotonic() + timeout_s
        connection.submit(1, lambda: request(path, framed(message), token=self._token))
        try:
            done = 0
            while not done:
                left = deadline - time.monotonic()
                if left <= 0:
                    raise CallError(f"{path}: no response within {timeout_s} s")
                writable = [connection] if connection.blocked else []
                ready, can_write, _ = select.select([connection], writable, [], left)
                if can_write:
                    connection.flush()
                if ready:
                    done = connection.receive()
        except ConnectionLostError as error:
            raise CallError(f"{path}: {error}") from error
        if connection.failures:
            reason = ", ".join(connection.failures)
            connection.failures.clear()
            raise CallError(f"{path}: {reason}")
        return b"".join(self._chunks)[5:]
