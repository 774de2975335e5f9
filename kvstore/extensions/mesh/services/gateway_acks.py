"""Collects from all members which configuration their gateways have acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.extensions.mesh.proxies import GatewayAck, GatewayAcks

if TYPE_CHECKING:
    from kvstore.store.node.node import Node


_METHOD: Final = "mesh_gateway_acks"
_TIMEOUT_S: Final = 1.0


class AckCollector:
    """Queries the other members, and responds to their queries."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.local: Callable[[], Sequence[GatewayAck]] = tuple
        """Returns the ACKs of gateways connected to this member. Set by the xDS server when it
        starts."""
        node.register_rpc(_METHOD, self._respond)

    async def collect(self) -> GatewayAcks:
        """Returns the acknowledgments of all connected gateways."""
        replies = await asyncio.gather(*map(self._query, self._node.remote_members))
        acks = [*self.local(), *(ack for reply in replies for ack in reply or ())]
        # A gateway that has just reconnected can have two streams.
        acks.sort(key=lambda each: each.revision)
        return GatewayAcks({each.node: each for each in acks}, None not in replies)

    async def _query(self, member: int) -> Sequence[GatewayAck] | None:
        try:
            reply = await self._node.peer_rpc.call(member, _METHOD, [], _TIMEOUT_S)
            return [GatewayAck.parse(each) for each in reply]
        except EtcdError as error:
            detach(error)
        except (TypeError, ValueError):
            pass  # the reply is from an incompatible version
        return None

    async def _respond(self, _request: Any) -> Any:
        return [list(each) for each in self.local()]
