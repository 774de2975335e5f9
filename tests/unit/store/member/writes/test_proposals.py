"""Tests for request IDs, the table of pending requests and the proposal queue."""

from __future__ import annotations

from kvstore.store.member import limits
from kvstore.store.member.maintenance.maintenance import PeriodicCompaction
from kvstore.store.member.writes.proposals import Proposals, RequestIds


def test_request_ids_wrap_around_and_include_the_member_id() -> None:
    ids = RequestIds(0x70001, 2**48 - 3)
    assert [ids.next() - 2**48 for _ in range(4)] == [2**48 - 2, 2**48 - 1, 0, 1]
    ids = RequestIds(0x70000, 2**48 - 2)
    assert [ids.next() for _ in range(2)] == [2**48 - 1, 1], "never 0"


def test_chunks_are_limited_and_requeued_in_order() -> None:
    proposals = Proposals(RequestIds(1, 1), 7.0)
    for number in range(10):
        proposals.enqueue(number, bytes(300_000))
    chunk = proposals.take_chunk()
    assert [request_id for request_id, _ in chunk] == [0, 1, 2]
    proposals.put_back(chunk)
    order: list[int] = []
    while chunk := proposals.take_chunk():
        order += [request_id for request_id, _ in chunk]
    assert order == list(range(10))


def test_entry_larger_than_a_chunk_is_proposed_alone() -> None:
    proposals = Proposals(RequestIds(1, 1), 7.0)
    proposals.enqueue(1, bytes(limits.PROPOSE_CHUNK_BYTES * 2))
    proposals.enqueue(2, b"x")
    assert [request_id for request_id, _ in proposals.take_chunk()] == [1]


def test_expired_requests_are_removed_from_table_and_queue() -> None:
    proposals = Proposals(RequestIds(1, 1), 7.0)
    for number in range(1, 5):
        proposals.wait(number, lambda value, error: None, float(number))
        proposals.enqueue(number, b"x")
    assert [pending.started for pending in proposals.expired(9.5)] == [1.0, 2.0]
    assert [request_id for request_id, _ in proposals.take_chunk()] == [3, 4]
    assert proposals.settle(1) is None
    assert proposals.settle(3) is not None


def test_requests_queued_too_long_are_rejected() -> None:
    proposals = Proposals(RequestIds(1, 1), 10.0)
    proposals.enqueue(9, b"no pending request")
    for number in range(1, 5):
        proposals.wait(number, lambda value, error: None, float(number))
        proposals.enqueue(number, b"x")
    assert proposals.take_overdue(7.5) == []
    assert [pending.started for pending in proposals.take_overdue(9.5)] == [1.0, 2.0]
    assert [request_id for request_id, _ in proposals.take_chunk()] == [9, 3, 4]
    assert proposals.settle(1) is None


def test_the_queue_is_bounded() -> None:
    proposals = Proposals(RequestIds(1, 1), 7.0)
    while not proposals.full:
        proposals.enqueue(1, bytes(1 << 20))
    assert proposals.queued == limits.MAX_QUEUED_WRITE_BYTES >> 20


def test_periodic_compaction_goes_to_the_revision_of_one_period_ago() -> None:
    # With a retention of one hour, it samples every six minutes and compacts every hour.
    notes = PeriodicCompaction(3600.0)
    assert notes.interval_s == 360.0
    targets = {}
    for step in range(40):
        now = step * 360.0
        target = notes.record(now, revision=100 + step)
        if target is not None:
            targets[step] = target
    assert targets == {10: 100, 20: 110, 30: 120}


def test_a_long_period_compacts_every_hour() -> None:
    notes = PeriodicCompaction(5 * 3600.0)
    found = [
        (step, target)
        for step in range(80)
        if (target := notes.record(step * 360.0, revision=step)) is not None
    ]
    assert found == [(50, 0), (60, 10), (70, 20)]
