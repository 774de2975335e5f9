"""Runs a background task for the duration of a block."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager


@asynccontextmanager
async def in_background(
    run: Callable[[], Coroutine[object, object, None]], name: str
) -> AsyncIterator[None]:
    """Starts a task on entry. On exit, cancels it and waits until it has finished."""
    task = asyncio.create_task(run(), name=name)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait((task,))
