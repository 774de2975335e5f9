"""Tests of the authorization invariants on valid and invalid histories."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from kvstore import errors
from kvstore.pb import auth_pb2, rpc_pb2
from kvstore.security.tokens import digest_of
from kvstore.store.machine.auth.asker import MEMBER, Asker, Proof
from kvstore.store.machine.auth.changes import Change, change_payload
from kvstore.store.machine.command import CommandKind, encode_as
from tests.sim.badges import Badge, Need, Use
from tests.sim.invariants.i30_all_or_nothing import AllOrNothing
from tests.sim.invariants.i46_rights_decide import RightsDecide
from tests.sim.invariants.i47_same_users_on_all import SameUsersOnAll
from tests.sim.invariants.i55_taken_rights_are_gone import TakenRightsAreGone
from tests.sim.observer import Invariant
from tests.sim.stubs import StubProcess, StubWorld, apply, command, objection
from tests.sim.tracking.canon import canon_of

S = 1_000_000_000
KEY, OTHER = b"u1", b"u2"
READ, WRITE = Need(False, KEY), Need(True, KEY)
ANN = Badge("ann")
HASH = "JDJhJDEw"
"""A placeholder in Base64. These tests never log in."""


class Bench:
    """A process with authentication enabled and a user `ann` with read and write access to one
    key."""

    def __init__(self, *kinds: type[Invariant]) -> None:
        self.world: Any = StubWorld()
        self.invariants: Any = [kind(self.world) for kind in kinds]
        self.process: Any = StubProcess(self.world)
        self.canon = canon_of(self.world)
        self.change(Change.USER_ADD, rpc_pb2.AuthUserAddRequest(name="root", hashedPassword=HASH))
        self.change(
            Change.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
        )
        self.change(Change.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="r"))
        self.add_ann()
        self.grant()
        self.change(Change.ENABLE, rpc_pb2.AuthEnableRequest())

    @property
    def index(self) -> int:
        index: int = self.process.machine.applied_index
        return index

    def apply(self, kind: CommandKind, payload: bytes, who: Asker = MEMBER) -> Any:
        """Applies one entry and returns its result."""
        data = encode_as(who.packed, kind, 1 << 48 | self.index, payload)
        return apply(self.process, data, watchers=self.invariants)[1][0]

    def change(self, change: Change, request: Any) -> Any:
        body = request if isinstance(request, bytes) else request.SerializeToString()
        result = self.apply(CommandKind.AUTH_CHANGE, change_payload(change, body))
        assert result.error is None
        return result

    def add_ann(self) -> None:
        self.change(Change.USER_ADD, rpc_pb2.AuthUserAddRequest(name="ann", hashedPassword=HASH))
        self.change(Change.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="ann", role="r"))

    def grant(self, kind: int = auth_pb2.Permission.READWRITE) -> None:
        permission: Any = auth_pb2.Permission(key=KEY)
        permission.permType = kind
        self.change(
            Change.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name="r", perm=permission),
        )

    def take(self) -> None:
        request = rpc_pb2.AuthRoleRevokePermissionRequest(role="r", key=KEY)
        self.change(Change.ROLE_REVOKE_PERMISSION, request)

    def put(self, key: bytes = KEY, who: Asker = MEMBER) -> Any:
        put = rpc_pb2.PutRequest(key=key, value=b"v%d" % self.index)
        return self.apply(CommandKind.PUT, put.SerializeToString(), who)

    def used(self, *needs: Need, badge: Badge = ANN, began: float = 0, **how: Any) -> None:
        for invariant in self.invariants:
            invariant.used(Use(badge, needs, int(began * S), **how))

    def at(self, seconds: float) -> None:
        self.world.now_ns = int(seconds * S)


CERTIFIED = Asker(Proof.CERTIFICATE, "ann")


# ---- I46 and the authorization model


def test_i46_only_authorized_entries_succeed() -> None:
    bench = Bench(AllOrNothing, RightsDecide)
    assert bench.put(who=CERTIFIED).error is None
    assert bench.put(OTHER, who=CERTIFIED).error == errors.PERMISSION_DENIED
    assert bench.put(who=Asker(Proof.LOGIN, "ann", 1)).error == errors.INVALID_AUTH_TOKEN
    bench.take()
    assert bench.put(who=CERTIFIED).error == errors.PERMISSION_DENIED
    anonymous = command(CommandKind.PUT, rpc_pb2.PutRequest(key=KEY))
    _, results = apply(bench.process, anonymous, watchers=bench.invariants)
    assert results[0].error == errors.USER_EMPTY
    verdicts = list(bench.canon.users.verdicts.values())
    assert verdicts.count(errors.PERMISSION_DENIED) == 2


def test_i46_every_operation_in_a_transaction_is_checked() -> None:
    bench = Bench(AllOrNothing, RightsDecide)
    txn = rpc_pb2.TxnRequest()
    txn.success.add().request_put.key = KEY
    inner = txn.failure.add().request_txn
    inner.success.add().request_range.key = OTHER
    found = bench.apply(CommandKind.TXN, txn.SerializeToString(), CERTIFIED)
    assert found.error == errors.PERMISSION_DENIED


def test_i46_detects_use_of_a_revoked_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(RightsDecide)
    auth = bench.process.machine.auth
    bench.take()
    monkeypatch.setattr(type(auth), "rights_of", lambda self, packed: None)
    with objection("I46"):
        bench.put(who=CERTIFIED)


# ---- I47


def test_i47_compares_users_with_the_log() -> None:
    bench = Bench(SameUsersOnAll)
    bench.change(Change.TOKEN_CREATE, msgpack.packb(["t", "ann", digest_of("secret")]))
    bench.change(Change.USER_DELETE, rpc_pb2.AuthUserDeleteRequest(name="ann"))
    bench.add_ann()
    bench.change(Change.DISABLE, rpc_pb2.AuthDisableRequest())
    machine = bench.process.machine
    machine._state = machine._state._replace(auth=machine.auth.changed(revision=3))
    with objection("I47"):
        bench.put()


# ---- I55


def test_i55_permission_is_valid_until_revoked() -> None:
    bench = Bench(TakenRightsAreGone)
    bench.at(10)
    bench.take()
    bench.used(WRITE, began=9.9)
    bench.used(WRITE, began=10)
    bench.at(11)
    bench.put()
    with objection("I55"):
        bench.used(WRITE, began=10.1)
    bench.grant()
    bench.used(WRITE, READ, began=10.1)
    with objection("I55"):
        bench.used(READ, Need(False, OTHER), began=10.1)


def test_i55_stale_read_returns_nothing_newer_than_the_revocation() -> None:
    bench = Bench(TakenRightsAreGone)
    old = bench.put().revision
    bench.take()
    new = bench.put().revision
    bench.at(10)
    bench.used(READ, began=9, lags=True, revision=old)
    with objection("I55"):
        bench.used(READ, began=9, lags=True, revision=new)
    bench.grant()
    bench.used(READ, began=9, lags=True, revision=new)


def test_i55_password_change_invalidates_logins_but_not_watches() -> None:
    bench = Bench(TakenRightsAreGone)
    login = Badge("ann", f"letters.{bench.index}")
    bench.used(READ, badge=login)
    bench.at(10)
    bench.change(
        Change.USER_CHANGE_PASSWORD,
        rpc_pb2.AuthUserChangePasswordRequest(name="ann", hashedPassword=HASH),
    )
    revision = bench.put().revision
    bench.at(11)
    with objection("I55"):
        bench.used(READ, badge=login, began=10.5)
    bench.used(READ, badge=login, lags=True, revision=revision, watching=True)
    bench.change(Change.USER_DELETE, rpc_pb2.AuthUserDeleteRequest(name="ann"))
    bench.add_ann()
    revision = bench.put().revision
    with objection("I55"):
        bench.used(READ, badge=login, lags=True, revision=revision, watching=True)


def test_i55_revoked_long_lived_token_is_rejected() -> None:
    bench = Bench(TakenRightsAreGone)
    bench.change(Change.TOKEN_CREATE, msgpack.packb(["t", "ann", digest_of("secret")]))
    token = Badge("ann", "secret")
    bench.at(10)
    bench.put()
    bench.used(READ, badge=token, began=10.5)
    bench.change(Change.TOKEN_REVOKE, msgpack.packb("t"))
    bench.at(11)
    with objection("I55"):
        bench.used(READ, badge=token, began=10.5)
