"""Throttles bulk disk I/O to a 50% duty cycle. The clock is used for nothing else."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event

__all__ = ("Pieces", "rest_after")


@contextmanager
def rest_after(ended: Event) -> Iterator[None]:
    """Sleeps after the block for as long as it took, or until `ended` is set.

    Does not sleep if the block raises.
    """
    began = time.monotonic()
    yield
    ended.wait(time.monotonic() - began)


class Pieces:
    """A throttle for chunked I/O. Time spent between chunks counts toward the delay."""

    def __init__(self, ended: Event) -> None:
        self._ended = ended
        self._rested_at = 0.0

    @contextmanager
    def piece(self) -> Iterator[None]:
        """Waits out the previous chunk's remaining delay before running the block."""
        self._ended.wait(max(self._rested_at - time.monotonic(), 0.0))
        began = time.monotonic()
        yield
        ended = time.monotonic()
        self._rested_at = ended + (ended - began)
