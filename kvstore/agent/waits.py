"""Waits for events and stop signals."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any


async def wait_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Waits until `event` is set. Returns False on timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


async def wait_either(
    work: asyncio.Future[Any], event: asyncio.Event, timeout_s: float | None = None
) -> None:
    """Waits until `work` is done, `event` is set or the timeout expires."""
    waiting = asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait((work, waiting), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()


async def run_until_stopped(work: Coroutine[Any, Any, object]) -> None:
    """Runs `work`, and cancels it on SIGTERM or SIGINT."""
    task = asyncio.create_task(work)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
