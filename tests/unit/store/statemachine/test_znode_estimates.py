"""The estimate of ZooKeeper's writes covers what they add to the store."""

from __future__ import annotations

from collections import Counter

import pytest

from kvstore.store.statemachine import CommandKind, run
from kvstore.store.statemachine.znodes.acls import ACL_ENTRIES_MAX
from kvstore.store.statemachine.znodes.estimates import WriteEstimator
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.payloads import read_outcomes, writes_payload
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Check,
    Create,
    Identity,
    SetAcl,
    SetData,
)
from tests.unit.store.statemachine.znode_kit import PREFIX, TreeBench

IDENTITIES = tuple(Identity("digest", f"user{n}:{'x' * 100}") for n in range(100))
LONG_ACL = tuple(Acl(31, *each) for each in IDENTITIES)
DATA = bytes(100_000)


def estimate_and_apply(bench, writes):
    """Returns the estimate of the writes, and the size of the pairs that they put."""

    def peek(keys):
        with bench.machine.view() as view:
            return [view.previous(key, view.revision) for key in keys]

    keys = Keys(PREFIX)
    estimator = WriteEstimator(keys, IDENTITIES, bench.machine.is_cached, peek)
    estimate = run(estimator.estimate(writes))
    result = bench.apply(writes_payload(PREFIX, 0, 0, IDENTITIES, writes), CommandKind.ZNODES)
    assert {outcome.code for outcome in read_outcomes(result.body)} == {0}
    return estimate, sum(len(change.kv) for change in bench.last.changes)


@pytest.mark.parametrize(
    "writes",
    [
        [[SetAcl("/large", OPEN_ACL)]] * 20,
        [[SetData("/protected", b"")] * 20],
        [[Create(f"/{n}", b"", (Acl(31, "auth", ""),))] for n in range(20)],
        [[SetData("/small", DATA)], *[[SetAcl("/small", OPEN_ACL)]] * 20],
        [[SetAcl("/small", LONG_ACL)], *[[SetData("/small", b"")]] * 20],
    ],
    ids=["stored data", "stored ACL", "identities", "own data", "own ACL"],
)
@pytest.mark.parametrize("is_cached", [True, False])
def test_the_estimate_includes_what_is_copied(store, writes, is_cached):
    bench = TreeBench(store)
    nodes = [Create("/small"), Create("/large", DATA), Create("/protected", b"", LONG_ACL)]
    estimate_and_apply(bench, [nodes])
    if not is_cached:
        bench.reopen()
    estimate, written_bytes = estimate_and_apply(bench, writes)
    assert 200_000 < written_bytes <= estimate.growth_bytes < 1.2 * written_bytes


def test_only_nodes_that_are_not_cached_count_as_work(store):
    bench = TreeBench(store)
    estimate_and_apply(bench, [[Create("/large", DATA)]])
    assert estimate_and_apply(bench, [[Check("/large")]])[0].work_bytes == 0
    bench.reopen()
    assert estimate_and_apply(bench, [[Check("/large")]])[0].work_bytes > len(DATA)


def test_a_long_acl_is_decoded_only_a_few_times_per_slice(store):
    bench = TreeBench(store)
    acl = tuple(Acl(31, "ip", f"10.0.{n // 256}.{n % 256}") for n in range(ACL_ENTRIES_MAX))
    estimate_and_apply(bench, [[Create("/protected", b"", acl)]])
    slices, reads_by_slice = 0, Counter()

    def peek(keys):
        reads_by_slice[slices] += 1
        with bench.machine.view() as view:
            return [view.previous(key, view.revision) for key in keys]

    estimator = WriteEstimator(Keys(PREFIX), IDENTITIES, bench.machine.is_cached, peek)
    for _ in estimator.estimate([[Check("/protected")] * 20]):
        slices += 1
    assert max(reads_by_slice.values()) <= 5
