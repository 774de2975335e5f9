"""Builds a result of unknown size within the member's account of memory.

A read reserves each part of its result before it keeps it. If the account has no room, or the
result turns out to be very large, the read keeps nothing more and only measures the rest. It then
ends, waits for the measured size without holding memory or a view of the store, and runs again. A
result that can never fit is rejected as soon as that is known, without having been built.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kvstore.base.memory import CLIENT, MEMORY, SMALL_BYTES, Reservation, Share
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError

WAIT_S: Final = 30.0
"""A waiting read is rejected after this long without memory being granted to any read."""
_UNMEASURED_DIVISOR: Final = 4
"""A result is measured before it may take more than this fraction of the share."""

_BY_TASK: Final[dict[asyncio.Task[Any], Reservation]] = {}


class ResultMeter:
    """Counts the memory that a read needs, and reserves it while the account has room."""

    __slots__ = ("_copies", "_peak_bytes", "_size_bytes", "is_measuring", "reservation")

    def __init__(self, reservation: Reservation, copies: int = 1) -> None:
        """`copies` is how many times the result is in memory while it is being encoded."""
        self.reservation = reservation
        self._copies = copies
        self._size_bytes = self._peak_bytes = 0
        self.is_measuring = False
        """Whether a part was not kept, so that the read's result is incomplete."""

    def add(self, count: int) -> bool:
        """Counts bytes that the read needs, or no longer needs if negative. Returns whether it may
        keep them. Raises EtcdError if the result is too large."""
        self._size_bytes += count * self._copies
        self._peak_bytes = size = max(self._peak_bytes, self._size_bytes)
        reservation = self.reservation
        share = reservation.share
        if size > share.large_limit_bytes:
            raise too_large(share, size)
        if not self.is_measuring and size > reservation.size_bytes:
            is_allowed = size <= share.limit_bytes // _UNMEASURED_DIVISOR
            self.is_measuring = not (
                is_allowed and reservation.try_grow(size - reservation.size_bytes)
            )
        return not self.is_measuring

    def keep(self, size: int) -> None:
        """Sets the reservation to the `size` of the finished result, whose parts are gone."""
        self.reservation.charge(size - self.reservation.size_bytes)

    async def wait(self) -> None:
        """Reserves what the read has measured, so that it can run again. Raises EtcdError."""
        largest = self.reservation.share.large_limit_bytes
        if self._peak_bytes > largest:  # the read has caught the error of `add`
            raise too_large(self.reservation.share, self._peak_bytes)
        # The margin covers what is written to the store in the meantime.
        await reserve(self.reservation, min(self._peak_bytes + self._peak_bytes // 16, largest))
        self._size_bytes = self._peak_bytes = 0
        self.is_measuring = False

    async def build[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Runs `read`, which reports to this meter, until its result is complete."""
        while True:
            try:
                result = await read()
            except asyncio.CancelledError:
                # The read's job may go on, and nobody would release what it reserves.
                self.is_measuring = True
                raise
            if not self.is_measuring:
                return result
            del result
            await self.wait()


def task_reservation(client: str = "") -> Reservation:
    """Returns the reservation for the response that the current task produces.

    It is released when the task ends, by which time the transport has charged the response. A task
    has one result at a time, so an earlier one is released now.
    """
    task = asyncio.current_task()
    assert task is not None, "called outside a task"
    reservation = _BY_TASK.get(task)
    if reservation is None:
        reservation = _BY_TASK[task] = Reservation(MEMORY.responses, client or CLIENT.get())
        task.add_done_callback(_release_later)
    reservation.release()
    return reservation


def has_task_reservation() -> bool:
    """Returns whether the current task holds memory, and so must not wait for more."""
    task = asyncio.current_task()
    return task is not None and task in _BY_TASK and _BY_TASK[task].size_bytes > 0


def release_for(task: asyncio.Task[Any]) -> None:
    """Releases the reservation of a finished task, whose response the transport has charged."""
    if (reservation := _BY_TASK.get(task)) is not None:
        reservation.release()


def _release_later(task: asyncio.Task[Any]) -> None:
    """Lets the task's other callbacks, one of which may send the response, run first."""
    task.get_loop().call_soon(_BY_TASK.pop(task).release)


async def reserve(reservation: Reservation, size: int) -> None:
    """Sets a reservation to `size` bytes, and waits for its turn if need be. Raises EtcdError."""
    share = reservation.share
    if size > share.large_limit_bytes:
        raise too_large(share, size)
    reservation.release()
    if reservation.try_grow(size):
        return
    granted = asyncio.Event()
    reservation.request(size, granted.set)
    try:
        while not granted.is_set():
            grants = share.grants
            timer = asyncio.get_running_loop().call_later(WAIT_S, granted.set)
            try:
                await granted.wait()
            finally:
                timer.cancel()
            if reservation in share.waiting:
                if share.grants == grants:
                    share.rejections += 1
                    raise TOO_MANY_REQUESTS
                granted.clear()
    except BaseException:
        reservation.release()
        raise


async def reserve_estimate(reservation: Reservation, size: int) -> None:
    """Like `reserve`, for a result that is derived from data in the member's memory.

    Such a result is never too large. The estimate only limits how many are built at once.
    """
    await reserve(reservation, min(size, reservation.share.large_limit_bytes // 2))


async def reserve_for_task(size: int, client: str = "") -> None:
    """Reserves an estimate of the response that the current task is about to build."""
    if size > SMALL_BYTES:
        await reserve_estimate(task_reservation(client), size)


def too_large(share: Share, size: int) -> EtcdError:
    """Counts the rejection of a result that can never fit, and returns its error."""
    share.rejections += 1
    return EtcdError(
        Code.RESOURCE_EXHAUSTED,
        f"kvstore: result is too large: it needs at least {size} bytes of memory, and the limit is "
        f"{share.large_limit_bytes}; read it in pages or narrower ranges, or raise "
        "--max-client-memory-bytes",
    )
