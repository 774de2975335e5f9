"""Waits for work that an event or a stop signal can interrupt."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from kvstore.base.tasks import running


async def wait_either(
    work: asyncio.Future[Any], event: asyncio.Event, timeout_s: float | None = None
) -> None:
    """Waits until `work` is done, `event` is set or the timeout expires."""
    with running(event.wait()) as (waiting,):
        await asyncio.wait((work, waiting), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)


async def run_until_stopped(work: Coroutine[Any, Any, object]) -> None:
    """Runs `work`, and cancels it on SIGTERM or SIGINT."""
    task = asyncio.create_task(work)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
