"""Applies a request's `?filter=` to rows without blocking the event loop.

Most rows take microseconds and are evaluated on the loop. One that turns out to need more than a
time slice is evaluated again in a thread.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from kvstore.extensions.consul.http.filtering import Fields, FilterState, Predicate, compile_filter
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.frontends.http.time_slicing import run_sliced

_THREADS: Final = ThreadPoolExecutor(2, "consul-filter")
"""Separate from the default executor, in which other requests must not wait for filters."""


class _LongWorkError(Exception):
    """The row needs too much work for the event loop, or its request was canceled."""


def _interrupt() -> None:
    raise _LongWorkError


class RowFilter:
    """A compiled filter. It evaluates one row at a time."""

    def __init__(self, predicate: Predicate, state: FilterState) -> None:
        self._predicate = predicate
        self._state = state
        state.on_long_work = _interrupt

    async def accepts(self, row: Any) -> bool:
        """Returns whether a row matches. Raises `ApiError`."""
        self._state.work = 0
        try:
            return self._predicate(row)
        except _LongWorkError:
            # Compiled code does not release the GIL by itself.
            self._state.on_long_work = lambda: time.sleep(0)
        try:
            return await asyncio.get_running_loop().run_in_executor(_THREADS, self._predicate, row)
        finally:
            self._state.on_long_work = _interrupt


async def filter_of(req: ConsulRequest, fields: Fields) -> RowFilter | None:
    """Compiles a request's filter, or returns None if it has none. Raises `ApiError`."""
    state, text = FilterState(), req.text("filter")
    predicate = await run_sliced(compile_filter(text, fields, state)) if text else None
    return None if predicate is None else RowFilter(predicate, state)
