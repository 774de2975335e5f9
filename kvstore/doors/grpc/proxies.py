"""Collects the proxies connected to any member, and their ACK state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from kvstore.doors.grpc.gateway_acks import AckCollector
from kvstore.errors import Code, EtcdError, detach
from kvstore.mesh.proxies import Proxy
from kvstore.model.names import ServiceName

if TYPE_CHECKING:
    from kvstore.store.node.node import Node

__all__ = ("Fleet", "Proxies")

_METHOD: Final = "mesh_proxies"
_ANSWER_S: Final = 1.0
"""Timeout for another member's response."""

Here: TypeAlias = Callable[[ServiceName | None], Sequence[Proxy]]


class Fleet(NamedTuple):
    """All connected proxies in the cluster."""

    proxies: list[Proxy]
    """The proxies, sorted by name."""
    silent_members: list[int]
    """Members that did not respond, so their proxies are missing."""


class Proxies:
    """Queries the other members for their proxies and serves their queries."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.here: Here = lambda _service: ()
        """Returns the proxies connected to this member. Set by the xDS server."""
        self.gateway_acks: Final = AckCollector(node)
        node.answer(_METHOD, self._answer)

    async def everywhere(self, service: ServiceName | None = None) -> Fleet:
        """Returns the proxies that call `service`, with the state of its resources. If it is None,
        returns all proxies with their NACKs."""
        members = [self._node.member_id, *self._node.remote_members]
        answers = await asyncio.gather(*(self._ask(member, service) for member in members))
        silent = [member for member, each in zip(members, answers, strict=True) if each is None]
        return Fleet(sorted(proxy for each in answers for proxy in each or ()), silent)

    async def _ask(self, member: int, service: ServiceName | None) -> Sequence[Proxy] | None:
        if member == self._node.member_id:
            return self.here(service)
        question = list(service or ())
        try:
            answer = await self._node.calls.ask(member, _METHOD, question, _ANSWER_S)
            return [Proxy.of_packed(each) for each in answer]
        except EtcdError as error:
            detach(error)
        except (TypeError, ValueError):
            pass  # the response is from an incompatible version
        return None

    async def _answer(self, question: Any) -> Any:
        match question:
            case []:
                service = None
            case [str(namespace), str(name)]:
                service = ServiceName(namespace, name)
            case _:
                raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from another member")
        return [proxy.packed() for proxy in self.here(service)]
