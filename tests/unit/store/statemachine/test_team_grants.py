"""Grants of namespaces, the details of denials, and tokens that expire."""

from __future__ import annotations

import msgpack
import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import AuthChange, AuthMethod, Principal, StateMachine
from kvstore.store.statemachine.auth.records import auth_records
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.team_kit import TeamBench, user

OWN_KEYS = (
    b"/namespaces/pay/a",
    b"/kvstore/services/pay/api/1",
    b"/kvstore/settings/pay/api",
    b"/kvstore/guards/pay/api",
    b"/kvstore/secrets/pay/password",
    b"/kvstore/mesh/virtualservice/pay/api",
    b"/kvstore/mesh/akindofthefuture/pay/api",
)


@pytest.fixture
def bench():
    return TeamBench(MemoryStore(StateMachine.TABLES))


def permissions(bench, name="pay"):
    return bench.machine.auth.permissions(user(name))


@pytest.mark.parametrize("key", OWN_KEYS)
@pytest.mark.parametrize("has_tree", [False, True])
def test_grant_covers_a_namespace_and_no_other(bench, key, has_tree):
    if has_tree:
        bench.change(AuthChange.PROTECT, [b"/zk/", b"key"])
    bench.change(AuthChange.ROLE_GRANT_NAMESPACE, ["shop", "pay", False])
    bench.reopen()
    assert bench.as_user("pay").put(key).error is None
    for other in (b"/shop/", b"/payment/", b"/pay-2/", b"/pay", b"/shop/pay/"):
        assert bench.put(key.replace(b"/pay/", other)).error == errors.PERMISSION_DENIED
    assert permissions(bench, "shop").readable.covers(key, b"")
    assert bench.as_user("shop").put(key).error == errors.PERMISSION_DENIED
    bench.change(AuthChange.ROLE_REVOKE_NAMESPACE, ["shop", "pay"])
    assert not permissions(bench, "shop").readable.covers(key, b"")


def test_range_of_mesh_resources_must_stay_in_the_namespace(bench):
    start = b"/kvstore/mesh/sidecar/pay/"
    covers = permissions(bench).writable.covers
    assert covers(start, start[:-1] + b"0")
    for end in (start[:-1] + b"1", b"/kvstore/mesh/virtualservice/pay0", b"\x00"):
        assert not covers(start, end)


@pytest.mark.parametrize("key", [b"/kvstore/mesh/namespace/pay/pay", b"/kvstore/namespaces/pay"])
def test_team_reads_but_does_not_change_its_declarations(bench, key):
    assert permissions(bench).readable.covers(key, b"")
    assert bench.as_user("pay").put(key).error == errors.PERMISSION_DENIED


def test_records_without_the_new_fields_keep_their_format(bench):
    """Older members must read them, and compute the same hash."""
    bench.change(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="plain"))
    bench.change(AuthChange.TOKEN_CREATE, ["t", "pay", b"digest"])
    records = [msgpack.unpackb(record) for _, record in auth_records(bench.store.read())]
    assert ["plain", []] in records
    assert ["t", "pay", b"digest"] in records


@pytest.mark.parametrize(
    ("writes", "key", "range_end", "missing", "command"),
    [
        (True, b"/a b", b"", "the key '/a b'", "grant-permission pay write '/a b'"),
        (False, b"/a/", b"/a0", "the prefix /a/", "grant-permission pay read /a/ --prefix"),
        (False, b"a", b"c", "the keys from a up to c", "grant-permission pay read a c"),
        (False, b"\x00", b"\x00", "all keys", "grant-permission pay read '' --prefix"),
        (True, b"\xff\n", b"", "the key KEY", "grant-permission pay write KEY"),
        (True, b"/namespaces/shop/a", b"", "", "grant-namespace pay readwrite shop"),
        (
            False,
            b"/kvstore/services/shop/",
            b"/kvstore/services/shop0",
            "",
            "namespace pay read shop",
        ),
        (False, b"/kvstore/services/shop/api/1", b"", "", "grant-service pay api -n shop"),
        # A new permission for the same key replaces the old one.
        (True, b"/kvstore/namespaces/pay", b"", "", "pay readwrite /kvstore/namespaces/pay"),
        (False, b"/zk/a", b"", "", "grant-permission zookeeper-keys read /zk/a"),
    ],
)
def test_denial_names_the_permission_and_its_command(
    bench, writes, key, range_end, missing, command
):
    if b"zk" in key:
        bench.change(AuthChange.PROTECT, [b"/zk/", b"key"])
    with pytest.raises(errors.EtcdError) as raised:
        (permissions(bench).write if writes else permissions(bench).read)(key, range_end)
    assert raised.value == errors.PERMISSION_DENIED
    access = "write" if writes else "read"
    assert raised.value.detail.startswith(f"user 'pay' lacks {access} permission on {missing}")
    assert raised.value.detail.endswith(f"{command}`")


def test_denial_of_a_lease_does_not_reveal_its_keys(bench):
    bench.grant(1)
    bench.put(b"secret-name", lease=1)
    detail = bench.as_user("pay").revoke(1).error.detail
    assert "a key of lease 0000000000000001" in detail
    assert "secret-name" not in detail


def valid_secrets(bench):
    def is_valid(digest):
        holder = Principal(AuthMethod.TOKEN, "pay", int.from_bytes(digest))
        return bench.machine.auth.watch_permissions(holder).valid

    return [digest for digest in (b"a", b"b", b"c") if is_valid(digest)]


def test_rotation_restarts_the_lifetime_and_limits_former_secrets(bench):
    bench.change(AuthChange.TOKEN_CREATE_EXPIRING, ["t", "pay", b"a", 100, 100_000])
    bench.change(AuthChange.TOKEN_ROTATE, ["t", b"a", b"b", 90_000, 60])
    with pytest.raises(errors.EtcdError, match="concurrent request"):
        bench.change(AuthChange.TOKEN_ROTATE, ["t", b"a", b"c", 90_000, 60])
    # The response was lost, and the client tries again with its first secret.
    bench.change(AuthChange.TOKEN_ROTATE, ["t", b"b", b"c", 91_000, 60])
    bench.reopen()
    assert valid_secrets(bench) == [b"a", b"b", b"c"]
    for expiry_ms, left in ((100_000, [b"b", b"c"]), (151_000, [b"c"]), (191_000, [])):
        assert bench.machine.auth.next_token_expiry_ms == expiry_ms
        bench.change(AuthChange.TOKENS_EXPIRE, expiry_ms)
        assert valid_secrets(bench) == left
    assert not bench.machine.auth.tokens


def test_rotation_without_grace_and_revocation_end_all_former_secrets(bench):
    bench.change(AuthChange.TOKEN_CREATE, ["t", "pay", b"a"])
    bench.change(AuthChange.TOKEN_ROTATE, ["t", b"a", b"b", 1_000, 60])
    bench.change(AuthChange.TOKEN_ROTATE, ["t", b"b", b"c", 2_000, 0])
    assert valid_secrets(bench) == [b"c"]
    assert bench.machine.auth.next_token_expiry_ms == 0
    bench.change(AuthChange.TOKEN_ROTATE, ["t", b"c", b"a", 3_000, 60])
    bench.change(AuthChange.TOKEN_REVOKE, "t")
    assert valid_secrets(bench) == []
