"""Tests that the asyncio and threading platform modules have the same interface."""

from __future__ import annotations

import asyncio
import inspect
import math
import signal
import threading
import time
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from kvstore.client import AsyncClient
from kvstore.client.aio import platform as tasks
from kvstore.client.blocking import platform as threads
from scripts.unasync import converted
from tests.support.event_loops import in_real_time, on_loop, run_simulated
from tests.support.time_limits import within_s
from tests.unit.frontends.grpc.conftest import Local, local

__all__ = ("local",)

BOTH = pytest.mark.parametrize("platform", [tasks, threads], ids=["asyncio", "blocking"])


def arguments(what: Any) -> list[tuple[str, Any, Any]]:
    return [
        (converted(each.name), each.kind, each.default)
        for each in inspect.signature(what).parameters.values()
    ]


def public(kind: type) -> list[str]:
    return [name for name, each in vars(kind).items() if name[0] != "_" and callable(each)]


def test_both_have_the_same_names_and_arguments() -> None:
    assert {converted(name) for name in tasks.__all__} == set(threads.__all__)
    functions = [name for name in tasks.__all__ if inspect.isfunction(getattr(tasks, name))]
    assert len(functions) >= 7
    for name in functions:
        assert arguments(getattr(tasks, name)) == arguments(getattr(threads, converted(name))), name
    for name in public(tasks.AsyncTransport):
        ours, theirs = getattr(tasks.AsyncTransport, name), getattr(threads.Transport, name)
        assert arguments(ours) == arguments(theirs), name


def done(platform: ModuleType, call: Callable[[], Any]) -> Any:
    """Returns the result of `call`, awaiting it on the asyncio platform."""
    if platform is threads:
        return call()

    async def main() -> Any:
        found = call()
        return await found if inspect.isawaitable(found) else found

    return run_simulated(main())


@BOTH
def test_a_signal_waits_for_a_condition(platform: ModuleType) -> None:
    signal = platform.Signal()
    assert done(platform, lambda: signal.wait_for(lambda: True, math.inf))
    assert not done(platform, lambda: signal.wait_for(lambda: False, 0.01))
    with signal:
        done(platform, lambda: signal.wait(0.01))


@BOTH
def test_lock_acquisition_times_out(platform: ModuleType) -> None:
    lock = platform.Lock()
    assert done(platform, lambda: platform.acquire_within(lock, 0.0))
    if platform is threads:  # The threading lock is reentrant.
        found: list[bool] = []
        other = threading.Thread(target=lambda: found.append(threads.acquire_within(lock, 0.01)))
        other.start()
        other.join()
        assert found == [False]
    else:
        assert not done(platform, lambda: platform.acquire_within(lock, 0.01))


def test_concurrent_threads_are_abandoned_after_timeout() -> None:
    both, released, ended = threading.Barrier(2), threading.Event(), []
    threads.run_concurrently([lambda: ended.append(both.wait(60))] * 2, 60)
    assert sorted(ended) == [0, 1]
    threads.run_concurrently([lambda: ended.append(released.wait(60))], 0.01)
    assert len(ended) == 2
    released.set()


@on_loop
async def test_concurrent_tasks_are_abandoned_after_timeout() -> None:
    ended: list[float] = []

    async def nap(seconds: float) -> None:
        ended.append(await asyncio.sleep(seconds, seconds))

    await tasks.run_concurrently([lambda: nap(5), lambda: nap(1)], 2)
    assert ended == [1]


@in_real_time("grpcio")
async def test_the_leases_of_an_asyncio_client_share_one_task(local: Local) -> None:
    async with AsyncClient(local.target) as client:
        leases = [await client.lease(60) for _ in range(3)]
        names = [each.get_name() for each in asyncio.all_tasks()]
        assert names.count("kvstore-keepalive") == 1
        for lease in leases:
            await lease.revoke()
        await asyncio.sleep(0)
        names = [each.get_name() for each in asyncio.all_tasks()]
        assert "kvstore-keepalive" not in names


def test_a_wait_in_the_main_thread_handles_a_signal_that_another_thread_receives() -> None:
    changed = threads.Signal()

    def receive() -> None:
        with changed:  # The lock is free once the main thread waits.
            signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    receiver = threading.Thread(target=receive)
    started_at = time.monotonic()
    try:
        with pytest.raises(KeyboardInterrupt), changed:  # noqa: PT012
            receiver.start()
            changed.wait_for(lambda: False, within_s(2))
    finally:
        signal.signal(signal.SIGUSR1, before)
        receiver.join()
    assert time.monotonic() - started_at < within_s(1)
