"""Interrupts waits early."""

from __future__ import annotations

import threading
from collections.abc import Callable

from kvstore.client.errors import KvError

__all__ = ("Bell",)


class Bell:
    """A resettable flag that interrupts the waits subscribed to it. Thread-safe."""

    def __init__(self, reason: Callable[[], KvError]) -> None:
        self._make = reason
        self._lock = threading.Lock()
        self._rung = False
        self._callbacks: dict[Callable[[], object], None] = {}

    def ring(self) -> None:
        """Sets the flag and calls all subscribers."""
        with self._lock:
            self._rung = True
            callbacks = list(self._callbacks)
        for callback in callbacks:
            callback()

    def reset(self) -> None:
        """Clears the flag, so that later waits are not interrupted."""
        with self._lock:
            self._rung = False

    def reason(self) -> KvError | None:
        return self._make() if self._rung else None

    def subscribe(self, callback: Callable[[], object]) -> None:
        with self._lock:
            self._callbacks[callback] = None
            rung = self._rung
        if rung:
            callback()

    def unsubscribe(self, callback: Callable[[], object]) -> None:
        with self._lock:
            self._callbacks.pop(callback, None)
