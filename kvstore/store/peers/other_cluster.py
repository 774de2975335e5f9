"""Builds the rejection for a member of another cluster that has the address of one of our members.

This happens if a host misses a restore and still has the old data. Each side logs the other's
rejection. Only a majority can determine which data is correct, so only a member that is connected
to a majority includes the command that replaces the other member.
"""

from __future__ import annotations

from typing import Final

from kvstore.store.node.errors import how_to_replace
from kvstore.store.node.transport import Cluster
from kvstore.store.peers.limits import HANDSHAKE_BYTES_MAX
from kvstore.store.peers.wire import Hello

_TEXT_BYTES_MAX: Final = HANDSHAKE_BYTES_MAX // 2


def other_cluster_rejection(hello: Hello, own: Cluster, *, has_majority: bool) -> str:
    """Returns the rejection message, with recovery instructions if they are known."""
    text = f"cluster {hello.cluster_id:x} is not this member's cluster {own.cluster_id:x}"
    urls = set(hello.peer_urls)
    member = next((each for each in own.members if not urls.isdisjoint(each.peer_urls)), None)
    if member is None or not has_majority:
        return text
    text += (
        f", which has a majority. The data at {', '.join(hello.peer_urls)} predates a restore or "
        "belongs to another cluster. "
    )
    for members in (own.members, ()):
        advice = how_to_replace(member.id, member.name, member.peer_urls, members)
        if len((text + advice).encode()) <= _TEXT_BYTES_MAX:
            break
    return text + advice
