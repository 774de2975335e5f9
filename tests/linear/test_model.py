"""Tests the reference model against etcd's API documentation."""

from __future__ import annotations

import pytest

from tests.linear.history import (
    KV,
    TO_THE_END,
    Compact,
    Compare,
    Delete,
    Event,
    LeaseGrant,
    LeaseRevoke,
    Put,
    Range,
    Request,
    Response,
    Txn,
    deleted,
)
from tests.linear.model import (
    COMPACTED,
    FUTURE,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    Rejection,
    Store,
    agrees,
    apply,
    empty,
    log_of,
)

A = KV(b"a", b"1", 2, 2, 1)


def after(*requests: Request) -> Store:
    store = empty()
    for request in requests:
        store, response = apply(store, request)
        assert isinstance(response, Response), response
    return store


def result_of(store: Store, request: Request) -> Response | Rejection:
    return apply(store, request)[1]


def test_empty_store_has_revision_1_and_first_write_has_2() -> None:
    assert result_of(empty(), Range(b"a")) == Response(1)
    assert result_of(empty(), Put(b"a", b"1")) == Response(2)


def test_versions_count_the_puts_of_one_generation() -> None:
    store = after(Put(b"a", b"1"), Put(b"a", b"2"))
    assert result_of(store, Range(b"a")) == Response(3, (KV(b"a", b"2", 2, 3, 2),), 1)
    store = after(Put(b"a", b"1"), Delete(b"a"), Put(b"a", b"2"))
    assert result_of(store, Range(b"a")) == Response(4, (KV(b"a", b"2", 4, 4, 1),), 1)


def test_no_op_creates_no_revision() -> None:
    store = after(Put(b"a", b"1"))
    for request in (Delete(b"x"), Txn((Compare(b"a", "version", "=", 9),), (Put(b"a", b""),))):
        changed, actual = apply(store, request)
        assert changed == store
        assert isinstance(actual, Response)
        assert actual.revision == 2


def test_range_end_is_exclusive_and_count_ignores_limit() -> None:
    store = after(Put(b"a", b""), Put(b"b", b""), Put(b"c", b""))
    found = result_of(store, Range(b"a", b"c", limit=1))
    assert isinstance(found, Response)
    assert ([kv.key for kv in found.kvs], found.count) == ([b"a"], 2)
    assert result_of(store, Range(b"b", TO_THE_END, count_only=True)) == Response(4, (), 2)
    assert result_of(store, Range(b"c", b"a")) == Response(4)


def test_historical_read_has_the_current_header() -> None:
    store = after(Put(b"a", b"1"), Put(b"a", b"2"), Delete(b"a"))
    assert result_of(store, Range(b"a", revision=2)) == Response(4, (A,), 1)
    assert result_of(store, Range(b"a", revision=4)) == Response(4)
    assert result_of(store, Range(b"a", revision=5)) == Rejection(FUTURE)


def test_every_historical_revision_is_readable() -> None:
    store = after(*(Put(b"a", b"%d" % i) for i in range(100)))
    for revision in range(2, 102):
        found = result_of(store, Range(b"a", revision=revision))
        assert isinstance(found, Response)
        assert found.kvs[0].mod == revision


def test_compaction() -> None:
    store = after(Put(b"a", b"1"), Put(b"a", b"2"), Put(b"a", b"3"), Compact(3))
    assert result_of(store, Range(b"a", revision=2)) == Rejection(COMPACTED)
    assert result_of(store, Range(b"a", revision=3)) == Response(4, (KV(b"a", b"2", 2, 3, 2),), 1)
    assert result_of(store, Compact(3)) == Rejection(COMPACTED)
    assert result_of(store, Compact(5)) == Rejection(FUTURE)
    assert result_of(store, Compact(4)) == Response(4)
    assert result_of(empty(), Compact(0)) == Response(1)


def test_txn_operations_see_earlier_ones_and_share_a_revision() -> None:
    txn = Txn((), (Range(b"a"), Put(b"a", b"1"), Range(b"a"), Put(b"b", b"2"), Delete(b"a")))
    store, actual = apply(empty(), txn)
    assert actual == Response(
        2,
        succeeded=True,
        parts=(Response(1), Response(2), Response(2, (A,), 1), Response(2), Response(2, deleted=1)),
    )
    assert [event.kv.key for event in store.head.events()] == [b"a", b"b", b"a"]


def test_historical_read_in_txn_does_not_see_its_writes() -> None:
    store = after(Put(b"a", b"0"))
    _, actual = apply(store, Txn((), (Put(b"a", b"1"), Range(b"a", revision=2))))
    assert isinstance(actual, Response)
    assert actual.parts[1].kvs == (KV(b"a", b"0", 2, 2, 1),)


def test_nested_compares_see_the_state_before_the_txn() -> None:
    nested = Txn((Compare(b"a", "create", "=", 0),), (Put(b"b", b""),), (Put(b"c", b""),))
    store = after(Txn((), (Put(b"a", b""), nested)))
    assert sorted(store.head.keys) == [b"a", b"b"]


@pytest.mark.parametrize(
    ("compare", "expected"),
    [
        (Compare(b"a", "value", "=", b"1"), True),
        (Compare(b"a", "value", "<", b"2"), True),
        (Compare(b"a", "value", "!=", b"1"), False),
        (Compare(b"a", "mod", ">", 1), True),
        (Compare(b"a", "version", "=", 2), False),
        (Compare(b"a", "lease", "=", 0), True),
        (Compare(b"x", "create", "=", 0), True),
        (Compare(b"x", "version", "<", 1), True),
        (Compare(b"x", "value", "!=", b"1"), False),
        (Compare(b"x", "value", "=", b""), False),
    ],
)
def test_compares(compare: Compare, expected: bool) -> None:
    actual = result_of(after(Put(b"a", b"1")), Txn((compare,)))
    assert actual == Response(2, succeeded=expected)


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (Put(b"b", b"", lease=7), LEASE_NOT_FOUND),
        (Range(b"a", revision=9), FUTURE),
        (Range(b"a", revision=1), COMPACTED),
        (Txn((), (Put(b"b", b"", lease=7),)), LEASE_NOT_FOUND),
    ],
)
def test_invalid_operation_in_chosen_branch_rejects_the_txn(bad: Put | Range, error: str) -> None:
    store = after(Put(b"a", b"1"), Compact(2))
    changed, actual = apply(store, Txn((), (Put(b"c", b""), bad)))
    assert (changed, actual) == (store, Rejection(error))
    _, actual = apply(store, Txn((), (Put(b"c", b""),), (bad,)))
    assert isinstance(actual, Response)


def test_lease_revocation_deletes_its_keys_in_one_revision() -> None:
    store = after(LeaseGrant(7, 5), Put(b"b", b"", 7), Put(b"a", b"", 7), Put(b"c", b"", 7))
    store, _ = apply(store, Put(b"c", b"kept"))
    store, actual = apply(store, LeaseRevoke(7))
    assert actual == Response(6)
    assert [event.kv for event in store.head.events()] == [deleted(b"a", 6), deleted(b"b", 6)]
    assert result_of(store, LeaseRevoke(7)) == Rejection(LEASE_NOT_FOUND)
    assert result_of(store, Put(b"a", b"", 7)) == Rejection(LEASE_NOT_FOUND)


def test_a_lease_is_granted_again_only_without_keys() -> None:
    store = after(LeaseGrant(7, 5), Put(b"a", b"", 7))
    assert result_of(store, LeaseGrant(7, 5)) == Rejection(LEASE_EXISTS)
    # A lease without keys may have expired unobserved.
    assert result_of(after(LeaseGrant(7, 5)), LeaseGrant(7, 5)) == Response(1)
    assert result_of(after(LeaseGrant(7, 5)), LeaseRevoke(7)) == Response(1)


def test_log_contains_all_watch_events() -> None:
    store = after(Put(b"a", b"1"), Range(b"a"), Txn((), (Delete(b"a"), Put(b"b", b"2"))))
    assert log_of(store) == [
        (2, (Event("put", A),)),
        (3, (Event("delete", deleted(b"a", 3), A), Event("put", KV(b"b", b"2", 3, 3, 1)))),
    ]


def test_stores_are_equal_only_for_equal_histories() -> None:
    store = after(Put(b"a", b"1"))
    one, _ = apply(store, Put(b"b", b"1"))
    two, _ = apply(store, Put(b"b", b"2"))
    again, _ = apply(store, Put(b"b", b"1"))
    third, _ = apply(store, Put(b"b", b"2"))
    assert one == again
    assert two == third
    assert one != two


def test_nested_response_may_omit_its_revision() -> None:
    expected = Response(5, succeeded=True, parts=(Response(5, deleted=1),))
    assert agrees(expected, Response(5, succeeded=True, parts=(Response(0, deleted=1),)))
    assert not agrees(expected, Response(5, succeeded=True, parts=(Response(4, deleted=1),)))
    assert not agrees(expected, Response(5, succeeded=True, parts=(Response(0, deleted=2),)))
    assert not agrees(expected, Response(4, succeeded=True, parts=(Response(0, deleted=1),)))
    assert not agrees(expected, Response(5, succeeded=False, parts=(Response(0, deleted=1),)))
