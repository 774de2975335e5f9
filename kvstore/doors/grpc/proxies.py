"""Which proxies are connected to any member, and what they say about what they were sent."""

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
"""How long another member may take for its answer."""

Here: TypeAlias = Callable[[ServiceName | None], Sequence[Proxy]]


class Fleet(NamedTuple):
    """All proxies that are connected."""

    proxies: list[Proxy]
    """The proxies, sorted by name."""
    silent_members: list[int]
    """Members that did not answer, so nobody knows which proxies they have."""


class Proxies:
    """One member's side of these questions: it asks the others, and answers them."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.here: Here = lambda _service: ()
        """The proxies of this member. The code that serves them sets this."""
        self.gateway_acks: Final = AckCollector(node)
        node.answer(_METHOD, self._answer)

    async def everywhere(self, service: ServiceName | None = None) -> Fleet:
        """The proxies that call a service, with what they have of it. Without a service it is all
        proxies, with what they refuse."""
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
            pass  # the answer is from another version
        return None

    async def _answer(self, question: Any) -> Any:
        match question:
            case []:
                service = None
            case [str(namespace), str(name)]:
                service = ServiceName(namespace, name)
            case _:
                raise EtcdError(Code.INVALID_ARGUMENT, "unreadable question of a member")
        return [proxy.packed() for proxy in self.here(service)]
