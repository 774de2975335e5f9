"""Dispatches applied changes from the state machine to all watchers.

Every watcher has these guarantees, the first three of which use etcd's names:

- Ordered, unique, reliable: from its start revision on, it receives every event that matches its
  range and filters exactly once, in revision order. This holds even if the client is slow or a
  snapshot is installed.
- Atomic: the events of one revision are in one response, or in flagged fragments of one.
- Bookmarkable: a progress notification for revision r comes after all events <= r.
- It receives no events or progress notifications below its start revision.
- If its next revision is compacted, it is canceled and the client receives the compact revision.
  That does not apply to a live watcher whose events the hub defers (see `catchup`).
- If the events of one revision need more memory than a result may have, it is canceled with that
  reason.
- It never continues across a restore, because its client may have seen changes that were lost. It
  receives the history up to the restore, and is then canceled as compacted.

A watcher is either live and served by `publish`, or behind and served from history by `pump`. A
watcher can become live once its replay has reached `current`. Replay can see a commit just before
it is published, so `next_revision` prevents duplicate delivery.

The hub has no I/O, clock or tasks. The caller invokes `publish` after each commit, `pump` while it
returns True (and again at each tick, and whenever `on_behind` signals new work), and
`progress_tick` periodically.
Authorization is also the caller's responsibility.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from kvstore.base.memory import MemoryAccount
from kvstore.store.watch import encoding, limits
from kvstore.store.watch.catchup import CatchUp
from kvstore.store.watch.encoding import EncodedResponse
from kvstore.store.watch.events import PreviousValues, SharedEvent
from kvstore.store.watch.history import History, KeyChange
from kvstore.store.watch.index import WatchedRange, WatcherIndex
from kvstore.store.watch.response_encoder import ResponseEncoder
from kvstore.store.watch.stream import WatchStream
from kvstore.store.watch.watcher import Watcher, WatcherState


class WatchHub:
    """All watch streams of one member."""

    def __init__(
        self,
        history: History,
        header: Callable[[int], bytes],
        *,
        max_response_bytes: int,
        random: Callable[[int], int],
        on_behind: Callable[[], None] = lambda: None,
        memory: MemoryAccount | None = None,
    ) -> None:
        """Creates a hub.

        `header(revision)` returns the encoded header field of a response. Responses to `fragment`
        watchers are split at `max_response_bytes` (in etcd, the request limit plus 512 KiB).
        `random(n)` returns an integer in [0, n). `on_behind` is called when `pump` goes from idle
        to having work. Like a stream's `wake`, it must only schedule work and never raise.
        """
        assert max_response_bytes > 0, max_response_bytes
        self.header = header
        self.to_wake: list[WatchStream] = []
        self.memory = memory or MemoryAccount()
        """The account of watchers and their responses. A shared one counts once per stream."""
        self._history = history
        self.revision = history.revision
        """The last published revision. Live watchers have all events up to it."""
        self._encoder = ResponseEncoder(header, max_response_bytes)
        self._on_behind = on_behind
        self._live = WatcherIndex(random)
        self._catchup = CatchUp(
            history,
            self._encoder,
            max_response_bytes=max_response_bytes,
            random=random,
            caught_up=self._go_live,
            compacted=self._end_compacted,
            too_large=self._end_too_large,
            memory=self.memory,
        )
        self._is_replaying = False
        """Whether the catch-up may have work. Every turn asks, and it rarely has any."""
        self._streams: dict[WatchStream, None] = {}
        self._notified: dict[Watcher, None] = {}
        self.watchers = 0
        """The number of watchers on all streams."""

    # Called by the member.

    @property
    def current(self) -> int:
        """The store's revision, which a commit advances just before it is published."""
        return max(self.revision, self._history.revision)

    def open(self, wake: Callable[[], None], client: str = "") -> WatchStream:
        """Opens a watch stream. `wake` is called when its queue goes from empty to non-empty.

        `client` is the client's address, or empty if the member itself is watching.
        """
        stream = WatchStream(self, wake, client)
        self._streams[stream] = None
        return stream

    def publish(self, changes: Sequence[KeyChange]) -> None:
        """Delivers newly committed changes, which must be whole revisions in ascending order."""
        if changes and not self._live.watched_ranges():
            self.revision = max(self.revision, changes[-1].revision)
            return
        previous = PreviousValues(self._history.peek)
        try:
            start = 0
            while start < len(changes):
                revision = changes[start].revision
                stop = start + 1
                while stop < len(changes) and changes[stop].revision == revision:
                    stop += 1
                if stop > limits.LIVE_CHANGES_MAX:
                    self._fall_behind(revision, changes[-1].revision)
                    break
                self._publish_revision(revision, changes[start:stop], previous)
                start = stop
        finally:
            previous.close()
        self.ring()

    def publish_from_history(self) -> None:
        """Replaces `publish` after a commit with too many changes to list.

        Live watchers fall behind and replay the changes from history in bounded rounds.
        """
        self._fall_behind(self.revision + 1, self.current)

    def pump(self) -> bool:
        """Replays history to lagging watchers for about 5 ms. Returns True if more work is pending.

        Store errors propagate to the caller. The round's watchers then stay behind and lose no
        events.
        """
        try:
            if not self._is_replaying:
                return False
            has_more = self._catchup.pump()
            self._is_replaying = has_more or len(self._catchup) > 0
            return has_more
        finally:
            self.ring()

    def needs_history(self, compact_revision: int) -> bool:
        """Returns whether the sweep of this compaction must wait for `pump`."""
        return self._catchup.needs_history(compact_revision)

    def progress_tick(self) -> None:
        """Sends progress notifications to the idle, up-to-date watchers that requested them.

        Watchers on a full stream are skipped, because their next event conveys the same
        information.
        """
        header = self.header(self.revision)
        for watcher in self._notified:
            if watcher.idle and watcher.settled_at(self.revision) and not watcher.stream.full:
                watcher.stream.push_control(encoding.progress(header, watcher.watch_id))
            watcher.idle = True
        self.ring()

    def restored(self) -> None:
        """Resumes all watchers after a newer snapshot has replaced the store.

        Missed events are replayed from the snapshot's history. A watcher whose next revision is not
        in that history is canceled as compacted.
        """
        self._catchup.abandon()
        has_skipped = self.current > self.revision  # False after a defragmentation.
        self._fall_behind(self.revision + 1, self.current)
        if has_skipped:
            self._catchup.end_deferrals()

    # Metrics.

    @property
    def streams(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    def watchers_of(self, key: bytes) -> int:
        """Returns the number of live watchers of a key."""
        return sum(len(watched_range.watchers) for watched_range in self._live.interests_in(key))

    @property
    def slow_watchers(self) -> int:
        """The number of watchers that are not live."""
        return self.watchers - sum(len(each.watchers) for each in self._live.watched_ranges())

    @property
    def pending(self) -> int:
        """The number of queued responses on all streams."""
        return sum(stream.pending for stream in self._streams)

    # Called by streams and by the catch-up.

    def admit(self, watcher: Watcher, start_revision: int) -> None:
        """Starts a watcher at `start_revision`, which may be in the future. 0 means from now on."""
        self.watchers += 1
        if watcher.progress_notify:
            self._notified[watcher] = None
        current = self.current
        watcher.floor = start_revision or current
        watcher.next_revision = start_revision or current + 1
        if not self._go_live(watcher):
            self.put_behind((watcher,))

    def detach(self, watcher: Watcher) -> None:
        """Removes a closing watcher from the live index or the catch-up queue."""
        if watcher.state is WatcherState.LIVE:
            self._live.remove(watcher)
        elif watcher.state is WatcherState.BEHIND:
            self._catchup.discard(watcher)

    def ended(self, watcher: Watcher) -> None:
        """Called after a stream has removed a watcher."""
        self.watchers -= 1
        self._notified.pop(watcher, None)

    def closed(self, stream: WatchStream) -> None:
        """Called after a transport has closed a stream."""
        del self._streams[stream]

    def put_behind(self, watchers: Iterable[Watcher], is_deferred: bool = False) -> None:
        """Queues watchers for the catch-up, such as those whose stream has capacity again."""
        self._is_replaying = True
        idle = not len(self._catchup)
        for watcher in watchers:
            self._catchup.admit(watcher, is_deferred)
        if idle and len(self._catchup):
            self._on_behind()

    def ring(self) -> None:
        """Wakes the streams that have new output. Call it last, once all state is consistent."""
        while self.to_wake:
            streams, self.to_wake = self.to_wake, []
            for stream in streams:
                stream.wake()

    def _publish_revision(
        self, revision: int, changes: Sequence[KeyChange], previous: PreviousValues
    ) -> None:
        if revision <= self.revision:
            return  # Already covered by a restored snapshot.
        self.revision = revision
        hits: dict[WatchedRange, list[SharedEvent]] = {}
        for change in changes:
            watched_ranges = self._live.interests_in(change.key)
            if watched_ranges:
                event = SharedEvent(change)
                for watched_range in watched_ranges:
                    hits.setdefault(watched_range, []).append(event)
        for watched_range, events in hits.items():
            self._deliver(watched_range, revision, events, previous)

    def _deliver(
        self,
        watched_range: WatchedRange,
        revision: int,
        events: list[SharedEvent],
        previous: PreviousValues,
    ) -> None:
        """Queues one revision's events for all watchers of a range."""
        header = self.header(revision)
        responses: dict[bytes, EncodedResponse | None] = {}
        are_many = len(events) > 3 and (
            len(events) > limits.LIVE_EVENTS_MAX
            or sum([len(event.change.kv) for event in events]) > limits.LIVE_BYTES_MAX
        )
        for watcher in list(watched_range.watchers):
            if revision < watcher.next_revision:
                continue
            variant, stream = watcher.variant, watcher.stream
            is_full = stream.full
            if (
                is_full
                and watcher.filter_mask
                and not SharedEvent.filtered(events, watcher.filter_mask)
            ):
                continue
            # Each watcher can have its own variant, so none is built that would not be queued.
            response = responses.get(variant)
            if response is None and variant not in responses and not are_many and not is_full:
                response = self._response(watcher, header, events, previous)
                responses[variant] = response
            must_replay = are_many or (
                watcher.prev_kv and previous.size_bytes > limits.LIVE_BYTES_MAX
            )
            if must_replay or is_full:
                self._live.remove(watcher)
                watcher.next_revision = revision
                if is_full:
                    stream.block(watcher)
                else:
                    self.put_behind([watcher], is_deferred=True)
            elif response is not None:
                stream.push(response)
                watcher.idle = False

    def _response(
        self, watcher: Watcher, header: bytes, events: list[SharedEvent], previous: PreviousValues
    ) -> EncodedResponse | None:
        """Builds the response for watchers with these options; None if all events are filtered, or
        if their previous values exceed the limit."""
        if watcher.filter_mask:
            events = SharedEvent.filtered(events, watcher.filter_mask)
            if not events:
                return None
        if watcher.prev_kv:
            limit = limits.LIVE_BYTES_MAX
            fields = [event.full(previous) for event in events if previous.size_bytes <= limit]
        else:
            fields = [event.plain() for event in events]
        is_complete = len(fields) == len(events)
        return self._encoder.with_header(header, watcher, fields) if is_complete else None

    def _fall_behind(self, revision: int, published: int) -> None:
        """Moves all live watchers to catch-up, to replay `revision` through `published`."""
        live = [
            each for watched_range in self._live.watched_ranges() for each in watched_range.watchers
        ]
        for watcher in live:
            self._live.remove(watcher)
            watcher.next_revision = max(watcher.next_revision, revision)
        self.revision = max(self.revision, published)
        self.put_behind(live, is_deferred=True)

    def _go_live(self, watcher: Watcher) -> bool:
        """Makes a watcher live and returns True, unless it still has history to replay."""
        # The watcher must reach `current`, not just the published revision. A replayed response may
        # already have `current` in its header, and a live response with an older revision would
        # make the header revision go backward.
        if watcher.next_revision <= self.current:
            return False
        watcher.state = WatcherState.LIVE
        self._live.add(watcher)
        return True

    def _end_too_large(self, watcher: Watcher, revision: int, limit_bytes: int) -> None:
        reason = (
            f"kvstore: the events of revision {revision} exceed {limit_bytes} bytes; read the keys "
            "again and watch from a later revision, or raise --max-client-memory-bytes"
        )
        header = self.header(self.current)
        watcher.stream.push_control(encoding.canceled(header, watcher.watch_id, reason))
        watcher.stream.remove(watcher)

    def _end_compacted(self, watcher: Watcher, compact_revision: int) -> None:
        watcher.stream.push_control(
            encoding.compacted(self.header(0), watcher.watch_id, compact_revision)
        )
        watcher.stream.remove(watcher)
