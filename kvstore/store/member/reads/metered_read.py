"""Runs a read whose result can be large within the member's account of memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.base.result_meter import ResultMeter, task_reservation
from kvstore.errors import STOPPED, EtcdError, detach
from kvstore.store.member.callbacks import Done
from kvstore.store.member.reads.read_jobs import Caller, Reading
from kvstore.store.member.roles import StateReader


async def read_metered[T](
    kv: StateReader,
    start: Reading[T],
    *,
    copies: int,
    linearizable: bool,
    caller: Caller | None = None,
) -> T:
    """Like `kv.read_async`, on a metered view. `copies` times the size of the result stays reserved
    until the current task ends or reads again."""
    meter = ResultMeter(task_reservation(caller.peer if caller else ""), copies)
    return await meter.build(
        lambda: kv.read_async(
            lambda view: start(view.metered(meter)), linearizable=linearizable, caller=caller
        )
    )


class MeteredRead:
    """The callback form of `read_metered`: one read that reports to `meter`.

    `repeat` runs it again after a wait for memory. That needs no confirmation of the leader,
    because it sees a later state. The meter's owner releases it once the result is gone.
    """

    __slots__ = ("_done", "_meter", "_repeat", "_task")

    def __init__(
        self, meter: ResultMeter, repeat: Callable[[Done[Any]], None], done: Done[Any]
    ) -> None:
        self._meter = meter
        self._repeat = repeat
        self._done = done
        self._task: asyncio.Task[None] | None = None

    def finished(self, result: Any, error: EtcdError | None) -> None:
        """Receives the outcome of a run."""
        if error is None and self._meter.is_measuring:
            self._meter.reservation.release()
            self._task = asyncio.get_running_loop().create_task(self._meter.wait())
            self._task.add_done_callback(self._waited)
        else:
            self._done(result, error)

    def _waited(self, task: asyncio.Task[None]) -> None:
        self._task = None
        error = STOPPED if task.cancelled() else task.exception()
        if error is None:
            self._repeat(self.finished)
        else:
            assert isinstance(error, EtcdError), error
            detach(error)
            self._done(None, error)
