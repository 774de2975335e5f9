"""SIGTERM handling for commands that must release something before they exit."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def termination_interrupts() -> Iterator[None]:
    """Makes SIGTERM raise KeyboardInterrupt, so that cleanup also runs when a service manager stops
    the process."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
