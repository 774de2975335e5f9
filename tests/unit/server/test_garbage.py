"""Tests the size of the server's garbage collections."""

from __future__ import annotations

import asyncio
import gc
import time

import pytest

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.server.garbage import short_collections
from tests.support.event_loops import on_loop


@pytest.mark.parametrize(("replaced", "is_collected"), [(2_000, False), (30_000, True)])
def test_objects_that_replace_older_ones_do_not_pile_up(replaced: int, is_collected: bool) -> None:
    async def replace() -> bool:
        cache = [[at] for at in range(replaced)]
        async with short_collections(Supervisor(Metrics().task_failures)):
            gc.collect(1)
            for at in range(replaced):
                cache[at] = [at]
            assert is_young(cache[0]), "Python itself has not collected"
            await asyncio.sleep(0.15)
            return not is_young(cache[0])

    def is_young(value: object) -> bool:
        return any(each is value for each in gc.get_objects(0))

    thresholds = gc.get_threshold()
    try:
        assert asyncio.run(replace()) == is_collected
    finally:
        gc.set_threshold(*thresholds)


@pytest.mark.patches
@pytest.mark.parametrize(("cpu_share", "checks"), [(0, 1), (0.18, 3), (0.7, 10)])
def test_checks_follow_the_cpu_time(monkeypatch, cpu_share: float, checks: int) -> None:
    """An idle server would otherwise spend CPU time on them ten times a second."""
    visits = []

    @on_loop
    async def wait() -> None:
        loop = asyncio.get_running_loop()
        start = loop.time()
        monkeypatch.setattr(time, "process_time", lambda: 1 + cpu_share * (loop.time() - start))
        monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
        monkeypatch.setattr(gc, "get_objects", lambda generation: visits.append(generation) or [])
        async with short_collections(Supervisor(Metrics().task_failures)):
            await asyncio.sleep(3.05)
        monkeypatch.undo()

    wait()
    assert visits == [0] * checks
