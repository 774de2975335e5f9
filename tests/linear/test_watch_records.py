"""Tests that valid watch records pass all checks and that corrupted ones fail the right check."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache

import pytest

from tests.linear import generate
from tests.linear.generate import Recorded
from tests.linear.history import (
    KV,
    TO_THE_END,
    Event,
    RevisionLog,
    WatchRecord,
    WatchResponse,
    covers,
    deleted,
)
from tests.linear.run_check import check_run
from tests.linear.watch_check import CHECKS, EventLog, faults
from tests.sim.prng import Prng
from tests.support.sizes import sized

A2 = KV(b"a", b"1", 2, 2, 1)
B3 = KV(b"b", b"1", 3, 3, 1)
A4, C4 = KV(b"a", b"2", 2, 4, 2), KV(b"c", b"1", 4, 4, 1)
A6 = KV(b"a", b"3", 6, 6, 1)
LOG: RevisionLog = [
    (2, (Event("put", A2),)),
    (3, (Event("put", B3),)),
    (4, (Event("put", A4, A2), Event("put", C4))),
    (5, (Event("delete", deleted(b"a", 5), A4),)),
    (6, (Event("put", A6),)),
]
EVENTS = dict(LOG)


def live(revision: int, *events: Event) -> WatchResponse:
    return WatchResponse(100 * revision, revision, events or EVENTS[revision])


def mark(revision: int) -> WatchResponse:
    return WatchResponse(100 * revision, revision, progress=True)


CREATED = WatchResponse(0, 1, created=True)


def record(*responses: WatchResponse, start: int = 2, **options: object) -> WatchRecord:
    fields = {"key": b"\0", "end": TO_THE_END, "prev_kv": True, **options}
    return WatchRecord(1, start_revision=start, responses=[CREATED, *responses], **fields)


def caught(one: WatchRecord, compacted: int = 0) -> set[str]:
    """Returns the names of the guarantees that the record violates."""
    log = EventLog(LOG, [(0, compacted)])
    return {message.split(":")[0] for message in faults([one], log)}


ALL = [live(revision) for revision in EVENTS]

VALID_RECORDS = {
    "everything": record(*ALL, mark(6)),
    "all history in one response": record(
        WatchResponse(1, 6, tuple(event for _, events in LOG for event in events))
    ),
    "marks between": record(live(2), mark(2), live(3), mark(3), *ALL[2:]),
    "no start revision": WatchRecord(
        1, b"\0", TO_THE_END, 0, True, responses=[replace(CREATED, revision=3), *ALL[2:]]
    ),
    "cut off": record(*ALL[:2]),
    "nothing came": record(),
    "one key": record(live(2), live(4, EVENTS[4][0]), live(5), live(6), key=b"a", end=None),
    "without deletes": record(*ALL[:3], ALL[4], filters=frozenset(["delete"])),
    "without puts": record(live(5), mark(6), filters=frozenset(["put"])),
    "in fragments": record(
        *ALL[:2], replace(live(4, EVENTS[4][0]), fragment=True), live(4, EVENTS[4][1]), *ALL[3:]
    ),
    "truncated between fragments": record(*ALL[:2], replace(live(4, EVENTS[4][0]), fragment=True)),
    "the future": record(live(6), mark(6), start=6),
    "canceled by compaction": record(
        live(2), WatchResponse(300, 0, canceled=True, compact_revision=4)
    ),
}


@pytest.mark.parametrize("name", VALID_RECORDS)
def test_valid_record_passes(name: str) -> None:
    assert caught(VALID_RECORDS[name]) == set()


def test_previous_value_may_be_missing_after_compaction() -> None:
    bare = Event("put", A4)
    one = record(*ALL[:2], live(4, bare, EVENTS[4][1]))
    assert caught(one, compacted=4) == set()
    assert caught(one, compacted=3) == {"prev_kv"}


VIOLATIONS: dict[str, tuple[str, WatchRecord]] = {
    "events out of order": ("ordered", record(live(3), live(2))),
    "header revision decreases": (
        "ordered",
        record(live(2), replace(live(3), revision=5), replace(live(4), revision=4)),
    ),
    "duplicate event": ("unique", record(live(2), live(2))),
    "delayed duplicate event": ("unique", record(*ALL, live(3))),
    "missing event": ("reliable", record(live(2), live(4))),
    "phantom event": (
        "reliable",
        record(live(2), live(3, Event("put", replace(B3, key=b"x"))), live(4)),
    ),
    "another value": ("reliable", record(live(2, Event("put", replace(A2, value=b"9"))))),
    "another lease": ("reliable", record(live(2, Event("put", replace(A2, lease=9))))),
    "a revision in two responses": (
        "atomic",
        record(*ALL[:2], live(4, EVENTS[4][0]), live(4, EVENTS[4][1])),
    ),
    "partial revision": ("reliable", record(*ALL[:2], live(4, EVENTS[4][0]))),
    "progress between fragments": (
        "atomic",
        record(
            *ALL[:2], replace(live(4, EVENTS[4][0]), fragment=True), mark(3), live(4, EVENTS[4][1])
        ),
    ),
    "missing first event": ("resumable", record(*ALL[1:])),
    "an event before the start": ("resumable", record(*ALL[1:], start=4)),
    "unjustified compaction error": (
        "resumable",
        record(live(2), live(3), WatchResponse(9, 0, canceled=True, compact_revision=4)),
    ),
    "progress too early": ("bookmarkable", record(live(2), mark(3), live(3))),
    "progress skips a lost event": ("bookmarkable", record(live(2), mark(4))),
    "progress before a future start revision": ("bookmarkable", record(mark(4), start=5)),
    "missing previous value": (
        "prev_kv",
        record(*ALL[:2], live(4, Event("put", A4), EVENTS[4][1])),
    ),
    "wrong previous value": (
        "prev_kv",
        record(*ALL[:2], live(4, Event("put", A4, B3), EVENTS[4][1])),
    ),
    "unrequested previous value": ("prev_kv", record(*ALL[:3], prev_kv=False)),
    "update reported as creation": (
        "is_create",
        record(*ALL[:2], live(4, Event("put", replace(A4, create=4), A2), EVENTS[4][1])),
    ),
    "creation reported as update": (
        "is_create",
        record(*ALL[:4], live(6, Event("put", replace(A6, create=2, version=3)))),
    ),
    "a delete with a value": (
        "is_create",
        record(*ALL[:3], live(5, Event("delete", replace(deleted(b"a", 5), value=b"2"), A4))),
    ),
    "filtered delete delivered": ("filters", record(*ALL, filters=frozenset(["delete"]))),
    "another key": ("filters", record(*ALL, key=b"a", end=b"c")),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_injected_violation_is_detected(name: str) -> None:
    guarantee, one = VIOLATIONS[name]
    assert guarantee in caught(one)


def test_every_check_has_an_injected_violation() -> None:
    assert {guarantee for guarantee, _ in VIOLATIONS.values()} == set(CHECKS)


# ---- Random runs ----


def watched(witness: RevisionLog, prng: Prng) -> WatchRecord:
    """Returns a valid watch record with a random start, batched events and progress
    notifications."""
    prev_kv = prng.chance(1, 2)
    filters = frozenset(prng.pick([(), (), ("put",), ("delete",)]))
    start = prng.between(1, len(witness))
    one = WatchRecord(1, b"k1", prng.pick([None, b"k3", TO_THE_END]), start, prev_kv, filters)
    one.responses.append(WatchResponse(0, 1, created=True))
    position = max(0, start - 2)
    while position < len(witness):
        batch = witness[position : position + prng.between(1, 4)]
        position += len(batch)
        shown = tuple(
            event if prev_kv else replace(event, prev=None)
            for _, events in batch
            for event in events
            if event.kind not in filters and covers(one.key, one.end, event.kv.key)
        )
        last = batch[-1][0]
        if shown:
            one.responses.append(WatchResponse(last, last, shown))
        if prng.chance(1, 4):
            one.responses.append(WatchResponse(last, last, progress=True))
    return one


def dropped_event(one: WatchRecord, prng: Prng) -> None:
    """Removes one event from any response but the last."""
    indexes = [i for i, response in enumerate(one.responses) if response.events][:-1]
    index = prng.pick(indexes)
    events = list(one.responses[index].events)
    events.pop(prng.below(len(events)))
    one.responses[index] = replace(one.responses[index], events=tuple(events))


def repeated_response(one: WatchRecord, prng: Prng) -> None:
    indexes = [i for i, response in enumerate(one.responses) if response.events]
    index = prng.pick(indexes)
    one.responses.insert(index, one.responses[index])


def swapped_responses(one: WatchRecord, prng: Prng) -> None:
    indexes = [i for i, response in enumerate(one.responses) if response.events]
    at = prng.below(len(indexes) - 1)
    first, second = indexes[at], indexes[at + 1]
    one.responses[first], one.responses[second] = one.responses[second], one.responses[first]


@cache
def random_run(seed: int) -> Recorded:
    """Returns a random run, after checking that a valid watch record of it is accepted."""
    recorded = generate.plan(Prng(seed).fork("run")).execute()
    one = watched(recorded.witness, Prng(seed))
    assert check_run(recorded.history, [one], recorded.witness).problems == []
    return recorded


@pytest.mark.parametrize("corrupt", [dropped_event, repeated_response, swapped_responses])
@sized("runs", 20, 60)
def test_corrupted_record_of_a_random_run_is_detected(
    corrupt: Callable[[WatchRecord, Prng], None], runs: int
) -> None:
    corrupted = 0
    for seed in range(runs):
        prng, recorded = Prng(seed), random_run(seed)
        one = watched(recorded.witness, prng)
        if sum(bool(response.events) for response in one.responses) < 3:
            continue
        corrupted += 1
        corrupt(one, prng)
        assert list(faults([one], EventLog(recorded.witness))) != []
    assert corrupted > runs * 5 // 12
