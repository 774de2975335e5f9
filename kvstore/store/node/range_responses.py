"""Assembles the response to a range request from its chunks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.store.node.callbacks import Done
from kvstore.store.node.limits import MAX_RESPONSES_IN_THREAD_BYTES
from kvstore.store.node.threads import Worker

__all__ = ("LargeResponses",)


class LargeResponses:
    """Joins large responses in a thread, because 200 MB would block the event loop for 0.1 s."""

    def __init__(self, worker: Callable[[], Worker]) -> None:
        self._worker = worker
        self._in_flight_bytes = 0

    def join(self, parts: tuple[bytes, ...], size: int, done: Done[bytes]) -> None:
        """Passes the joined parts to `done`, or an error if too many bytes are being joined."""
        if self._in_flight_bytes and self._in_flight_bytes + size > MAX_RESPONSES_IN_THREAD_BYTES:
            done(None, TOO_MANY_REQUESTS)
            return
        self._in_flight_bytes += size
        self._worker().submit(lambda: b"".join(parts), partial(self._joined, size, done))

    def _joined(
        self, size: int, done: Done[bytes], response: Any, failure: BaseException | None
    ) -> None:
        self._in_flight_bytes -= size
        if failure is None:
            done(response, None)
        else:  # The only possible failure is running out of memory.
            done(None, EtcdError(Code.RESOURCE_EXHAUSTED, f"etcdserver: {failure!r}"))
