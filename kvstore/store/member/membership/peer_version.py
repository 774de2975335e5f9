"""Recognizes members that are too old to run alongside this version.

The handshake of 1.0.0 equals that of 1.1.0, so a member asks each peer for its features once it has
connected. The transport then rejects an outdated peer until that connection ends.
"""

from __future__ import annotations

from kvstore import __version__
from kvstore.errors import Code, EtcdError, detach
from kvstore.store.member.peer_rpc import FEATURES, PeerRpcClient
from kvstore.store.statemachine.features import BASELINE, OLDEST_PEER


async def version_rejection(peer_rpc: PeerRpcClient, peer_id: int) -> str:
    """Returns the reason to reject a peer, or "" if it is recent enough or does not respond."""
    try:
        supported = await peer_rpc.call(peer_id, FEATURES, None)
    except EtcdError as error:
        detach(error)
        if error.code is not Code.UNIMPLEMENTED:
            return ""
        supported = []
    if type(supported) is list and all(name in supported for name in BASELINE):
        return ""
    return (
        f"member {peer_id:x} runs a version before {OLDEST_PEER}, which cannot be in a cluster "
        f"with kvstore {__version__}; upgrade all members to {OLDEST_PEER} first"
    )
