"""How a member shares its work in flight among clients."""

from __future__ import annotations

import asyncio
from functools import partial

from kvstore.base.memory import MEMORY
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.clients.work_account import (
    ACTIVE_S,
    MIN_WINDOW_BYTES,
    REQUEST_WORK_BYTES,
    Turn,
    WorkAccount,
)
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.unit.store.member.nodes import running

WINDOW = MIN_WINDOW_BYTES // REQUEST_WORK_BYTES


class Clients:
    """Sends requests that stay in flight until the test completes them."""

    def __init__(self):
        self.now = 0.0
        self.account = WorkAccount(lambda: self.now, timeout_s=5.0)
        self.in_flight = []
        self.errors = []

    def send(self, name, count=1, lane="writes"):
        for number in range(count):
            chosen = getattr(self.account.client(name), lane)
            turn = Turn(chosen, REQUEST_WORK_BYTES, lambda _, error: self.errors.append(error))
            start = partial(self.in_flight.append, (name, number, turn))
            if turn.try_start():
                start()
            else:
                turn.wait(start, 0)

    def started(self, name):
        return [number for client, number, _ in self.in_flight if client == name]

    async def complete(self, after_s=0.0):
        self.now += after_s
        finished, self.in_flight[:] = list(self.in_flight), []
        for _, _, turn in finished:
            turn.finish(b"", None)
        await asyncio.sleep(0)

    async def pass_time(self, seconds):
        self.now += seconds
        self.account.tick()
        await asyncio.sleep(0)


@on_loop
async def test_single_client_has_no_limit():
    clients = Clients()
    clients.send("flood", 5_000)
    assert len(clients.in_flight) == 5_000


@on_loop
async def test_heavy_clients_share_a_window_beside_a_light_one():
    clients, idle_bytes = Clients(), MEMORY.requests.used_bytes
    clients.send("light")
    clients.send("a", 1_000)
    assert clients.started("a") == list(range(WINDOW))
    clients.send("b", 100)
    await clients.complete()
    assert clients.started("a") == list(range(WINDOW, WINDOW + WINDOW // 2))
    assert len(clients.started("b")) == WINDOW // 2
    clients.send("light")
    clients.send("a", lane="reads")
    assert clients.started("light") == [0]
    assert clients.started("a")[-1] == 0
    while clients.in_flight:
        await clients.complete()
    assert clients.errors == [None] * 1_103
    assert (clients.account.waiting, MEMORY.requests.used_bytes) == (0, idle_bytes)


@on_loop
async def test_limit_ends_when_the_light_client_leaves_and_applies_for_a_remote_one():
    clients = Clients()
    clients.send("light")
    await clients.complete()
    clients.send("flood", 500)
    await clients.pass_time(ACTIVE_S + 0.1)
    assert len(clients.in_flight) == 500
    await clients.complete()
    clients.account.set_clients_elsewhere(light=1, heavy=0)
    clients.send("flood", 500)
    assert len(clients.in_flight) < 500
    clients.account.close()


@on_loop
async def test_heavy_clients_of_all_members_share_one_window():
    clients = Clients()
    clients.account.set_clients_elsewhere(light=1, heavy=2)
    clients.send("flood", 500)
    assert len(clients.in_flight) == WINDOW // 3
    clients.account.close()


@on_loop
async def test_window_covers_slow_commits_but_a_flood_does_not_widen_it():
    clients = Clients()
    clients.send("light")
    await clients.complete(after_s=0.05)
    assert round(clients.account.window_bytes / REQUEST_WORK_BYTES) == WINDOW + 1_900
    clients.send("light")
    await clients.complete(after_s=0.001)
    for _ in range(50):
        clients.send("flood", 10)
        await clients.complete(after_s=0.1)
    assert clients.account.window_bytes == MIN_WINDOW_BYTES


@on_loop
async def test_waiting_requests_time_out_and_fail_at_shutdown():
    clients = Clients()
    clients.send("light")
    clients.send("flood", WINDOW + 2)
    await clients.pass_time(4.0)
    clients.send("flood")
    await clients.pass_time(1.0)
    assert clients.errors == [TOO_MANY_REQUESTS] * 2
    clients.account.close()
    assert clients.errors[2:] == [STOPPED]


@on_loop
async def test_write_overtakes_the_flood_of_a_client_of_another_member(tmp_path):
    def put(node, peer):
        payload = rpc_pb2.PutRequest(key=peer.encode()).SerializeToString()
        done = partial(node.write, CommandKind.PUT, payload, peer=peer)
        return asyncio.ensure_future(awaited(done))

    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        await put(leader, "light")
        await asyncio.gather(*(put(follower, "flood") for _ in range(10)))
        await asyncio.sleep(0.3)
        before = leader.revision
        flood = [put(follower, "flood") for _ in range(2_000)]
        await flood[0]
        assert (await put(leader, "light")).revision - before < 1_000
        revisions = [each.revision for each in await asyncio.gather(*flood)]
        assert revisions == sorted(revisions)
