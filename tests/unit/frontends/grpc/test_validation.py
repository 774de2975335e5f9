"""Request validation before Raft, including etcd's quirks."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.frontends.grpc import validation
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.estimates import CostClass, classify
from kvstore.store.statemachine.jobs import run
from tests.support.sizes import sized
from tests.unit.frontends.grpc.client import created, op_delete, op_put, op_range, op_txn


def txn_error(*ops: rpc_pb2.RequestOp, max_ops: int = 128) -> EtcdError | None:
    """Returns the error of `check_txn` for these operations, which must be the same in both
    branches."""
    outcomes: list[EtcdError | None] = []
    for request in (rpc_pb2.TxnRequest(success=ops), rpc_pb2.TxnRequest(failure=ops)):
        try:
            run(validation.check_txn(request, max_ops))
            outcomes.append(None)
        except EtcdError as error:
            outcomes.append(error)
    assert outcomes[0] == outcomes[1]
    return outcomes[0]


A, B, C = b"a", b"b", b"c"

DUPLICATES = [
    ("two puts", [op_put(A), op_put(A)]),
    ("put and its delete", [op_put(A), op_delete(A)]),
    ("delete, then put", [op_delete(A), op_put(A)]),
    ("put inside a deleted range", [op_delete(A, C), op_put(B)]),
    ("put at the start of a deleted range", [op_delete(A, C), op_put(A)]),
    ("put where two deleted ranges meet", [op_delete(A, B), op_delete(B, C), op_put(B)]),
    ("put and nested put", [op_put(A), op_txn([], [op_put(A)])]),
    ("put and nested put on failure", [op_put(A), op_txn([], [], [op_put(A)])]),
    ("two nested puts", [op_txn([], [op_put(A)]), op_txn([], [op_put(A)])]),
    ("nested puts of different branches", [op_txn([], [op_put(A)]), op_txn([], [], [op_put(A)])]),
    ("nested put, own delete", [op_txn([], [op_put(A)]), op_delete(A)]),
    ("nested delete, own put", [op_txn([], [op_delete(A)]), op_put(A)]),
    ("nested delete, then nested put", [op_txn([], [op_delete(A)]), op_txn([], [op_put(A)])]),
    ("deep inside", [op_txn([], [op_txn([], [op_put(A), op_put(A)])])]),
]

ALLOWED = [
    ("different keys", [op_put(A), op_put(B)]),
    ("overlapping deletes", [op_delete(A, C), op_delete(B), op_delete(B)]),
    ("put at the end of a deleted range", [op_delete(A, B), op_put(B)]),
    ("put before a deleted range", [op_delete(B, C), op_put(A)]),
    ("branches exclude each other", [op_txn([], [op_put(A)], [op_put(A)])]),
    ("put and delete in branches", [op_txn([], [op_put(A)], [op_delete(A)])]),
    (
        "quirk: nested put, then nested delete",
        [op_txn([], [op_put(A)]), op_txn([], [op_delete(A)])],
    ),
    ("quirk: delete from a key on", [op_delete(A, b"\0"), op_put(B)]),
    ("empty range", [op_delete(C, A), op_put(B)]),
    ("ranges", [op_put(A), op_range(A), op_range(A)]),
]


@pytest.mark.parametrize("ops", [case[1] for case in DUPLICATES], ids=[c[0] for c in DUPLICATES])
def test_a_key_may_not_change_twice(ops: list[rpc_pb2.RequestOp]) -> None:
    assert txn_error(*ops) == errors.DUPLICATE_KEY


@pytest.mark.parametrize("ops", [case[1] for case in ALLOWED], ids=[c[0] for c in ALLOWED])
def test_non_overlapping_operations_are_allowed(ops: list[rpc_pb2.RequestOp]) -> None:
    assert txn_error(*ops) is None


class FakeNode:
    """A node whose quota allows writes of up to `room_bytes`."""

    def __init__(self, room_bytes: int = 10**9) -> None:
        self.room_bytes = room_bytes
        self.maintenance = self

    def over_quota(self, cost_bytes: int) -> bool:
        return cost_bytes > self.room_bytes


def outcome(request: rpc_pb2.TxnRequest, room_bytes: int, max_ops: int, *, plain: bool) -> object:
    """Returns the result of validating a transaction by the fast path or by the general one."""
    node: Any = FakeNode(room_bytes)
    try:
        if plain:
            payload = request.SerializeToString()
            return validation.check_simple_txn(node, request, payload, max_ops) is not None
        validation.check_quota(node, run(validation.txn_cost(request)))
        run(validation.check_txn(request, max_ops))
    except EtcdError as error:
        return error
    return True


def test_fast_path_agrees_with_general_validation() -> None:
    one = [op_put(A, b"1"), op_put(b""), op_put(A, b"v", ignore_value=True), op_range(A)]
    one += [op_range(A, sort_order=9), op_delete(A), op_delete(b""), rpc_pb2.RequestOp()]
    lists = [[], *([op] for op in one), [op_put(A), op_put(B, b"22")]]
    compares = [[], [created(A, 0)], [created(b"", 0)], [created(A, 0)] * 3]
    found = set()
    for success, failure, compare in itertools.product(lists, lists, compares):
        request = rpc_pb2.TxnRequest(compare=compare, success=success, failure=failure)
        for room_bytes, max_ops in ((10**9, 128), (257, 128), (10**9, 2), (10**9, 0)):
            result = outcome(request, room_bytes, max_ops, plain=True)
            if max(len(success), len(failure)) > max(max_ops, 1):
                assert result is False
            if result is False:
                continue
            assert result == outcome(request, room_bytes, max_ops, plain=False), request
            found.add(result)
    assert found == {True, errors.NO_SPACE, errors.EMPTY_KEY, errors.INVALID_SORT_OPTION}
    for last in (op_put(A), op_put(b""), op_put(B, b"v", ignore_value=True), op_delete(A)):
        assert outcome(rpc_pb2.TxnRequest(failure=[op_put(A), last]), 0, 9, plain=True) is False
    nested = rpc_pb2.TxnRequest(failure=[op_txn([], [op_put(b"")])])
    assert outcome(nested, 0, 0, plain=True) is False


def test_fast_path_estimates_only_what_needs_no_measuring() -> None:
    operations = [op_put(A, b"1"), op_put(A, prev_kv=True), op_put(A, ignore_value=True)]
    operations += [op_range(A), op_range(A, range_end=B), op_delete(A), op_delete(A, B)]
    operations.append(rpc_pb2.RequestOp(request_delete_range={"key": A, "prev_kv": True}))
    by_value = rpc_pb2.Compare(key=A, target=rpc_pb2.Compare.VALUE)
    lists = [[], *([op] for op in operations), [op_put(A), op_put(B, b"22")]]
    compares = [[], [created(A, 0)], [by_value] * 15, [rpc_pb2.Compare(key=A, range_end=B)]]
    estimated = 0
    for success, failure, compare in itertools.product(lists, lists, compares):
        request = rpc_pb2.TxnRequest(compare=compare, success=success, failure=failure)
        payload = request.SerializeToString()
        estimate = validation.check_simple_txn(FakeNode(10**9), request, payload, 128)
        if estimate is not None:
            estimated += 1
            general = classify(CommandKind.TXN, payload)
            assert general.cost_class is CostClass.DIRECT, request
            assert general.estimate.values == estimate.values
            assert estimate.growth_bytes == run(validation.txn_cost(request))
    assert estimated == 138


def test_fast_path_counts_the_cost_of_all_puts() -> None:
    request = rpc_pb2.TxnRequest(success=[op_put(A), op_put(B, b"22")], failure=[op_put(A)])
    assert outcome(request, 257 + 259, 128, plain=True) is True
    assert outcome(request, 257 + 258, 128, plain=True) == errors.NO_SPACE


def test_branches_are_independent() -> None:
    request = rpc_pb2.TxnRequest(success=[op_put(A)], failure=[op_put(A), op_delete(B)])
    run(validation.check_txn(request, 128))


@sized("count", 400, 2000)
def test_overlap_detection_agrees_with_brute_force(count: int) -> None:
    """Compares the interval set with the definition on random flat transactions."""
    choose = random.Random(11)
    keys = [bytes((letter,)) for letter in b"abcdefgh"]
    rejected = 0
    for _ in range(count):
        puts = choose.sample(keys, choose.randint(1, 2))
        deletes = [(choose.choice(keys), choose.choice(keys)) for _ in range(choose.randint(1, 4))]
        ops = [op_put(key) for key in puts] + [op_delete(*ends) for ends in deletes]
        choose.shuffle(ops)
        clash = any(start <= key < stop for key, (start, stop) in itertools.product(puts, deletes))
        assert txn_error(*ops) == (errors.DUPLICATE_KEY if clash else None), ops
        rejected += clash
    assert 0.2 < rejected / count < 0.8


def test_nested_transactions_get_the_remaining_budget() -> None:
    inner = op_txn([], [op_range(A)] * 3)
    assert txn_error(inner, max_ops=4) is None
    assert txn_error(inner, max_ops=3) == errors.TOO_MANY_OPS
    assert txn_error(op_range(A), inner, max_ops=4) == errors.TOO_MANY_OPS
    compares = rpc_pb2.TxnRequest(compare=[created(A, 0)] * 5)
    with pytest.raises(EtcdError, match="too many operations"):
        run(validation.check_txn(compares, 4))


def test_nested_operations_are_checked() -> None:
    assert txn_error(op_txn([], [op_put(b"")])) == errors.EMPTY_KEY
    assert txn_error(op_txn([created(b"", 0)])) == errors.EMPTY_KEY
    assert txn_error(op_delete(b"")) == errors.EMPTY_KEY
    assert txn_error(op_range(A, sort_order=9)) == errors.INVALID_SORT_OPTION
    assert txn_error(op_put(A, b"v", ignore_value=True)) == errors.VALUE_PROVIDED
    assert txn_error(op_txn([], [rpc_pb2.RequestOp()])) == errors.KEY_NOT_FOUND


def test_count_and_key_errors_take_precedence_over_duplicates() -> None:
    assert txn_error(op_put(A), op_put(A), op_put(b"")) == errors.EMPTY_KEY
    assert txn_error(op_put(A), op_put(A), max_ops=1) == errors.TOO_MANY_OPS


def test_large_transactions_are_checked_quickly() -> None:
    deletes = [op_delete(b"%06d" % number) for number in range(0, 20_000, 2)]
    puts = [op_put(b"%06d" % number) for number in range(1, 20_000, 2)]
    assert txn_error(*deletes, *puts, max_ops=10**6) is None


def test_read_only_and_serializable() -> None:
    def kind(*ops: rpc_pb2.RequestOp) -> tuple[bool, bool]:
        request = rpc_pb2.TxnRequest(success=ops)
        read_only = validation.is_read_only(request)
        return read_only, read_only and validation.is_serializable(request)

    assert kind(op_range(A)) == (True, False)
    assert kind(op_range(A, serializable=True)) == (True, True)
    assert kind(op_range(A, serializable=True), op_range(A)) == (True, False)
    assert kind() == (True, True), "quirk: no operation at all is a local read"
    assert kind(op_txn([], [op_range(A)])) == (False, False), (
        "quirk: a nested transaction is a write"
    )
    assert kind(op_range(A), op_put(A)) == (False, False)


def test_costs() -> None:
    assert validation.put_cost(rpc_pb2.PutRequest(key=b"kk", value=b"vvv")) == 256 + 5
    request = rpc_pb2.TxnRequest(
        success=[op_put(A, b"1"), op_delete(B), op_range(C)],
        failure=[op_put(A, b"1"), op_txn([], [op_put(B, b"22")], [op_put(C)])],
    )
    assert run(validation.txn_cost(request)) == (256 + 2) + (256 + 3)
    assert run(validation.txn_cost(rpc_pb2.TxnRequest(success=[op_delete(A)]))) == 0


def test_peer_urls() -> None:
    good = ["https://b:2", " http://[::1]:2380", "unix:/path", "unixs://x"]
    assert validation.check_peer_urls(good) == sorted(url.strip() for url in good)
    for bad in ([], [""], ["a:1"], ["http://a"], ["http://a:1/x"], ["ftp://a:1"], ["http://a:x"]):
        with pytest.raises(EtcdError, match="given member URLs are invalid"):
            validation.check_peer_urls(bad)
