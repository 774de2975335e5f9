"""Tests for awaiting callbacks: values, errors and cancellation."""

from __future__ import annotations

import asyncio

import pytest

from kvstore import errors
from kvstore.errors import EtcdError, detach
from kvstore.store.member.callbacks import Done, awaited
from tests.support.event_loops import on_loop


@on_loop
async def test_synchronous_value_is_returned():
    assert await awaited(lambda done: done(7, None)) == 7


@on_loop
async def test_error_is_copied_and_the_shared_instance_keeps_no_traceback():
    for known in (errors.TIMEOUT, errors.EMPTY_KEY):
        detach(known)
        with pytest.raises(EtcdError) as raised:
            await awaited(lambda done, known=known: done(None, known))
        assert raised.value == known
        assert raised.value.outcome_known == known.outcome_known
        assert known.__traceback__ is None


@pytest.mark.parametrize("first", ["the value", "the cancellation"])
@on_loop
async def test_value_for_a_canceled_caller_goes_to_abandoned(first):
    begun: list[Done] = []
    left: list[int] = []
    caller = asyncio.create_task(awaited(begun.append, left.append))
    await asyncio.sleep(0)
    steps = [lambda: begun[0](7, None), caller.cancel]
    for step in steps if first == "the value" else reversed(steps):
        step()
    await asyncio.wait((caller,))
    assert caller.cancelled()
    assert left == [7]


@on_loop
async def test_error_for_a_canceled_caller_is_ignored():
    begun: list[Done] = []
    left: list[int] = []
    caller = asyncio.create_task(awaited(begun.append, left.append))
    await asyncio.sleep(0)
    caller.cancel()
    begun[0](None, errors.TIMEOUT)
    await asyncio.wait((caller,))
    assert not left
