"""Quotas in the state machine: exact usage, what is rejected, and the owners of leases."""

from __future__ import annotations

import random
import re

import pytest

from kvstore import errors
from kvstore.errors import is_over_quota
from kvstore.pb.rpc_pb2 import AuthRoleDeleteRequest, PutRequest, TxnRequest
from kvstore.store.statemachine import (
    ANY_REVISION,
    MEMBER,
    AuthChange,
    BatchAction,
    BatchFailure,
    BatchItem,
    CommandKind,
    StateMachine,
    batch_payload,
    read_outcomes,
)
from kvstore.store.statemachine.leases import revocation_payload
from kvstore.store.statemachine.quotas import census
from kvstore.store.statemachine.quotas.commands import remove_payload, set_payload
from kvstore.store.statemachine.quotas.table import UNLIMITED, Subject, SubjectKind
from kvstore.store.statemachine.znodes import payloads
from kvstore.store.statemachine.znodes.types import OPEN_ACL, Code, Create, Delete
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import finish
from tests.unit.store.statemachine.team_kit import PAY, TeamBench

DATA = b"/namespaces/pay/"
INSTANCE = b"/kvstore/services/pay/api/"
ROLE = Subject(SubjectKind.ROLE, b"pay")


def prefix(name):
    return Subject(SubjectKind.PREFIX, name)


@pytest.fixture
def bench(store):
    return TeamBench(store)


def put_op(key, value=b"", **fields):
    return {"request_put": {"key": key, "value": value, **fields}}


def delete_op(key, range_end=b""):
    return {"request_delete_range": {"key": key, "range_end": range_end}}


def batch(bench, *items, kind=CommandKind.BATCH):
    return read_outcomes(bench.apply(batch_payload(0, 0, items), kind).body)


def registration(name, lease, value=b"v"):
    return BatchItem(INSTANCE + name, ANY_REVISION, BatchAction.PUT_NEW_LEASE, value, lease, 60)


ROOTS = (DATA, DATA + b"a", INSTANCE, b"/kvstore/mesh/new/pay/", b"/namespaces/payment/", b"\xff")
SUBJECTS = {
    PAY: rb"/namespaces/pay/|/kvstore/(services|mesh/[^/]+)/pay/",
    prefix(b"/namespaces/"): rb"/namespaces/",
    prefix(DATA + b"a"): DATA + b"a",
    prefix(DATA + b"b"): DATA + b"b",
    prefix(b"\xff"): b"\xff",
}


def random_request(bench, rng):
    def key():
        return rng.choice(ROOTS) + bytes(rng.choices(b"\x00ab\xff", k=rng.randrange(3)))

    def value():
        return bytes(rng.choice((0, 1, 200)))

    lease = rng.randrange(1, 4)
    match rng.randrange(9):
        case 0 | 1 | 2:
            bench.put(key(), value(), lease=rng.choice((0, lease)))
        case 3:
            bench.delete(key(), rng.choice((b"", b"", key())))
        case 4:
            operations = [put_op(key(), value()), delete_op(key(), key()), put_op(key(), value())]
            bench.apply(TxnRequest(success=rng.sample(operations, 2)))
        case 5:
            bench.revoke(lease)
            bench.grant(lease)
        case 6:
            action = rng.choice((BatchAction.PUT_KEEP, BatchAction.DELETE))
            batch(bench, BatchItem(key(), ANY_REVISION, action, value()))
        case 7:
            puts = [PutRequest(key=key(), value=value()) for _ in range(3)]
            bench.apply_all([*puts, PutRequest(key=key(), ignore_value=True)])
        case 8:
            bench.compact(bench.machine.revision)


def expected_usage(bench, pattern):
    pairs = {key: value for key, value in bench.pairs().items() if re.match(pattern, key)}
    instances = sum(key.startswith(b"/kvstore/services/") for key in pairs)
    return sum(len(key) + len(value) for key, value in pairs.items()), len(pairs), instances


@pytest.mark.parametrize("seed", range(4))
def test_usage_is_exact_and_the_same_on_every_member(store, monkeypatch, seed):
    """Quotas are set while writes go on. One member sweeps and restarts, and the other does not."""
    monkeypatch.setattr(census, "STEP_KEYS", 2)
    hashes = []
    for bench in (TeamBench(store), TeamBench(MemoryStore(StateMachine.TABLES))):
        rng = random.Random(seed)
        for step in range(200):
            random_request(bench, rng)
            subject = rng.choice(list(SUBJECTS))
            if step > 40 and rng.random() < 0.2:
                limit = rng.choice((UNLIMITED, 600, 10**6, 10**6))
                bench.limit(subject, size_bytes=limit, count=False)
            elif bench.is_counting(subject):
                bench.count(subject)
            if bench.store is store and step % 25 == 0:
                bench.sweep()
                bench.reopen()
            if subject in bench.machine.usage and not bench.is_counting(subject):
                assert bench.used(subject) == expected_usage(bench, SUBJECTS[subject]), step
        for subject, pattern in SUBJECTS.items():
            bench.limit(subject, keys=10**6)
            assert bench.used(subject) == expected_usage(bench, pattern)
        hashes.append(bench.hash())
    assert hashes[0] == hashes[1]


def test_usage_of_held_and_abandoned_batches(bench):
    bench.limit(PAY, keys=10)
    abandoned = bench.machine.begin([bench.entry(PutRequest(key=DATA + b"lost"))])
    assert abandoned.apply(10)
    abandoned.abandon()
    finish(bench.machine.begin([bench.entry(PutRequest(key=DATA + b"a"))], hold=True))
    bench.machine.settle()
    bench.reopen()
    assert bench.used(PAY) == (len(DATA) + 1, 1, 0)


def test_only_growth_beyond_a_limit_is_rejected(bench):
    bench.as_user("pay").put(DATA + b"a", bytes(100))
    bench.put(DATA + b"b", bytes(100))
    bench.limit(PAY, size_bytes=50, keys=1)
    revision = bench.machine.revision
    assert bench.put(DATA + b"a", bytes(101)).error.message == (
        "kvstore: quota exceeded: namespace 'pay' uses 234 of 50 bytes, and the request needs 1 "
        "more; delete keys, or have an administrator run `kvstore quota set --namespace pay "
        "--bytes N`"
    )
    assert "2 of 1 keys" in bench.put(DATA + b"c").error.message
    assert bench.machine.revision == revision
    assert bench.put(DATA + b"a", b"x" * 100).error is None
    assert bench.put(DATA + b"a", ignore_value=True).error is None
    assert bench.put(DATA + b"a", b"").error is None
    assert bench.delete(DATA + b"b").error is None
    assert bench.as_user("shop").put(b"/namespaces/shop/a", bytes(1000)).error is None


def test_every_enclosing_prefix_applies(bench):
    bench.limit(prefix(b"/a/"), keys=2)
    bench.limit(prefix(b"/a/b/"), keys=1)
    bench.limit(prefix(b"/a/c/"), keys=5)
    assert bench.put(b"/a/b/1").error is None
    assert "prefix '/a/b/'" in bench.put(b"/a/b/2").error.message
    assert bench.put(b"/a/d").error is None
    assert "prefix '/a/'" in bench.put(b"/a/c/1").error.message
    assert bench.put(b"/a").error is None


def test_transaction_is_judged_by_its_net_effect(bench):
    for name in b"ab":
        bench.put(DATA + bytes([name]))
    bench.limit(PAY, keys=2)
    old, new = DATA + b"a", [put_op(DATA + b"x"), put_op(DATA + b"y")]
    twice = [delete_op(old), {"request_txn": {"success": [delete_op(old, DATA + b"b")]}}]
    for operations in (new, [*twice, *new], [delete_op(DATA + b"c", DATA), *new]):
        assert is_over_quota(bench.apply(TxnRequest(success=operations)).error)
    assert bench.used(PAY)[1] == 2
    assert bench.apply(TxnRequest(failure=new)).error is None
    assert bench.apply(TxnRequest(success=[delete_op(old, DATA + b"c"), *new])).error is None
    assert set(bench.pairs()) == {DATA + b"x", DATA + b"y"}


def test_batch_items_are_limited_one_by_one_but_not_in_the_reserve(bench):
    bench.limit(PAY, instances=1, size_bytes=100)
    first, second = batch(bench.as_user("pay"), registration(b"1", 1), registration(b"2", 2))
    assert (first.failure, second.failure) == (BatchFailure.NONE, BatchFailure.OVER_QUOTA)
    assert "1 of 1 instances" in second.space_error().message
    assert set(bench.machine.leases) == {1}
    update = BatchItem(INSTANCE + b"1", ANY_REVISION, BatchAction.PUT_KEEP, bytes(200))
    assert batch(bench, update)[0].failure is BatchFailure.OVER_QUOTA
    assert batch(bench, update, kind=CommandKind.RESERVE_BATCH)[0].failure is BatchFailure.NONE
    assert bench.used(PAY) == (len(INSTANCE) + 201, 1, 1)


def test_member_is_limited_only_in_the_instances_that_it_creates(bench):
    bench.limit(PAY, keys=0, instances=1)
    bench.principal = MEMBER
    assert bench.put(b"/kvstore/guards/pay/api").error is None
    assert bench.put(INSTANCE + b"1").error is None
    assert is_over_quota(bench.put(INSTANCE + b"2").error)


def test_znodes_get_the_error_of_zookeeper(bench):
    def write(*operations):
        payload = payloads.write_payload(b"/zk/", 0, 0, (), operations, 0)
        return payloads.read_outcomes(bench.apply(payload, CommandKind.ZNODES).body)[0]

    assert write(Create("/a", bytes(100), OPEN_ACL, 0)).code == 0
    bench.limit(prefix(b"/zk/"), size_bytes=1)
    outcome = write(Create("/b", b"", OPEN_ACL, 0))
    assert (outcome.code, outcome.results[0].code) == (Code.QUOTA_EXCEEDED, Code.QUOTA_EXCEEDED)
    assert write(Delete("/a"), Create("/c", b"", OPEN_ACL, 0)).code == 0
    assert write(Delete("/c")).code == 0
    assert bench.used(prefix(b"/zk/")) == expected_usage(bench, b"/zk/")


def test_users_of_a_role_share_its_leases(bench):
    bench.limit(ROLE, leases=2)
    assert bench.as_user("pay").grant(1).error is None
    assert batch(bench.as_user("job"), registration(b"1", 2))[0].failure is BatchFailure.NONE
    assert "role 'pay' uses 2 of 2 leases" in bench.grant(3).error.message
    assert batch(bench, registration(b"2", 3))[0].failure is BatchFailure.OVER_QUOTA
    # A restarted instance replaces its lease, which needs no further one.
    assert batch(bench, registration(b"1", 4))[0].failure is BatchFailure.NONE
    assert bench.as_user("shop").grant(5).error is None
    bench.reopen()
    owners = {each.id: each.owner for each in bench.machine.leases.values()}
    assert owners == {1: "pay", 4: "job", 5: "shop"}
    assert bench.as_user("job").revoke(1).error is None
    assert bench.grant(6).error is None
    assert dict(bench.machine.lease_counts) == {"job": 2, "shop": 1}


def test_another_team_cannot_take_a_lease_without_keys(bench):
    bench.as_user("pay").grant(1)
    bench.as_user("root").grant(2)
    bench.as_user("shop")
    for result in (bench.revoke(1), bench.put(b"/namespaces/shop/a", lease=1)):
        assert result.error == errors.PERMISSION_DENIED
        assert "no role in common with its owner" in result.error.detail
    assert bench.put(b"/namespaces/shop/a", lease=2).error is None
    assert bench.as_user("job").put(DATA + b"a", lease=1).error is None


def test_revocation_of_unused_leases_spares_one_that_got_a_key(bench):
    for number in (1, 2):
        bench.grant(number)
    bench.put(b"k", lease=1)
    results = [
        bench.apply(revocation_payload(number, only_unused=True), CommandKind.LEASE_REVOKE).error
        for number in (1, 2)
    ]
    assert results == [errors.LEASE_HAS_KEYS, None]
    assert (set(bench.machine.leases), set(bench.pairs())) == ({1}, {b"k"})


def test_only_an_administrator_changes_quotas(bench):
    bench.limit(PAY, keys=1)
    for payload in (remove_payload(PAY), set_payload([(PAY, [None, 9, None, None, None, None])])):
        result = bench.as_user("pay").apply(payload, CommandKind.QUOTAS)
        assert result.error == errors.PERMISSION_DENIED
    assert bench.as_user("root").apply(remove_payload(PAY), CommandKind.QUOTAS).error is None
    bench.reopen()
    assert not bench.machine.quotas.limits
    assert not bench.machine.usage


def test_quota_of_a_role_needs_the_role_and_ends_with_it(bench):
    with pytest.raises(errors.EtcdError, match="role name not found"):
        bench.limit(Subject(SubjectKind.ROLE, b"typo"), leases=1)
    bench.limit(ROLE, leases=1)
    bench.limit(ROLE, watches=2)
    assert bench.machine.quotas.limits[ROLE][3:] == (1, 2, UNLIMITED)
    bench.change(AuthChange.ROLE_DELETE, AuthRoleDeleteRequest(role="pay"))
    bench.reopen()
    assert not bench.machine.quotas.limits


def test_denied_batch_items_name_the_missing_permission(bench):
    bench.as_user("shop").grant(7)
    foreign_key = BatchItem(b"/namespaces/shop/a", ANY_REVISION, BatchAction.PUT_KEEP, b"v")
    foreign_lease = BatchItem(DATA + b"a", ANY_REVISION, BatchAction.PUT_LEASE, b"v", 7)
    by_key, by_lease = batch(bench.as_user("pay"), foreign_key, foreign_lease)
    assert by_key.failure is by_lease.failure is BatchFailure.DENIED
    assert "`kvstore role grant-namespace pay readwrite shop`" in by_key.message
    assert "no role in common with its owner" in by_lease.message
