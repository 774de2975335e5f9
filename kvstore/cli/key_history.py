"""Reads the versions of a key through etcd's API, which has no request for them.

Each version names the revision that wrote it, so reading just before that revision yields the
previous one. That ends where the key did not exist. Only a watch can show what came before, and it
searches the whole history. Versions are therefore read one by one only if that can avoid the watch.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Final, NamedTuple

from kvstore.client import Client, CompactedError, Event, EventType, WatchCompacted
from kvstore.client.values import Header

PROGRESS_INTERVAL_S: Final = 0.25
"""How often a silent watch is asked whether it has delivered everything. Older versions of etcd
confirm that too early if they are asked before they start to catch up, which takes 0.1 s."""


class KeyHistory(NamedTuple):
    """The puts and deletions of a key, newest first."""

    header: Header
    events: list[Event]
    more: bool
    """Whether the limit excluded older versions."""
    compact_revision: int
    """The revision before which versions were discarded. It is 0 if none were, or with `more`."""


def read_history(
    client: Client, key: bytes, *, revision: int, limit: int, timeout_s: float
) -> KeyHistory:
    """Returns up to `limit` versions, as of `revision`. Either may be 0. Raises KvError."""
    result = client.range(key, revision=revision)
    header, kv = result.header, result.first
    revision = revision or header.revision
    wanted = limit + 1 if limit else None  # One more shows whether the limit excluded any.
    events: list[Event] = []
    while kv is not None:
        events.append(Event(EventType.PUT, kv, None))
        if len(events) == wanted:
            return KeyHistory(header, events[:limit], more=True, compact_revision=0)
        revision = kv.mod_revision - 1
        if wanted is None or wanted - len(events) >= kv.version:
            break
        try:
            kv = client.get(key, revision=revision)
        except CompactedError:
            break
    remaining = None if wanted is None else wanted - len(events)
    older, compact_revision = _replay(
        client, key, revision, remaining, timeout_s, has_next=bool(events)
    )
    events += reversed(older)
    if len(events) == wanted:
        return KeyHistory(header, events[:limit], more=True, compact_revision=0)
    return KeyHistory(header, events, more=False, compact_revision=compact_revision)


def _replay(
    client: Client, key: bytes, last: int, limit: int | None, timeout_s: float, *, has_next: bool
) -> tuple[deque[Event], int]:
    """Returns the latest events up to revision `last`, oldest first, and the compact revision.

    `has_next` means that the key has an event just after `last`, which then marks the end.
    """
    compact_revision = 0
    while True:
        events: deque[Event] = deque(maxlen=limit)
        if compact_revision > last:
            return events, compact_revision
        try:
            revisions = range(compact_revision or 1, last + 1)
            _watch_into(events, client, key, revisions, timeout_s, has_next=has_next)
            # A compaction retains the version that was current, but not its event.
            kv = client.get(key, revision=compact_revision) if compact_revision else None
        except WatchCompacted as error:
            compact_revision = error.compact_revision
            continue
        except CompactedError:  # There was another compaction, which the next watch reports.
            continue
        if kv is not None and kv.mod_revision < compact_revision and len(events) != limit:
            events.appendleft(Event(EventType.PUT, kv, None))
        return events, compact_revision


def _watch_into(
    events: deque[Event],
    client: Client,
    key: bytes,
    revisions: range,
    timeout_s: float,
    *,
    has_next: bool,
) -> None:
    """Appends the key's events. A search can take long, so only an outage has a timeout."""
    with client.watch(key, start_revision=revisions.start) as watch:
        reached, connected_at = 0, time.monotonic()
        while reached < revisions[-1]:
            if (response := watch.get(PROGRESS_INTERVAL_S)) is not None:
                events.extend(it for it in response.events if it.kv.mod_revision in revisions)
                reached = response.revision
            elif (error := watch.current_error) is None:
                connected_at = time.monotonic()
                if not has_next:
                    watch.request_progress()
            elif time.monotonic() - connected_at > timeout_s:
                raise error
