"""Handlers for cluster status, membership and health, and stubs for unsupported Consul features.

Clients detect features from the version, so the API reports the Consul version that it emulates.
The kvstore version is in a separate field.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

from kvstore import __version__
from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul.acl.access import Authorizer, is_visible
from kvstore.extensions.consul.catalog.nodes import node_id
from kvstore.extensions.consul.http.consistency import confirm_read
from kvstore.extensions.consul.http.request import ConsulRequest, agent_of
from kvstore.extensions.consul.http.response import ConsulResult
from kvstore.frontends.http.api_base import ApiError
from kvstore.store.statemachine.auth.acl import Access

if TYPE_CHECKING:
    from kvstore.api.member import MemberApi

CONSUL_VERSION: Final = "1.22.0"
"""The Consul version whose API is emulated."""
_ALIVE: Final = 1
_FAILED: Final = 4
DEBUG_CONFIG: Final = {
    "ConnectEnabled": False,
    "GRPCPort": -1,
    "GRPCTLSPort": -1,
    "DNSPort": -1,
    "DNSAddrs": (),
}
"""The settings from which Nomad configures Connect proxies, all disabled. It warns without them."""


class Server(NamedTuple):
    """A cluster member, which Consul calls a server."""

    id: int
    name: str
    host: str
    port: int
    alive: bool
    """Whether it is this member or is connected to it."""
    voter: bool

    @property
    def address(self) -> str:
        """The peer address as `host:port`."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def servers_of(member: MemberApi) -> list[Server]:
    """Returns the cluster members."""
    alive = {member.id, *member.connected_peers}
    servers = []
    for record in sorted(member.members.values()):
        url = urlsplit(record.peer_urls[0] if record.peer_urls else "")
        name, host = record.name or f"{record.id:x}", url.hostname or member.host
        servers.append(
            Server(record.id, name, host, url.port or 0, record.id in alive, not record.is_learner)
        )
    return servers


class ClusterEndpoints:
    """Status, membership and operator endpoints."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._member = context.member
        self.routes = {
            ("GET", "agent/self"): self._self,
            ("GET", "agent/members"): self._members,
            ("GET", "agent/version"): self._version,
            ("GET", "status/leader"): self._leader,
            ("GET", "status/peers"): self._peers,
            ("GET", "operator/raft/configuration"): self._raft,
            ("GET", "coordinate/nodes"): self._empty_list,
            ("GET", "coordinate/datacenters"): self._empty_list,
            ("GET", "config/"): self._config,
        }

    async def _leader(self, _req: ConsulRequest) -> ConsulResult:
        is_current, leader_id = self._is_unchanged(), self._leader_id()
        leaders = [each for each in servers_of(self._member) if each.id == leader_id]
        return ConsulResult(leaders[0].address if leaders else "", is_current=is_current)

    async def _peers(self, _req: ConsulRequest) -> ConsulResult:
        is_current = self._is_unchanged()
        peers = [each.address for each in servers_of(self._member)]
        return ConsulResult(peers, is_current=is_current)

    def _is_unchanged(self) -> Callable[[], bool]:
        member, leader_id, members = self._member, self._leader_id(), self._member.members
        return lambda: self._leader_id() == leader_id and member.members is members

    def _leader_id(self) -> int:
        """Returns 0 on an isolated member, so that local agents leave it."""
        return 0 if self._member.is_isolated else self._member.leader_id

    async def _version(self, _req: ConsulRequest) -> ConsulResult:
        return ConsulResult(
            {
                "SHA": "",
                "HumanVersion": CONSUL_VERSION,
                "FIPS": "",
                "Program": f"kvstore {__version__}",
            }
        )

    async def _members(self, req: ConsulRequest) -> ConsulResult:
        servers = servers_of(self._member)
        visible = [each for each in servers if is_visible(req.permissions, "node", each.name)]
        return ConsulResult([self._describe(each) for each in visible])

    def _describe(self, server: Server) -> dict[str, Any]:
        return {
            "Name": server.name,
            "Addr": server.host,
            "Port": server.port,
            "Tags": {
                "role": "consul",
                "dc": self._member.datacenter,
                "id": node_id(server.name),
                "port": str(server.port),
                "build": f"{CONSUL_VERSION}:kvstore",
                "vsn": "2",
                "vsn_min": "2",
                "vsn_max": "3",
                "raft_vsn": "3",
                "segment": "",
                **({} if server.voter else {"read_replica": "1"}),
            },
            "Status": _ALIVE if server.alive else _FAILED,
            "ProtocolMin": 1,
            "ProtocolMax": 5,
            "ProtocolCur": 2,
            "DelegateMin": 2,
            "DelegateMax": 5,
            "DelegateCur": 4,
        }

    async def _self(self, req: ConsulRequest) -> ConsulResult:
        datacenter = self._member.datacenter
        agent = agent_of(req, self._member)
        Authorizer(self._context).require_privileged("agent", agent, Access.READ)
        own = [each for each in servers_of(self._member) if each.id == self._member.id]
        return ConsulResult(
            {
                "Config": {
                    "Datacenter": datacenter,
                    "PrimaryDatacenter": datacenter,
                    "NodeName": agent,
                    "NodeID": node_id(agent),
                    "Revision": f"kvstore {__version__}",
                    "Server": True,
                    "Version": CONSUL_VERSION,
                },
                "DebugConfig": DEBUG_CONFIG,
                "Coord": None,
                "Member": self._describe(own[0]) if own else None,
                "Stats": {
                    "consul": {"server": "true", "leader": str(self._member.is_leader).lower()}
                },
                "Meta": {},
            }
        )

    async def _raft(self, req: ConsulRequest) -> ConsulResult:
        Authorizer(self._context).require_privileged("operator", "", Access.READ)
        await confirm_read(self._context, req)
        servers = [
            {
                "ID": node_id(each.name),
                "Node": each.name,
                "Address": each.address,
                "Leader": each.id == self._member.leader_id,
                "ProtocolVersion": "3",
                "Voter": each.voter,
            }
            for each in servers_of(self._member)
        ]
        return ConsulResult({"Servers": servers, "Index": 0})

    # ---- unsupported features ------------------------------------------------------------

    async def _empty_list(self, _req: ConsulRequest) -> ConsulResult:
        return ConsulResult([], index=1)

    async def _config(self, req: ConsulRequest) -> ConsulResult:
        """Reports that there are no config entries. They belong to Consul Connect."""
        kind, slash, name = req.name.partition("/")
        if slash:
            raise ApiError(HTTPStatus.NOT_FOUND, f'Config entry not found for "{kind}" / "{name}"')
        return ConsulResult([], index=1)
