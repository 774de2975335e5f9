"""Handlers for cluster status and membership, and stubs for unsupported Consul features.

Clients detect features from the version, so the API reports the Consul version that it emulates.
The kvstore version is in a separate field.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore import __version__
from kvstore.doors.consul.nodes import node_id
from kvstore.doors.consul.request import Ask, agent_of
from kvstore.doors.consul.response import DENIED, Answer
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings

__all__ = ("Cluster",)

_AS: Final = "1.22.0"
"""The Consul version whose API is emulated."""
_ALIVE: Final = 1
_FAILED: Final = 4


class Cluster:
    """Status, membership and operator endpoints."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._node = surroundings.node
        self.routes = {
            ("GET", "agent/self"): self._self,
            ("GET", "agent/members"): self._members,
            ("GET", "agent/version"): self._version,
            ("GET", "status/leader"): self._leader,
            ("GET", "status/peers"): self._peers,
            ("GET", "operator/raft/configuration"): self._raft,
            ("GET", "coordinate/nodes"): self._nothing,
            ("GET", "coordinate/datacenters"): self._nothing,
            ("GET", "config/"): self._config,
            ("GET", "acl/"): self._acl,
            ("PUT", "acl/"): self._acl,
        }

    async def _servers(self) -> list[dict[str, Any]]:
        """Returns the cluster members."""
        alive = {self._node.member_id, *self._node.connected_members}
        found = []
        for member in await self._node.members(False):
            place = urlsplit(member.peer_urls[0] if member.peer_urls else "")
            host = place.hostname or self._surroundings.host
            found.append(
                {
                    "id": member.id,
                    "name": member.name or f"{member.id:x}",
                    "host": host,
                    "port": place.port or 0,
                    "alive": member.id in alive,
                    "voter": not member.is_learner,
                }
            )
        return found

    async def _leader(self, _ask: Ask) -> Answer:
        leads = [each for each in await self._servers() if each["id"] == self._node.leader_id]
        return Answer(_place(leads[0]) if leads else "")

    async def _peers(self, _ask: Ask) -> Answer:
        return Answer([_place(each) for each in await self._servers()])

    async def _version(self, _ask: Ask) -> Answer:
        return Answer(
            {"SHA": "", "HumanVersion": _AS, "FIPS": "", "Program": f"kvstore {__version__}"}
        )

    async def _members(self, ask: Ask) -> Answer:
        if ask.rights is not None:
            return Answer([])
        return Answer([self._member(each) for each in await self._servers()])

    def _member(self, server: dict[str, Any]) -> dict[str, Any]:
        return {
            "Name": server["name"],
            "Addr": server["host"],
            "Port": server["port"],
            "Tags": {
                "role": "consul",
                "dc": self._surroundings.datacenter,
                "id": node_id(server["name"]),
                "port": str(server["port"]),
            },
            "Status": _ALIVE if server["alive"] else _FAILED,
            "ProtocolMin": 1,
            "ProtocolMax": 5,
            "ProtocolCur": 2,
            "DelegateMin": 2,
            "DelegateMax": 5,
            "DelegateCur": 4,
        }

    async def _self(self, ask: Ask) -> Answer:
        if ask.rights is not None:
            raise Refusal(HTTPStatus.FORBIDDEN, DENIED)
        datacenter = self._surroundings.datacenter
        agent = agent_of(ask, self._surroundings)
        own = [each for each in await self._servers() if each["id"] == self._node.member_id]
        return Answer(
            {
                "Config": {
                    "Datacenter": datacenter,
                    "PrimaryDatacenter": datacenter,
                    "NodeName": agent,
                    "NodeID": node_id(agent),
                    "Revision": f"kvstore {__version__}",
                    "Server": True,
                    "Version": _AS,
                },
                "DebugConfig": {},
                "Coord": None,
                "Member": self._member(own[0]) if own else None,
                "Stats": {
                    "consul": {"server": "true", "leader": str(self._node.is_leader).lower()}
                },
                "Meta": {},
            }
        )

    async def _raft(self, ask: Ask) -> Answer:
        if ask.rights is not None:
            raise Refusal(HTTPStatus.FORBIDDEN, DENIED)
        servers = [
            {
                "ID": node_id(each["name"]),
                "Node": each["name"],
                "Address": _place(each),
                "Leader": each["id"] == self._node.leader_id,
                "ProtocolVersion": "3",
                "Voter": each["voter"],
            }
            for each in await self._servers()
        ]
        return Answer({"Servers": servers, "Index": 0})

    # ---- unsupported features ------------------------------------------------------------

    async def _nothing(self, _ask: Ask) -> Answer:
        return Answer([], index=1)

    async def _config(self, ask: Ask) -> Answer:
        """Reports that there are no config entries. They belong to Consul Connect."""
        kind, slash, name = ask.name.partition("/")
        if slash:
            raise Refusal(HTTPStatus.NOT_FOUND, f'Config entry not found for "{kind}" / "{name}"')
        return Answer([], index=1)

    async def _acl(self, _ask: Ask) -> Answer:
        raise Refusal(
            HTTPStatus.UNAUTHORIZED,
            "ACL support disabled: manage users and tokens with `kvstore user` and `auth`",
        )


def _place(server: dict[str, Any]) -> str:
    host = f"[{server['host']}]" if ":" in server["host"] else server["host"]
    return f"{host}:{server['port']}"
