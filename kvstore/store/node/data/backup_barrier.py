"""Brings a member up to date before a backup, or reports why that is not possible.

A backup must contain every write that any member acknowledged before the request. That is the
guarantee of a linearizable read, and it is obtained the same way. Unlike a read, a backup is needed
most when the cluster has lost its quorum, so in that case it proceeds with a warning.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from kvstore.errors import STOPPED, Code, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.data.free_space import DiskMonitor
from kvstore.store.node.data.interfaces import RaftMember

__all__ = (
    "BackupSource",
    "catch_up",
)

QUORUM_WAIT_ELECTIONS: Final = 3
"""How many election timeouts to wait for a quorum: enough for an election that is in progress."""
CATCH_UP_TIMEOUT_S: Final = 60.0
"""How long a member that reaches a quorum may take to apply the committed entries."""
_RETRY_S: Final = 0.05

_NO_QUORUM: Final = "the member cannot reach a quorum"
_CORRUPT: Final = "a CORRUPT alarm is active"
_NO_DATA: Final = EtcdError(
    Code.UNAVAILABLE,
    "kvstore: cannot save a backup: this member has not received the cluster's data yet;"
    " retry later or use another member",
)
_BEHIND: Final = EtcdError(
    Code.UNAVAILABLE,
    "kvstore: cannot save a backup: this member did not catch up with the leader within"
    f" {CATCH_UP_TIMEOUT_S:.0f} s; retry later or use another member",
)


class BackupSource(RaftMember, Protocol):
    """A running member and the state of its disk."""

    space: DiskMonitor


async def catch_up(running: BackupSource) -> str:
    """Waits until the member has applied all entries that were committed before this call.

    Returns an empty string, or the reason why a backup may be stale. Raises EtcdError if the member
    has no data yet, or stays behind although the cluster works.
    """
    core = running.core
    if running.member_id not in core.machine.members:
        raise _NO_DATA
    deadline = core.clock() + CATCH_UP_TIMEOUT_S
    while True:
        applied = await _confirm(running)
        if applied is None:
            # An initial member lists itself from its first start, before it has seen any leader.
            if core.machine.revision <= 1 and not core.machine.cluster_version:
                raise _NO_DATA
            return _NO_QUORUM
        if _corrupt(running):
            await asyncio.wait([applied], timeout=running.timing.election_s)
            return _CORRUPT
        if await applied is None:
            return _CORRUPT if _corrupt(running) else ""
        if core.clock() >= deadline:
            raise _BEHIND


def _corrupt(running: BackupSource) -> bool:
    return any(alarm == rpc_pb2.CORRUPT for _, alarm in running.core.machine.alarms)


async def _confirm(running: BackupSource) -> asyncio.Future[EtcdError | None] | None:
    """Gets a read index from a quorum.

    Returns a future that completes when that index is applied, or None if no quorum responds in
    time.
    """
    clock = running.core.clock
    deadline = clock() + QUORUM_WAIT_ELECTIONS * running.timing.election_s
    while not running.space.fenced and (left_s := deadline - clock()) > 0:
        # Both share one round of heartbeats. Waiting separately distinguishes a lost quorum from a
        # slow member, for which a warning is not enough.
        confirmed = _read_index(running, applied=False)
        applied = _read_index(running, applied=True)
        await asyncio.wait([confirmed], timeout=left_s)
        if not confirmed.done():
            break
        if confirmed.result() is None:
            return applied
        if confirmed.result() == STOPPED:
            raise STOPPED
        await asyncio.sleep(_RETRY_S)
    return None


def _read_index(running: BackupSource, *, applied: bool) -> asyncio.Future[EtcdError | None]:
    result: asyncio.Future[EtcdError | None] = asyncio.get_running_loop().create_future()

    def ready(error: EtcdError | None) -> None:
        if not result.done():
            result.set_result(error)

    running.core.confirm(ready, applied=applied)
    running.loop.wake()
    return result
