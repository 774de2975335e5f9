"""Interrupts waits early."""

from __future__ import annotations

import threading
from collections.abc import Callable

from kvstore.client.errors import KvError
from kvstore.client.transport.forks import reset_in_child

__all__ = ("Wakeup",)


class Wakeup:
    """A resettable flag that interrupts the waits subscribed to it. Thread-safe."""

    def __init__(self, reason: Callable[[], KvError]) -> None:
        self._make_error = reason
        self._lock = reset_in_child(threading.Lock())
        self._triggered = False
        self._callbacks: dict[Callable[[], object], None] = {}

    def trigger(self) -> None:
        """Sets the flag and calls all subscribers."""
        with self._lock:
            self._triggered = True
            callbacks = list(self._callbacks)
        for callback in callbacks:
            callback()

    def reset(self) -> None:
        """Clears the flag, so that later waits are not interrupted."""
        with self._lock:
            self._triggered = False

    def reason(self) -> KvError | None:
        return self._make_error() if self._triggered else None

    def subscribe(self, callback: Callable[[], object]) -> None:
        with self._lock:
            self._callbacks[callback] = None
            triggered = self._triggered
        if triggered:
            callback()

    def unsubscribe(self, callback: Callable[[], object]) -> None:
        with self._lock:
            self._callbacks.pop(callback, None)
