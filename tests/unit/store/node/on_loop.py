"""Decorators that run a coroutine test on its own event loop, with a timeout."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from tests.unit.store.node.time_skipping_loop import LeapingLoop

Test = Callable[..., Coroutine[Any, Any, None]]


def on_loop(test: Test, limit_s: float = 60) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), limit_s))

    return run


def in_simulated_time(test: Test) -> Callable[..., None]:
    """Like `on_leaping_loop`, and computation and disk writes take no time. For tests in which a
    slow host would use up a TTL. The test must not block a thread or poll without sleeping."""

    @wraps(test)
    async def run(*args: Any, **kwargs: Any) -> None:
        asyncio.get_running_loop().ignore_real_time()
        await test(*args, **kwargs)

    return on_leaping_loop(run)


def on_leaping_loop(test: Test, limit_s: float = 600) -> Callable[..., None]:
    """Runs a test on a `LeapingLoop`, so that timeouts take no real time."""

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with asyncio.Runner(loop_factory=LeapingLoop) as runner:
            runner.run(asyncio.wait_for(test(*args, **kwargs), limit_s))

    return run
