"""Tests for RPCs to the leader while leadership moves to this member or from an unresponsive
one."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import NO_LEADER, TIMEOUT, EtcdError
from kvstore.store.member.peer_rpc import RENEW, PeerRpcClient, serve_call
from tests.support.event_loops import on_loop

OWN = 1


class FakeNetwork:
    """A fake network in which peer 2 never responds, peer 3 responds immediately and peer 4 is
    unreachable."""

    def __init__(self) -> None:
        self.leader = 0
        self.called: list[int] = []
        own = SimpleNamespace(
            member_id=OWN, rpc_handlers={RENEW: lambda p: serve_call(self.echo, p)}
        )
        self.calls = PeerRpcClient(self, own, lambda: self.leader, 1.0)  # type: ignore[arg-type]

    async def echo(self, request: Any) -> Any:
        return [request, "own"]

    async def call(self, peer_id: int, _method: str, payload: bytes, timeout_s: float) -> bytes:
        self.called.append(peer_id)
        if peer_id == 2:
            await asyncio.sleep(timeout_s)
            raise TimeoutError
        if peer_id == 4:
            raise OSError("gone")

        async def remote_handler(request: Any) -> Any:
            return [request, "there"]

        return await serve_call(remote_handler, payload)


@on_loop
async def test_in_flight_request_is_handled_locally_when_this_member_becomes_leader() -> None:
    net = FakeNetwork()
    net.leader = 4
    pending = asyncio.create_task(net.calls.call_leader(RENEW, [7]))
    await asyncio.sleep(0.02)
    net.leader = OWN
    assert await pending == [[7], "own"]
    assert net.called == [4]


@on_loop
async def test_request_to_unresponsive_leader_fails_over_to_its_successor() -> None:
    net = FakeNetwork()
    net.leader = 2
    pending = asyncio.create_task(net.calls.call_leader(RENEW, [7]))
    await asyncio.sleep(0.02)
    net.leader = 3
    assert await asyncio.wait_for(pending, 0.5) == [[7], "there"]


@pytest.mark.parametrize(("leader", "error"), [(0, NO_LEADER), (4, TIMEOUT)])
@on_loop
async def test_request_eventually_fails_without_a_reachable_leader(
    leader: int, error: EtcdError
) -> None:
    net = FakeNetwork()
    net.leader = leader
    with pytest.raises(EtcdError) as raised:
        await net.calls.call_leader(RENEW, [7])
    assert raised.value == error
