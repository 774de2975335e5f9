"""Users, roles and tokens over real gRPC calls, matching etcd 3.7.

Set `KVSTORE_AUTH_TARGET=host:port` to run the tests against an empty external server. They describe
etcd's behavior, except those marked `ours`.
"""

from __future__ import annotations

import base64
import os
import uuid
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import bcrypt
import grpc
import pytest

from kvstore import client as clients
from kvstore.pb import rpc_pb2, tokens_pb2
from kvstore.security.settings import LoginConfig
from tests.support import token_kinds
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.client import (
    Client,
    create,
    created,
    op_delete,
    op_put,
    op_range,
    op_txn,
)
from tests.unit.frontends.grpc.local_node import LocalNode
from tests.unit.frontends.grpc.serving import UNLIMITED, Served
from tests.unit.frontends.grpc.users import READ, READ_WRITE, WRITE, World, outcome

TARGET = os.environ.get("KVSTORE_AUTH_TARGET", "")
ours = pytest.mark.skipif(bool(TARGET), reason="etcd behaves differently")

EMPTY = "3 user name is empty"
BAD_TOKEN = "16 invalid auth token"
DENIED = "7 permission denied"
NO_MANAGEMENT = "3 invalid auth management"
FAILED = "3 authentication failed, invalid user ID or password"


class Server(Served):
    """The API on a single member, with a low bcrypt cost."""

    def __init__(self, **logins: Any) -> None:
        def build() -> Any:
            self.member = LocalNode()
            self.member.start()
            config = token_kinds.logins(LoginConfig(bcrypt_cost=4, **logins))
            return build_api(self.member, None, config).table  # type: ignore[arg-type]

        super().__init__(build)

    def close(self) -> None:
        self.thread.call(self.member.stop)
        super().close()


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    """A server shared by many tests, which must use unique names."""
    if TARGET:
        with grpc.insecure_channel(TARGET, options=UNLIMITED) as channel:
            yield World(channel)
        return
    server = Server()
    yield World(server.channel)
    server.close()


@pytest.fixture
def empty() -> Iterator[Client]:
    """A server without users."""
    server = Server()
    yield Client(server.channel)
    server.close()


def fresh(world: World, *permissions: tuple[int, bytes, bytes]) -> tuple[str, Client]:
    """Creates a unique user and a role of the same name."""
    name = f"u{uuid.uuid4().hex[:8]}"
    world.add(name, name, *permissions)
    return name, world.log_in(name)


@ours
def test_errors_before_any_user_exists(empty: Client) -> None:
    def call(name: str, /, **fields: Any) -> str:
        short = name if name.startswith("Auth") else f"Auth{name}"
        request = getattr(rpc_pb2, f"{short}Request")(**fields)
        response = getattr(rpc_pb2, f"{short}Response")
        return outcome(empty.unary, f"/etcdserverpb.Auth/{name}", request, response)

    assert call("AuthDisable") == "OK"
    assert call("Authenticate", name="root", password="x") == "9 authentication is not enabled"
    assert call("AuthEnable") == "9 root user does not exist"
    assert call("UserAdd") == "3 user name is empty"
    assert call("RoleAdd") == "3 role name is empty"
    assert call("RoleAdd", name="r") == "OK"
    assert call("RoleAdd", name="r") == "9 role name already exists"
    assert call("UserAdd", name="root", password="x" * 72) == "OK"
    assert call("UserAdd", name="root") == "9 user name already exists"
    assert call("UserAdd", name="x", password="x" * 73) == (
        "2 bcrypt: password length exceeds 72 bytes"
    )
    assert call("AuthEnable") == "9 root user does not have root role"
    assert call("UserGrantRole", user="root", role="root") == "OK"
    assert outcome(Client(empty.channel, [("token", "junk")]).put, b"a") == "OK"
    assert outcome(Client(empty.channel, [("token", "junk.9999")]).put, b"a") == "OK"
    assert call("AuthEnable") == "OK"
    assert call("RoleGet", role="root") == EMPTY


def test_enabling_again_requires_a_user_and_changes_nothing(world: World) -> None:
    before = world.auth("AuthStatus").authRevision
    assert outcome(world.auth, "AuthEnable") == "OK"
    assert outcome(world.auth, "AuthEnable", world.anonymous) == EMPTY
    assert world.auth("AuthStatus").authRevision == before
    assert outcome(world.auth, "RoleGet", role="root") == "9 role name not found"
    assert world.auth("AuthStatus", world.anonymous).enabled
    assert outcome(world.auth, "AuthStatus", world.with_token("junk")) == BAD_TOKEN


def test_passwords(world: World) -> None:
    name, _ = fresh(world)
    hashed = base64.b64encode(bcrypt.hashpw(b"new", bcrypt.gensalt(4, prefix=b"2a"))).decode()
    world.auth("UserChangePassword", name=name, hashedPassword=hashed)
    assert outcome(world.token, name, "new") == "OK"
    assert outcome(world.token, name) == FAILED
    assert outcome(world.token, "no-such-user") == FAILED
    world.auth("UserChangePassword", name=name)
    assert outcome(world.token, name, "") == FAILED
    alone = f"{name}-2"
    world.auth("UserAdd", name=alone, hashedPassword=hashed)
    assert outcome(world.token, alone, "") == "OK"
    certified = f"{name}-3"
    world.auth("UserAdd", name=certified, options={"no_password": True})
    assert outcome(world.token, certified, "") == (
        "2 auth: authentication failed, password was given for no password user"
    )


def test_root_cannot_be_removed(world: World) -> None:
    assert outcome(world.auth, "UserDelete", name="root") == NO_MANAGEMENT
    assert outcome(world.auth, "RoleDelete", role="root") == NO_MANAGEMENT
    assert outcome(world.auth, "UserRevokeRole", name="root", role="root") == NO_MANAGEMENT


def test_permissions_of_a_role(world: World) -> None:
    name, _ = fresh(world)
    grant = "RoleGrantPermission"
    assert outcome(world.auth, grant, name=name) == "3 permission not given"
    for key, end in ((b"", b""), (b"b", b"a"), (b"b", b"b")):
        wrong = {"key": key, "range_end": end}
        assert outcome(world.auth, grant, name=name, perm=wrong) == NO_MANAGEMENT
    world.allow(name, READ, b"k")
    world.allow(name, WRITE, b"k")
    (only,) = world.auth("RoleGet", role=name).perm
    assert (only.key, only.permType) == (b"k", WRITE)
    world.allow(name, READ, b"x", b"\0")
    revoke = "RoleRevokePermission"
    assert outcome(world.auth, revoke, role=name, key=b"x") == (
        "9 permission is not granted to the role"
    )
    assert outcome(world.auth, revoke, role=name, key=b"x", range_end=b"\0") == "OK"


def test_deleting_a_role_revokes_it_from_all_users(world: World) -> None:
    name, client = fresh(world, (READ, b"k", b""))
    other, second = fresh(world)
    world.auth("UserGrantRole", user=other, role=name)
    assert outcome(second.range, b"k") == "OK"
    world.auth("RoleDelete", role=name)
    assert not world.auth("UserGet", name=name).roles
    assert world.auth("UserGet", name=other).roles == [other]
    assert outcome(client.range, b"k") == outcome(second.range, b"k") == DENIED


def test_password_rotation_through_a_second_user(world: World) -> None:
    """The procedure from SECURITY.md, in which valid credentials exist at all times."""
    first, before = fresh(world, (READ_WRITE, b"m", b""))
    world.add(first + "-2")
    world.auth("UserGrantRole", user=first + "-2", role=first)
    after = world.log_in(first + "-2")
    assert (outcome(before.put, b"m"), outcome(after.put, b"m")) == ("OK", "OK")
    world.auth("UserDelete", name=first)
    rejected = "3 revision of auth store is old" if token_kinds.KIND == "jwt" else BAD_TOKEN
    assert (outcome(before.put, b"m"), outcome(after.put, b"m")) == (rejected, "OK")


def test_users_can_query_only_their_own_user_and_roles(world: World) -> None:
    ro, no = world["ro"], world["no"]
    assert outcome(world.auth, "UserGet", ro, name="ro") == "OK"
    assert outcome(world.auth, "UserGet", ro, name="rw") == DENIED
    assert outcome(world.auth, "RoleGet", ro, role="ro") == "OK"
    assert outcome(world.auth, "RoleGet", ro, role="rw") == DENIED
    assert outcome(world.auth, "UserGet", no, name="gone") == DENIED
    assert outcome(world.auth, "UserGet", name="gone") == "9 user name not found"
    assert outcome(world.auth, "UserAdd", no) == DENIED


def test_calls_open_to_all_users_and_calls_requiring_admin(world: World) -> None:
    rw = world["rw"]
    for client, expected in ((world["no"], "OK"), (world.anonymous, EMPTY)):
        for call in (
            partial(client.maintenance, "Status"),
            partial(client.maintenance, "Alarm"),
            partial(client.cluster, "MemberList"),
            partial(client.grant, 60),
        ):
            assert outcome(call) == expected, call
    for call in (
        partial(rw.compact, 1),
        partial(rw.maintenance, "Defragment"),
        partial(rw.maintenance, "HashKV"),
        partial(rw.maintenance, "MoveLeader", targetID=1),
        partial(rw.cluster, "MemberRemove", ID=1),
        lambda: list(rw.snapshot()),
    ):
        assert outcome(call) == DENIED, call


def test_ranges(world: World) -> None:
    name, client = fresh(world, (READ, b"a", b"c"))
    other, _ = fresh(world, (READ, b"c", b"e"), (READ, b"x", b"\0"), (READ, b"k", b""))
    world.auth("UserGrantRole", user=name, role=other)
    for key, end, expected in (
        (b"a", b"e", "OK"),
        (b"a", b"f", DENIED),
        (b"k", b"k\0", "OK"),
        (b"k", b"l", DENIED),
        (b"y", b"\0", "OK"),
        (b"w", b"\0", DENIED),
        (b"\0", b"\0", DENIED),
        (b"f", b"", DENIED),
        (b"a", b"y", DENIED),
    ):
        assert outcome(client.range, key, end) == expected, (key, end)
        assert outcome(client.txn, (), [op_range(key, end)]) == expected, (key, end)


def test_puts_and_deletions(world: World) -> None:
    wo, rw = world["wo"], world["rw"]
    assert outcome(wo.put, b"a/1") == "OK"
    assert outcome(wo.put, b"a/1", prev_kv=True) == DENIED
    assert outcome(wo.put, b"a/1", ignore_value=True) == "OK"
    assert outcome(wo.delete, b"a/x") == "OK"
    assert outcome(wo.delete, b"a/x", prev_kv=True) == DENIED
    assert outcome(rw.put, b"a/2", lease=11) == "OK"
    assert outcome(rw.put, b"a/2", lease=12) == DENIED
    assert outcome(rw.put, b"a/2", lease=99) == "5 requested lease not found"


def test_transactions(world: World) -> None:
    rw, wo = world["rw"], world["wo"]
    revision = world.root.range(b"a/3").header.revision
    for client, txn in (
        (rw, ((), [op_put(b"a/3")], [op_put(b"b")])),
        (rw, ((), [op_txn([], [], [op_range(b"b")])])),
        (rw, ([created(b"b", 0)],)),
        (rw, ((), [op_put(b"a/3", lease=12)])),
        (wo, ((), [op_put(b"a/3", prev_kv=True)])),
        (rw, ((), [op_delete(b"a/", b"b0")])),
    ):
        assert outcome(client.txn, *txn) == DENIED, txn
    assert world.root.range(b"a/3").header.revision == revision
    assert outcome(world.anonymous.txn) == "OK"
    assert outcome(rw.txn, [created(b"a/3", 0)], [op_put(b"a/3")]) == "OK"


def test_leases(world: World) -> None:
    ro, rw, no = world["ro"], world["rw"], world["no"]
    assert outcome(ro.time_to_live, 11, True) == "OK"
    assert outcome(ro.time_to_live, 12, True) == DENIED
    assert outcome(no.time_to_live, 12) == "OK"
    assert outcome(rw.leases) == DENIED
    assert outcome(world.root.leases) == "OK"
    assert outcome(rw.revoke, 12) == DENIED


@pytest.mark.patches  # LocalNode replaces PendingRenewals
def test_lease_renewals(world: World) -> None:
    stream = world["rw"].keep_alive_stream()
    for lease, alive in ((11, True), (13, True), (99, False)):
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
        assert (stream.receive().TTL > 0) is alive, lease
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=12))
    assert outcome(stream.receive) == DENIED


def test_lock_and_election_auth_errors_have_code_unknown(world: World) -> None:
    assert outcome(world["no"].lock, b"a/lk") == "2 permission denied"
    assert outcome(world.anonymous.lock, b"a/lk") == "2 user name is empty"
    held = world["rw"].lock(b"a/lk")
    assert outcome(world["no"].unlock, held.key) == "2 permission denied"
    assert outcome(world["rw"].unlock, held.key) == "OK"
    assert outcome(world["no"].election, "Campaign", name=b"a/el") == "2 permission denied"
    won = world["rw"].election("Campaign", name=b"a/el", value=b"1")
    assert world["ro"].election("Leader", name=b"a/el").kv.value == b"1"
    if not TARGET:  # etcd closes the stream without an error
        assert outcome(lambda: next(world["no"].observe(b"a/el"))) == "2 permission denied"
    assert next(world["ro"].observe(b"a/el")).kv.value == b"1"
    assert outcome(world["rw"].election, "Resign", leader=won.leader) == "OK"


LONG_DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"


def test_each_watch_is_authorized_separately(world: World) -> None:
    _, client = fresh(world, (READ, b"w/1", b""))
    stream = client.watch_stream()
    for wrong in (create(b"b"), create(b"w/1", b"\0"), create(b"")):
        stream.send(wrong)
        rejected = stream.receive()
        assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
        assert rejected.cancel_reason == LONG_DENIED
    stream.send(create(b"w/1"))
    assert stream.receive().created
    world.root.put(b"w/2")
    world.root.put(b"w/1", b"x")
    assert [event.kv.value for event in stream.receive().events] == [b"x"]
    stream.cancel()
    stream = world.anonymous.watch_stream()
    stream.send(create(b"w/1"))
    assert stream.receive().cancel_reason == (
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    )
    stream.cancel()


@ours
@token_kinds.only("simple", "jwt")
def test_watch_survives_token_invalidation_but_not_permission_loss(world: World) -> None:
    name, client = fresh(world, (READ, b"v", b""))
    stream = client.watch_stream()
    stream.send(create(b"v"))
    assert stream.receive().created
    world.auth("UserChangePassword", name=name, password="other")
    world.root.put(b"v", b"1")
    assert stream.receive().events[0].kv.value == b"1"
    stream.send(create(b"v"))
    assert stream.receive().cancel_reason.endswith(
        "InvalidArgument desc = etcdserver: revision of auth store is old"
        if token_kinds.KIND == "jwt"
        else "Unauthenticated desc = etcdserver: invalid auth token"
    )
    world.auth("RoleRevokePermission", role=name, key=b"v")
    world.root.put(b"v", b"2")
    ended = stream.receive()
    assert (ended.watch_id, ended.canceled, ended.cancel_reason) == (0, True, LONG_DENIED)
    assert stream.receives_nothing()
    stream.cancel()


@ours
def test_watch_created_while_auth_was_disabled_is_canceled_on_enable() -> None:
    with closing(Server()) as server:
        world = World(server.channel)
        stream = world["ro"].watch_stream()
        stream.send(create(b"a/1"))
        assert stream.receive().created
        world.add("another")  # triggers re-authorization of the watches
        world.auth("AuthDisable")
        stream.send(create(b"b"))
        assert stream.receive().created
        world.auth("AuthEnable")
        world.log_in("root").put(b"b", b"secret")
        ended = stream.receive()
        assert (ended.watch_id, ended.canceled, ended.cancel_reason) == (1, True, LONG_DENIED)
        stream.cancel()


@token_kinds.only("simple")
def test_tokens(world: World) -> None:
    name, client = fresh(world, (READ_WRITE, b"t", b""))
    token = dict(client.metadata)["token"]
    world.auth("RoleAdd", name=f"{name}-other")
    assert outcome(client.put, b"t") == "OK"
    assert outcome(world.with_token(f"Bearer {token}", "authorization").put, b"t") == "OK"
    assert outcome(world.with_token(f"bearer {token}", "authorization").put, b"t") == BAD_TOKEN
    both = Client(world.channel, [("token", "junk"), ("authorization", token)])
    assert outcome(both.put, b"t") == BAD_TOKEN
    for wrong in ("", "junk", "a.b.c", f"{token}0" if len(token) > 30 else "abc.1"):
        assert outcome(world.with_token(wrong).put, b"t") == BAD_TOKEN, wrong
    world.auth("UserChangePassword", name=name, password="other")
    assert outcome(client.put, b"t") == BAD_TOKEN
    again = world.log_in(name, "other")
    world.auth("UserDelete", name=name)
    assert outcome(again.put, b"t") == BAD_TOKEN
    assert outcome(again.maintenance, "Status") == BAD_TOKEN


@ours
@token_kinds.only("simple")
def test_idle_token_expires_but_its_watches_continue() -> None:
    with closing(Server()) as server:
        world = World(server.channel)
        client = world["rw"]
        stream = client.watch_stream()
        stream.send(create(b"a/1"))
        assert stream.receive().created
        for _ in range(2):
            server.member.later_s += 299
            assert outcome(client.put, b"a/2") == "OK"
        server.member.later_s += 301
        assert outcome(client.put, b"a/2") == BAD_TOKEN
        root = world.log_in("root")
        for value in (b"1", b"2"):
            root.put(b"a/1", value)
            assert stream.receive().events[0].kv.value == value
            stream.send(create(b"a/1"))
            rejected = stream.receive()
            assert (rejected.canceled, rejected.watch_id) == (True, -1)
            assert "Unauthenticated desc = etcdserver: invalid" in rejected.cancel_reason
        stream.cancel()


@ours
def test_token_with_future_login_index_is_rejected_promptly(world: World) -> None:
    client = world.with_token("abcdefghijklmnop.999999")
    assert outcome(client.put, b"t") == BAD_TOKEN
    assert outcome(client.maintenance, "Status") == BAD_TOKEN
    stream = client.watch_stream()
    stream.send(create(b"t"))
    assert "invalid auth token" in stream.receive().cancel_reason
    stream.send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))
    stream.cancel()


@ours
def test_long_lived_token(world: World) -> None:
    name, _ = fresh(world, (READ_WRITE, b"m", b""))

    def call(method: str, request: Any, response: Any, user: Client = world.root) -> Any:
        return user.unary(f"/kvstore.auth.v1.Tokens/{method}", request, response)

    create_it = ("Create", tokens_pb2.CreateTokenRequest(name=name), tokens_pb2.CreateTokenResponse)
    assert outcome(call, *create_it, world["rw"]) == DENIED
    holder = world.with_token(call(*create_it).secret)
    assert outcome(call, *create_it) == "6 kvstore: token name already exists"
    world.auth("UserChangePassword", name=name, password="other")
    assert outcome(holder.put, b"m") == "OK"
    assert outcome(holder.put, b"n") == DENIED
    listed = call("List", tokens_pb2.ListTokensRequest(), tokens_pb2.ListTokensResponse)
    others = token_kinds.KIND == "long-lived"
    found = [(each.name, each.user) for each in listed.tokens if each.name == name or not others]
    assert found == [(name, name)]
    call("Revoke", tokens_pb2.RevokeTokenRequest(name=name), tokens_pb2.RevokeTokenResponse)
    assert outcome(holder.put, b"m") == BAD_TOKEN


def test_arguments_are_validated_before_authentication(world: World) -> None:
    assert outcome(world.anonymous.range, b"") == "3 key is not provided"
    assert outcome(world.anonymous.put, b"") == "3 key is not provided"
    assert outcome(world.anonymous.cluster, "MemberAdd") == "3 given member URLs are invalid"


def test_each_change_increments_auth_revision_once(world: World) -> None:
    revision = world.auth("AuthStatus").authRevision
    name = f"u{uuid.uuid4().hex[:8]}"
    for step, (call, fields) in enumerate(
        (
            ("UserAdd", {"name": name}),
            ("RoleAdd", {"name": name}),
            ("UserGrantRole", {"user": name, "role": name}),
            ("RoleGrantPermission", {"name": name, "perm": {"key": b"k"}}),
            ("RoleRevokePermission", {"role": name, "key": b"k"}),
            ("UserRevokeRole", {"name": name, "role": name}),
            ("UserChangePassword", {"name": name, "password": "x"}),
            ("RoleDelete", {"role": name}),
            ("UserDelete", {"name": name}),
        ),
        1,
    ):
        world.auth(call, **fields)
        assert world.auth("AuthStatus").authRevision == revision + step, call
        if call == "UserGrantRole":
            world.auth(call, **fields)
            assert world.auth("AuthStatus").authRevision == revision + step


def test_range_stream(world: World) -> None:
    def read(user: str) -> Any:
        request = rpc_pb2.RangeRequest(key=b"a/", range_end=b"a0")
        path = "/etcdserverpb.KV/RangeStream"
        return list(world[user].stream(path, request, rpc_pb2.RangeStreamResponse))

    assert outcome(read, "ro") == outcome(read, "root") == "OK"
    assert (outcome(read, "wo"), outcome(read, "")) == (DENIED, EMPTY)


@ours
def test_signed_token_is_stale_for_keys_after_any_auth_change(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 64)
    server = Server(tokens="jwt", jwt={"sign-method": "HS256", "priv-key": str(secret)})
    world = World(server.channel)
    root = world.with_token(world.token("root"))
    old = "3 revision of auth store is old"
    assert outcome(root.put, b"a") == "OK"
    world.auth("RoleAdd", name="x")
    assert (outcome(root.range, b"a"), outcome(root.put, b"a")) == (old, old)
    assert outcome(world.auth, "UserList", root) == "OK"
    stream = root.watch_stream()
    stream.send(create(b"a"))
    assert old[2:] in stream.receive().cancel_reason
    stream.cancel()
    assert outcome(world.log_in("root").put, b"a") == "OK"
    assert outcome(world.with_token("a.b.c").put, b"a") == BAD_TOKEN
    with clients.Client(server.target, user="root", password="root") as client:
        client.put("a", "1")
        world.auth("RoleAdd", name="y")
        client.put("a", "2")  # the client has logged in again automatically
    server.close()
