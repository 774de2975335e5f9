from __future__ import annotations

import pytest

from raft.errors import InvariantBroken
from raft.limits import ENTRY_OVERHEAD_BYTES, UNAPPLIED_BYTES_MAX
from raft.log import RaftLog, cut_slice
from raft.types import ConfChange, ConfChangeKind, Entry, EntryKind


def entries(first: int, *terms: int) -> list[Entry]:
    return [Entry(first + i, term, 0, b"d%d" % (first + i)) for i, term in enumerate(terms)]


def change_at(index: int, term: int) -> Entry:
    data = ConfChange(ConfChangeKind.ADD_VOTER, 9).encode()
    return Entry(index, term, int(EntryKind.CONF_CHANGE), data)


def log(*terms: int, base: tuple[int, int] = (0, 0), commit: int = 0, applied: int = 0) -> RaftLog:
    applied = max(applied, base[0])
    return RaftLog(base, entries(base[0] + 1, *terms), commit=commit, applied=applied)


def test_term_at_log_boundaries() -> None:
    a = log(1, 2, 2, base=(4, 1))
    assert [a.term_at(i) for i in range(3, 9)] == [None, 1, 1, 2, 2, None]
    assert (a.first_index, a.last_index, a.last_term) == (5, 7, 2)
    empty = log(base=(4, 3))
    assert (empty.first_index, empty.last_index, empty.last_term) == (5, 4, 3)


@pytest.mark.parametrize(
    ("index", "term", "up_to_date"),
    [(3, 2, True), (2, 2, False), (1, 3, True), (9, 1, False), (4, 2, True)],
)
def test_up_to_date_compares_term_first(index: int, term: int, up_to_date: bool) -> None:
    assert log(1, 2, 2).is_up_to_date(index, term) is up_to_date


@pytest.mark.parametrize(
    ("index", "term", "meets"),
    [
        (6, 9, (6, 5)),
        (99, 9, (6, 5)),
        (6, 4, (5, 3)),
        (6, 2, (2, 1)),
        (4, 3, (4, 3)),
        (6, 0, (0, 0)),
        (0, 5, (0, 0)),
    ],
)
def test_meeting_point(index: int, term: int, meets: tuple[int, int]) -> None:
    assert log(1, 1, 3, 3, 3, 5).meeting_point(index, term) == meets


def test_meeting_point_never_goes_below_the_base() -> None:
    assert log(5, 5, base=(7, 4)).meeting_point(9, 1) == (7, 4)
    assert log(5, 5, base=(7, 4)).meeting_point(3, 9) == (7, 4)


def test_try_append_keeps_matching_and_replaces_conflicting_entries() -> None:
    a = log(1, 1, 1, 1)
    assert a.try_append(1, 1, entries(2, 1, 1)) == 3
    assert a.last_index == 4
    assert a.try_append(1, 1, entries(2, 1, 2)) == 3
    assert [a.term_at(i) for i in (1, 2, 3, 4)] == [1, 1, 2, None]
    assert a.stable == 2


def test_written_marks_in_flight_entries_stable() -> None:
    a = log()
    a.append(entries(1, 1, 1))
    assert a.take_unstable() == entries(1, 1, 1)
    a.append(entries(3, 1))
    a.written()
    assert a.stable == 2
    assert a.take_unstable() == entries(3, 1)


def test_committed_entries_are_returned_once_and_only_when_stable() -> None:
    a = log(1, 1, 1)
    a.append(entries(4, 1))
    a.commit_to(4)
    assert [e.index for e in a.take_committed(2)] == [1, 2]
    assert [e.index for e in a.take_committed(9)] == [3]
    assert not a.has_committed()
    assert a.take_committed(9) == []
    a.take_unstable()
    a.written()
    assert a.has_committed()
    assert [e.index for e in a.take_committed(9)] == [4]


def test_commit_index_never_decreases_or_exceeds_log() -> None:
    a = log(1, 1, 1)
    assert a.commit_to(2)
    assert not a.commit_to(1)
    assert a.commit == 2
    with pytest.raises(InvariantBroken, match="lost entries"):
        a.commit_to(4)


def test_conflict_below_commit_index_is_fatal() -> None:
    a = log(1, 1, 1, commit=2)
    a.check_committed(0, 0, entries(1, 1, 1, 5))
    with pytest.raises(InvariantBroken, match="entry 2 has term 5, but this member committed"):
        a.check_committed(0, 0, entries(1, 1, 5))


def test_preceding_entry_is_checked_if_committed_and_not_compacted() -> None:
    a = log(1, 1, 2, commit=3, applied=3)
    a.check_committed(3, 2, entries(4, 9))
    with pytest.raises(InvariantBroken, match="entry 3 has term 1"):
        a.check_committed(3, 1)
    a.check_committed(4, 9)
    a.compact(2)
    with pytest.raises(InvariantBroken, match="entry 2 has term 2"):
        a.check_committed(2, 2)
    a.check_committed(1, 9)


def test_slices_are_limited_by_size_and_never_empty() -> None:
    a = log()
    a.append([Entry(i, 1, 0, b"x" * 10) for i in range(1, 6)])
    one = ENTRY_OVERHEAD_BYTES + 10
    assert [len(a.slice_from(1, size)[0]) for size in (1, one, 2 * one, 3 * one - 1, 99999)] == [
        1,
        1,
        2,
        2,
        5,
    ]
    assert a.slice_from(4, 99999)[1] == 2 * one


def test_slicing_does_not_iterate_over_earlier_entries() -> None:
    class Unwalkable(list):
        def __iter__(self):
            raise AssertionError("each write would take time proportional to the log's length")

    entries = Unwalkable(Entry(index, 1, 0, b"x") for index in range(1, 4))
    assert cut_slice(entries, 2, 1_000)[0] == [Entry(3, 1, 0, b"x")]


def test_slice_is_cached_until_log_changes() -> None:
    a = log(1, 1)
    first = a.slice_from(1, 1000)[0]
    assert a.slice_from(1, 1000)[0] is first
    a.append(entries(3, 1))
    assert a.slice_from(1, 1000)[0] == entries(1, 1, 1, 1)


def test_compaction_keeps_the_term_of_the_last_dropped_entry() -> None:
    a = log(1, 2, 3, 3, commit=3, applied=3)
    a.compact(2)
    assert (a.base_index, a.base_term, a.first_index) == (2, 2, 3)
    assert a.term_at(2) == 2
    assert a.slice_from(3, 1000)[0] == entries(3, 3, 3)
    a.compact(1)
    assert a.base_index == 2
    a.compact(3)
    assert (a.base_index, a.base_term) == (3, 3)
    assert a.stable == 4


def test_cannot_compact_beyond_applied_index() -> None:
    with pytest.raises(AssertionError, match="only 1 is applied"):
        log(1, 1, commit=2, applied=1).compact(2)


def test_restore_restarts_log_after_snapshot() -> None:
    a = log(1, 1, 1, commit=1)
    a.append(entries(4, 1))
    a.take_unstable()
    a.restore(9, 3)
    assert (a.first_index, a.last_index, a.commit, a.stable) == (10, 9, 9, 9)
    a.append(entries(10, 3))
    a.written()
    assert a.stable == 9


def test_membership_changes_are_tracked_until_resolved() -> None:
    a = RaftLog((0, 0), [*entries(1, 1), change_at(2, 1)], commit=1, applied=0)
    assert list(a.unresolved) == [2]
    assert not a.has_unapplied_committed_change()
    a.commit_to(2)
    assert a.has_unapplied_committed_change()
    a.resolve_conf_change()
    assert a.unresolved, "not returned for applying yet"
    a.take_committed(9)
    a.resolve_conf_change()
    assert not a.unresolved


def test_applying_past_a_change_resolves_it() -> None:
    a = RaftLog((0, 0), [change_at(1, 1), change_at(2, 1)], commit=2, applied=0)
    a.take_committed(9)
    a.applied_to(1)
    assert list(a.unresolved) == [2]


def test_changes_below_applied_are_not_pending_after_a_restart() -> None:
    a = RaftLog((0, 0), [change_at(1, 1), change_at(2, 1)], commit=2, applied=1)
    assert list(a.unresolved) == [2]


@pytest.mark.parametrize(
    ("base", "found", "commit", "applied"),
    [
        ((0, 0), entries(2, 1), 0, 0),
        ((3, 2), entries(4, 1), 3, 3),
        ((0, 0), [*entries(1, 1), *entries(3, 1)], 0, 0),
        ((0, 0), entries(1, 1), 2, 0),
        ((0, 0), entries(1, 1), 1, 2),
        ((5, 1), entries(6, 1), 6, 4),
    ],
)
def test_inconsistent_log_is_rejected(
    base: tuple[int, int], found: list[Entry], commit: int, applied: int
) -> None:
    with pytest.raises(InvariantBroken):
        RaftLog(base, found, commit=commit, applied=applied)


def test_unapplied_entries_are_limited_by_memory() -> None:
    large = b"x" * (UNAPPLIED_BYTES_MAX // 4)  # shared by all entries, so allocated once
    a = RaftLog((0, 0), [Entry(i, 1, 0, large) for i in range(1, 11)], commit=10, applied=0)
    handed = []
    while a.has_committed():
        handed += a.take_committed(99)
    assert 3 <= len(handed) <= 8
    a.applied_to(len(handed))
    assert a.take_committed(99)[0].index == len(handed) + 1


def test_unloaded_entries_keep_their_terms_until_they_are_compacted() -> None:
    a = log(1, 1, 2, 3, 3, commit=4, applied=3)
    a.unload(5)
    assert (a.first_index, a.last_index, a.last_term, a.floor_index) == (6, 5, 3, 0)
    assert [a.term_at(i) for i in range(7)] == [0, 1, 1, 2, 3, 3, None]
    assert a.meeting_point(5, 1) == (2, 1)
    assert a.backlog() == (4, 4)
    a.compact(3)
    assert [a.term_at(i) for i in (2, 3, 4)] == [None, 2, 3]
    assert a.try_append(4, 3, entries(5, 4)) == 5
    assert (a.term_at(5), a.stable) == (4, 4)
