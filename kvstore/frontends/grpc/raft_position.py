"""A peer RPC that returns a member's position in Raft. Every member serves it, whichever APIs it
has enabled."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kvstore.store.member.results import RaftPosition

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


_METHOD: Final = "raft_position"
_TIMEOUT_S: Final = 1.0


def serve_position(member: Member) -> None:
    """Registers the RPC's handler."""

    async def respond(_request: Any) -> list[int]:
        return list(member.status.position())

    member.cluster.register_rpc(_METHOD, respond)


async def fetch_position(member: Member, member_id: int) -> RaftPosition | None:
    """Returns a member's position, or None if it does not respond."""
    response = await member.peer_rpc.try_call(member_id, _METHOD, None, _TIMEOUT_S)
    count = len(RaftPosition._fields)
    fields = response[:count] if isinstance(response, list) else []
    return RaftPosition(*fields) if [type(each) for each in fields] == [int] * count else None
