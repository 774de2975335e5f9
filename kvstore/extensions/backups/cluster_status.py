"""The state of scheduled backups for the web UI, collected from the members that take them."""

from __future__ import annotations

from typing import Any

from kvstore.api.member import MemberApi
from kvstore.extensions.backups.schedule import STATUS_METHOD, MemberStatus, newest


async def backup_status(member: MemberApi, timeout_s: float) -> dict[str, Any] | None:
    """Returns None if no reachable member has a backup destination."""
    member_ids = [member.id, *member.connected_peers]
    responses = await member.call_peers(member_ids, STATUS_METHOD, None, timeout_s)
    statuses = list(filter(None, map(MemberStatus.decode, responses.values())))
    if not statuses:
        return None
    last = newest(each.last for each in statuses)
    return {
        "interval_seconds": min(each.interval_s for each in statuses),
        "age_seconds": round(last.age_s, 1) if last else None,
        "name": last.name if last else "",
        "revision": last.revision if last else 0,
        "last_error": next((each.last_error for each in statuses if each.last_error), ""),
    }
