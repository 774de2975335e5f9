"""Handler for `/v1/operator/autopilot/health`, which polls every member for its Raft state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.timestamps import rfc3339
from kvstore.extensions.consul.acl.access import Authorizer
from kvstore.extensions.consul.catalog.nodes import node_id
from kvstore.extensions.consul.cluster import CONSUL_VERSION, Server, servers_of
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult
from kvstore.store.member.results import RaftPosition
from kvstore.store.statemachine.auth.acl import Access

_TRAILING_ENTRIES_MAX: Final = 250
"""A member that lacks more committed entries is unhealthy. This is Consul's default."""
_UNKNOWN: Final = RaftPosition(0, 0, 0, 0, 0, 0)


class AutopilotEndpoints:
    """Reports the health of the cluster's members."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._member = context.member
        self._since: dict[int, tuple[bool, int]] = {}
        """Each member's health, and the Unix time in ms at which it was first reported."""
        self.routes = {("GET", "operator/autopilot/health"): self._health}

    async def _health(self, _req: ConsulRequest) -> ConsulResult:
        Authorizer(self._context).require_privileged("operator", "", Access.READ)
        servers = servers_of(self._member)
        # Poll the leader first, so that writes during the poll do not count as lag.
        leader_id = self._member.leader_id
        leader = await self._member.position_of(leader_id) if leader_id else None
        rows = await asyncio.gather(*(self._row(each, leader_id, leader) for each in servers))
        self._since = {each.id: self._since[each.id] for each in servers if each.id in self._since}
        healthy = all(row["Healthy"] for row in rows)
        return ConsulResult(
            {"Healthy": healthy, "FailureTolerance": _failure_tolerance(rows), "Servers": rows},
            status=HTTPStatus.OK if healthy else HTTPStatus.TOO_MANY_REQUESTS,
        )

    async def _row(
        self, server: Server, leader_id: int, leader: RaftPosition | None
    ) -> dict[str, Any]:
        position = await self._member.position_of(server.id) if server.alive else None
        if position is None:
            healthy = False
        else:
            reference = leader or position
            healthy = (
                position.leader == leader_id != 0
                and position.term == reference.term
                and position.last_index + _TRAILING_ENTRIES_MAX >= reference.commit_index
                and not position.impaired
            )
        if server.id not in self._since or self._since[server.id][0] != healthy:
            self._since[server.id] = (healthy, self._member.wall_ms())
        position = position or _UNKNOWN
        return {
            "ID": node_id(server.name),
            "Name": server.name,
            "Address": server.address,
            "SerfStatus": "alive" if server.alive else "failed",
            "Version": CONSUL_VERSION,
            "Leader": server.id == leader_id,
            "LastContact": f"{position.last_contact_ms}ms" if position.last_contact_ms else "0s",
            "LastTerm": position.term,
            "LastIndex": position.last_index,
            "Healthy": healthy,
            "Voter": server.voter,
            "StableSince": rfc3339(self._since[server.id][1]),
        }


def _failure_tolerance(rows: Sequence[dict[str, Any]]) -> int:
    """Returns how many healthy voters can fail before the quorum is lost."""
    voters = [row["Healthy"] for row in rows if row["Voter"]]
    return max(0, voters.count(True) - (len(voters) // 2 + 1))
