"""Replays history to lagging watchers, in rounds that run in short time slices.

A round pins a view of the store and takes a batch of watchers. It picks one of them, reads changes
from that watcher's next revision, matches them against the whole batch, and queues at most one
response per watcher. The round is limited in revisions, events, changes and bytes. It ends on a
revision boundary, so the events of a revision stay together. If a revision has very many events
(such as the deletion of a million keys), all but the first few are encoded immediately and held in
chunks of a few hundred. A watcher that reaches the last published revision becomes live again, and
the others wait for another round.

A watcher is *deferred* if it was live, and fell behind only because the member had too much to
deliver in one slice. Its client is not slow, so a compaction must not cancel it. The member
therefore puts off deleting compacted revisions (`needs_history`), and the watcher's rounds still
read them. A watcher stops being deferred after DEFERRED_ROUNDS_MAX rounds, or after half as many if
its stream is full. A full stream is tolerated at first, because the replay itself can fill it.

No round starts while the member's memory for events or for responses is used up. A round must copy
its events once, so it may collect only half of the largest allowed result. If it finds more, it is
repeated for only its first watcher and the watchers with the same events. If even their events are
too large, those watchers are canceled.

A watcher is modified only when its response is queued. A round can therefore be abandoned at any
point, as happens when a snapshot replaces the store, without leaving inconsistent state.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable
from functools import reduce
from itertools import islice
from operator import and_
from typing import NamedTuple

from kvstore.base.memory import MemoryAccount
from kvstore.store.watch import limits
from kvstore.store.watch.encoding import EncodedResponse, LazyMessage
from kvstore.store.watch.events import PreviousValues, SharedEvent
from kvstore.store.watch.history import History, HistoryView, KeyChange
from kvstore.store.watch.index import WatchedRange, WatcherIndex
from kvstore.store.watch.response_encoder import ResponseEncoder
from kvstore.store.watch.watcher import Watcher, WatcherState

type _Steps = Generator[None]


class _RoundTooLargeError(Exception):
    """The events of a round need too much memory. The argument is the revision that was reached."""


class _EventChunk(NamedTuple):
    """Consecutive encoded events of one type. An encoding that no watcher needs is empty."""

    kind: int
    plain: bytes
    full: bytes


class _RangeEvents:
    """A round's results for one range: events, followed by chunks of its last revision."""

    __slots__ = ("_full", "_kind", "_plain", "_size", "chunk_revision", "chunks", "events")

    def __init__(self) -> None:
        self.events: list[SharedEvent] = []
        self.chunks: list[_EventChunk] = []
        self.chunk_revision = 0
        self._plain: list[bytes] = []
        self._full: list[bytes] = []
        self._kind = 0
        self._size = 0

    def pack(self, change: KeyChange, previous: PreviousValues, watchers: Iterable[Watcher]) -> int:
        """Adds an event in the encodings that `watchers` need. Returns the size of the larger."""
        if change.kind != self._kind:
            self.flush()
            self._kind = change.kind
        event = SharedEvent(change)
        prev_kv_options = {watcher.prev_kv for watcher in watchers}
        if False in prev_kv_options:
            self._plain.append(event.plain())
        if True in prev_kv_options:
            self._full.append(event.full(previous))
        size_bytes = len(self._full[-1] if True in prev_kv_options else change.kv)
        self._size += size_bytes
        self.chunk_revision = change.revision
        count = max(len(self._plain), len(self._full))
        if count >= limits.CHUNK_EVENTS or self._size >= limits.CHUNK_BYTES:
            self.flush()
        return size_bytes

    def end_at(self, revision: int) -> None:
        """Closes the last chunk, and drops whatever is later than `revision`."""
        self.flush()
        del self.events[bisect_right(self.events, revision, key=_revision) :]
        if self.chunk_revision > revision:
            self.chunks.clear()

    def flush(self) -> None:
        """Closes the current chunk of events."""
        if self._plain or self._full:
            plain, full = b"".join(self._plain), b"".join(self._full)
            self.chunks.append(_EventChunk(self._kind, plain, full))
        self._plain.clear()
        self._full.clear()
        self._size = 0

    def chunks_for(self, watcher: Watcher) -> list[bytes]:
        """Returns the chunks for a watcher."""
        if watcher.next_revision > self.chunk_revision:
            return []
        selected = [chunk for chunk in self.chunks if not watcher.filter_mask >> chunk.kind & 1]
        return [chunk.full if watcher.prev_kv else chunk.plain for chunk in selected]


class CatchUp:
    """The queue of lagging watchers."""

    def __init__(
        self,
        history: History,
        encoder: ResponseEncoder,
        *,
        max_response_bytes: int,
        random: Callable[[int], int],
        caught_up: Callable[[Watcher], bool],
        compacted: Callable[[Watcher, int], None],
        too_large: Callable[[Watcher, int, int], None],
        memory: MemoryAccount,
    ) -> None:
        """Creates the queue.

        `caught_up(watcher)` makes an up-to-date watcher live, or returns False if it still lags.
        `compacted(watcher, compact_revision)` cancels a watcher whose next revision was compacted.
        `too_large(watcher, revision, limit_bytes)` cancels one whose events exceed the limit.
        """
        self._history = history
        self._encoder = encoder
        self._round_bytes_max = min(max_response_bytes, limits.ROUND_BYTES_MAX)
        self._random = random
        self._caught_up = caught_up
        self._compacted = compacted
        self._too_large = too_large
        self._memory = memory
        self._is_narrow = False
        """Whether the next round serves only watchers with the same events."""
        self._waiting: dict[Watcher, int] = {}
        """The queue, with the number of rounds for which each watcher remains deferred."""
        self._round: _Steps | None = None
        self._rounds = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def admit(self, watcher: Watcher, is_deferred: bool) -> None:
        """Queues a watcher for replay. Its `next_revision` must be the first that it has not
        received."""
        watcher.state = WatcherState.BEHIND
        self._waiting[watcher] = limits.DEFERRED_ROUNDS_MAX if is_deferred else 0

    def end_deferrals(self) -> None:
        """Makes all watchers in the queue subject to compactions."""
        self._waiting = dict.fromkeys(self._waiting, 0)

    def needs_history(self, revision: int) -> bool:
        """Returns whether a deferred watcher has yet to receive `revision`."""
        return any(
            rounds and watcher.next_revision <= revision
            for watcher, rounds in self._waiting.items()
        )

    def discard(self, watcher: Watcher) -> None:
        """Removes a watcher, even in the middle of its round."""
        del self._waiting[watcher]

    def abandon(self) -> None:
        """Abandons the current round and closes its view."""
        if self._round is not None:
            self._round.close()
            self._round = None

    def pump(self) -> bool:
        """Runs one time slice. Returns True if more work is pending."""
        if self._round is None:
            if not self._waiting or self._memory.events.is_full or self._memory.responses.is_full:
                return False
            self._rounds += 1
            self._round = self._replay()
        try:
            next(self._round)
        except StopIteration:
            self._round = None
        except BaseException:
            self._round = None
            raise
        return self._round is not None or bool(self._waiting)

    def _replay(self) -> _Steps:
        """Runs one round, either for deferred watchers or for the others."""
        is_deferred = next(iter(self._waiting.values())) > 0
        previous = PreviousValues(self._history.unswept_view if is_deferred else self._history.view)
        try:
            view = previous.view()
            batch = self._next_batch(view, is_deferred)
            if not batch:
                return
            lead = self._lead(batch)
            index = WatcherIndex(self._random)
            batch = [each for each in batch if each.next_revision >= lead.next_revision]
            alike = [each for each in batch if _selection(each) == _selection(lead)]
            if self._is_narrow:
                batch, self._is_narrow = alike, False
            for watcher in batch:
                index.add(watcher)
            found: dict[WatchedRange, _RangeEvents] = {}
            reached = yield from self._collect(previous, lead.next_revision, index, found)
            for watched_range in list(index.watched_ranges()):
                range_events = found.pop(watched_range, None) or _RangeEvents()
                yield from self._deliver(watched_range, range_events, reached, previous)
        except _RoundTooLargeError as error:
            self._is_narrow = len(alike) < len(batch)
            for watcher in alike:
                if not self._is_narrow and watcher.state is WatcherState.BEHIND:
                    self._too_large(watcher, error.args[0], self._held_bytes_max)
        finally:
            previous.close()

    @property
    def _held_bytes_max(self) -> int:
        return self._memory.responses.large_limit_bytes // 2

    def _next_batch(self, view: HistoryView, is_deferred: bool) -> list[Watcher]:
        """Returns the longest-waiting watchers, excluding those that are caught up or compacted."""
        batch = []
        for watcher, rounds in list(islice(self._waiting.items(), limits.ROUND_WATCHERS_MAX)):
            if (rounds > 0) != is_deferred:
                continue
            if (available := _next_available(view, watcher.next_revision)) > watcher.next_revision:
                self._compacted(watcher, available)
            elif watcher.next_revision > view.revision or self._awaits_transport(watcher):
                self._settle(watcher)
            else:
                batch.append(watcher)
        return batch

    def _awaits_transport(self, watcher: Watcher) -> bool:
        """Returns whether a watcher skips a round, rather than blocking on its full stream."""
        return self._waiting[watcher] > limits.DEFERRED_ROUNDS_MAX // 2 and watcher.stream.full

    def _lead(self, batch: list[Watcher]) -> Watcher:
        """Picks the watcher at whose next revision the round starts.

        Watchers that are further behind do not take part in the round. Rounds alternate between the
        watcher that has waited longest and the one that is furthest behind. The first choice keeps
        a slightly lagging watcher from waiting for another's long replay. The second lets the
        slowest watcher catch up with the rest, so that the history that they all need is read only
        once.
        """
        if self._rounds % 2:
            return batch[0]
        return min(batch, key=lambda watcher: watcher.next_revision)

    def _collect(
        self,
        previous: PreviousValues,
        start: int,
        index: WatcherIndex,
        found: dict[WatchedRange, _RangeEvents],
    ) -> Generator[None, None, int]:
        """Collects changes from `start` onward into `found`. Returns the last complete revision."""
        view = previous.view()
        last = _last_before_restore(view, start)
        revision = start - 1
        revisions = matched = size_bytes = copied_bytes = steps = 0
        new_match = True
        with_previous = {
            each for each in index.watched_ranges() if any(it.prev_kv for it in each.watchers)
        }
        unwanted = reduce(
            and_, (it.filter_mask for each in index.watched_ranges() for it in each.watchers)
        )
        for changes, change in enumerate(view.changes(start, last + 1)):
            if change.revision != revision:
                # A round may end only on a revision boundary.
                if (
                    revisions >= limits.ROUND_REVISIONS_MAX
                    or matched >= limits.ROUND_EVENTS_MAX
                    or changes >= limits.ROUND_CHANGES_MAX
                    or size_bytes >= self._round_bytes_max
                ):
                    return revision
                revision = change.revision
                new_match = True
            watched_ranges = index.interests_in(change.key)
            if watched_ranges and not unwanted >> change.kind & 1:
                # If a revision turns out to be huge, store the rest of it in encoded form.
                if matched < limits.ROUND_EVENTS_MAX:
                    event = SharedEvent(change)
                    for watched_range in watched_ranges:
                        found.setdefault(watched_range, _RangeEvents()).events.append(event)
                    is_plain = with_previous.isdisjoint(watched_ranges)
                    size_bytes += len(change.kv if is_plain else event.full(previous))
                else:
                    sizes = [
                        found.setdefault(each, _RangeEvents()).pack(change, previous, each.watchers)
                        for each in watched_ranges
                    ]
                    size_bytes += max(sizes)
                    copied_bytes += sum(sizes) - max(sizes)
                matched += 1
                revisions += new_match
                new_match = False
                # Leave this revision to the next round. Otherwise the response could be too large
                # for a client that can receive each revision on its own.
                if size_bytes > self._round_bytes_max and revisions > 1:
                    return revision - 1
                if size_bytes + copied_bytes > self._held_bytes_max:
                    raise _RoundTooLargeError(revision)
            steps += 1 + len(watched_ranges) + len(change.kv) // limits.STEP_BYTES
            if steps + previous.size_bytes // limits.STEP_BYTES >= limits.SLICE_STEPS:
                steps = previous.size_bytes = 0
                yield
        return last

    def _deliver(
        self,
        watched_range: WatchedRange,
        found: _RangeEvents,
        reached: int,
        previous: PreviousValues,
    ) -> _Steps:
        """Queues one range's events up to revision `reached` for its watchers.

        A watcher that the round does not reach keeps its position in the queue.
        """
        found.end_at(reached)
        # Watchers with the same options and position share one response.
        groups: dict[object, list[Watcher]] = {}
        for watcher in watched_range.watchers:
            if watcher.state is WatcherState.BEHIND and watcher.next_revision <= reached:
                first = bisect_left(found.events, watcher.next_revision, key=_revision)
                in_chunks = watcher.next_revision <= found.chunk_revision
                groups.setdefault((first, in_chunks, watcher.variant), []).append(watcher)

        copy_bytes = steps = 0
        for number, watchers in enumerate(groups.values(), start=1):
            if not self._has_room(copy_bytes):
                return
            response = yield from self._response(watchers[0], found, previous)
            message = response and response.messages[0]
            if type(message) is LazyMessage and number <= limits.ASSEMBLED_RESPONSES_MAX:
                yield from message.prepare()
            copy_bytes = response.size_bytes if response else 0
            for watcher in watchers:
                self._queue(watcher, response, reached)
                if (steps := steps + 1) % limits.SLICE_STEPS == 0:
                    yield
            # Drop these references, because a response that has been sent no longer counts toward
            # the memory limit.
            del response, message

    def _response(
        self, watcher: Watcher, found: _RangeEvents, previous: PreviousValues
    ) -> Generator[None, None, EncodedResponse | None]:
        """Encodes the events that a watcher has missed. Returns None if there are none."""
        first = bisect_left(found.events, watcher.next_revision, key=_revision)
        selected = SharedEvent.filtered(found.events[first:], watcher.filter_mask)
        fields = yield from _encode(selected, previous if watcher.prev_kv else None)
        fields += found.chunks_for(watcher)
        return self._encoder.response(previous.view().revision, watcher, fields) if fields else None

    def _has_room(self, copy_bytes: int) -> bool:
        """Returns whether another response can be queued, and then sent, within the account."""
        events = self._memory.events
        return not events.is_full and (
            copy_bytes <= events.modest_bytes
            or self._memory.responses.admits(0, events.used_bytes + 2 * copy_bytes)
        )

    def _queue(self, watcher: Watcher, response: EncodedResponse | None, reached: int) -> None:
        """Queues a watcher's missed events up to `reached`, or blocks it if its stream is full."""
        if watcher.state is not WatcherState.BEHIND:
            return  # It was canceled while its events were being encoded.
        if response is not None:
            if self._awaits_transport(watcher):
                self._settle(watcher)
                return
            if watcher.stream.full:
                del self._waiting[watcher]
                watcher.stream.block(watcher)
                return
            watcher.stream.push(response)
            watcher.idle = False
        watcher.next_revision = reached + 1
        self._settle(watcher)

    def _settle(self, watcher: Watcher) -> None:
        """Makes a served watcher live, or moves it to the back of the queue."""
        rounds = self._waiting.pop(watcher)
        if not self._caught_up(watcher):
            self._waiting[watcher] = max(rounds - 1, 0)


def _next_available(view: HistoryView, revision: int) -> int:
    """Returns the first revision from `revision` on that is neither compacted nor lost."""
    revision = max(revision, view.compact_revision)
    for last_before, first_after in view.lost_revisions:
        if last_before < revision < first_after:
            return first_after
    return revision


def _last_before_restore(view: HistoryView, start: int) -> int:
    """Returns the last revision that a replay from `start` reaches without crossing a restore."""
    ends = [last_before for last_before, _ in view.lost_revisions if last_before >= start]
    return min(ends, default=view.revision)


def _selection(watcher: Watcher) -> object:
    """Returns a value that is equal for watchers that receive the same events."""
    return watcher.key, watcher.end, watcher.next_revision, watcher.filter_mask, watcher.prev_kv


def _revision(event: SharedEvent) -> int:
    return event.change.revision


def _encode(
    events: Iterable[SharedEvent], previous: PreviousValues | None
) -> Generator[None, None, list[bytes]]:
    """Encodes `events`, including previous values if `previous` is given."""
    fields, steps = [], 0
    for event in events:
        fields.append(event.plain() if previous is None else event.full(previous))
        if (steps := steps + 1 + len(fields[-1]) // limits.STEP_BYTES) >= limits.SLICE_STEPS:
            steps = 0
            yield
    return fields
