"""The leader's grant server, on a fake log that commits immediately."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import NOT_PRIMARY_LESSOR, EtcdError
from kvstore.extensions.mesh.ext_authz.grant_server import GrantServer
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import client_key, plan_key
from kvstore.extensions.mesh.quotas.records import Client, encode_client
from kvstore.store.statemachine import MEMBER, BatchFailure
from tests.support.event_loops import on_loop

CLIENTS = [f"c{number}" for number in range(20)]


class Log:
    """The operations of the store and the member that the grant server needs."""

    def __init__(self) -> None:
        self.is_leader, self.term, self.peers = True, 1, [2, 3]
        self.failure = BatchFailure.NONE
        self.entries: list[int] = []

    def wall_ms(self) -> int:
        return 1_767_225_600_000

    async def write_batch(self, items: Any, principal: Any, *, if_term: int) -> Any:
        assert (principal, if_term) == (MEMBER, self.term)
        await asyncio.sleep(0)
        self.entries.append(len(items))
        return SimpleNamespace(outcomes=[SimpleNamespace(failure=self.failure) for _ in items])


def grant_server(log: Log) -> GrantServer:
    index = PlanIndex()
    index.put(plan_key("small"), b'{"per_day":50}')
    for name in CLIENTS:
        index.put(client_key(name), encode_client(Client(name, "small", ())))

    async def in_step() -> None:
        pass

    registry = SimpleNamespace(table=lambda _prefix: SimpleNamespace(by_key={}), catch_up=in_step)
    context: Any = SimpleNamespace(store=log, registry=registry, member=log)
    return GrantServer(context, index)


@pytest.mark.timeout(20)
@on_loop
async def test_grants_during_a_write_share_the_next_entry() -> None:
    log = Log()
    server = grant_server(log)

    async def request(name: str, later: int) -> int:
        for _ in range(later):
            await asyncio.sleep(0)
        ((calls, *_),) = await server.handle([[[name, 1]], []])
        return int(calls)

    waves = [request(name, later) for later in range(12) for name in CLIENTS]
    assert set(await asyncio.gather(*waves)) == {1}
    assert len(log.entries) < 12
    await server.close()


@on_loop
async def test_allowance_returned_for_revoked_client_leaves_no_state() -> None:
    server = grant_server(Log())
    assert (await server.handle([[["c1", 1]], []]))[0][0] == 1
    server.remove("c1")
    server._index.put(client_key("c1"), None)
    assert await server.handle([[], [["c1", [[86_400_000, 0]], 1]]]) == []
    assert not server._ledger._accounts
    await server.close()


@on_loop
async def test_nothing_is_granted_after_losing_leadership() -> None:
    log = Log()
    server = grant_server(log)
    log.failure = BatchFailure.VOID
    with pytest.raises(EtcdError) as refused:
        await server.handle([[["c1", 1]], []])
    assert refused.value == NOT_PRIMARY_LESSOR
    log.failure = BatchFailure.NO_SPACE
    assert (await server.handle([[["c1", 1]], []]))[0][0] == 1, "a full database blocks no request"
    log.is_leader = False
    with pytest.raises(EtcdError):
        await server.handle([[["c1", 1]], []])
    with pytest.raises(EtcdError, match="malformed"):
        await server.handle([[["c1", -1]], []])
