"""Tells a member with a heavy client whether other members have clients that wait for it."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from kvstore.store.member.clients.work_account import WorkAccount
from kvstore.store.member.limits import PEER_CALL_TIMEOUT_S
from kvstore.store.member.roles import ReadingMember

_ACTIVE_CLIENTS: Final = "active_clients"
"""The response is the number of light clients, and that of heavy ones."""
_INTERVAL_S: Final = 0.25


class ClientsElsewhere:
    """Polls the other voters, for as long as this member has a heavy client."""

    def __init__(self, member: ReadingMember, account: WorkAccount) -> None:
        self._member = member
        self._account = account
        member.cluster.register_rpc(_ACTIVE_CLIENTS, self._report)

    async def _report(self, _request: Any) -> list[int]:
        return [self._account.light_clients, self._account.heavy_clients]

    async def run(self) -> None:
        """Runs until it is canceled."""
        member, account = self._member, self._account
        while True:
            if not account.has_heavy_client.is_set():
                account.set_clients_elsewhere(0, 0)
                await account.has_heavy_client.wait()
            voters = member.machine.conf_state().voters
            peers = [each for each in member.cluster.connected_members if each in voters]
            counts = await asyncio.gather(*map(self._query, peers))
            account.set_clients_elsewhere(sum(it[0] for it in counts), sum(it[1] for it in counts))
            await asyncio.sleep(_INTERVAL_S)

    async def _query(self, peer_id: int) -> tuple[int, int]:
        peer_rpc = self._member.peer_rpc
        match await peer_rpc.try_call(peer_id, _ACTIVE_CLIENTS, None, PEER_CALL_TIMEOUT_S):
            case [int(light), int(heavy)]:
                return light, heavy
        return 0, 0
