"""Keeps the server's garbage collections rare and short."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

GC_THRESHOLDS: Final = (5_000, 2, 5_000)
"""Keeps garbage collections rare, and each to a few times 10,000 objects. Reference counting frees
nearly all objects, and long-lived ones are frozen after startup. The oldest generation is almost
never collected, so connections and streams must break their reference cycles when they close."""
_YOUNG_OBJECTS_MAX: Final = 2 * GC_THRESHOLDS[0]
_CHECK_INTERVAL_S: Final = 0.1


@contextmanager
def short_collections() -> Iterator[None]:
    """Sets the thresholds, and limits the youngest generation while the event loop runs.

    Python compares the threshold with allocations minus deallocations. While new objects replace
    old ones, as in a cache, it never collects, and the next collection must scan all of them.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        # No bytecode runs while the list exists. Another thread would fail to resize a tuple in it.
        if sum(map(len, map(gc.get_objects, [0]))) > _YOUNG_OBJECTS_MAX:
            gc.collect(1)
        timer = loop.call_later(_CHECK_INTERVAL_S, check)

    gc.set_threshold(*GC_THRESHOLDS)
    timer = loop.call_later(_CHECK_INTERVAL_S, check)
    try:
        yield
    finally:
        timer.cancel()
