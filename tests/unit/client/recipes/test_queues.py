"""Tests for queues and counters: ordering, and no lost or duplicated updates."""

from __future__ import annotations

import math
from typing import Any

import pytest

from kvstore.client import LeaseLostError, PreconditionError
from tests.support.client.clock import Clock
from tests.support.sizes import sized
from tests.support.time_limits import until
from tests.unit.client.recipes.conftest import MakeClient, Spawn, each_kind
from tests.unit.client.recipes.waiting import notice_loss

QUEUES = ("queue", "locking_queue")


def take(queue: Any, kind: str, timeout: float | None) -> Any:
    value = queue.get(timeout=timeout)
    if kind == "locking_queue" and value is not None:
        queue.consume()
    return value


@each_kind(*QUEUES)
def test_entries_are_ordered_by_priority_then_arrival(
    clock: Clock, kind: str, client: Any, other: Any, name: str
) -> None:
    queue, theirs = getattr(client, kind)(name), getattr(other, kind)(name, ttl=600)
    queue.put("c")
    theirs.put("d")  # this handle has not seen the first put
    queue.put_all(["e", "f"])
    theirs.put("a", priority=5)
    queue.put("b", 5)
    theirs.put("z", priority=999)
    queue.put_all([])
    assert queue.size() == 7
    taken = [take(theirs, kind, 0) for _ in range(8)]
    assert taken == [b"a", b"b", b"c", b"d", b"e", b"f", b"z", None]
    with clock.skipping(1):
        assert theirs.get(timeout=1) is None
    with pytest.raises(ValueError, match="between 0 and 999"):
        queue.put("x", 1000)
    assert queue_keys(client, name) == [b"sequence"]


def queue_keys(client: Any, name: str) -> list[bytes]:
    found = client.get_prefix(f"{name}/", keys_only=True)
    return [kv.key.removeprefix(f"{name}/".encode()) for kv in found]


@each_kind(*QUEUES)
@sized("puts", 1, 4)
def test_each_entry_goes_to_one_consumer(
    puts: int, kind: str, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    """Consumers start on an empty queue, and producers put concurrently."""
    clients = [make_client() for _ in range(3)]

    def consume(client: Any) -> list[bytes]:
        queue = getattr(client, kind)(name, ttl=30)
        taken = []
        while (value := take(queue, kind, 20)) != b"end":
            taken.append(value)
        return taken

    def produce(client: Any, number: int) -> None:
        queue = getattr(client, kind)(name)
        for turn in range(puts):
            queue.put(f"{number}-{turn}")

    consuming = [spawn(consume, each) for each in clients for _ in range(2)]
    for each in [spawn(produce, clients[i], i) for i in range(3)]:
        each.result(30)
    getattr(clients[0], kind)(name).put_all(["end"] * 6, priority=999)
    taken = [value for each in consuming for value in each.result(60)]
    assert sorted(taken) == sorted(b"%d-%d" % (i, j) for i in range(3) for j in range(puts))
    until(lambda: queue_keys(clients[0], name) == [b"sequence"])


@each_kind(*QUEUES)
def test_waiting_consumers_are_served_in_order(
    clock: Clock, client: Any, other: Any, spawn: Spawn, name: str, kind: str
) -> None:
    waiting = []
    for i in range(3):
        waiting.append(spawn(take, getattr(other, kind)(name, ttl=30), kind, 10))
        until(lambda i=i: len(queue_keys(client, name)) == i + 1)  # type: ignore[misc]
    queue = getattr(client, kind)(name)
    with clock.skipping(1):
        assert queue.get(timeout=1) is None
    for i in range(3):
        queue.put(str(i))
        assert waiting[i].result(30) == b"%d" % i


def test_entry_is_redelivered_when_its_consumer_crashes(
    client: Any, other: Any, spawn: Spawn, name: str
) -> None:
    queue, theirs = client.locking_queue(name, ttl=30), other.locking_queue(name, ttl=30)
    queue.put_all(["first", "second"])
    assert queue.get() == b"first"
    assert queue.held
    with pytest.raises(PreconditionError, match="already held by this object"):
        queue.get()
    assert theirs.get() == b"second"
    before, guard = queue.fencing_token, queue.guard()
    theirs.consume()
    waiting = spawn(theirs.get)
    until(lambda: len(theirs.contenders()) == 2)
    other.lease_revoke(queue.lease.id)
    assert waiting.result(30) == b"first"
    assert theirs.fencing_token > before
    assert not client.txn().when(guard).commit().succeeded
    # The stalled consumer cannot consume an entry that another consumer now holds.
    with pytest.raises(LeaseLostError, match="returned to the queue"):
        queue.consume()
    assert theirs.size() == 1
    theirs.release()
    assert queue.get(timeout=0) == b"first"
    other.lease_revoke(queue.lease.id)
    notice_loss(queue)
    assert queue.lost
    with pytest.raises(LeaseLostError, match="another client may be the holder"):
        queue.consume()
    assert theirs.get(timeout=5) == b"first"
    theirs.consume()
    assert (queue.size(), queue.get(timeout=0)) == (0, None)


def test_supplied_lease_is_not_revoked(clock: Clock, client: Any, name: str) -> None:
    with client.lease(30) as lease:
        for queue in (client.queue(name, lease=lease), client.locking_queue(name, lease=lease)):
            with clock.skipping(1):
                assert queue.get(timeout=1) is None
            queue.put("v")
            assert queue.get(timeout=1) == b"v"
        queue.release()
        assert queue.get() == b"v"
        queue.consume()
        assert client.lease_time_to_live(lease.id, keys=True).keys == ()
        assert not lease.lost


@sized("adds", 3, 10)
def test_counter_loses_no_concurrent_updates(
    adds: int, make_client: MakeClient, spawn: Spawn, name: str
) -> None:
    clients = [make_client() for _ in range(4)]

    def work(client: Any, delta: int) -> None:
        counter = client.counter(name)
        for _ in range(adds):
            counter.add(delta)

    for each in [spawn(work, clients[i], 1 + i) for i in range(4)]:
        each.result(30)
    counter = clients[0].counter(name)
    assert counter.value() == 10 * adds
    assert counter.add(-10 * adds - 1) == -1
    assert (counter.pre_value, counter.post_value) == (10 * adds, -1)
    assert clients[1].get(name).value == b"-1"


def test_counter_enforces_its_numeric_type(client: Any, name: str) -> None:
    real = client.counter(name, default=1.5)
    assert real.value() == 1.5
    assert real.add(1) == 2.5
    assert real.add(0.25) == 2.75
    with pytest.raises(TypeError, match="finite numbers, not nan"):
        real.add(math.nan)
    with pytest.raises(TypeError, match="integers, not 1\\.5"):
        client.counter(name).add(1.5)
    with pytest.raises(TypeError, match="default must be int or float, not 'x'"):
        client.counter(name, default="x")
    with pytest.raises(PreconditionError, match="'2\\.75' is not a valid int"):
        client.counter(name).add(1)
    assert client.get(name).value == b"2.75"
