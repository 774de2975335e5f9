"""Tests the account of memory, and waiting for it."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.base.memory import MEMORY, SMALL_BYTES, MemoryAccount, Reservation, Share
from kvstore.base.result_meter import WAIT_S, ResultMeter, reserve, task_reservation
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from tests.support.event_loops import on_loop

MIB = 2**20


@pytest.fixture
def share() -> Share:
    """The default share for responses: 768 MiB, of which large reservations may use 672."""
    return MemoryAccount().responses


def holding(share: Share, size: int) -> Reservation:
    reservation = Reservation(share)
    reservation.resize(size)
    return reservation


def test_the_shares_add_up_to_the_limit() -> None:
    account = MemoryAccount()
    account.set_limit(600 * MIB)
    assert [each.limit_bytes // MIB for each in account.shares] == [100, 300, 100, 100]


def test_large_holders_leave_room_for_modest_and_small_ones(share: Share) -> None:
    holding(share, 672 * MIB)
    assert not Reservation(share).try_grow(13 * MIB)
    for _ in range(8):
        holding(share, 12 * MIB)
    with pytest.raises(EtcdError) as caught:
        holding(share, SMALL_BYTES + 1)
    assert caught.value == TOO_MANY_REQUESTS
    holding(share, SMALL_BYTES)
    assert (share.used_bytes, share.rejections) == (768 * MIB + SMALL_BYTES, 1)


def test_only_modest_reservations_overtake(share: Share) -> None:
    first, granted = holding(share, 400 * MIB), []
    for size in (600, 50, 10):
        Reservation(share).request(size * MIB, lambda size=size: granted.append(size))
    assert granted == [10]
    assert not first.try_grow(MIB)
    first.release()
    assert granted == [10, 600, 50]
    assert share.used_bytes == 660 * MIB


@on_loop
async def test_a_canceled_waiter_lets_the_next_one_in(share: Share) -> None:
    holding(share, 400 * MIB)
    first, second = (
        asyncio.create_task(reserve(Reservation(share), size * MIB)) for size in (600, 100)
    )
    await asyncio.sleep(1)
    assert not second.done()
    first.cancel()
    await second
    assert (share.used_bytes, share.waiting) == (500 * MIB, {})


@on_loop
async def test_reads_wait_for_as_long_as_the_queue_moves(share: Share) -> None:
    async def read() -> None:
        with Reservation(share) as reservation:
            await reserve(reservation, 500 * MIB)
            await asyncio.sleep(WAIT_S - 1)

    await asyncio.gather(*(read() for _ in range(5)))
    holding(share, 500 * MIB)
    with pytest.raises(EtcdError) as caught:
        await read()
    assert caught.value == TOO_MANY_REQUESTS
    assert (share.used_bytes, share.waiting) == (500 * MIB, {})


@on_loop
async def test_a_very_large_result_is_measured_before_it_is_built(share: Share) -> None:
    meter, kept = ResultMeter(Reservation(share)), []

    async def read() -> None:
        kept.append(sum(meter.add(MIB) for _ in range(600)))

    await meter.build(read)
    assert kept == [192, 600]


@pytest.mark.parametrize(("parts", "measured"), [(700, 673), (10**9, 673)])
@on_loop
async def test_a_result_that_never_fits_is_rejected(
    share: Share, parts: int, measured: int
) -> None:
    meter = ResultMeter(Reservation(share))

    async def read() -> None:
        assert sum(meter.add(MIB) for _ in range(parts)) == 192

    with pytest.raises(EtcdError) as caught:
        await meter.build(read)
    assert caught.value.code == Code.RESOURCE_EXHAUSTED
    for part in (f"least {measured * MIB} bytes", f"is {672 * MIB};", "--max-client-memory-bytes"):
        assert part in caught.value.message


@on_loop
async def test_a_task_holds_its_last_result_until_its_callbacks_have_run() -> None:
    before, seen = MEMORY.responses.used_bytes, []

    async def handle() -> None:
        task_reservation().charge(1000)
        task_reservation().charge(10)

    task = asyncio.create_task(handle())
    task.add_done_callback(lambda _: seen.append(MEMORY.responses.used_bytes - before))
    await asyncio.sleep(1)
    assert (seen, MEMORY.responses.used_bytes) == ([10], before)


@on_loop
async def test_a_read_that_outlives_its_task_reserves_nothing_more(share: Share) -> None:
    meter = ResultMeter(Reservation(share))
    task = asyncio.create_task(meter.build(asyncio.Event().wait))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait((task,))
    assert not meter.add(MIB)
    assert share.used_bytes == 0
