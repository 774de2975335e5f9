"""Keeps the server's garbage collections rare and short."""

from __future__ import annotations

import asyncio
import gc
import math
import time
from contextlib import AbstractAsyncContextManager
from typing import Final

from kvstore.base.supervisor import Supervisor

GC_THRESHOLDS: Final = (5_000, 2, 5_000)
"""Keeps garbage collections rare, and each to about 100,000 objects at most. Reference counting
frees nearly all objects, and long-lived ones are frozen after startup. The oldest generation is
almost never collected, so connections and streams must break their reference cycles on closing."""
_YOUNG_OBJECTS_MAX: Final = 2 * GC_THRESHOLDS[0]
_CHECK_INTERVAL_S: Final = 0.1
_CHECK_CPU_S: Final = 0.2
"""The CPU time between checks. A check visits every young object, and an idle process adds few."""


def short_collections(supervisor: Supervisor) -> AbstractAsyncContextManager[None]:
    """Sets the thresholds, and returns a context that limits the youngest generation.

    Python compares the threshold with allocations minus deallocations. While new objects replace
    old ones, as in a cache, it never collects, and the next collection must scan all of them.
    """
    gc.set_threshold(*GC_THRESHOLDS)
    return supervisor.running("garbage collection", _limit_young_objects)


async def _limit_young_objects() -> None:
    checked_at = -math.inf
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        if time.process_time() - checked_at >= _CHECK_CPU_S:
            checked_at = time.process_time()
            # No bytecode runs while the list exists. Another thread could not resize a tuple in it.
            if sum(map(len, map(gc.get_objects, [0]))) > _YOUNG_OBJECTS_MAX:
                gc.collect(1)
