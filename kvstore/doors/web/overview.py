"""The overview endpoint: cluster health and alarms, service totals and the current user."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web.board import FAILING, WELL, Board
from kvstore.doors.web.request import Ask, Group
from kvstore.doors.web.response import respond
from kvstore.doors.web.write_access import Trust
from kvstore.pb.names import alarm_name
from kvstore.registry.rights import ASKER, may_read
from kvstore.store.node.node import Node

__all__ = ("Overview", "alarms", "standing")

_CLEARED_BY: Final = {
    "NOSPACE": "kvstore compact REVISION; kvstore defrag --cluster; kvstore alarm disarm",
    "CORRUPT": "kvstore endpoint hashkv --cluster; kvstore alarm disarm",
}


def standing(node: Node) -> dict[str, Any]:
    """Returns the members and the overall health of the cluster."""
    members = node.machine.members
    connected = {node.member_id, *node.connected_members}
    leader = node.leader_id
    voters = [each.id for each in members.values() if not each.is_learner]
    reached = sum(each in connected for each in voters)
    return {
        "id": f"{node.cluster_id:x}",
        "healthy": bool(leader) and 2 * reached > len(voters) and not node.alarms(),
        "leader": members[leader].name if leader in members else "",
        "member": node.config.name,
        "members": [
            {
                "id": f"{each.id:x}",
                "name": each.name,
                "leader": each.id == leader,
                "learner": each.is_learner,
                "connected": each.id in connected,
            }
            for each in sorted(members.values(), key=lambda each: each.name)
        ],
    }


def alarms(node: Node) -> list[dict[str, str]]:
    """Returns the active alarms, each with the commands that clear it."""
    members = node.machine.members
    told = []
    for member, number in node.alarms():
        unknown = f"{member:x}" if member else "unknown member"
        name = members[member].name if member in members else unknown
        kind = alarm_name(number)
        told.append({"member": name, "alarm": kind, "clear": _CLEARED_BY.get(kind, "")})
    return told


class Overview(Group):
    """Serves GET /overview."""

    def __init__(self, surroundings: Surroundings, board: Board, trust: Trust) -> None:
        super().__init__(surroundings)
        self._board = board
        self._trust = trust

    async def overview(self, ask: Ask) -> web.StreamResponse:
        """Returns everything that the web UI needs for its first render."""
        lines = await self._board.lines()
        rights = self._callers.rights()
        if rights is not None:
            lines = [each for each in lines if may_read(rights, each.name)]
        asker = ASKER.get()
        return respond(
            {
                "cluster": standing(self._node),
                "services": {
                    "total": len(lines),
                    "unhealthy": sum(each.health != WELL for each in lines),
                    "failing": sum(each.health == FAILING for each in lines),
                    "instances": sum(each.instances for each in lines),
                },
                "revision": self._board.revision,
                "authentication": self._callers.matter,
                "user": asker.user if asker is not None and self._callers.matter else "",
                "may_write": self._trust.may_change(ask.request),
                "alarms": alarms(self._node),
            }
        )
