"""Time limits that are strict on an idle host and generous while other tests are running, and the
two helpers that poll within them."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import time
from collections.abc import Callable
from typing import Any

QUIET = "KVSTORE_QUIET_MACHINE"
"""Set by `make nightly`, which runs one test at a time."""
BUSY_HOST_FACTOR = 10


def within_s(seconds: float) -> float:
    """Scales a time limit meant for an idle host to the current test run."""
    return seconds if os.environ.get(QUIET) else seconds * BUSY_HOST_FACTOR


def until(holds: Callable[[], Any], what: str = "condition", timeout_s: float = 15.0) -> Any:
    """Polls until `holds` returns a true value, and returns it. On timeout, fails with `what`."""
    deadline = time.monotonic() + within_s(timeout_s)
    pause_s = 0.005
    while not (value := holds()):
        assert time.monotonic() < deadline, f"timed out after {within_s(timeout_s):g} s: {what}"
        time.sleep(pause_s)  # polling costs CPU, often a server's too
        pause_s = min(1.5 * pause_s, 0.05)
    return value


async def until_async(
    holds: Callable[[], Any], what: str = "condition", timeout_s: float = 8.0
) -> Any:
    """Like `until`, and `holds` may return an awaitable. In simulated time, the limit is exact."""
    loop = asyncio.get_running_loop()
    limit_s = timeout_s if hasattr(loop, "skipped_s") else within_s(timeout_s)
    started = loop.time()
    while True:
        value = holds()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        waited_s = loop.time() - started
        assert waited_s < limit_s, f"timed out after {limit_s:g} s: {what}"
        # Polling every 5 ms costs more CPU than two idle members.
        await asyncio.sleep(min(max(0.005, waited_s / 20), 0.05, limit_s - waited_s))


def failure[E: Exception](work: Callable[[float], object], expected: type[E], match: str = "") -> E:
    """Returns the expected error raised by `work(timeout_s)`.

    Retries with longer timeouts, because a short one can expire before the real cause is known.
    """
    for timeout_s in (0.3, 1.0, 3.0, 10.0):
        try:
            work(timeout_s)
        except Exception as error:
            if isinstance(error, expected) and re.search(match, str(error)):
                return error
            last = error
        else:
            raise AssertionError("expected an error")
    raise last
