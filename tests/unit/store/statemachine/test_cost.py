"""The cost of a write, and METERED commands, which may not exceed their allowance."""

from __future__ import annotations

import pytest

from kvstore.errors import NO_SPACE
from kvstore.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.statemachine import CommandError, CommandKind, run
from kvstore.store.statemachine.cost import ALLOWANCE_EXCEEDED, Cost, metered_payload
from kvstore.store.statemachine.estimates import CostClass, Estimate, classify
from tests.unit.store.statemachine.kit import KINDS, Bench

UNLIMITED = Cost(2**60, 2**60, 2**60)
PREFIX = {"key": b"a/", "range_end": b"a0"}
KEYS = [b"a/%03d" % number for number in range(300)]
VALUE = bytes(1000)


def put(key, value=b"", **fields):
    return {"request_put": PutRequest(key=key, value=value, **fields)}


def read(**fields):
    return {"request_range": RangeRequest(**fields)}


def delete(**fields):
    return {"request_delete_range": DeleteRangeRequest(**fields)}


def txn(*operations, **fields):
    return TxnRequest(success=operations, **fields)


@pytest.fixture
def filled(store):
    bench = Bench(store)
    bench.apply(txn(*(put(key, VALUE) for key in KEYS)))
    return bench


def measured(bench, request, limit=UNLIMITED, max_skipped=None):
    with bench.machine.view() as view:
        meter = view.cost_meter(limit, max_skipped)
        run(meter.measure(request))
    return meter


def metered(bench, request, allowance, **options):
    payload = metered_payload(allowance, KINDS[type(request)], request.SerializeToString())
    return bench.apply(payload, CommandKind.METERED, **options)


# These numbers decide the outcome of log entries, so they must never change.
COSTS = {
    "put": (txn(put(b"b", b"12")), Cost(1024, 0, 259)),
    "copy": (txn(put(KEYS[0], ignore_value=True)), Cost(3087, 0, 1277)),
    "previous value": (txn(put(KEYS[0], prev_kv=True)), Cost(3087, 1016, 261)),
    "range compare": (txn(compare=[Compare(**PREFIX)]), Cost(347_892, 0, 0)),
    "value compare": (txn(compare=[Compare(target="VALUE", **PREFIX)]), Cost(652_692, 0, 0)),
    "range": (txn(read(**PREFIX)), Cost(652_692, 350_100, 0)),
    "first key": (txn(read(limit=1, **PREFIX)), Cost(652_692, 46_316, 0)),
    "sorted": (txn(read(limit=1, sort_target="VALUE", **PREFIX)), Cost(652_692, 350_100, 0)),
    "keys": (txn(read(keys_only=True, **PREFIX)), Cost(347_892, 45_300, 0)),
    "count": (txn(read(count_only=True, **PREFIX)), Cost(347_892, 0, 0)),
    "earlier revision": (txn(read(revision=1, **PREFIX)), Cost(33_792, 0, 0)),
    "own put": (txn(put(b"b", VALUE), read(key=b"b")), Cost(3305, 1257, 1257)),
    "delete": (txn(delete(**PREFIX)), Cost(33_792, 0, 0)),
    "second delete": (txn(delete(**PREFIX), delete(**PREFIX)), Cost(414_452, 0, 0)),
    "deleted values": (txn(delete(prev_kv=True, **PREFIX)), Cost(652_692, 343_200, 0)),
    "other branch": (TxnRequest(failure=[read(**PREFIX)]), Cost(652_692, 350_100, 0)),
    "nested": (txn({"request_txn": txn(read(**PREFIX))}), Cost(653_716, 350_100, 0)),
}


@pytest.mark.parametrize("name", COSTS)
def test_a_command_runs_with_exactly_its_cost_and_not_with_less(filled, name):
    request, cost = COSTS[name]
    assert measured(filled, request).cost == cost

    before = filled.hash_kv()
    for field, size in cost._asdict().items():
        if size:
            lower = cost._replace(**{field: size - 1})
            # A member that does not respond decides in the same way.
            for waiting in (None, ()):
                assert metered(filled, request, lower, waiting=waiting).error == ALLOWANCE_EXCEEDED
    assert filled.hash_kv() == before

    result = metered(filled, request, cost)
    assert result.error is None
    assert len(result.body) <= cost.memory_bytes + 32
    assert len(TxnResponse.FromString(result.body).responses) == len(request.success)


def test_the_cost_does_not_depend_on_the_sweep_or_the_history(filled):
    request = txn(read(**PREFIX), compare=[Compare(**PREFIX)])
    for _ in range(3):
        filled.apply(txn(*(put(key + b"x") for key in KEYS)))
        filled.apply(txn(*(delete(key=key + b"x") for key in KEYS)))
    filled.compact(filled.machine.revision)
    unswept = measured(filled, request)
    filled.sweep()
    filled.reopen()
    swept = measured(filled, request)
    assert unswept.cost == swept.cost == Cost(347_892 + 652_692, 350_100, 0)
    assert unswept.skipped > 5 * swept.skipped


def test_a_proposer_counts_the_keys_that_a_range_passes(filled):
    request = txn(*[read(revision=1, **PREFIX)] * 10)
    assert not measured(filled, request).is_exceeded
    assert measured(filled, request, max_skipped=1000).is_exceeded


def test_measuring_stops_at_the_limit(filled):
    nested = {"request_txn": txn(compare=[Compare(**PREFIX)] * 64)}
    meter = measured(filled, txn(*[nested] * 64), UNLIMITED._replace(work_bytes=10**6))
    assert 10**6 < meter.work_bytes < 1.5 * 10**6


def test_single_operations_are_metered_too(filled):
    copy = PutRequest(key=KEYS[0], ignore_value=True)
    assert metered(filled, copy, UNLIMITED._replace(growth_bytes=1000)).error == ALLOWANCE_EXCEEDED
    assert metered(filled, copy, UNLIMITED).revision == 3
    deletion = DeleteRangeRequest(prev_kv=True, **PREFIX)
    assert metered(filled, deletion, Cost(2**60, 1000, 0)).error == ALLOWANCE_EXCEEDED
    assert len(metered(filled, deletion, UNLIMITED).body) > len(KEYS) * len(VALUE)
    assert filled.pairs() == {}


def test_an_entry_without_an_allowance_has_no_limit(filled):
    nested = {"request_txn": txn(compare=[Compare(result="GREATER", **PREFIX)] * 8)}
    assert filled.txn(txn(put(b"b"), *[nested] * 8)).responses[-1].response_txn.succeeded


def test_alarms_apply_to_a_metered_command(filled):
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)
    filled.apply(alarm.SerializeToString(), CommandKind.ALARM)
    copy = put(KEYS[0], ignore_value=True)
    assert metered(filled, copy["request_put"], UNLIMITED).error == NO_SPACE
    assert metered(filled, txn(copy), UNLIMITED).error == NO_SPACE
    assert metered(filled, DeleteRangeRequest(prev_kv=True, **PREFIX), UNLIMITED).error is None


@pytest.mark.parametrize("payload", [b"", b"\x03" * 24, metered_payload(UNLIMITED, 17, b"")])
def test_an_invalid_metered_command_stops_the_member(filled, payload):
    with pytest.raises(CommandError, match="invalid metered command"):
        filled.apply(payload, CommandKind.METERED)


_UNCHANGED = Compare(key=b"k", target="MOD", mod_revision=7)
_OLDEST = read(limit=1, sort_target="CREATE", sort_order="ASCEND", **PREFIX)
USUAL = {
    "Kubernetes' update": TxnRequest(
        compare=[_UNCHANGED], success=[put(b"k", VALUE)], failure=[read(key=b"k")]
    ),
    "Kubernetes' delete": TxnRequest(
        compare=[_UNCHANGED], success=[delete(key=b"k")], failure=[read(key=b"k")]
    ),
    "Vault's transaction": txn(*(put(key, VALUE) for key in KEYS[:64]), delete(key=b"k")),
    "Patroni's leader key": txn(put(b"k", b"a"), compare=[Compare(key=b"k", target="VALUE")]),
    "deleting prefixes": txn(delete(**PREFIX), delete(key=b"a0", range_end=b"\0")),
    "a lock": TxnRequest(
        compare=[_UNCHANGED], success=[put(b"a/1"), _OLDEST], failure=[read(key=b"a/1"), _OLDEST]
    ),
}


@pytest.mark.parametrize("name", USUAL)
def test_usual_requests_need_no_allowance(name):
    cost_class, estimate, ranges = classify(CommandKind.TXN, USUAL[name].SerializeToString())
    has_ranges = name in ("a lock", "deleting prefixes")
    assert cost_class is (CostClass.BOUNDED if has_ranges else CostClass.DIRECT)
    assert isinstance(estimate, Estimate)
    assert len(ranges) == (2 if has_ranges else 0)


@pytest.mark.parametrize(
    "request_",
    [
        *(COSTS[name][0] for name in ("copy", "range compare", "range", "sorted", "keys")),
        *(COSTS[name][0] for name in ("second delete", "deleted values", "other branch", "nested")),
        txn(*[_OLDEST] * 3),
        txn(read(limit=129, **PREFIX)),
        txn(compare=[Compare(key=b"k", target="VALUE")] * 17),
        txn(delete(key=b"a", range_end=b"\0"), delete(**PREFIX)),
    ],
)
def test_requests_whose_cost_can_grow_need_an_allowance(request_):
    assert classify(CommandKind.TXN, request_.SerializeToString()).cost_class is CostClass.OPEN
