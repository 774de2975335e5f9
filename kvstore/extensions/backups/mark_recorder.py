"""Records time marks, so that this member's backups can be restored to a time.

Marks are kept in memory. A member that was down or partitioned copies the ones it missed from a
peer, so they are lost only if all members stop before the next backup.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvstore.api.member import MemberApi
from kvstore.api.store import StoreApi
from kvstore.errors import Code, EtcdError
from kvstore.store.backup.time_marks import MARK, MAX_GAP_MS, TimeMark, unpack_marks

_LOG = logging.getLogger(__name__)

_INTERVAL_S: Final = 1.0
_MAX_MARKS: Final = 2 * 86_400
"""Two days of continuous writes, in 4 MB. A second without writes needs no mark."""
_PAGE_MARKS: Final = 2_000
_CALL_TIMEOUT_S: Final = 1.0
"""Short, so that waiting for an unresponsive peer does not cause another gap."""
_RPC: Final = "time_marks"


class MarkRecorder:
    """A member's time marks, in order of revision."""

    def __init__(self, store: StoreApi, member: MemberApi) -> None:
        self._store = store
        self._member = member
        self._data = bytearray()
        self._offset_ms = 0.0
        """The difference between the wall clock and the monotonic clock at the last mark."""

    def __len__(self) -> int:
        return len(self._data) // MARK.size

    def __getitem__(self, index: int) -> TimeMark:
        return TimeMark(*MARK.unpack_from(self._data, index * MARK.size))

    def now_ms(self) -> int:
        """Returns the member's Unix time, rounded down."""
        return self._member.wall_ms()

    def packed(self) -> bytes:
        """Returns the encoded marks."""
        return bytes(self._data)

    def record(self, complete_ms: int) -> None:
        """Marks the current revision. Call it after a read barrier that began at `complete_ms`."""
        applied_ms = self.now_ms() + 1
        self._discard_after(applied_ms)
        before_ms, self._offset_ms = self._offset_ms, applied_ms - self._member.clock() * 1000
        if self._offset_ms > before_ms + MAX_GAP_MS:
            # Extending the last mark would claim that nothing changed in the time that was skipped.
            del self._data[-MARK.size :]
        self._merge(TimeMark(self._store.revision, applied_ms, min(complete_ms, applied_ms)))
        obsolete = max(self._position(self._store.compact_revision), len(self) - _MAX_MARKS)
        del self._data[: obsolete * MARK.size]

    def _discard_after(self, now_ms: int) -> None:
        """Discards marks from the future, which are ambiguous after the clock was set back."""
        while self and max(self[-1].applied_ms, self[-1].complete_ms) > now_ms:
            del self._data[-MARK.size :]

    def _position(self, revision: int) -> int:
        return bisect_left(self, revision, key=lambda mark: mark.revision)

    def _merge(self, mark: TimeMark) -> None:
        index = self._position(mark.revision)
        start = end = index * MARK.size
        if index < len(self) and (known := self[index]).revision == mark.revision:
            end += MARK.size
            mark = TimeMark(
                mark.revision,
                min(mark.applied_ms, known.applied_ms),
                max(mark.complete_ms, known.complete_ms),
            )
        self._data[start:end] = MARK.pack(*mark)

    async def run(self) -> None:
        """Records a mark every second while the member can reach a quorum."""
        previous = TimeMark(0, 0, 0)
        while True:
            started_ms = self.now_ms()
            with suppress(EtcdError):
                await self._store.linearize()
                self.record(started_ms)
                latest = self[-1]
                if abs(self.now_ms() - previous.complete_ms) > MAX_GAP_MS:
                    await self._fill_gap(previous.revision, latest.revision)
                previous = latest
            await asyncio.sleep(_INTERVAL_S)

    async def _fill_gap(self, first: int, last: int) -> None:
        members = self._member.members
        voters = [each for each in self._member.peers if not members[each].is_learner]
        await asyncio.gather(*(self._copy_from(peer, first, last) for peer in voters))

    async def _copy_from(self, peer: int, first: int, last: int) -> None:
        """Adds a peer's marks for a range of revisions. The peer may not record any."""
        call = self._member.call_peer
        try:
            while marks := unpack_marks(await call(peer, _RPC, [first, last], _CALL_TIMEOUT_S)):
                now_ms = self.now_ms()
                for mark in marks:
                    if mark.applied_ms <= now_ms:
                        self._merge(mark._replace(complete_ms=min(mark.complete_ms, now_ms)))
                first = marks[-1].revision + 1
        except (EtcdError, ValueError) as error:
            _LOG.debug("cannot copy time marks from member %x: %s", peer, error)

    async def serve(self, request: Any) -> bytes:
        """Returns the first page of marks in a peer's range of revisions."""
        match request:
            case [int(first), int(last)]:
                start = self._position(first)
                end = min(self._position(last + 1), start + _PAGE_MARKS)
                return bytes(self._data[start * MARK.size : end * MARK.size])
        raise EtcdError(Code.INVALID_ARGUMENT, "malformed request for time marks")


@asynccontextmanager
async def recording_marks(store: StoreApi, member: MemberApi) -> AsyncIterator[None]:
    """Records time marks and adds them to the member's backups."""
    recorder = MarkRecorder(store, member)
    member.serve_peers(_RPC, recorder.serve)
    store.include_time_marks(recorder)
    async with member.running("time marks", recorder.run):
        yield
