"""Compares a member's history with those of the others, and groups the members that agree.

Hashing a gigabyte in one pass would delay writes on every member for seconds, and pinning a view
for that long grows the store file. The history is therefore hashed in chunks of less than a
millisecond. Each chunk is compared independently, regardless of concurrent writes, compactions and
sweeps. With delays in between, a million keys take at least seven minutes.

Equal hashes do not show that both members have all of the history, so revisions are compared too.
A member is asked for a hash at a revision only after that revision was committed, and catches up
before it responds. If it still lacks the revision, its own is lower than it should be.

A member cannot be compared if it does not respond or another compaction intervenes. This is counted
and logged, and never treated as a match.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

from kvstore.errors import COMPACTED, FUTURE_REVISION, EtcdError, detach
from kvstore.store.member.limits import CORRUPTION_CHECK_DELAY_S
from kvstore.store.member.peer_rpc import HASH_SPAN, MALFORMED_REQUEST, MALFORMED_RESPONSE
from kvstore.store.member.roles import ReadingMember
from kvstore.store.statemachine import StateView
from kvstore.store.statemachine.hashing import ChunkHash
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.tables import revision_key

_LOG = logging.getLogger(__name__)

_LOWER_REVISION: Final = -1
"""Stands for the hash of a member that lacks the revision. No CRC has this value."""
_AFTER_ALL_REVISIONS: Final = b"\xff"


@dataclass
class Agreement:
    """The result of a comparison so far."""

    groups: list[frozenset[int]]
    """The members that could be compared, including this one. Those in a group agree."""
    where: str = ""
    """Where the first difference is."""

    @property
    def members(self) -> frozenset[int]:
        """The members of all groups."""
        return frozenset().union(*self.groups)

    @property
    def is_unanimous(self) -> bool:
        """Whether all members that could be compared agree."""
        return len(self.groups) == 1

    def majority(
        self, voters: Collection[int], uncounted: Collection[int] = ()
    ) -> frozenset[int] | None:
        """Returns the group that has more than half of all voters, if there is one.

        Learners do not count, because they may all have copied one member's snapshot.
        """
        quorum, counted = len(voters) // 2 + 1, set(voters) - set(uncounted)
        return next((each for each in self.groups if len(each & counted) >= quorum), None)

    def split(self, values: dict[int, int], where: str) -> None:
        """Divides the groups by a value of each member, and drops the members that have none."""
        self.groups = [
            frozenset(member for member in group if values.get(member) == value)
            for group in self.groups
            for value in sorted({values[member] for member in group if member in values})
        ]
        if not self.is_unanimous:
            self.where = self.where or where


class HistoryComparison:
    """Runs comparisons, and serves the hash requests of other members."""

    def __init__(self, member: ReadingMember) -> None:
        self._member = member
        self.equal = 0
        """The number of successful comparisons with a member."""
        self.not_compared = 0
        """The number of times that a member could not be compared."""
        member.cluster.register_rpc(HASH_SPAN, self._hash_span)

    async def run(self, until: int, *, paced: bool) -> Agreement:
        """Compares the history up to a revision that this member has, and the current revisions.

        A `paced` comparison waits between chunks. It ends early at the first difference, or if this
        member is no longer the leader.
        """
        member = self._member
        agreement = Agreement([frozenset((member.member_id, *member.cluster.remote_members))])
        start: bytes | None = b""
        while len(agreement.members) > 1 and start is not None:
            chunk = await self._hash_chunk(start, until)
            hashes = await self._hashes(agreement.members, chunk, until)
            first, last = int.from_bytes(chunk.start[:8]), int.from_bytes(chunk.stop[:8])
            lower = [peer_id for peer_id, value in hashes.items() if value == _LOWER_REVISION]
            where = "in the revision" if lower else f"between revisions {first} and {last}"
            agreement.split(hashes, where)
            if len(lower) > 1:
                # They may differ from each other too. Writes change a chunk that they have in part.
                needed = 0 if member.revision == until else last
                agreement.split(hashes | await self._hashes(frozenset(lower), chunk, needed), where)
            start = chunk.next
            if paced and start is not None and agreement.is_unanimous:
                await asyncio.sleep(CORRUPTION_CHECK_DELAY_S)
            if paced and not (agreement.is_unanimous and member.is_leader):
                return agreement
        await self._compare_revisions(agreement)
        self.equal += sum(len(each) - 1 for each in agreement.groups if member.member_id in each)
        return agreement

    async def _compare_revisions(self, agreement: Agreement) -> None:
        """Separates the members whose revision is higher, and compares the history that they add.

        While writes go on, a higher revision proves nothing, but the next comparison then finds
        those writes at different revisions.
        """
        member = self._member
        revision = member.revision
        start = revision_key(revision + 1, 0)
        request = [revision + 1, member.machine.compact_revision, start, _AFTER_ALL_REVISIONS]
        hashes = {member.member_id: _LOWER_REVISION}
        for member_id in sorted(agreement.members - {member.member_id}):
            if (theirs := await self._request_hash(member_id, request)) is not None:
                hashes[member_id] = theirs
        if max(hashes.values()) != _LOWER_REVISION:
            await member.linearize()
        if member.revision != revision:
            hashes = dict.fromkeys(hashes, _LOWER_REVISION)
        agreement.split(hashes, "in the revision")

    async def _hash_chunk(self, start: bytes, until: int) -> ChunkHash:
        def reading(view: StateView) -> Job[ChunkHash]:
            return view.hash_chunk(start, until)
            yield

        return await self._member.kv.read_async(reading, linearizable=False)

    async def _hashes(
        self, members: frozenset[int], chunk: ChunkHash, until: int
    ) -> dict[int, int]:
        """Returns each member's hash of a chunk, omitting members that cannot be compared."""
        needed = max(until, chunk.compact_revision)
        request = [needed, chunk.compact_revision, chunk.start, chunk.stop]
        hashes = {self._member.member_id: chunk.hash}
        for member_id in sorted(members - hashes.keys()):
            if (theirs := await self._request_hash(member_id, request)) is not None:
                hashes[member_id] = theirs
        return hashes

    async def _request_hash(self, member_id: int, request: list[Any]) -> int | None:
        """Returns a member's hash or _LOWER_REVISION, or None if it cannot be compared."""
        try:
            theirs = await self._member.peer_rpc.call(member_id, HASH_SPAN, request)
            if type(theirs) is not int:
                raise MALFORMED_RESPONSE
        except EtcdError as error:
            detach(error)
            if error == FUTURE_REVISION:
                return _LOWER_REVISION
            self.not_compared += 1
            _LOG.warning("could not compare this member's data with %x: %s", member_id, error)
            return None
        return theirs

    async def _hash_span(self, request: Any) -> int:
        match request:
            case [int(revision), int(compact), bytes(start), bytes(stop)] if (
                -1 <= compact <= revision
            ):
                pass
            case _:
                raise MALFORMED_REQUEST
        if revision > self._member.revision:
            # This member may merely be lagging, so wait for the missing entries.
            await self._member.linearize()

        def reading(view: StateView) -> Job[int]:
            if view.compact_revision > compact:
                raise COMPACTED
            if view.revision < revision:
                raise FUTURE_REVISION
            return (yield from view.hash_span(start, stop, compact))

        return await self._member.kv.read_async(reading, linearizable=False)
