"""Checks each watch guarantee separately against the store's event log.

The checks cover etcd's guarantees (API reference, "watch APIs"): ordered, unique, atomic, reliable,
resumable and bookmarkable. They also cover previous values, `is_create` and filters. Each check
takes a record and the log, and yields one message per violation.

The log must contain every revision that changed a key, starting at 2. A record may stop anywhere,
even between two fragments of a response. Events after that point are not required.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from tests.linear.history import KV, Event, RevisionLog, WatchRecord, covers, deleted
from tests.linear.result import text

__all__ = ("CHECKS", "EventLog", "faults")


class EventLog:
    """The event log, with the previous value of each event.

    `compactions` lists the earliest time and the revision of each compaction that may have
    happened.
    """

    def __init__(self, witness: RevisionLog, compactions: Sequence[tuple[int, int]] = ()) -> None:
        self.compactions = compactions
        self.revisions: list[int] = []
        self.events: list[tuple[Event, ...]] = []
        before: dict[bytes, KV] = {}
        for revision, events in witness:
            self.revisions.append(revision)
            self.events.append(
                tuple(replace(event, prev=before.get(event.kv.key)) for event in events)
            )
            for event in events:
                if event.kind == "put":
                    before[event.kv.key] = event.kv
                else:
                    before.pop(event.kv.key, None)
        self._at = {
            (event.kv.mod, event.kv.key): event for events in self.events for event in events
        }

    def between(self, first: int, last: int) -> Iterator[Event]:
        """Yields all events from revision `first` to `last`, inclusive."""
        start = bisect_left(self.revisions, first)
        for events in self.events[start : bisect_right(self.revisions, last)]:
            yield from events

    def compacted(self, time: int) -> int:
        """Returns the highest revision that may have been compacted by `time`."""
        return max((revision for at, revision in self.compactions if at <= time), default=0)

    def find(self, event: Event) -> Event | None:
        """Returns the logged event with the same revision and key, if any."""
        return self._at.get((event.kv.mod, event.kv.key))


@dataclass(frozen=True, slots=True)
class _Batch:
    """A response reassembled from its fragments. `whole` is False if the last fragment is
    missing."""

    events: tuple[Event, ...]
    whole: bool


def _batches(record: WatchRecord) -> list[_Batch]:
    batches: list[_Batch] = []
    gathered: list[Event] = []
    for response in record.responses:
        gathered += response.events
        if not response.fragment and response.events:
            batches.append(_Batch(tuple(gathered), True))
            gathered = []
    if gathered:
        batches.append(_Batch(tuple(gathered), False))
    return batches


def _events(record: WatchRecord) -> Iterator[Event]:
    for response in record.responses:
        yield from response.events


def _start(record: WatchRecord) -> int | None:
    """Returns the first revision that the watch must deliver, or None if it is not known."""
    if record.start_revision:
        return record.start_revision
    created = next((each for each in record.responses if each.created), None)
    return None if created is None else created.revision + 1


def _matches(record: WatchRecord, event: Event) -> bool:
    return covers(record.key, record.end, event.kv.key) and event.kind not in record.filters


def _name(event: Event) -> str:
    return f"{event.kind} of {text(event.kv.key)} at revision {event.kv.mod}"


def ordered(record: WatchRecord, _: EventLog) -> Iterator[str]:
    """Checks that event and header revisions never decrease."""
    last = header = 0
    for response in record.responses:
        if response.revision < header and not response.canceled:
            yield f"the header revision decreased from {header} to {response.revision}"
        header = max(header, response.revision)
        for event in response.events:
            if event.kv.mod < last:
                yield f"the {_name(event)} arrived after revision {last}"
            last = max(last, event.kv.mod)
        if response.events and last > response.revision:
            yield f"an event of revision {last} arrived with header revision {response.revision}"


def unique(record: WatchRecord, _: EventLog) -> Iterator[str]:
    """Checks that no event is delivered twice."""
    seen: dict[tuple[int, bytes], None] = {}
    for event in _events(record):
        name = (event.kv.mod, event.kv.key)
        if name in seen:
            yield f"the {_name(event)} arrived twice"
        seen[name] = None


def atomic(record: WatchRecord, _: EventLog) -> Iterator[str]:
    """Checks that each revision arrives in one response, whose fragments are consecutive."""
    done = 0
    for batch in _batches(record):
        if batch.events[0].kv.mod == done:
            yield f"the events of revision {done} arrived in two responses"
        done = batch.events[-1].kv.mod
    inside = False
    for response in record.responses:
        if inside and not response.events and not response.canceled:
            yield "another message arrived between the fragments of a response"
        inside = response.fragment


def reliable(record: WatchRecord, log: EventLog) -> Iterator[str]:
    """Checks that the delivered events match the log, with no gaps between the first and the
    last."""
    delivered = list(_events(record))
    batches = _batches(record)
    if not delivered:
        return
    last = max(event.kv.mod for event in delivered)
    received = {(event.kv.mod, event.kv.key) for event in delivered}
    # If the stream stopped between fragments, the rest of that revision is not required.
    required_to = last if batches[-1].whole else last - 1
    for event in log.between(min(event.kv.mod for event in delivered), required_to):
        if _matches(record, event) and (event.kv.mod, event.kv.key) not in received:
            yield f"the {_name(event)} is missing, but later events arrived"
    for event in delivered:
        logged = log.find(event)
        if logged is None:
            yield f"the {_name(event)} is not in the event log"
        elif (logged.kind, logged.kv) != (event.kind, event.kv):
            yield (
                f"the {_name(event)} arrived as {event.kind} {event.kv}, expected {logged.kind} "
                f"{logged.kv}"
            )


def resumable(record: WatchRecord, log: EventLog) -> Iterator[str]:
    """Checks that a watch begins exactly at its start revision.

    A watch may be canceled as compacted only if its next revision was compacted.
    """
    start = _start(record)
    if start is None:
        return
    delivered = list(_events(record))
    for event in delivered:
        if event.kv.mod < start:
            yield f"the {_name(event)} precedes the start revision {start}"
    if delivered:
        first = min(event.kv.mod for event in delivered)
        missed = next((e for e in log.between(start, first - 1) if _matches(record, e)), None)
        if missed is not None:
            yield f"the watch started at {start}, but the {_name(missed)} is missing"
    ended = next((each for each in record.responses if each.compact_revision), None)
    if ended is not None:
        owed = [event.kv.mod + 1 for event in delivered] + [mark + 1 for mark in _marks(record)]
        reached = max([start, *owed])
        if ended.compact_revision <= reached:
            yield (
                f"the watch was canceled by compaction at {ended.compact_revision}, but had "
                f"reached {reached}"
            )


def _marks(record: WatchRecord) -> Iterator[int]:
    for response in record.responses:
        if response.progress:
            yield response.revision


def bookmarkable(record: WatchRecord, log: EventLog) -> Iterator[str]:
    """Checks that a progress notification follows all events up to its revision."""
    start = _start(record)
    received: set[tuple[int, bytes]] = set()
    mark = checked = 0
    for response in record.responses:
        for event in response.events:
            received.add((event.kv.mod, event.kv.key))
            if event.kv.mod <= mark:
                yield f"the {_name(event)} arrived after progress notification {mark}"
        if not response.progress:
            continue
        mark = response.revision
        if mark < record.start_revision or (start is not None and mark < start - 1):
            yield f"progress notification {mark} precedes the start revision {start}"
        for event in log.between(max(start or mark + 1, checked + 1), mark):
            if _matches(record, event) and (event.kv.mod, event.kv.key) not in received:
                yield f"progress notification {mark} arrived before the {_name(event)}"
        checked = mark


def prev_kv(record: WatchRecord, log: EventLog) -> Iterator[str]:
    """Checks that previous values are correct if requested and absent otherwise.

    A previous value may be missing if its revision had been compacted.
    """
    for response in record.responses:
        for event in response.events:
            logged = log.find(event)
            if logged is None:
                continue
            expected = logged.prev if record.prev_kv else None
            gone = event.prev is None and log.compacted(response.at) >= event.kv.mod
            if event.prev != expected and not gone:
                yield f"the {_name(event)} has previous value {event.prev}, expected {expected}"


def is_create(record: WatchRecord, log: EventLog) -> Iterator[str]:
    """Checks that a put is marked as a creation if and only if the key did not exist."""
    for event in _events(record):
        logged = log.find(event)
        if logged is None:
            continue
        if event.kind == "delete":
            if event.kv != deleted(event.kv.key, event.kv.mod):
                yield f"the {_name(event)} has more than a key and a revision: {event.kv}"
            continue
        created = logged.prev is None
        if (event.kv.create == event.kv.mod) != created or (event.kv.version == 1) != created:
            what = "created" if created else "changed"
            yield (
                f"the {_name(event)} {what} its key, but has create revision {event.kv.create} "
                f"and version {event.kv.version}"
            )


def filters(record: WatchRecord, _: EventLog) -> Iterator[str]:
    """Checks that all events are in the watched range and not of a filtered type."""
    for event in _events(record):
        if not _matches(record, event):
            yield f"the {_name(event)} does not match the watch's range or filters"


Check = Callable[[WatchRecord, EventLog], Iterator[str]]
CHECKS: dict[str, Check] = {
    check.__name__: check
    for check in (
        ordered,
        unique,
        atomic,
        reliable,
        resumable,
        bookmarkable,
        prev_kv,
        is_create,
        filters,
    )
}


def faults(records: Sequence[WatchRecord], log: EventLog) -> Iterator[str]:
    """Yields a message for every violation in every record, prefixed with the guarantee's name."""
    for record in records:
        for name, check in CHECKS.items():
            for message in check(record, log):
                yield (
                    f"{name}: client {record.client}, watch of {text(record.key)} "
                    f"from {record.start_revision}: {message}"
                )
