"""Starts and cancels asyncio tasks, and waits for events and conditions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any


class TaskSet(set[asyncio.Task[Any]]):
    """The tasks that are in flight. The event loop itself keeps only weak references to them."""

    def spawn[T](self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Starts a task, which stays in the set until it is done."""
        task = asyncio.create_task(work, name=name)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


@contextmanager
def running[T](*work: Coroutine[Any, Any, T]) -> Iterator[list[asyncio.Task[T]]]:
    """Runs each coroutine in a task. On exit, cancels the tasks without waiting for them."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()


async def shielded[T](work: Awaitable[T]) -> T:
    """Waits for work that continues if the caller is canceled.

    Unlike `asyncio.shield`, this logs no error if the work then fails. A client could otherwise
    fill the log by canceling invalid requests.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        try:
            await asyncio.wait((future,))
        except asyncio.CancelledError:
            future.remove_done_callback(_retrieve_exception)
            future.add_done_callback(_retrieve_exception)
            raise
    return future.result()


def _retrieve_exception(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancels tasks, waits until they are done, and discards their errors. Ignores None."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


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
    with running(event.wait()) as (waiting,):
        await asyncio.wait((work, waiting), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)


async def poll_until(
    condition: Callable[[], object], interval_s: float, timeout_s: float = float("inf")
) -> bool:
    """Waits for a condition that has no event. Returns False on timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(interval_s)
    return True
