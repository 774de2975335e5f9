"""Tests of the authorization invariants on valid and invalid histories."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from kvstore import errors
from kvstore.pb import auth_pb2, rpc_pb2
from kvstore.security.tokens import digest_of
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal
from kvstore.store.statemachine.command import CommandKind, encode_as
from tests.sim.checks.observer import Invariant
from tests.sim.checks.stubs import StubProcess, StubWorld, apply, command, expect_violation
from tests.sim.invariants.i30_atomic_transactions import AtomicTransactions
from tests.sim.invariants.i46_permissions_enforced import PermissionsEnforced
from tests.sim.invariants.i47_auth_state_agrees import AuthStateAgrees
from tests.sim.invariants.i55_revoked_permissions import RevokedPermissionsDenied
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.workloads.credentials import AccessRecord, Credentials, RequiredAccess

S = 1_000_000_000
KEY, OTHER = b"u1", b"u2"
READ, WRITE = RequiredAccess(False, KEY), RequiredAccess(True, KEY)
ANN = Credentials("ann")
HASH = "JDJhJDEw"
"""A placeholder in Base64. These tests never log in."""


class Harness:
    """A process with authentication enabled and a user `ann` with read and write access to one
    key."""

    def __init__(self, *kinds: type[Invariant]) -> None:
        self.world: Any = StubWorld()
        self.invariants: Any = [kind(self.world) for kind in kinds]
        self.process: Any = StubProcess(self.world)
        self.canon = canonical_history_of(self.world)
        self.change(
            AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="root", hashedPassword=HASH)
        )
        self.change(
            AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
        )
        self.change(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="r"))
        self.add_ann()
        self.grant()
        self.change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())

    @property
    def index(self) -> int:
        index: int = self.process.machine.applied_index
        return index

    def apply(self, kind: CommandKind, payload: bytes, principal: Principal = MEMBER) -> Any:
        """Applies one entry and returns its result."""
        data = encode_as(principal.packed, kind, 1 << 48 | self.index, payload)
        return apply(self.process, data, watchers=self.invariants)[1][0]

    def change(self, change: AuthChange, request: Any) -> Any:
        body = request if isinstance(request, bytes) else request.SerializeToString()
        result = self.apply(CommandKind.AUTH_CHANGE, change_payload(change, body))
        assert result.error is None
        return result

    def add_ann(self) -> None:
        self.change(
            AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="ann", hashedPassword=HASH)
        )
        self.change(
            AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="ann", role="r")
        )

    def grant(self, kind: int = auth_pb2.Permission.READWRITE) -> None:
        permission: Any = auth_pb2.Permission(key=KEY)
        permission.permType = kind
        self.change(
            AuthChange.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name="r", perm=permission),
        )

    def revoke(self) -> None:
        request = rpc_pb2.AuthRoleRevokePermissionRequest(role="r", key=KEY)
        self.change(AuthChange.ROLE_REVOKE_PERMISSION, request)

    def put(self, key: bytes = KEY, principal: Principal = MEMBER) -> Any:
        put = rpc_pb2.PutRequest(key=key, value=b"v%d" % self.index)
        return self.apply(CommandKind.PUT, put.SerializeToString(), principal)

    def used(
        self, *needs: RequiredAccess, badge: Credentials = ANN, began: float = 0, **how: Any
    ) -> None:
        for invariant in self.invariants:
            invariant.used(AccessRecord(badge, needs, int(began * S), **how))

    def at(self, seconds: float) -> None:
        self.world.now_ns = int(seconds * S)


CERTIFIED = Principal(AuthMethod.CERTIFICATE, "ann")


# ---- I46 and the authorization model


def test_i46_only_authorized_entries_succeed() -> None:
    harness = Harness(AtomicTransactions, PermissionsEnforced)
    assert harness.put(principal=CERTIFIED).error is None
    assert harness.put(OTHER, principal=CERTIFIED).error == errors.PERMISSION_DENIED
    assert (
        harness.put(principal=Principal(AuthMethod.LOGIN, "ann", 1)).error
        == errors.INVALID_AUTH_TOKEN
    )
    harness.revoke()
    assert harness.put(principal=CERTIFIED).error == errors.PERMISSION_DENIED
    anonymous = command(CommandKind.PUT, rpc_pb2.PutRequest(key=KEY))
    _, results = apply(harness.process, anonymous, watchers=harness.invariants)
    assert results[0].error == errors.USER_EMPTY
    verdicts = list(harness.canon.users.verdicts.values())
    assert verdicts.count(errors.PERMISSION_DENIED) == 2


def test_i46_every_operation_in_a_transaction_is_checked() -> None:
    harness = Harness(AtomicTransactions, PermissionsEnforced)
    txn = rpc_pb2.TxnRequest()
    txn.success.add().request_put.key = KEY
    inner = txn.failure.add().request_txn
    inner.success.add().request_range.key = OTHER
    result = harness.apply(CommandKind.TXN, txn.SerializeToString(), CERTIFIED)
    assert result.error == errors.PERMISSION_DENIED


def test_i46_detects_use_of_a_revoked_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(PermissionsEnforced)
    auth = harness.process.machine.auth
    harness.revoke()
    monkeypatch.setattr(type(auth), "permissions_of", lambda self, packed: None)
    with expect_violation("I46"):
        harness.put(principal=CERTIFIED)


# ---- I47


def test_i47_compares_users_with_the_log() -> None:
    harness = Harness(AuthStateAgrees)
    harness.change(AuthChange.TOKEN_CREATE, msgpack.packb(["t", "ann", digest_of("secret")]))
    harness.change(AuthChange.USER_DELETE, rpc_pb2.AuthUserDeleteRequest(name="ann"))
    harness.add_ann()
    harness.change(AuthChange.DISABLE, rpc_pb2.AuthDisableRequest())
    machine = harness.process.machine
    machine._state = machine._state._replace(auth=machine.auth.changed(revision=3))
    with expect_violation("I47"):
        harness.put()


# ---- I55


def test_i55_permission_is_valid_until_revoked() -> None:
    harness = Harness(RevokedPermissionsDenied)
    harness.at(10)
    harness.revoke()
    harness.used(WRITE, began=9.9)
    harness.used(WRITE, began=10)
    harness.at(11)
    harness.put()
    with expect_violation("I55"):
        harness.used(WRITE, began=10.1)
    harness.grant()
    harness.used(WRITE, READ, began=10.1)
    with expect_violation("I55"):
        harness.used(READ, RequiredAccess(False, OTHER), began=10.1)


def test_i55_stale_read_returns_nothing_newer_than_the_revocation() -> None:
    harness = Harness(RevokedPermissionsDenied)
    old = harness.put().revision
    harness.revoke()
    new = harness.put().revision
    harness.at(10)
    harness.used(READ, began=9, lags=True, revision=old)
    with expect_violation("I55"):
        harness.used(READ, began=9, lags=True, revision=new)
    harness.grant()
    harness.used(READ, began=9, lags=True, revision=new)


def test_i55_password_change_invalidates_logins_but_not_watches() -> None:
    harness = Harness(RevokedPermissionsDenied)
    login = Credentials("ann", f"letters.{harness.index}")
    harness.used(READ, badge=login)
    harness.at(10)
    harness.change(
        AuthChange.USER_CHANGE_PASSWORD,
        rpc_pb2.AuthUserChangePasswordRequest(name="ann", hashedPassword=HASH),
    )
    revision = harness.put().revision
    harness.at(11)
    with expect_violation("I55"):
        harness.used(READ, badge=login, began=10.5)
    harness.used(READ, badge=login, lags=True, revision=revision, watching=True)
    harness.change(AuthChange.USER_DELETE, rpc_pb2.AuthUserDeleteRequest(name="ann"))
    harness.add_ann()
    revision = harness.put().revision
    with expect_violation("I55"):
        harness.used(READ, badge=login, lags=True, revision=revision, watching=True)


def test_i55_revoked_long_lived_token_is_rejected() -> None:
    harness = Harness(RevokedPermissionsDenied)
    harness.change(AuthChange.TOKEN_CREATE, msgpack.packb(["t", "ann", digest_of("secret")]))
    token = Credentials("ann", "secret")
    harness.at(10)
    harness.put()
    harness.used(READ, badge=token, began=10.5)
    harness.change(AuthChange.TOKEN_REVOKE, msgpack.packb("t"))
    harness.at(11)
    with expect_violation("I55"):
        harness.used(READ, badge=token, began=10.5)
