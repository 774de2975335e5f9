"""HashKV: the hash of the history up to a revision, which survives a compaction at that revision.

To retain such a hash, every member must read its whole store (see `kvstore.store.machine.hashing`),
and only clients that requested the hash earlier can notice whether it was retained. Members
therefore notify each other of requested revisions before responding, and the hash is retained only
for a compaction at one of those revisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.store.machine import View
from kvstore.store.machine.compaction import keep_hash
from kvstore.store.node.answers import HashAnswer
from kvstore.store.node.limits import MAX_HASHES_ASKED, TELL_HASH_ASKED_S
from kvstore.store.node.member_calls import LeaderCalls, integer_of

__all__ = ("HistoryHashes",)

_ASKED: Final = "hash_asked"


class HistoryHashes:
    """Serves HashKV, and tracks the revisions that were recently requested on any member."""

    def __init__(
        self,
        calls: LeaderCalls,
        reading: Callable[..., Awaitable[HashAnswer]],
        connected_members: Callable[[], Iterable[int]],
    ) -> None:
        self._calls = calls
        self._reading = reading
        self._connected_members = connected_members
        self._asked: dict[int, None] = {}

    async def at(self, revision: int) -> HashAnswer:
        """Returns the hash of this member's history up to a revision, or the current one for 0."""

        def reading(view: View) -> Any:
            answer = yield from view.hash_kv(revision)
            return HashAnswer(view.revision, *answer)

        answer = await self._reading(reading, linearizable=False)
        if answer.hash_revision not in self._asked:
            await asyncio.gather(
                *(self._tell(each, answer.hash_revision) for each in self._connected_members())
            )
            self._note(answer.hash_revision)
        return answer

    def compaction(self, request: bytes) -> bytes:
        """Marks an encoded CompactionRequest to retain the hash if its revision was requested."""
        revision = CompactionRequest.FromString(request).revision
        return keep_hash(request) if revision in self._asked else request

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """Returns the peer RPC handlers."""
        return {_ASKED: self._told}

    async def _tell(self, member_id: int, revision: int) -> None:
        try:
            await self._calls.ask(member_id, _ASKED, revision, TELL_HASH_ASKED_S)
        except EtcdError as error:
            detach(error)  # The member is unreachable, or too old to support this RPC.

    async def _told(self, question: Any) -> None:
        self._note(integer_of(question))

    def _note(self, revision: int) -> None:
        self._asked[revision] = None
        if len(self._asked) > MAX_HASHES_ASKED:
            del self._asked[next(iter(self._asked))]
