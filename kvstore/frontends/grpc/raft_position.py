"""A peer RPC that returns a member's position in Raft. Every member serves it, whichever APIs it
has enabled."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from kvstore.store.node.node import Node


_METHOD: Final = "raft_position"
_TIMEOUT_S: Final = 1.0


class RaftPosition(NamedTuple):
    """A member's own report of its Raft state."""

    leader: int
    """The ID of its leader, or 0 if it has none."""
    term: int
    last_index: int
    commit_index: int
    last_contact_ms: int
    """Time since the leader's last message, in whole heartbeat intervals."""
    impaired: int
    """1 if the member is fenced or its disk is failing, otherwise 0."""


def serve_position(node: Node) -> None:
    """Registers the RPC's handler."""

    async def respond(_request: Any) -> list[int]:
        raft = node.runtime.core.raft
        position = RaftPosition(
            node.leader_id,
            raft.term,
            raft.last_index,
            raft.commit_index,
            raft.ticks_since_leader * node.config.heartbeat_ms,
            int(node.fenced or bool(node.disk_problem)),
        )
        return list(position)

    node.register_rpc(_METHOD, respond)


async def fetch_position(node: Node, member_id: int) -> RaftPosition | None:
    """Returns a member's position, or None if it is unreachable or too old to report it."""
    response = await node.peer_rpc.try_call(member_id, _METHOD, None, _TIMEOUT_S)
    count = len(RaftPosition._fields)
    fields = response[:count] if isinstance(response, list) else []
    return RaftPosition(*fields) if [type(each) for each in fields] == [int] * count else None
