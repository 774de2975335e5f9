"""The conditions that a starting member waits for before it serves clients and reports readiness.

After starting, a member publishes its client URLs through the log. Once it has applied that entry,
it has also applied every write that the cluster acknowledged before its first start. The state is
durable, so the same check works after a restart and needs no quorum.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from kvstore.errors import EtcdError, detach
from kvstore.store.node.node import Node

_LOG = logging.getLogger(__name__)

POLL_S: Final = 0.02
CATCHING_UP: Final = "this member has not caught up with the cluster yet and is not serving clients"
_LOG_AFTER_S: Final = 1.0


def has_data(node: Node) -> bool:
    """Returns whether the member has caught up at least once, or was restored from a backup."""
    members = node.machine.members
    own = members.get(node.member_id)
    if own is None:
        return False
    if own.client_urls:
        return True
    # Only a restore produces keys before any member has published its client URLs.
    return node.revision > 1 and not any(each.client_urls for each in members.values())


async def wait_for_data(node: Node) -> None:
    """Waits for `has_data` without a timeout, because an empty response is worse than none."""
    notice = asyncio.get_running_loop().call_later(_LOG_AFTER_S, _LOG.info, CATCHING_UP)
    try:
        while not has_data(node):  # noqa: ASYNC110 - the node has no event for this
            await asyncio.sleep(POLL_S)
    finally:
        notice.cancel()


async def wait_for_leader(node: Node, timeout_s: float) -> None:
    """Waits for a leader, with a timeout, because serializable reads work without one."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not node.leader_id:
        if loop.time() >= deadline:
            _LOG.warning(
                "no leader after %g s: serving anyway; writes and linearizable reads will "
                "fail until more members are up",
                timeout_s,
            )
            return
        await asyncio.sleep(POLL_S)


async def wait_until_published(node: Node, timeout_s: float) -> None:
    """Waits until the member list has this member's current name and client URLs.

    They may have changed since the last start. Publishing them needs a leader.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while node.leader_id and not node.background_tasks.published:
        if loop.time() >= deadline:
            _LOG.warning("client URLs not published after %g s: serving anyway", timeout_s)
            return
        await asyncio.sleep(POLL_S)


async def wait_for_learner(node: Node) -> None:
    """Waits until a learner has caught up, so that it can be promoted once it reports readiness."""
    while node.is_learner:
        try:
            await node.background_tasks.staleness.confirm()
        except EtcdError as error:
            detach(error)
            await asyncio.sleep(POLL_S)
        else:
            return
