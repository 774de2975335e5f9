"""Tests that writes queued behind a slow entry get early responses, and that these are correct."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import EARLY_RESPONSE_ENTRIES
from kvstore.store.member.writes.early_responses import PredictionError, ResultPredictor
from kvstore.store.statemachine import CommandKind, Prediction, encode, predict
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal
from kvstore.store.statemachine.features import AUTH, KNOWN, features_payload
from raft.types import Entry, EntryKind
from tests.unit.store.member.cluster import Cluster, Outcome, Peer

KEYS = 60


@pytest.fixture(autouse=True)
def _small_slices() -> Iterator[None]:
    """Shrinks the slices so that deleting `KEYS` keys takes 30 of them."""
    with (
        patch("kvstore.store.statemachine.write_txn.SLICE_DELETES", 2),
        patch("kvstore.store.statemachine.leases.SLICE_DELETES", 2),
    ):
        yield


def populated_cluster(size: int = 1, lease: int = 0) -> tuple[Cluster, Peer]:
    cluster = Cluster(size)
    leader = cluster.elect()
    if lease:
        request = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=60)
        cluster.command(leader, CommandKind.LEASE_GRANT, request)
    for number in range(KEYS):
        cluster.put(leader, b"k%03d" % number, lease=lease)
    cluster.settle()
    return cluster, leader


def delete_all(cluster: Cluster, peer: Peer) -> Outcome:
    request = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l")
    return cluster.command(peer, CommandKind.DELETE_RANGE, request)


def until(peer: Peer, reached: Callable[[], bool], iterations: int = 25) -> None:
    for _ in range(iterations):
        if reached():
            return
        peer.work()
    raise AssertionError("not reached")


def run_iterations(peer: Peer, iterations: int = 6) -> None:
    for _ in range(iterations):
        peer.work()


def test_put_behind_long_delete_completes_early_but_is_visible_only_afterward() -> None:
    cluster, leader = populated_cluster()
    delete = delete_all(cluster, leader)
    run_iterations(leader)
    put = cluster.put(leader, b"x")
    until(leader, lambda: not put.pending)
    assert delete.pending
    assert leader.core.machine.revision == 1 + KEYS
    assert (put.value.revision, put.value.body) == (1 + KEYS + 2, b"")
    read = cluster.get(leader, b"x")
    run_iterations(leader, 4)
    assert delete.pending
    assert read.pending
    cluster.settle()
    assert delete.value.revision == 1 + KEYS + 1
    assert [kv.mod_revision for kv in read.value.kvs] == [1 + KEYS + 2]


def test_many_puts_behind_long_delete_complete_early() -> None:
    cluster, leader = populated_cluster()
    before = cluster.put(leader, b"x")
    delete = delete_all(cluster, leader)
    after = [cluster.put(leader, b"y%d" % number) for number in range(1500)]
    until(leader, lambda: not after[-1].pending)
    assert delete.pending
    assert not before.pending
    more = cluster.put(leader, b"z")
    until(leader, lambda: not more.pending)
    assert delete.pending
    cluster.settle()
    base = 1 + KEYS
    assert before.value.revision == base + 1
    assert delete.value.revision == base + 2
    assert [put.value.revision for put in after] == list(range(base + 3, base + 1503))
    assert more.value.revision == base + 1503
    assert leader.core.machine.revision == base + 1503


def test_follower_responds_early_to_its_own_puts() -> None:
    cluster, leader = populated_cluster(3)
    follower = cluster.follower()
    delete_all(cluster, leader)
    for _ in range(3):
        for peer in cluster.peers.values():
            peer.work()
        while cluster.network:
            message = cluster.network.popleft()
            cluster.peers[message.to].core.receive([message])
    put = cluster.put(follower, b"x")
    for _ in range(8):
        for peer in cluster.peers.values():
            peer.work()
        while cluster.network:
            message = cluster.network.popleft()
            cluster.peers[message.to].core.receive([message])
    assert put.value.revision == 1 + KEYS + 2
    assert follower.core.machine.revision == 1 + KEYS
    cluster.settle()
    revisions = {peer.core.machine.revision for peer in cluster.peers.values()}
    assert revisions == {1 + KEYS + 2}


@pytest.mark.parametrize(
    "uncertain",
    [
        lambda c, p: c.put(p, b"x", lease=7),
        lambda c, p: delete_all(c, p),
        lambda c, p: c.command(
            p,
            CommandKind.TXN,
            rpc_pb2.TxnRequest(
                success=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"t"))]
            ),
        ),
        lambda c, p: c.command(
            p, CommandKind.PUT, rpc_pb2.PutRequest(key=b"k000", ignore_value=True)
        ),
        lambda c, p: c.command(
            p,
            CommandKind.ALARM,
            rpc_pb2.AlarmRequest(
                action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc_pb2.NOSPACE
            ),
        ),
    ],
    ids=["lease", "delete", "txn", "ignore", "alarm"],
)
def test_no_early_response_behind_unpredictable_entry(uncertain: Any) -> None:
    cluster, leader = populated_cluster()
    delete_all(cluster, leader)
    run_iterations(leader)
    unpredictable = uncertain(cluster, leader)
    put = cluster.put(leader, b"x")
    run_iterations(leader, 12)
    assert unpredictable.pending
    assert put.pending
    cluster.settle()
    assert not unpredictable.pending
    assert not put.pending


def test_put_with_prev_kv_waits_without_blocking_later_puts() -> None:
    cluster, leader = populated_cluster()
    delete = delete_all(cluster, leader)
    run_iterations(leader)
    request = rpc_pb2.PutRequest(key=b"k000", prev_kv=True)
    prev_kv_put = cluster.command(leader, CommandKind.PUT, request)
    grant = rpc_pb2.LeaseGrantRequest(ID=9, TTL=60)
    granted = cluster.command(leader, CommandKind.LEASE_GRANT, grant)
    put = cluster.put(leader, b"x")
    until(leader, lambda: not put.pending)
    assert delete.pending
    assert prev_kv_put.pending
    assert granted.pending
    cluster.settle()
    assert put.value.revision == prev_kv_put.value.revision + 1 == 1 + KEYS + 3
    assert granted.error is None


def test_active_alarm_disables_prediction() -> None:
    cluster, leader = populated_cluster()
    alarm = rpc_pb2.AlarmRequest(
        action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc_pb2.NOSPACE
    )
    cluster.command(leader, CommandKind.ALARM, alarm)
    delete_all(cluster, leader)
    run_iterations(leader)
    put = cluster.put(leader, b"x")
    run_iterations(leader, 12)
    assert put.pending
    cluster.settle()
    assert put.error == errors.NO_SPACE


def test_lease_revocation_and_expiry_revisions_are_predicted() -> None:
    cluster, leader = populated_cluster(lease=7)
    for number in (8, 9):
        grant = rpc_pb2.LeaseGrantRequest(ID=number, TTL=60)
        cluster.command(leader, CommandKind.LEASE_GRANT, grant)
    cluster.put(leader, b"other", lease=9)
    cluster.settle()
    revision = leader.core.machine.revision
    cluster.tick(600)
    for _ in range(50):
        cluster.now += 0.1
        leader.core.tick()
        run_iterations(leader, 4)
        if leader.core.applier.busy:
            break
    run_iterations(leader, 2)
    put = cluster.put(leader, b"x")
    until(leader, lambda: not put.pending)
    assert leader.core.machine.revision == revision
    assert put.value.revision == revision + 3
    cluster.settle()
    assert leader.core.machine.revision == revision + 3
    assert not leader.core.machine.leases


@pytest.mark.patches
def test_wrong_prediction_stops_the_member() -> None:
    """A bug in the prediction rules must be caught when the entry is applied."""
    cluster, leader = populated_cluster()

    def wrong_prediction(entry: Entry, revision: int, auth: Any) -> Prediction | None:
        prediction = predict(entry, revision, auth)
        return (
            prediction._replace(revision=prediction.revision + 1)
            if prediction and prediction.complete
            else prediction
        )

    with patch("kvstore.store.member.writes.early_responses.predict", wrong_prediction):
        delete_all(cluster, leader)
        run_iterations(leader)
        put = cluster.put(leader, b"x")
        until(leader, lambda: not put.pending)
        with pytest.raises(
            PredictionError, match=rf"produced revision {KEYS + 3}, error None, but"
        ):
            cluster.settle()


def record_early_responses(peer: Peer) -> list[int]:
    """Enables responding before applying, and returns a list that records the state machine's
    revision at each such response."""
    revisions: list[int] = []
    peer.core.applier.flush_responses = lambda: revisions.append(peer.core.machine.revision)
    return revisions


def test_single_put_is_acknowledged_then_applied_in_the_same_iteration() -> None:
    cluster, leader = populated_cluster()
    early = record_early_responses(leader)
    put = cluster.put(leader, b"x")
    until(leader, lambda: not put.pending)
    assert early == [1 + KEYS]
    assert put.value.revision == leader.core.machine.revision == 1 + KEYS + 1


def test_state_dependent_entries_and_large_batches_are_applied_before_responding() -> None:
    cluster, leader = populated_cluster()
    early = record_early_responses(leader)
    prev_kv_put = cluster.command(
        leader, CommandKind.PUT, rpc_pb2.PutRequest(key=b"k000", prev_kv=True)
    )
    cluster.settle()
    assert rpc_pb2.PutResponse.FromString(prev_kv_put.value.body).prev_kv.key == b"k000"
    many = [cluster.put(leader, b"x") for _ in range(EARLY_RESPONSE_ENTRIES + 1)]
    cluster.settle()
    assert not any(put.pending for put in many)
    alarm = rpc_pb2.AlarmRequest(
        action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc_pb2.NOSPACE
    )
    cluster.command(leader, CommandKind.ALARM, alarm)
    cluster.settle()
    refused = cluster.put(leader, b"x")
    cluster.settle()
    assert refused.error == errors.NO_SPACE
    assert not early


def test_put_gets_an_early_response_only_if_it_is_permitted_at_its_log_position() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    core, al = leader.core, Principal(AuthMethod.CERTIFICATE, "al")

    def change(kind: AuthChange, request: Any) -> None:
        payload = change_payload(kind, request.SerializeToString())
        core.write(CommandKind.AUTH_CHANGE, payload, Outcome(), MEMBER)

    def put(principal: Principal | None, key: bytes = b"k", prev_kv: bool = False) -> Outcome:
        outcome, request = Outcome(), rpc_pb2.PutRequest(key=key, prev_kv=prev_kv)
        core.write(CommandKind.PUT, request.SerializeToString(), outcome, principal)
        return outcome

    features = features_payload({AUTH: KNOWN[AUTH]}, list(core.machine.members))
    core.write(CommandKind.FEATURES, features, Outcome())
    cluster.settle()
    for name in ("root", "al"):
        change(
            AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name=name, hashedPassword="JDJiJA==")
        )
        change(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name=name))
        change(AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name))
    grant = rpc_pb2.AuthRoleGrantPermissionRequest(name="al", perm={"key": b"k", "permType": 1})
    change(AuthChange.ROLE_GRANT_PERMISSION, grant)
    cluster.settle()
    early = record_early_responses(leader)

    before = put(None)
    change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())
    after = put(None)
    cluster.settle()
    assert (before.value.revision, after.error, early) == (2, errors.USER_EMPTY, [1])

    for principal, key, prev_kv, error in (
        (None, b"k", False, errors.USER_EMPTY),
        (al, b"other", False, errors.PERMISSION_DENIED),
        (al, b"k", True, errors.PERMISSION_DENIED),
        (Principal(AuthMethod.LOGIN, "al", 1), b"k", False, errors.INVALID_AUTH_TOKEN),
    ):
        denied, permitted = put(principal, key, prev_kv), put(al)
        cluster.settle()
        assert (denied.error, permitted.value.revision) == (error, core.machine.revision)

    before = put(al)
    change(AuthChange.USER_REVOKE_ROLE, rpc_pb2.AuthUserRevokeRoleRequest(name="al", role="al"))
    after = put(al)
    cluster.settle()
    later = put(al)
    cluster.settle()
    assert (before.value.revision, early) == (7, [1, 6])
    assert after.error == later.error == errors.PERMISSION_DENIED


def test_long_batch_commits_in_a_thread_and_is_visible_after_the_loop_callback() -> None:
    cluster, leader = populated_cluster()
    posted: list[Callable[[], None]] = []
    leader.core.applier.on_loop = posted.append
    delete = delete_all(cluster, leader)
    cluster.settle()
    assert len(posted) == 1
    assert delete.pending
    assert not leader.core.applier.idle
    assert not leader.core.applier.busy
    put = cluster.put(leader, b"x")
    cluster.settle()
    assert put.value.revision == 1 + KEYS + 2
    assert leader.core.machine.revision == 1 + KEYS
    posted.pop()()
    assert delete.value.revision == 1 + KEYS + 1
    assert rpc_pb2.DeleteRangeResponse.FromString(delete.value.body).deleted == KEYS
    cluster.settle()
    assert leader.core.machine.revision == 1 + KEYS + 2
    assert not posted


def test_member_stopped_during_commit_ignores_its_completion() -> None:
    cluster, leader = populated_cluster()
    posted: list[Callable[[], None]] = []
    leader.core.applier.on_loop = posted.append
    delete = delete_all(cluster, leader)
    cluster.settle()
    leader.core.close()
    posted.pop()()
    assert delete.error == errors.STOPPED


def entry(index: int, size: int = 0) -> Entry:
    payload = rpc_pb2.PutRequest(key=b"k", value=bytes(size)).SerializeToString()
    return Entry(index, 1, EntryKind.NORMAL, encode(CommandKind.PUT, index, payload))


def test_predictions_are_limited_by_entry_count_and_size() -> None:
    with patch("kvstore.store.member.writes.early_responses.MAX_PREDICTED_ENTRIES", 10):
        predictor = ResultPredictor()
        predictor.anchor(1, 1)
        prediction = predictor.predict([entry(index) for index in range(1, 30)])
        assert [result.revision for result in prediction] == list(range(2, 12))
        predictor.check(2, prediction[:4])
        assert len(predictor.predict([entry(index) for index in range(12, 30)])) == 4
    with patch("kvstore.store.member.writes.early_responses.MAX_PREDICTED_BYTES", 1_000):
        predictor = ResultPredictor()
        predictor.anchor(1, 1)
        assert len(predictor.predict([entry(index, 400) for index in range(2, 30)])) == 3


def test_prediction_requires_consecutive_entries() -> None:
    predictor = ResultPredictor()
    predictor.anchor(1, 1)
    with pytest.raises(AssertionError, match="entry 3 after 1"):
        predictor.predict([entry(3)])


def test_only_simple_puts_are_predicted() -> None:
    def prediction(**fields: Any) -> Prediction | None:
        payload = rpc_pb2.PutRequest(key=b"k", **fields).SerializeToString()
        return predict(Entry(5, 1, EntryKind.NORMAL, encode(CommandKind.PUT, 3, payload)), 10)

    assert prediction(value=b"v") == Prediction(3, 11, True)
    assert prediction(prev_kv=True) == Prediction(3, 11, False)
    assert (
        prediction(lease=1)
        is prediction(ignore_value=True)
        is prediction(ignore_lease=True)
        is None
    )
    assert predict(Entry(5, 1, EntryKind.NORMAL, b""), 10) == Prediction(0, 10, False)
    assert predict(Entry(5, 1, EntryKind.CONF_CHANGE, b""), 10) is None
    damaged = encode(CommandKind.PUT, 3, b"\xff\xff")
    assert predict(Entry(5, 1, EntryKind.NORMAL, damaged), 10) is None
