"""The overview endpoint: cluster health and alarms, service totals and the current user."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.api.member import MemberApi
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup
from kvstore.extensions.ui.response import respond
from kvstore.extensions.ui.service_list import FAILING, HEALTHY, ServiceList
from kvstore.extensions.ui.write_access import WriteAccess
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.response import Response
from kvstore.pb.names import alarm_name
from kvstore.registry.authorization import PRINCIPAL

_CLEARED_BY: Final = {
    "NOSPACE": "kvstore compact REVISION; kvstore defrag --cluster; kvstore alarm disarm",
    "CORRUPT": "kvstore endpoint hashkv --cluster; kvstore alarm disarm",
}


def cluster_status(member: MemberApi) -> dict[str, Any]:
    """Returns the members and the overall health of the cluster."""
    members = member.members
    connected = {member.id, *member.connected_peers}
    leader = member.leader_id
    voters = [each.id for each in members.values() if not each.is_learner]
    reached = sum(each in connected for each in voters)
    return {
        "id": f"{member.cluster_id:x}",
        "healthy": bool(leader) and 2 * reached > len(voters) and not member.alarms(),
        "leader": members[leader].name if leader in members else "",
        "member": member.name,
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


def alarms(member: MemberApi) -> list[dict[str, str]]:
    """Returns the active alarms, each with the commands that clear it."""
    members = member.members
    active = []
    for member_id, number in member.alarms():
        unknown = f"{member_id:x}" if member_id else "unknown member"
        name = members[member_id].name if member_id in members else unknown
        kind = alarm_name(number)
        active.append({"member": name, "alarm": kind, "clear": _CLEARED_BY.get(kind, "")})
    return active


class OverviewHandlers(HandlerGroup):
    """Serves GET /overview."""

    def __init__(
        self,
        context: ExtensionContext,
        calls: InProcessCalls,
        service_list: ServiceList,
        write_access: WriteAccess,
    ) -> None:
        super().__init__(context, calls)
        self._service_list = service_list
        self._write_access = write_access

    async def overview(self, req: ApiRequest) -> Response:
        """Returns everything that the web UI needs for its first render."""
        rows = await self._service_list.rows(self._access.current_permissions)
        principal = PRINCIPAL.get()
        return respond(
            {
                "cluster": cluster_status(self._member),
                "services": {
                    "total": len(rows),
                    "unhealthy": bisect_left(rows, HEALTHY, key=lambda each: each.health),
                    "failing": bisect_right(rows, FAILING, key=lambda each: each.health),
                    "instances": sum(each.instances for each in rows),
                },
                "revision": self._service_list.revision,
                "authentication": self._access.enabled,
                "user": principal.user if principal is not None and self._access.enabled else "",
                "is_restricted": self._access.current_permissions() is not None,
                "may_write": self._write_access.may_change(req.request),
                "alarms": alarms(self._member),
            }
        )
