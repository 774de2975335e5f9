"""Collects the proxies connected to any member, and their ACK state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from kvstore.api.member import MemberApi
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.proxies import GatewayAck, GatewayAcks, Proxy
from kvstore.model.fields import ServiceName
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.permissions import UserPermissions

_METHOD: Final = "mesh_proxies"
_ACKS_METHOD: Final = "mesh_gateway_acks"
_RESPONSE_TIMEOUT_S: Final = 1.0
"""Timeout for another member's response."""


class LocalProxies(Protocol):
    """The proxies that are connected to this member."""

    def proxies(self, service: ServiceName | None) -> Sequence[Proxy]:
        """Returns all of them, or those that call `service`."""

    def gateway_acks(self) -> Sequence[GatewayAck]:
        """Returns the ACKs of the gateways among them."""


class ProxyList(NamedTuple):
    """All connected proxies in the cluster."""

    proxies: list[Proxy]
    """The proxies, sorted by name."""
    silent_members: list[int]
    """Members that did not respond, so their proxies are missing."""


def may_see_proxy(permissions: UserPermissions | None, proxy: Proxy) -> bool:
    """Returns whether a user may read the proxy's service. A proxy without a service requires
    unrestricted access."""
    if permissions is None:
        return True
    namespace, _, rest = proxy.name.partition("/")
    service, _, id_ = rest.partition("/")
    return bool(id_) and may_read(permissions, ServiceName(namespace, service))


def _parse_items[T](response: Any, parse: Callable[[Any], T]) -> list[T] | None:
    """Returns the items of a member's response, or None if it is missing or invalid."""
    if response is None:
        return None
    try:
        return [parse(each) for each in response]
    except TypeError, ValueError:
        return None  # the response is from an incompatible version


class ProxyCollector:
    """Queries the other members for their proxies and serves their queries."""

    def __init__(self, member: MemberApi, local: LocalProxies) -> None:
        self._member = member
        self._local = local
        member.serve_peers(_METHOD, self._respond)
        member.serve_peers(_ACKS_METHOD, self._respond_acks)

    async def _query_peers[T](
        self, method: str, request: list[str], parse: Callable[[Any], T]
    ) -> dict[int, list[T] | None]:
        member = self._member
        responses = await member.call_peers(member.peers, method, request, _RESPONSE_TIMEOUT_S)
        return {peer: _parse_items(response, parse) for peer, response in responses.items()}

    async def collect(self, service: ServiceName | None = None) -> ProxyList:
        """Returns the proxies that call `service`, with the state of its resources. If it is None,
        returns all proxies with their NACKs."""
        proxies = list(self._local.proxies(service))
        by_peer = await self._query_peers(_METHOD, list(service or ()), Proxy.of_packed)
        proxies += (proxy for each in by_peer.values() for proxy in each or ())
        unresponsive = [peer for peer, each in by_peer.items() if each is None]
        return ProxyList(sorted(proxies), unresponsive)

    async def _respond(self, request: Any) -> Any:
        match request:
            case []:
                service = None
            case [str(namespace), str(name)]:
                service = ServiceName(namespace, name)
            case _:
                raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from another member")
        return [proxy.packed() for proxy in self._local.proxies(service)]

    async def collect_acks(self) -> GatewayAcks:
        """Returns the acknowledgments of all connected gateways."""
        replies = (await self._query_peers(_ACKS_METHOD, [], GatewayAck.parse)).values()
        acks = [*self._local.gateway_acks(), *(ack for reply in replies for ack in reply or ())]
        # A gateway that has just reconnected can have two streams.
        acks.sort(key=lambda each: each.revision)
        return GatewayAcks({each.node: each for each in acks}, None not in replies)

    async def _respond_acks(self, _request: Any) -> Any:
        return [list(each) for each in self._local.gateway_acks()]
