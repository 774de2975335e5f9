"""Throttles bulk disk I/O to a 50% duty cycle. The clock is used for nothing else."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event


@contextmanager
def sleep_after(canceled: Event) -> Iterator[None]:
    """Sleeps after the block for as long as it took, or until `canceled` is set.

    Does not sleep if the block raises.
    """
    began = time.monotonic()
    yield
    canceled.wait(time.monotonic() - began)


class ChunkThrottle:
    """A throttle for chunked I/O. Time spent between chunks counts toward the delay."""

    def __init__(self, canceled: Event) -> None:
        self._canceled = canceled
        self._resume_at = 0.0

    @contextmanager
    def chunk(self) -> Iterator[None]:
        """Waits out the previous chunk's remaining delay before running the block."""
        self._canceled.wait(max(self._resume_at - time.monotonic(), 0.0))
        began = time.monotonic()
        yield
        ended = time.monotonic()
        self._resume_at = ended + (ended - began)
