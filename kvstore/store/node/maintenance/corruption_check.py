"""The corruption check: the leader compares hashes of its history with those of the other members.

Hashing a gigabyte in one pass would delay writes on every member for seconds, and pinning a view
for that long grows the store file. The check therefore hashes the history in chunks of less than a
millisecond, with delays in between. A million keys take at least seven minutes. Each chunk is
compared independently, regardless of concurrent writes, compactions and sweeps.

A majority of all members determines which member is corrupt, and the leader's hash counts like any
other. If there is no majority, because members are down or there are only two, the alarm names no
member, because operators would discard the data of a member that it names.

Equal histories do not show that a member has all of the history, so the revisions are compared
first: members that have applied the same entries must have the same revision.

A member cannot be compared if it does not respond or another compaction intervenes. This is counted
and logged, and never treated as a match.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.errors import COMPACTED, FUTURE_REVISION, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.node.interfaces import ReadingMember
from kvstore.store.node.limits import CORRUPTION_CHECK_DELAY_S
from kvstore.store.node.peer_rpc import HASH_SPAN, MALFORMED_REQUEST, MALFORMED_RESPONSE, integer_of
from kvstore.store.statemachine import StateView
from kvstore.store.statemachine.hashing import ChunkHash
from kvstore.store.statemachine.jobs import Job

_LOG = logging.getLogger(__name__)

UNKNOWN_MEMBER: Final = 0
"""The member ID in the alarm if hashes differ and there is no majority, as in etcd."""
_POSITION: Final = "applied_revision"
"""The peer RPC that returns the applied index and the revision. Versions before 2.0 reject it."""
_POSITION_TIMEOUT_S: Final = 2.0
_POSITION_ATTEMPTS: Final = 3


class _Position(NamedTuple):
    """The revision that a member has after the entries up to an index."""

    applied_index: int
    revision: int


class _Mismatch(NamedTuple):
    """A difference between members: where it is, and the hash or revision that each has there."""

    where: str
    values: Mapping[int, int]


def outvoted(hashes: Mapping[int, int], members: int) -> set[int] | None:
    """Returns the members whose hash differs from the majority's, or None without a majority."""
    (majority_hash, votes), *_ = Counter(hashes.values()).most_common(1)
    if 2 * votes <= members:
        return None
    return {member_id for member_id, digest in hashes.items() if digest != majority_hash}


class CorruptionChecker:
    """Compares history hashes with other members, and serves their hash requests."""

    def __init__(
        self, node: ReadingMember, raise_alarm: Callable[[rpc_pb2.AlarmType, int], Awaitable[None]]
    ) -> None:
        self._node = node
        self._raise_alarm = raise_alarm
        self.equal = 0
        """The number of successful comparisons with a member."""
        self.not_compared = 0
        """The number of times that a member could not be compared."""
        self.healthy_members: frozenset[int] = frozenset()
        """If this member was found to be corrupt, the members that should take over leadership."""
        node.cluster.register_rpc(HASH_SPAN, self._hash_span)
        node.cluster.register_rpc(_POSITION, self._serve_position)

    async def run(self) -> None:
        """Checks the history up to the current revision, and raises CORRUPT alarms on
        mismatches."""
        reported: set[int] = set()
        async for mismatch in self._mismatches(paced=True):
            await self._raise_alarms(mismatch, reported)

    async def _mismatches(self, *, paced: bool) -> AsyncIterator[_Mismatch]:
        """Yields a difference in the revisions, and each chunk of the history that differs.

        A `paced` check waits between chunks, and stops if this member is no longer the leader.
        """
        node = self._node
        own, revisions, is_exact = await self._revisions()
        until = own.revision
        revision_mismatch = f"in its revision at applied index {own.applied_index}"
        if is_exact and any(revision != until for revision in revisions.values()):
            yield _Mismatch(revision_mismatch, {node.member_id: until, **revisions})
            return
        # While writes go on, only a lower revision proves a difference. The hashes then show which
        # members agree with this one.
        lower = {each: min(revisions.values()) for each in revisions if revisions[each] < until}
        others: Sequence[int] = [each for each in node.cluster.remote_members if each not in lower]
        differing: set[int] = set()
        start: bytes | None = b""
        while others and start is not None:
            chunk = await self._hash_chunk(start, until)
            theirs = await self._hashes(others, chunk, until)
            others = list(theirs)
            contradicting = {each for each in theirs if theirs[each] != chunk.hash}
            if contradicting:
                differing |= contradicting
                first, last = int.from_bytes(chunk.start[:8]), int.from_bytes(chunk.stop[:8])
                where = f"between revisions {first} and {last}"
                yield _Mismatch(where, {node.member_id: chunk.hash, **theirs})
            start = chunk.next
            if paced and start is not None:
                await asyncio.sleep(CORRUPTION_CHECK_DELAY_S)
                if not node.is_leader:
                    return
        agreeing = set(others) - differing
        self.equal += len(agreeing)
        if lower:
            votes = dict.fromkeys((node.member_id, *agreeing), until)
            yield _Mismatch(revision_mismatch, votes | lower)

    @property
    def _position(self) -> _Position:
        machine = self._node.machine  # It changes both values at once.
        return _Position(machine.applied_index, machine.revision)

    async def _revisions(self) -> tuple[_Position, dict[int, int], bool]:
        """Returns this member's position, and the revisions of those that are at least as far.

        The flag says whether they must all equal this member's, because it has applied as much as
        any of them without a change in its revision.
        """
        node = self._node
        for _ in range(_POSITION_ATTEMPTS):
            own, others = self._position, node.cluster.remote_members
            fetched = await asyncio.gather(*(self._fetch_position(each, own) for each in others))
            positions = {each: it for each, it in zip(others, fetched, strict=True) if it}
            revisions = {each: position.revision for each, position in positions.items()}
            if all(revision == own.revision for revision in revisions.values()):
                return own, revisions, True
            furthest = max(position.applied_index for position in positions.values())
            if not await self._has_applied(furthest):
                break
            if node.revision == own.revision:
                return own, revisions, True
        return own, revisions, False

    async def _fetch_position(self, member_id: int, own: _Position) -> _Position | None:
        """Returns a member's position, or None if it does not respond or still lags."""
        response = await self._node.peer_rpc.try_call(
            member_id, _POSITION, own.applied_index, 2 * _POSITION_TIMEOUT_S
        )
        match response:
            case [int(index), int(revision)] if index >= own.applied_index:
                return _Position(index, revision)
        return None

    async def _serve_position(self, request: Any) -> list[int]:
        await self._has_applied(integer_of(request))
        return list(self._position)

    async def _has_applied(self, index: int) -> bool:
        """Returns whether this member has applied an entry, after a short time to catch up."""
        if self._position.applied_index < index:
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_POSITION_TIMEOUT_S):
                        await self._node.linearize()
            except EtcdError as error:
                detach(error)
        return self._position.applied_index >= index

    async def _raise_alarms(self, mismatch: _Mismatch, reported: set[int]) -> None:
        """Raises an alarm for each member that is outvoted and not yet in `reported`."""
        node, (where, hashes) = self._node, mismatch
        corrupt = outvoted(hashes, len(node.machine.members))
        if corrupt is not None and node.member_id in corrupt:
            self.healthy_members = frozenset(hashes.keys() - corrupt)
        for member_id in sorted({UNKNOWN_MEMBER} if corrupt is None else corrupt):
            if member_id in reported:
                continue
            reported.add(member_id)
            if member_id == UNKNOWN_MEMBER:
                summary = ", ".join(f"{each:x}: {value}" for each, value in hashes.items())
                _LOG.critical(
                    "the members' data differs %s, and no majority identifies the corrupt one: %s",
                    where,
                    summary,
                )
            else:
                _LOG.critical(
                    "the data of member %x differs from the majority's %s", member_id, where
                )
            await self._raise_alarm(rpc_pb2.CORRUPT, member_id)

    async def _hash_chunk(self, start: bytes, until: int) -> ChunkHash:
        def reading(view: StateView) -> Job[ChunkHash]:
            return view.hash_chunk(start, until)
            yield

        return await self._node.kv.read_async(reading, linearizable=False)

    async def differing(self) -> list[int]:
        """Runs the check at startup, and returns the members whose history differs from ours.

        The result is empty if a majority agrees with this member. This check runs without delays,
        on any member, and leaves alarms to the leader.
        """
        node = self._node
        mismatched: dict[int, None] = {}
        suspect = False
        async for _, hashes in self._mismatches(paced=False):
            own = hashes[node.member_id]
            mismatched |= dict.fromkeys(each for each in hashes if hashes[each] != own)
            corrupt = outvoted(hashes, len(node.machine.members))
            suspect = suspect or corrupt is None or node.member_id in corrupt
        if mismatched and not suspect:
            summary = ", ".join(f"{each:x}" for each in mismatched)
            _LOG.critical(
                "the data of %s differs from that of this member and the majority", summary
            )
        return list(mismatched) if suspect else []

    async def _hashes(self, others: Sequence[int], chunk: ChunkHash, until: int) -> dict[int, int]:
        """Returns each member's hash of a chunk, omitting members that cannot be compared."""
        needed = max(until, chunk.compact_revision)
        request = [needed, chunk.compact_revision, chunk.start, chunk.stop]
        hashes = {}
        for member_id in others:
            try:
                theirs = await self._node.peer_rpc.call(member_id, HASH_SPAN, request)
                if type(theirs) is not int:
                    raise MALFORMED_RESPONSE
                hashes[member_id] = theirs
            except EtcdError as error:
                detach(error)
                self.not_compared += 1
                _LOG.warning("could not compare this member's data with %x: %s", member_id, error)
        return hashes

    async def _hash_span(self, request: Any) -> int:
        match request:
            case [int(revision), int(compact), bytes(start), bytes(stop)] if (
                -1 <= compact <= revision
            ):
                pass
            case _:
                raise MALFORMED_REQUEST
        if revision > self._node.revision:
            # This member is merely lagging, so wait for the missing entries.
            await self._node.linearize()

        def reading(view: StateView) -> Job[int]:
            if view.compact_revision > compact:
                raise COMPACTED
            if view.revision < revision:
                raise FUTURE_REVISION
            return (yield from view.hash_span(start, stop, compact))

        return await self._node.kv.read_async(reading, linearizable=False)
