"""The state of scheduled backups, collected from the members that take them."""

from __future__ import annotations

import asyncio
from typing import Any

from kvstore.errors import EtcdError, detach
from kvstore.extensions.backups.schedule import MemberStatus, newest
from kvstore.extensions.ui import limits
from kvstore.store.node.node import Node
from kvstore.store.node.peer_rpc import BACKUP_STATUS

__all__ = ("backup_status",)


async def backup_status(node: Node) -> dict[str, Any] | None:
    """Returns None if no reachable member has a backup destination."""
    members = [node.member_id, *node.connected_members]
    statuses = list(filter(None, await asyncio.gather(*(_fetch(node, each) for each in members))))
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


async def _fetch(node: Node, member: int) -> MemberStatus | None:
    try:
        response = await node.calls.call(member, BACKUP_STATUS, None, limits.STATS_TIMEOUT_S)
    except EtcdError as error:
        detach(error)
        return None
    return MemberStatus.decode(response)
