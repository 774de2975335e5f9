"""Tests for the ordering, limits and deduplication of a connection's send queue."""

from __future__ import annotations

import pytest

from kvstore.store.peers import link
from kvstore.store.peers.limits import FORWARDS_WAIT_S, FRAME_BYTES_TARGET
from kvstore.store.peers.link import Outbox
from raft.messages import Append, ForwardProposal, Message
from raft.types import Entry, EntryKind


def append(prev_index: int, count: int = 0, *, commit: int = 0, size_bytes: int = 10) -> Append:
    numbers = range(prev_index + 1, prev_index + 1 + count)
    entries = [Entry(number, 1, EntryKind.NORMAL, bytes(size_bytes)) for number in numbers]
    return Append(1, 2, 1, prev_index, 1, commit, entries)


def forward(serial: int, size_bytes: int) -> ForwardProposal:
    return ForwardProposal(1, 2, 1, 1, serial, (bytes(size_bytes),))


def test_messages_are_taken_in_order_one_frame_at_a_time() -> None:
    box = Outbox()
    sent: list[Message] = [forward(serial, 3 * 1024**2) for serial in range(5)]
    assert box.add(sent, 0) == 0
    taken = []
    while not box.is_empty:
        taken.append(box.take(0, FRAME_BYTES_TARGET))
    assert [len(each) for each in taken] == [2, 2, 1]
    assert [message for each in taken for message in each] == sent
    assert (box.size_bytes, box.take(0, FRAME_BYTES_TARGET)) == (0, [])


def test_duplicate_probes_are_merged_with_the_newest_commit_index() -> None:
    box = Outbox()
    box.add([append(0, 2), append(2), append(2, commit=1)], 0)
    box.add([append(2, commit=2)], 0)
    box.add([append(2, 1, commit=2)], 0)
    assert box.take(0, FRAME_BYTES_TARGET) == [append(0, 2), append(2, 1, commit=2)]


def test_later_probe_does_not_replace_queued_entries() -> None:
    box = Outbox()
    sent: list[Message] = [append(2, 1), append(2), append(3)]
    box.add(sent, 0)
    assert box.take(0, FRAME_BYTES_TARGET) == sent


@pytest.mark.patches
def test_messages_after_a_dropped_one_are_dropped_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "MESSAGES_QUEUED_BYTES_MAX", 1000)
    box = Outbox()
    assert box.add([forward(1, 500), forward(2, 700), forward(3, 10)], 0) == 2
    assert box.take(0, FRAME_BYTES_TARGET) == [forward(1, 500)]


@pytest.mark.patches
def test_message_larger_than_the_limit_is_queued_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "MESSAGES_QUEUED_BYTES_MAX", 1000)
    box = Outbox()
    assert box.add([forward(1, 5000)], 0) == 0
    assert box.add([forward(2, 5)], 0) == 1
    assert box.clear() == 1
    assert box.add([forward(3, 5)], 0) == 0


def test_expired_proposals_are_not_forwarded() -> None:
    box = Outbox()
    box.add([forward(1, 10), append(0, 1), forward(2, 10)], 0)
    box.add([forward(3, 10)], 2)
    assert box.take(FORWARDS_WAIT_S + 1, FRAME_BYTES_TARGET) == [append(0, 1), forward(3, 10)]
    assert (box.size_bytes, box.is_empty) == (0, True)
