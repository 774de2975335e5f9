"""Runs a read whose result can be large within the member's account of memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.result_meter import ResultMeter, task_reservation
from kvstore.errors import STOPPED, EtcdError, detach
from kvstore.store.member.callbacks import Done
from kvstore.store.member.reads.read_jobs import Caller, Reading
from kvstore.store.member.roles import StateReader
from kvstore.store.statemachine import Job, StateView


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
    """The callback form of `read_metered`: one read, and the memory of its result.

    After a wait for memory, it runs again. That needs no confirmation of the leader, because it
    sees a later state.
    """

    def __init__(
        self,
        read: Callable[..., None],
        start: Reading[Any],
        caller: Caller | None,
        *,
        copies: int = 1,
        short: bool = False,
        retry: bool = True,
    ) -> None:
        """`read` is `KeyValues.read`, which explains `caller`, `short` and `retry`."""
        self._read = read
        self._start = start
        self._caller = caller
        self._short = short
        self._retry = retry
        client = "" if caller is None else caller.peer
        self._meter = ResultMeter(Reservation(MEMORY.responses, client), copies)
        self._task: asyncio.Task[None] | None = None

    def send(self, done: Done[Any], *, linearizable: bool) -> None:
        """Runs the read. Its result must reach a callback from `releasing`."""

        def start(view: StateView) -> Job[Any]:
            return self._start(view.metered(self._meter))

        def finished(result: Any, error: EtcdError | None) -> None:
            if error is None and self._meter.is_measuring:
                self._wait_for_memory(done)
            else:
                done(result, error)

        self._read(
            start,
            finished,
            linearizable=linearizable,
            caller=self._caller,
            short=self._short,
            has_memory=self._meter.reservation.size_bytes > 0,
            retry=self._retry,
        )

    def releasing[T](self, done: Done[T]) -> Done[T]:
        """Returns a callback that releases the memory after `done` has charged the result."""

        def deliver(result: T | None, error: EtcdError | None) -> None:
            done(result, error)
            self._meter.reservation.release()

        return deliver

    def _wait_for_memory(self, done: Done[Any]) -> None:
        self._meter.reservation.release()
        self._task = asyncio.get_running_loop().create_task(self._meter.wait())
        self._task.add_done_callback(partial(self._waited, done))

    def _waited(self, done: Done[Any], task: asyncio.Task[None]) -> None:
        self._task = None
        error = STOPPED if task.cancelled() else task.exception()
        if error is None:
            self.send(done, linearizable=False)
        else:
            assert isinstance(error, EtcdError), error
            detach(error)
            done(None, error)
