"""HashKV: the hash of the history up to a revision, which survives a compaction at that revision.

To retain such a hash, every member must read its whole store (see
`kvstore.store.statemachine.hashing`), and only clients that requested the hash earlier can notice
whether it was retained. Members therefore notify each other of requested revisions before
responding, and the hash is retained only for a compaction at one of those revisions.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from kvstore.base.bounded_cache import BoundedCache
from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.store.member.limits import HASH_NOTICE_TIMEOUT_S, MAX_HASHES_REQUESTED
from kvstore.store.member.peer_rpc import integer_of
from kvstore.store.member.results import HashResult
from kvstore.store.member.roles import ReadingMember
from kvstore.store.statemachine import Job, StateView
from kvstore.store.statemachine.compaction.sweep import keep_hash

_HASH_REQUESTED: Final = "hash_asked"


class HistoryHashes:
    """Serves HashKV, and tracks the revisions that were recently requested on any member."""

    def __init__(self, member: ReadingMember) -> None:
        self._member = member
        self._requested: BoundedCache[int, bool] = BoundedCache(MAX_HASHES_REQUESTED)
        self._hashing = asyncio.Lock()
        """Hashes that ran together would share the time, and could all exceed a read's limit."""
        member.cluster.register_rpc(_HASH_REQUESTED, self._on_peer_notice)

    async def at(self, revision: int) -> HashResult:
        """Returns the hash of this member's history up to a revision, or the current one for 0."""

        def reading(view: StateView) -> Job[HashResult]:
            result = yield from view.hash_kv(revision)
            return HashResult(view.revision, *result)

        async with self._hashing:
            result = await self._member.kv.read_async(reading, linearizable=False)
        if not self._requested.get(result.hash_revision):
            await asyncio.gather(
                *(
                    self._member.peer_rpc.try_call(
                        each, _HASH_REQUESTED, result.hash_revision, HASH_NOTICE_TIMEOUT_S
                    )
                    for each in self._member.cluster.connected_members
                )
            )
            self._requested.put(result.hash_revision, True)
        return result

    async def of_state(self) -> int:
        """Returns a hash of this member's entire state."""
        async with self._hashing:
            return await self._member.kv.read_async(StateView.hash, linearizable=False)

    def compaction(self, request: bytes) -> bytes:
        """Marks an encoded CompactionRequest to retain the hash if its revision was requested."""
        revision = CompactionRequest.FromString(request).revision
        return keep_hash(request) if self._requested.get(revision) else request

    async def _on_peer_notice(self, request: Any) -> None:
        self._requested.put(integer_of(request), True)
