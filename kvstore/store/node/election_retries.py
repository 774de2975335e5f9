"""Retries linearizable reads that a leader change interrupts.

Only etcd's clients do that themselves. Writes and renewals need no retry here: `proposals` proposes
lost entries again, and `lease_calls` forwards renewals to the new leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.errors import LEADER_CHANGED, EtcdError
from kvstore.store.node.callbacks import Done

__all__ = ("ElectionRetry",)


class ElectionRetry:
    """One read, which `start` sends again until it has a result that no election caused."""

    __slots__ = ("_deadline", "_done", "_send", "_timeout_s")

    def __init__(
        self, send: Callable[[Done[Any]], None], done: Done[Any], timeout_s: float
    ) -> None:
        """`timeout_s` limits the retries, counted from the first interruption."""
        self._send = send
        self._done = done
        self._timeout_s = timeout_s
        self._deadline = 0.0

    def start(self) -> None:
        """Sends the read."""
        self._send(self._finished)

    def _finished(self, value: Any, error: EtcdError | None) -> None:
        if error is not None and error == LEADER_CHANGED:
            loop = asyncio.get_running_loop()
            self._deadline = self._deadline or loop.time() + self._timeout_s
            if loop.time() < self._deadline:
                loop.call_soon(self.start)
                return
        self._done(value, error)
