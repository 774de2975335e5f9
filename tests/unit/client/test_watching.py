"""Tests that the watch cursor delivers every revision exactly once across failures."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore import errors as catalogue
from kvstore.client.errors import (
    InvalidRequestError,
    KvError,
    NoLeaderError,
    PermissionDeniedError,
    UnavailableError,
    WatchCanceled,
    WatchCompacted,
    from_status,
)
from kvstore.client.limits import WATCH_FRAGMENTS_MAX
from kvstore.client.requests import watch_request
from kvstore.client.values import WatchFilter, range_result
from kvstore.client.watching import WatchCursor
from kvstore.errors import Code
from kvstore.pb import kv_pb2, rpc_pb2
from tests.support.sizes import for_examples


def message(revision: int = 0, events: tuple[int, ...] = (), **fields: Any) -> Any:
    return rpc_pb2.WatchResponse(
        header=rpc_pb2.ResponseHeader(revision=revision),
        events=[kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"k", mod_revision=each)) for each in events],
        **fields,
    )


def cursor(
    start: int = 0, *, require_leader: bool = False, seen: int = 0, progress: bool = False
) -> WatchCursor:
    create = watch_request("k", start_revision=start, progress_notify=progress)
    return WatchCursor(create, require_leader=require_leader, seen=seen)


def start_of(watch: WatchCursor) -> int:
    return watch.open_request().create_request.start_revision


def test_watch_request_fields() -> None:
    create = watch_request(
        "", prefix=True, prev_kv=True, filters=[WatchFilter.NO_DELETE], fragment=True
    )
    assert (create.key, create.range_end) == (b"\0", b"\0")
    assert list(create.filters) == [1]
    assert create.prev_kv
    assert create.fragment
    assert watch_request("").key == b"\0"


def test_first_created_response_sets_the_start_revision() -> None:
    watch = cursor()
    assert start_of(watch) == 0
    assert start_of(watch) == 0  # not created yet, so still no start revision
    assert watch.feed(message(7, created=True)) is None
    assert watch.created
    assert start_of(watch) == 8
    assert not watch.created
    watch.feed(message(20, created=True))
    assert start_of(watch) == 8


def test_created_response_does_not_change_explicit_start_revision() -> None:
    watch = cursor(3)
    watch.feed(message(20, created=True))
    assert start_of(watch) == 3


def test_events_advance_the_cursor_past_the_last_one() -> None:
    watch = cursor(3)
    watch.feed(message(20, created=True))
    # Catching up: the header is ahead of the events.
    response = watch.feed(message(20, (4, 4, 6)))
    assert response is not None
    assert (response.revision, response.header.revision) == (6, 20)
    assert start_of(watch) == 7


def test_progress_advances_the_cursor_unless_stale() -> None:
    watch = cursor(3, progress=True)
    response = watch.feed(message(9))
    assert response is not None
    assert response.is_progress
    assert start_of(watch) == 10
    assert watch.feed(message(5)) is None
    assert watch.feed(message(0)) is None
    assert start_of(watch) == 10


def test_idle_watch_advances_without_delivering_progress() -> None:
    """Otherwise it could resume at a compacted revision and fail without having missed events."""
    watch = cursor(3)
    assert watch.open_request().create_request.progress_notify
    assert watch.feed(message(900)) is None
    assert start_of(watch) == 901
    response = watch.feed(message(950, watch_id=-1))  # a response to `request_progress`
    assert response is not None
    assert response.is_progress


def test_fragments_are_reassembled() -> None:
    watch = cursor(3)
    assert watch.feed(message(5, (4,), fragment=True)) is None
    assert watch.feed(message(5, (4,), fragment=True)) is None
    response = watch.feed(message(5, (5,)))
    assert response is not None
    assert [e.kv.mod_revision for e in response.events] == [4, 4, 5]


def test_incomplete_fragments_are_discarded_on_reconnect() -> None:
    watch = cursor(3)
    watch.feed(message(5, (4,), fragment=True))
    assert start_of(watch) == 3
    response = watch.feed(message(5, (4,)))
    assert response is not None
    assert len(response.events) == 1


def test_too_many_fragments_are_rejected() -> None:
    watch = cursor(3)
    fragment = message(5, (4,), fragment=True)
    for _ in range(WATCH_FRAGMENTS_MAX):
        watch.feed(fragment)
    with pytest.raises(KvError, match="fragments"):
        watch.feed(fragment)


def test_duplicate_events_are_dropped() -> None:
    watch = cursor(3)
    watch.feed(message(5, (4, 5)))
    assert watch.feed(message(5, (4, 5))) is None
    response = watch.feed(message(6, (5, 6)))
    assert response is not None
    assert [e.kv.mod_revision for e in response.events] == [6]


def test_permanent_errors_terminate_the_watch() -> None:
    with pytest.raises(WatchCompacted) as compacted:
        cursor(3).feed(message(canceled=True, compact_revision=9))
    assert compacted.value.compact_revision == 9
    reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    with pytest.raises(PermissionDeniedError):
        cursor(3).feed(message(created=True, canceled=True, watch_id=-1, cancel_reason=reason))
    with pytest.raises(WatchCanceled, match="empty"):
        cursor(3).feed(message(canceled=True, cancel_reason="mvcc: watcher range is empty"))
    for end in (WatchCompacted(9), WatchCanceled("no"), InvalidRequestError("bad")):
        assert cursor().stream_failed(end, 3) is end


@pytest.mark.parametrize(
    "error",
    [
        UnavailableError("Socket closed"),
        from_status(Code.INTERNAL, "RST_STREAM", write=False),
        from_status(Code.CANCELLED, "etcdserver: watch canceled", write=False),
        from_status(Code.UNAVAILABLE, catalogue.NO_LEADER.message, write=False),
    ],
)
def test_stream_is_reopened_after_transient_error(error: KvError) -> None:
    assert cursor().stream_failed(error, 1) is None


def test_require_leader_tries_every_endpoint() -> None:
    watch = cursor(require_leader=True)
    error = NoLeaderError("etcdserver: no leader")
    assert watch.stream_failed(error, 3) is None
    assert watch.stream_failed(error, 3) is None
    watch.feed(message(5, created=True))  # a member with a leader resets the count
    assert watch.stream_failed(error, 3) is None
    assert watch.stream_failed(error, 3) is None
    assert watch.stream_failed(error, 3) is error


@for_examples(
    30,
    200,
    st.lists(st.integers(1, 4), min_size=1, max_size=20),
    st.lists(st.integers(0, 6), max_size=12),
    st.booleans(),
)
def test_every_event_is_delivered_once_across_reconnects(
    sizes: list[int], breaks: list[int], fragments: bool
) -> None:
    """A model server has `sizes[i]` events at revision i + 2 and drops streams at random."""
    history = [(i + 2, size) for i, size in enumerate(sizes)]
    watch = cursor(2)
    seen: list[int] = []
    for budget in [*breaks, 10**6]:
        start = start_of(watch)
        sent = [message(len(sizes) + 1, created=True)]
        for revision, size in history:
            if revision < start:
                continue
            if fragments:
                sent += [message(revision, (revision,), fragment=True)] * (size - 1)
                sent.append(message(revision, (revision,)))
            else:
                sent.append(message(revision, (revision,) * size))
            if revision % 3 == 0:
                sent.append(message(revision))
        for each in sent[:budget]:
            response = watch.feed(each)
            if response is not None:
                seen += [e.kv.mod_revision for e in response.events]
    assert seen == [revision for revision, size in history for _ in range(size)]


def range_at(revision: int) -> Any:
    return range_result(rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(revision=revision)))


def test_lagging_member_is_tolerated_but_restored_cluster_fails_the_watch() -> None:
    watch = cursor(3)
    watch.feed(message(7, created=True))
    assert not watch.needs_revision_check
    watch.feed(message(9, (8, 9)))
    watch.open_request()
    watch.feed(message(9, created=True))
    assert not watch.needs_revision_check
    watch.open_request()
    watch.feed(message(8, created=True))
    assert watch.needs_revision_check
    watch.check_revision(range_at(9))
    assert not watch.needs_revision_check
    watch.open_request()
    watch.feed(message(5, created=True))
    assert watch.needs_revision_check
    with pytest.raises(WatchCompacted) as end:
        watch.check_revision(range_at(8))
    assert end.value.compact_revision == 9


def test_future_start_revision_needs_no_check() -> None:
    watch = cursor(100)
    watch.feed(message(7, created=True))
    assert not watch.needs_revision_check


def test_seen_revision_ahead_of_server_triggers_check() -> None:
    watch = cursor(100, seen=7)
    watch.feed(message(7, created=True))
    assert not watch.needs_revision_check
    watch = cursor(100, seen=99)
    watch.feed(message(7, created=True))
    assert watch.needs_revision_check
    with pytest.raises(WatchCompacted):
        watch.check_revision(range_at(98))
