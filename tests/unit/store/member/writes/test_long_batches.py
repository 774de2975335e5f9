"""Tests when and in which order writes complete, in particular around a slow entry."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal
from kvstore.store.statemachine.features import AUTH, KNOWN, features_payload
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


def populated_cluster(size: int = 1, **options: Any) -> tuple[Cluster, Peer]:
    cluster = Cluster(size, **options)
    leader = cluster.elect()
    for number in range(KEYS):
        cluster.put(leader, b"k%03d" % number)
    cluster.settle()
    return cluster, leader


def delete_all(cluster: Cluster, peer: Peer) -> Outcome:
    request = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l")
    return cluster.command(peer, CommandKind.DELETE_RANGE, request)


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_puts_around_a_long_delete_complete_in_order_and_only_once_applied(is_forwarded) -> None:
    cluster, leader = populated_cluster(3)
    peer = cluster.follower() if is_forwarded else leader
    completed = []

    def done(result, error) -> None:
        assert error is None and result.revision <= peer.core.machine.revision
        completed.append(result.revision)

    put = CommandKind.PUT, rpc_pb2.PutRequest(key=b"x")
    delete = CommandKind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l")
    for kind, request in (put, delete, *[put] * 1500):
        peer.core.write(kind, request.SerializeToString(), done)
    cluster.settle()
    assert completed == list(range(KEYS + 2, KEYS + 1504))


def test_put_is_authorized_at_its_log_position() -> None:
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

    before = put(None)
    change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())
    after = put(None)
    cluster.settle()
    assert (before.value.revision, after.error) == (2, errors.USER_EMPTY)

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
    assert before.value.revision == 7
    assert after.error == later.error == errors.PERMISSION_DENIED


def test_long_batch_commits_in_a_thread_and_is_visible_after_the_loop_callback() -> None:
    posted: list[Callable[[], None]] = []
    cluster, leader = populated_cluster(call_from_thread=posted.append)
    delete = delete_all(cluster, leader)
    cluster.settle()
    assert len(posted) == 1
    assert delete.pending
    assert not leader.core.applier.idle
    assert not leader.core.applier.busy
    put = cluster.put(leader, b"x")
    cluster.settle()
    assert put.pending
    assert leader.core.machine.revision == 1 + KEYS
    posted.pop()()
    assert delete.value.revision == 1 + KEYS + 1
    assert rpc_pb2.DeleteRangeResponse.FromString(delete.value.body).deleted == KEYS
    cluster.settle()
    assert put.value.revision == leader.core.machine.revision == 1 + KEYS + 2
    assert not posted


def test_member_stopped_during_commit_ignores_its_completion() -> None:
    posted: list[Callable[[], None]] = []
    cluster, leader = populated_cluster(call_from_thread=posted.append)
    delete = delete_all(cluster, leader)
    cluster.settle()
    leader.core.close()
    posted.pop()()
    assert delete.error == errors.STOPPED
