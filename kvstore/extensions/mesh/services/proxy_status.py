"""Collects the proxies connected to any member, and their ACK state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.errors import Code, EtcdError, detach
from kvstore.extensions.mesh.proxies import GatewayAck, GatewayAcks, Proxy
from kvstore.model.fields import ServiceName
from kvstore.store.member.member import Member

_METHOD: Final = "mesh_proxies"
_ACKS_METHOD: Final = "mesh_gateway_acks"
_RESPONSE_TIMEOUT_S: Final = 1.0
"""Timeout for another member's response."""

type LocalProxies = Callable[[ServiceName | None], Sequence[Proxy]]


class ProxyList(NamedTuple):
    """All connected proxies in the cluster."""

    proxies: list[Proxy]
    """The proxies, sorted by name."""
    silent_members: list[int]
    """Members that did not respond, so their proxies are missing."""


async def _query_peer[T](
    member: Member, peer_id: int, method: str, request: list[str], parse: Callable[[Any], T]
) -> list[T] | None:
    """Returns the parsed items of another member's response, or None if there is no valid one."""
    try:
        response = await member.peer_rpc.call(peer_id, method, request, _RESPONSE_TIMEOUT_S)
        return [parse(each) for each in response]
    except EtcdError as error:
        detach(error)
    except TypeError, ValueError:
        pass  # the response is from an incompatible version
    return None


class ProxyCollector:
    """Queries the other members for their proxies and serves their queries."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.local: LocalProxies = lambda _service: ()
        """Returns the proxies connected to this member. Set by the xDS server."""
        self.local_acks: Callable[[], Sequence[GatewayAck]] = tuple
        """Returns the ACKs of the gateways among them. Set by the xDS server."""
        member.cluster.register_rpc(_METHOD, self._respond)
        member.cluster.register_rpc(_ACKS_METHOD, self._respond_acks)

    async def collect(self, service: ServiceName | None = None) -> ProxyList:
        """Returns the proxies that call `service`, with the state of its resources. If it is None,
        returns all proxies with their NACKs."""
        proxies = list(self.local(service))
        members = list(self._member.cluster.remote_members)
        responses = await asyncio.gather(
            *(
                _query_peer(self._member, member, _METHOD, list(service or ()), Proxy.of_packed)
                for member in members
            )
        )
        proxies += (proxy for each in responses for proxy in each or ())
        unresponsive = [
            member for member, each in zip(members, responses, strict=True) if each is None
        ]
        return ProxyList(sorted(proxies), unresponsive)

    async def _respond(self, request: Any) -> Any:
        match request:
            case []:
                service = None
            case [str(namespace), str(name)]:
                service = ServiceName(namespace, name)
            case _:
                raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from another member")
        return [proxy.packed() for proxy in self.local(service)]

    async def collect_acks(self) -> GatewayAcks:
        """Returns the acknowledgments of all connected gateways."""
        replies = await asyncio.gather(
            *(
                _query_peer(self._member, member, _ACKS_METHOD, [], GatewayAck.parse)
                for member in self._member.cluster.remote_members
            )
        )
        acks = [*self.local_acks(), *(ack for reply in replies for ack in reply or ())]
        # A gateway that has just reconnected can have two streams.
        acks.sort(key=lambda each: each.revision)
        return GatewayAcks({each.node: each for each in acks}, None not in replies)

    async def _respond_acks(self, _request: Any) -> Any:
        return [list(each) for each in self.local_acks()]
