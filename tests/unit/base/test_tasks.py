"""Waiting for tasks."""

import asyncio
import gc

import pytest

from kvstore.base.tasks import shielded


def test_shielded_work_outlives_its_caller_and_fails_silently() -> None:
    async def main() -> None:
        logged, ran = [], asyncio.Event()
        asyncio.get_running_loop().set_exception_handler(lambda _, it: logged.append(it))

        async def fail() -> None:
            await asyncio.sleep(0.01)
            ran.set()
            raise ValueError

        caller = asyncio.create_task(shielded(fail()))
        await asyncio.sleep(0)
        caller.cancel()
        await ran.wait()
        await asyncio.sleep(0.01)
        del caller
        gc.collect()
        assert logged == []
        with pytest.raises(ValueError):
            await shielded(fail())

    asyncio.run(main())
