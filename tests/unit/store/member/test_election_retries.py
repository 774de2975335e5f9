"""Which errors of a read are retried, and for how long."""

import asyncio
from itertools import repeat

import pytest

from kvstore.errors import LEADER_CHANGED, TIMEOUT, EtcdError
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.key_values import ElectionRetry
from tests.support.event_loops import on_loop


async def result_after(errors):
    remaining = iter(errors)

    def send(done):
        error = next(remaining, None)
        asyncio.get_running_loop().call_later(0.1, done, None if error else "result", error)

    return await awaited(lambda done: ElectionRetry(send, done, 2.0).start())


@on_loop
async def test_only_a_leader_change_is_retried_until_the_timeout():
    assert await result_after([LEADER_CHANGED] * 5) == "result"
    with pytest.raises(EtcdError, match=TIMEOUT.message):
        await result_after([LEADER_CHANGED, TIMEOUT])
    with pytest.raises(EtcdError, match=LEADER_CHANGED.message):
        await asyncio.wait_for(result_after(repeat(LEADER_CHANGED)), 30)
