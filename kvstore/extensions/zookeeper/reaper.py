"""Deletes the ephemeral nodes of expired sessions, empty containers and expired TTL nodes.

Every member with the listener runs a reaper, because the leader may not have one. The commands are
idempotent, and followers wait a little so that usually only the leader proposes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from kvstore.api.member import MemberApi
from kvstore.base.supervisor import Supervisor
from kvstore.base.tasks import wait_event
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import Reap

SCAN_INTERVAL_S: Final = 10.0
_FOLLOWER_DELAY_S: Final = 0.1
_START_GRACE_S: Final = 60.0
_CONCURRENT_COMMANDS: Final = 128
_MAX_ENDED_SESSIONS: Final = 10_000
"""Beyond this number of ended sessions, a scan finds them instead."""


def _with_ephemerals(session_ids: set[int], tree: TreeView) -> Job[list[int]]:
    found = []
    for session_id in sorted(session_ids):
        paths = yield from tree.ephemerals(session_id)
        if paths and tree.session(session_id) is None:
            found.append(session_id)
    return found


class Reaper:
    """Cleans up after sessions as they end, and scans the tree periodically."""

    def __init__(self, member: MemberApi, tree: Tree) -> None:
        self._member = member
        self._tree = tree
        self._ended: set[int] = set()
        self._scan_at = 0.0
        self._ages = member.ages(trusted_s=2 * SCAN_INTERVAL_S)
        self._started_at = member.clock()
        self._wake = asyncio.Event()

    def session_ended(self, session_id: int) -> None:
        """Schedules the deletion of a session's ephemeral nodes."""
        if len(self._ended) < _MAX_ENDED_SESSIONS:
            self._ended.add(session_id)
            self._wake.set()
        else:
            self.scan_soon()

    def scan_soon(self) -> None:
        """Schedules a scan for ended sessions."""
        self._scan_at = 0.0
        self._wake.set()

    async def close_sessions(self, session_ids: set[int]) -> None:
        """Deletes the ephemeral nodes of those sessions that have ended."""
        await self._close(await self._tree.scan(partial(_with_ephemerals, session_ids)))

    def start(self, supervisor: Supervisor) -> None:
        """Starts the background work, which stops with `supervisor`."""
        # Locks and elections wait for the end of a session, so it must not queue behind cleanup.
        supervisor.start("ended sessions", partial(self._repeat, self._reap_sessions))
        supervisor.start("expired nodes", partial(self._repeat, self._reap_nodes))

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        await self._tree.ready()
        while True:
            await work()

    async def _reap_sessions(self) -> None:
        member = self._member
        await wait_event(self._wake, self._scan_at - member.clock())
        await self._yield_to_leader()
        self._wake.clear()
        ended, self._ended = self._ended, set()
        try:
            if member.clock() >= self._scan_at:
                self._scan_at = member.clock() + SCAN_INTERVAL_S
                await self._close(await self._tree.scan(TreeView.orphaned_sessions))
            else:
                await self.close_sessions(ended)
        except Exception:
            self._scan_at = 0.0
            raise

    async def _reap_nodes(self) -> None:
        tree = self._tree
        await self._yield_to_leader()
        next_at = self._member.clock() + SCAN_INTERVAL_S
        async with self._ages.sweeping():
            due = await tree.scan(lambda view: view.reapable(self._age_s), linearizable=True)
        for start in range(0, len(due), _CONCURRENT_COMMANDS):
            chunk = due[start : start + _CONCURRENT_COMMANDS]
            await asyncio.gather(*[tree.write([Reap(path)], time_ms=at) for path, at in chunk])
        await asyncio.sleep(next_at - self._member.clock())

    def _age_s(self, path: str, modified_ms: int) -> float:
        """After an outage or a restore, a TTL node's owner gets time to reconnect and modify it."""
        age_s = self._ages.age_s(path, modified_ms)
        running_s = self._member.clock() - self._started_at
        return min(age_s, running_s) if running_s < _START_GRACE_S else age_s

    async def _yield_to_leader(self) -> None:
        if not self._member.is_leader:
            await asyncio.sleep(_FOLLOWER_DELAY_S)

    async def _close(self, session_ids: list[int]) -> None:
        for start in range(0, len(session_ids), _CONCURRENT_COMMANDS):
            chunk = session_ids[start : start + _CONCURRENT_COMMANDS]
            await asyncio.gather(*map(self._tree.close_session, chunk))
