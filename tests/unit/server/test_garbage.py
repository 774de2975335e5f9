"""Tests the size of the server's garbage collections."""

from __future__ import annotations

import asyncio
import gc

import pytest

from kvstore.server.garbage import short_collections


@pytest.mark.parametrize(("replaced", "is_collected"), [(2_000, False), (30_000, True)])
def test_objects_that_replace_older_ones_do_not_pile_up(replaced: int, is_collected: bool) -> None:
    async def replace() -> bool:
        cache = [[at] for at in range(replaced)]
        with short_collections():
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
