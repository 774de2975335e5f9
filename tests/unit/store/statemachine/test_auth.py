"""Tests of principals and the auth state. The golden traces cover authorization."""

from __future__ import annotations

import base64
from itertools import combinations

import pytest

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import CommandError, CommandKind, StateMachine, keys_named
from kvstore.store.statemachine.auth.changes import (
    AuthChange,
    apply_change,
    change_payload,
    check_hash,
    normalize_hash,
)
from kvstore.store.statemachine.auth.permissions import KeyRanges
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal, split, unpack
from kvstore.store.statemachine.auth.records import delete_auth
from kvstore.store.statemachine.auth.state import AuthState, Role, User
from kvstore.store.statemachine.command import encode_as
from kvstore.store.storage.store import Store
from raft.types import Entry, EntryKind
from tests.unit.store.statemachine.kit import Bench

HASH = "JDJiJA=="


def changed(auth: AuthState, change: AuthChange, request: object) -> AuthState:
    encoded: bytes = request.SerializeToString()  # type: ignore[attr-defined]
    return apply_change(auth, change_payload(change, encoded))


def with_root(auth: AuthState) -> AuthState:
    added = changed(
        auth, AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="root", hashedPassword=HASH)
    )
    granted = rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
    return changed(added, AuthChange.USER_GRANT_ROLE, granted).changed(enabled=True)


def put_result(auth: AuthState, principal: Principal) -> str:
    """Returns the error message for a put by this principal, or "yes"."""
    try:
        permissions = auth.permissions(principal)
        if permissions is not None:
            permissions.write(b"k")
    except EtcdError as error:
        return error.message.removeprefix("etcdserver: ")
    return "yes"


def test_principal_is_encoded_before_command() -> None:
    for principal in (
        MEMBER,
        Principal(AuthMethod.LOGIN, "al", 7),
        Principal(AuthMethod.SIGNED, "ä" * 300, 2**64 - 1),
    ):
        data = encode_as(principal.packed, CommandKind.PUT, 5, b"payload")
        assert data[:9] == b"\x14" + bytes(7) + b"\x05"
        kind, packed, payload = split(data[9:])
        assert (kind, payload) == (CommandKind.PUT, b"payload")
        assert repr(unpack(packed)) == repr(principal)


@pytest.mark.parametrize("packed", [b"", b"\x09" + bytes(12), bytes(12) + b"\x01", bytes(13)])
def test_invalid_principal_is_fatal(packed: bytes) -> None:
    if packed == bytes(13):
        unpack(packed)  # the member principal
        return
    with pytest.raises(CommandError):
        unpack(packed)


@pytest.mark.parametrize("payload", [b"", b"\x00", b"\xff", b"\x0c\xc1", b"\x0c\x01"])
def test_invalid_auth_change_is_fatal(payload: bytes) -> None:
    with pytest.raises(CommandError):
        apply_change(AuthState(), payload)


def test_jwt_grants_key_access_until_auth_revision_changes() -> None:
    auth = with_root(AuthState())
    assert put_result(auth, Principal(AuthMethod.SIGNED, "root", 3)) == "yes"
    assert put_result(auth, Principal(AuthMethod.SIGNED, "root", 4)) == "yes"
    old = Principal(AuthMethod.SIGNED, "root", 2)
    assert put_result(auth, old) == "revision of auth store is old"
    permissions = auth.permissions(old)
    assert permissions is not None
    permissions.require_admin()
    assert put_result(auth, Principal(AuthMethod.SIGNED, "root")) == "user name is empty"
    assert put_result(auth, Principal(AuthMethod.SIGNED, "gone", 3)) == "permission denied"
    assert put_result(auth, Principal(AuthMethod.CERTIFICATE)) == "permission denied"


def test_permissions_object_is_reused_while_unchanged() -> None:
    auth = with_root(AuthState())
    for change, request in (
        (AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="al", hashedPassword=HASH)),
        (AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="r")),
    ):
        auth = changed(auth, change, request)
    al = Principal(AuthMethod.CERTIFICATE, "al")
    permissions = auth.permissions(al)
    another = rpc_pb2.AuthUserAddRequest(name="bo", hashedPassword=HASH)
    auth = changed(auth, AuthChange.USER_ADD, another)
    assert auth.permissions(al) is permissions
    granted = changed(
        auth, AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="al", role="r")
    )
    assert granted.permissions(al) is not permissions
    allowed = rpc_pb2.AuthRoleGrantPermissionRequest(name="r", perm={"key": b"k"})
    more = changed(granted, AuthChange.ROLE_GRANT_PERMISSION, allowed)
    assert more.permissions(al) is not granted.permissions(al)


def test_revoked_token_stays_invalid_when_name_is_reused() -> None:
    def create(auth: AuthState, digest: bytes) -> AuthState:
        packed = b"\x93\xa1t\xa4root\xc4\x20" + digest.ljust(32)
        return apply_change(auth, change_payload(AuthChange.TOKEN_CREATE, packed))

    auth = create(with_root(AuthState()), b"one")
    secret = auth.secret_of(b"one".ljust(32))
    assert secret is not None
    holder = Principal(AuthMethod.TOKEN, secret.token.user, secret.fingerprint)
    assert put_result(auth, holder) == "yes"
    auth = apply_change(auth, change_payload(AuthChange.TOKEN_REVOKE, b"\xa1t"))
    assert put_result(auth, holder) == "invalid auth token"
    assert put_result(create(auth, b"two"), holder) == "invalid auth token"


def test_adjacent_and_overlapping_ranges_are_merged() -> None:
    ranges = KeyRanges([(b"c", b"e"), (b"a", b"c"), (b"b", b""), (b"x", b"\x00"), (b"y", b"z")])
    assert ranges.range_end_at(b"a") == b"e"
    assert ranges.range_end_at(b"e") is None
    assert ranges.range_end_at(b"zz") == b""
    assert ranges.covers(b"x", b"\x00")
    assert not ranges.covers(b"d", b"\x00")
    assert ranges.within(b"", None) == [(b"a", b"e"), (b"x", None)]
    assert ranges.within(b"b", b"y") == [(b"b", b"e"), (b"x", b"y")]
    assert ranges.within(b"e", b"x") == []


def test_overlap_agrees_with_the_intersection() -> None:
    bounds = [b"", b"a", b"b", b"c", b"d", b"e", b"e\x00", b"f", b"x", b"y", b"z"]
    for ranges in (KeyRanges(), KeyRanges([(b"b", b"d"), (b"e", b""), (b"y", b"\x00")])):
        for start, stop in combinations(bounds, 2):
            assert ranges.overlaps(start, stop) == bool(ranges.within(start, stop))


@pytest.mark.parametrize("tree_prefixes", [(), (b"/tree/",)])
def test_users_with_the_same_roles_share_their_ranges(tree_prefixes: tuple[bytes, ...]) -> None:
    roles = {name: Role(name, (), ((name, True),)) for name in ("pay", "shop")}
    teams = {f"user{number}": "pay" if number % 2 else "shop" for number in range(20)}
    users = {name: User(name, b"", (team,), True, 1, 1) for name, team in teams.items()}
    auth = AuthState(enabled=True, users=users, roles=roles, tree_prefixes=tree_prefixes)
    ranges: set[KeyRanges] = set()
    for name, team in teams.items():
        permissions = auth.permissions(Principal(AuthMethod.CERTIFICATE, name))
        assert permissions is not None
        for each in (permissions, permissions.in_tree):
            assert each.user is not None
            assert each.user.name == name
            assert each.writable.covers(b"/namespaces/pay/k", b"") == (team == "pay")
            ranges.update((each.readable, each.writable))
    assert len(ranges) == (8 if tree_prefixes else 4)


def test_command_with_principal_has_its_keys_counted() -> None:
    put = rpc_pb2.PutRequest(key=b"a").SerializeToString()
    data = encode_as(MEMBER.packed, CommandKind.PUT, 5, put)
    entry = Entry(1, 1, EntryKind.NORMAL, data)
    assert keys_named(entry) == 1


def test_users_are_in_state_hash_and_can_be_deleted(store: Store) -> None:
    bench = Bench(store)
    bench.put(b"a")
    empty = bench.hash()
    bench.apply(
        change_payload(
            AuthChange.USER_ADD,
            rpc_pb2.AuthUserAddRequest(name="x" * 600, hashedPassword=HASH).SerializeToString(),
        ),
        CommandKind.AUTH_CHANGE,
    )
    assert bench.hash() != empty
    bench.reopen()
    assert list(bench.machine.auth.users) == ["x" * 600]
    txn = store.write()
    delete_auth(txn)
    txn.commit()
    txn.close()
    bench.machine = StateMachine(store)
    assert not bench.machine.auth.users
    assert bench.hash() == empty


@pytest.mark.parametrize("text", ["", "JDJi", "AAAA=", "AAAA===", "YQ==", "YR==", "YQ", "=", "é"])
def test_password_hash_is_normalized_before_proposing(text: str) -> None:
    proposed = normalize_hash(text)
    if proposed == "=":
        with pytest.raises(EtcdError):
            check_hash(text)
    else:
        assert check_hash(proposed) == check_hash(text)
        assert base64.b64encode(check_hash(proposed)).decode() == proposed
    assert normalize_hash(proposed) == proposed
