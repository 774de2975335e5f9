"""Authentication across several real members, including members that lag behind."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.errors import (
    INVALID_AUTH_TOKEN,
    PERMISSION_DENIED,
    USER_EMPTY,
    Code,
    EtcdError,
)
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.authorization import RULES, AccessRule
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.grpc.services.auth import PasswordLogin
from kvstore.pb import diagnostics_pb2, rpc_pb2, tokens_pb2
from kvstore.registry.registry import Registry
from kvstore.registry.service import RegistryService
from kvstore.security.settings import LoginConfig
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.data.restore import restore
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.member import Member
from kvstore.store.member.users import AuthChange, Principal
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.apis import build_api
from tests.support.internals import runtime_of
from tests.support.store_reads import snapshot_chunks
from tests.support.time_limits import until_async, within_s
from tests.unit.frontends.grpc.serving import UNLIMITED, transport
from tests.unit.store.member.nodes import Nodes, grant, keep_alive, running

CONFIG = LoginConfig(bcrypt_cost=4)
PATIENT = {"heartbeat_ms": 100, "election_ms": 5_000}
"""In real time, the leader must outlast a pause of the process."""


class Call:
    """A call with a token."""

    def __init__(self, token: str) -> None:
        self.metadata = {"token": token}
        self.principal: Principal | None = None
        self.peer, self.deliverable = "", True


class Frontend:
    """The authentication components of one member's front end."""

    def __init__(self, node: Member) -> None:
        self.member = node
        self.authenticator = Authenticator(node, CONFIG)
        self.logins = PasswordLogin(node, self.authenticator, CONFIG)

    async def log_in(self, name: str) -> str:
        return await self.logins.log_in(name, name, "ipv4:127.0.0.1:5")

    async def put(self, token: str, key: bytes = b"k") -> None:
        principal = await self.authenticator.wait(Call(token))
        await put(self.member, key, principal)


async def put(node: Member, key: bytes, principal: Principal | None = None) -> int:
    request = rpc_pb2.PutRequest(key=key).SerializeToString()
    return int((await node.write_async(CommandKind.PUT, request, principal)).revision)


async def change(
    node: Member, kind: AuthChange, principal: Principal | None = None, **fields: Any
) -> None:
    words = "".join(word.title() for word in kind.name.split("_"))
    name = f"Auth{words}Request"
    await node.users.change(kind, getattr(rpc_pb2, name)(**fields).SerializeToString(), principal)


async def add(node: Member, frontend: Frontend, name: str, role: str) -> None:
    hashed = await frontend.logins.passwords.hash(name, "")
    await change(node, AuthChange.USER_ADD, name=name, hashedPassword=hashed)
    if role != "root":
        await change(node, AuthChange.ROLE_ADD, name=role)
        perm = {"key": b"k", "permType": "READWRITE"}
        await change(node, AuthChange.ROLE_GRANT_PERMISSION, name=role, perm=perm)
    await change(node, AuthChange.USER_GRANT_ROLE, user=name, role=role)


@on_loop
async def test_token_is_valid_on_all_members_until_they_restart(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        frontends = {name: Frontend(node) for name, node in nodes.by_name.items()}
        first = frontends["a"]
        await add(first.member, first, "root", "root")
        await add(first.member, first, "al", "role")
        await first.member.users.change(AuthChange.ENABLE, b"", None)
        token = ""
        for _ in range(3):
            token = await first.log_in("al")
            await asyncio.gather(*(frontend.put(token) for frontend in frontends.values()))
        with pytest.raises(EtcdError) as refused:
            await frontends["b"].put(token, b"other")
        assert refused.value == PERMISSION_DENIED
        await nodes.by_name["c"].stop()
        meanwhile = await first.log_in("al")
        again = Frontend(await nodes.start("c", nodes.urls("a", "b", "c")))
        await until_async(lambda: again.member.leader_id)
        await again.authenticator.start()
        for old in (token, meanwhile):
            with pytest.raises(EtcdError) as refused:
                await again.put(old)
            assert refused.value == INVALID_AUTH_TOKEN
        await frontends["b"].put(token)
        await again.put(await again.log_in("al"))


@on_loop
async def test_the_first_user_needs_only_a_quorum(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        follower, stopped = (node for node in nodes.by_name.values() if node is not leader)
        await stopped.stop()
        await leader.users.change(AuthChange.DISABLE, b"", None)
        assert not leader.machine.features
        await change(follower, AuthChange.USER_ADD, name="root")
        await put(leader, b"a")
        assert "auth" in leader.machine.features
        assert list(leader.users.state.users) == ["root"]


@on_loop
async def test_lagging_member_catches_up_before_changing_the_first_user(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        leader = await nodes.leader()
        late = next(node for node in nodes.by_name.values() if node is not leader)
        runtime_of(late).core.applier._paused = True
        await change(leader, AuthChange.USER_ADD, name="root")
        granting = asyncio.create_task(
            change(late, AuthChange.USER_GRANT_ROLE, user="root", role="root")
        )
        await asyncio.sleep(0.02)
        runtime_of(late).core.applier._paused = False
        runtime_of(late).loop.wake()
        await granting
        assert leader.users.state.is_admin("root")


@on_loop
async def test_enabling_auth_under_load_stops_no_member(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        members = list(nodes.by_name.values())
        frontend = Frontend(members[0])
        await add(frontend.member, frontend, "root", "root")
        written: list[bytes] = []
        refused, loaded = 0, asyncio.Event()

        async def write(node: Member, worker: int) -> None:
            nonlocal refused
            for number in range(10_000):
                key = b"%d/%d" % (worker, number)
                try:
                    await put(node, key)
                except EtcdError as error:
                    assert error == USER_EMPTY
                    refused += 1
                    return
                written.append(key)
                if len(written) > 100:
                    loaded.set()

        writers = [asyncio.create_task(write(members[n % 3], n)) for n in range(12)]
        await loaded.wait()
        await frontend.member.users.change(AuthChange.ENABLE, b"", None)
        await asyncio.gather(*writers)
        assert refused == len(writers)
        assert not any(node.stopped for node in members)
        root = await frontend.authenticator.wait(Call(await frontend.log_in("root")))
        await put(members[1], b"last", root)
        request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
        answer = await awaited(lambda done: members[2].kv.range(request, done))
        found = {kv.key for kv in rpc_pb2.RangeResponse.FromString(answer.body).kvs}
        assert found == {*written, b"last"}


@on_loop
async def test_lagging_member_does_not_admit_a_deleted_user(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        leader = await nodes.leader()
        late = next(node for node in nodes.by_name.values() if node is not leader)
        frontend, behind = Frontend(leader), Frontend(late)
        await add(leader, frontend, "root", "root")
        await add(leader, frontend, "al", "role")
        await leader.users.change(AuthChange.ENABLE, b"", None)
        token = await frontend.log_in("al")
        root = await frontend.authenticator.wait(Call(await frontend.log_in("root")))
        await behind.put(token)
        applier = runtime_of(late).core.applier
        applier._paused = True
        await change(leader, AuthChange.USER_DELETE, root, name="al")
        writing = asyncio.create_task(behind.put(token))
        request = rpc_pb2.RangeRequest(key=b"k")

        caller = Call(token)
        caller.principal = await behind.authenticator.wait(caller)
        reading = asyncio.create_task(awaited(lambda done: late.kv.range(request, done, caller)))
        await asyncio.sleep(0.05)
        assert "al" in late.users.state.users
        applier._paused = False
        runtime_of(late).loop.wake()
        for task in (writing, reading):
            with pytest.raises(EtcdError) as refused:
                await task
            assert refused.value == INVALID_AUTH_TOKEN


@on_loop
async def test_no_member_renews_anonymous_leases_after_auth_is_enabled(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        late, other = (node for node in nodes.by_name.values() if node is not leader)
        frontend = Frontend(leader)
        await add(leader, frontend, "root", "root")
        lease = await grant(leader, 600)
        await asyncio.gather(late.linearize(), other.linearize())
        for node in nodes.by_name.values():
            assert await keep_alive(node, lease) == 600
            assert await awaited(
                lambda done, node=node: node.leases.renew(Renewal([lease], False), done)
            ) == [600]
        appliers = [runtime_of(node).core.applier for node in (leader, late)]
        for applier in appliers:
            applier._paused = True
        await other.users.change(AuthChange.ENABLE, b"", None)
        pending = [asyncio.create_task(keep_alive(node, lease)) for node in (leader, late)]
        await asyncio.sleep(0.05)
        assert not leader.users.state.enabled
        assert leader.leases.try_renew(lease) == 0
        assert not any(task.done() for task in pending), "the leader has not applied the change yet"
        appliers[0]._paused = False
        runtime_of(leader).loop.wake()
        for refused in await asyncio.gather(*pending, return_exceptions=True):
            assert refused == USER_EMPTY
        assert not late.users.state.enabled
        for node in nodes.by_name.values():
            with pytest.raises(EtcdError) as raised:
                await awaited(
                    lambda done, node=node: node.leases.renew(Renewal([lease], False), done)
                )
            assert raised.value == USER_EMPTY
            found = await awaited(
                lambda done, node=node: node.leases.keep_alive(lease, done, permitted=True)
            )
            assert found == 600, "already authorized by the receiving member"
            assert node.leases.try_renew(lease) == 0
        appliers[1]._paused = False
        runtime_of(late).loop.wake()


@on_loop
async def test_lagging_member_does_not_reveal_leases_to_anonymous_callers(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        leader = await nodes.leader()
        late = next(node for node in nodes.by_name.values() if node is not leader)
        await add(leader, Frontend(leader), "root", "root")
        lease = await grant(leader, 600)
        request = rpc_pb2.PutRequest(key=b"leased", lease=lease).SerializeToString()
        await leader.write_async(CommandKind.PUT, request)
        await late.linearize()
        calls = InProcessCalls(build_api(late, None, CONFIG).table)
        applier = runtime_of(late).core.applier
        applier._paused = True
        await leader.users.change(AuthChange.ENABLE, b"", None)
        times = rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True).SerializeToString()
        pending = [
            asyncio.create_task(
                calls.call_raw(f"/etcdserverpb.Lease/{name}", what, CallerInfo({}, "", None))
            )
            for name, what in (("LeaseTimeToLive", times), ("LeaseLeases", b""))
        ]
        await asyncio.sleep(0.05)
        assert not late.users.state.enabled
        applier._paused = False
        runtime_of(late).loop.wake()
        assert await asyncio.gather(*pending, return_exceptions=True) == [USER_EMPTY, USER_EMPTY]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("methods", "leads"),
    [
        (
            (
                "Lease/LeaseTimeToLive",
                "Maintenance/Snapshot",
                "Maintenance/HashKV",
                "Cluster/MemberAdd",
                "Auth/UserList",
                "KV/Range",
            ),
            False,
        ),
        (("Lease/LeaseTimeToLive", "Maintenance/Snapshot", "Cluster/MemberUpdate"), True),
        (("Maintenance/MoveLeader",), True),
    ],
    ids=["follower", "leader", "transfer"],
)
@in_real_time("uses grpcio")
async def test_member_that_knows_no_user_yet_serves_only_authorized_callers(
    tmp_path: Path, methods: tuple[str, ...], leads: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", **PATIENT) as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        late, other = (leader, follower) if leads else (follower, leader)
        await late.linearize()
        applier = runtime_of(late).core.applier
        async with (
            serving(late) as address,
            grpc.aio.insecure_channel(address, options=UNLIMITED) as channel,
        ):
            await channel.channel_ready()
            applier.pause()
            lease = await grant(other, 600)
            put = rpc_pb2.PutRequest(key=b"leased", lease=lease).SerializeToString()
            await other.write_async(CommandKind.PUT, put)
            frontend = Frontend(other)
            await add(other, frontend, "root", "root")
            await other.users.change(AuthChange.ENABLE, b"", None)
            token = await frontend.log_in("root")
            requests = {
                "Lease/LeaseTimeToLive": rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True),
                "Cluster/MemberAdd": rpc_pb2.MemberAddRequest(
                    peerURLs=["http://d:2380"], isLearner=True
                ),
                "Cluster/MemberUpdate": rpc_pb2.MemberUpdateRequest(
                    ID=other.member_id, peerURLs=other.machine.members[other.member_id].peer_urls
                ),
                "Maintenance/MoveLeader": rpc_pb2.MoveLeaderRequest(targetID=other.member_id),
                "KV/Range": rpc_pb2.RangeRequest(key=b"leased"),
            }
            calls = {}
            for method in methods:
                rpc = channel.unary_stream(f"/etcdserverpb.{method}")
                request = requests[method].SerializeToString() if method in requests else b""
                calls[method] = rpc(request), rpc(request, metadata=[("token", token)])
            asyncio.get_running_loop().call_later(0.2, applier.replace, applier.machine)
            for method, (anonymous, as_root) in calls.items():
                with pytest.raises(grpc.aio.AioRpcError, match=USER_EMPTY.message):
                    await anonymous.read()
                # MemberAdd is rejected until the members have been up for a while.
                if method != "Cluster/MemberAdd":
                    assert [message async for message in as_root], method


@in_real_time("uses grpcio")
async def test_stalled_member_that_knows_no_user_changes_nothing(tmp_path: Path) -> None:
    paths = [
        "/etcdserverpb.Cluster/MemberUpdate",
        "/etcdserverpb.Cluster/MemberRemove",
        *(path for path, rule in RULES.items() if rule is AccessRule.ADMIN),
    ]
    async with running(tmp_path, "a", "b", "c", strict_reconfig_check=False, **PATIENT) as nodes:
        leader = await nodes.leader()
        late, other = (node for node in nodes.by_name.values() if node is not leader)
        await late.linearize()
        runtime_of(late).core.rounds._timeout_s = 0.2
        async with (
            serving(late, Registry(late).service) as address,
            grpc.aio.insecure_channel(address) as channel,
        ):
            await channel.channel_ready()
            runtime_of(late).core.applier.pause()
            await add(leader, Frontend(leader), "root", "root")
            await leader.users.change(AuthChange.ENABLE, b"", None)
            before = dict(leader.machine.members), leader.revision
            request = rpc_pb2.MemberUpdateRequest(ID=other.member_id, peerURLs=["http://d:2380"])
            calls = {
                path: channel.unary_unary(path)(
                    request.SerializeToString() if "Cluster" in path else b"", timeout=within_s(3)
                )
                for path in paths
            }
            for path, call in calls.items():
                assert "request timed out" in await call.details(), path
            await leader.linearize()
            assert (leader.machine.members, leader.revision) == before


@pytest.mark.no_pauses("the member must catch up within the sampling period")
@pytest.mark.parametrize("catches_up", [False, True])
@in_real_time("uses grpcio")
async def test_stalled_member_reports_diagnostics_until_it_learns_of_authentication(
    tmp_path: Path, catches_up: bool
) -> None:
    async with running(tmp_path, "a", "b", **PATIENT) as nodes:
        leader = await nodes.leader()
        late = next(node for node in nodes.by_name.values() if node is not leader)
        await late.linearize()
        applier = runtime_of(late).core.applier
        async with serving(late) as address, grpc.aio.insecure_channel(address) as channel:
            await channel.channel_ready()
            applier.pause()
            await add(leader, Frontend(leader), "root", "root")
            await leader.users.change(AuthChange.ENABLE, b"", None)
            request = diagnostics_pb2.ReportRequest(sample_ms=400).SerializeToString()
            report = channel.unary_unary("/kvstore.diagnostics.v1.Diagnostics/Report")(request)
            if catches_up:
                asyncio.get_running_loop().call_later(0.1, applier.replace, applier.machine)
                with pytest.raises(grpc.aio.AioRpcError, match=USER_EMPTY.message):
                    await report
            else:
                assert not diagnostics_pb2.ReportResponse.FromString(await report).auth_enabled


@asynccontextmanager
async def serving(node: Member, registry: RegistryService | None = None) -> AsyncIterator[str]:
    front = transport(build_api(node, registry, CONFIG).table)
    (address,) = await front.listen("127.0.0.1:0")
    await front.start()
    try:
        yield address
    finally:
        await front.stop(0)


@on_loop
async def test_without_quorum_tokens_work_but_login_fails(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        left, *others = nodes.by_name.values()
        frontend = Frontend(left)
        await add(left, frontend, "root", "root")
        await add(left, frontend, "al", "role")
        await left.users.change(AuthChange.ENABLE, b"", None)
        token = await frontend.log_in("al")
        await frontend.put(token)
        await asyncio.gather(*(node.stop() for node in others))
        await until_async(lambda: not left.leader_id)
        runtime_of(left).core.rounds._timeout_s = 0.5
        logging_in = asyncio.create_task(frontend.log_in("al"))
        caller = Call(token)
        caller.principal = await frontend.authenticator.wait(caller)

        async def read(key: bytes) -> list[bytes]:
            request = rpc_pb2.RangeRequest(key=key, serializable=True)
            answer = await awaited(lambda done: left.kv.range(request, done, caller))
            return [kv.key for kv in rpc_pb2.RangeResponse.FromString(answer.body).kvs]

        assert await read(b"k") == [b"k"]
        with pytest.raises(EtcdError) as refused:
            await read(b"other")
        assert refused.value == PERMISSION_DENIED
        assert not logging_in.done()
        with pytest.raises(EtcdError, match="etcdserver: request timed out") as refused:
            await logging_in
        assert refused.value.code is Code.UNAVAILABLE


@pytest.mark.integration
@on_loop
async def test_backup_can_be_restored_with_or_without_users(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    async with running(tmp_path / "old", "a") as nodes:
        frontend = Frontend(nodes.by_name["a"])
        await add(frontend.member, frontend, "root", "root")
        await frontend.member.users.change(AuthChange.ENABLE, b"", None)
        token = await frontend.log_in("root")
        revision = frontend.member.users.state.revision
        chunks = [chunk async for chunk, _ in snapshot_chunks(frontend.member)]
    backup.write_bytes(b"".join(chunks))
    for users in (True, False):
        nodes = Nodes(tmp_path / f"new-{users}")
        cluster = nodes.urls("n")
        await asyncio.to_thread(
            restore,
            backup,
            name="n",
            data_dir=nodes.directory / "n",
            wal_dir=None,
            initial_cluster=cluster,
            token="etcd-cluster",
            advertise_peer_urls=cluster["n"],
            check_hash=False,
            users=users,
        )
        try:
            again = Frontend(await nodes.start("n", cluster))
            state = again.member.users.state
            if users:
                assert (state.enabled, state.revision) == (True, revision)
                with pytest.raises(EtcdError) as refused:
                    await again.put(token)
                assert refused.value == INVALID_AUTH_TOKEN
                await again.put(await again.log_in("root"))
            else:
                assert (state.enabled, state.revision, len(state.users)) == (False, 1, 0)
                await put(again.member, b"k")
        finally:
            await nodes.stop_all()


def contents(directory: Path) -> list[bytes]:
    """Returns the contents of all files under a directory."""
    return [path.read_bytes() for path in directory.rglob("*") if path.is_file()]


@in_real_time("uses grpcio")
async def test_no_secret_is_on_disk_or_in_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    secrets = ["first-word", "second-word", "wrong-word"]
    async with running(tmp_path, "a") as nodes:
        front = transport(build_api(nodes.by_name["a"], None, CONFIG).table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:

            async def call(path: str, request: Any, token: str = "") -> bytes:
                metadata = (("token", token),) if token else ()
                method = channel.unary_unary(path)
                return bytes(await method(request.SerializeToString(), metadata=metadata))

            auth = "/etcdserverpb.Auth/"
            add_root = rpc_pb2.AuthUserAddRequest(name="root", password="first-word")
            await call(auth + "UserAdd", add_root)
            changed = rpc_pb2.AuthUserChangePasswordRequest(name="root", password="second-word")
            await call(auth + "UserChangePassword", changed)
            granted = rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
            await call(auth + "UserGrantRole", granted)
            await call(auth + "AuthEnable", rpc_pb2.AuthEnableRequest())
            for name in ("root", "wrong-word"):
                wrong = rpc_pb2.AuthenticateRequest(name=name, password="wrong-word")
                with pytest.raises(grpc.aio.AioRpcError, match="authentication failed"):
                    await call(auth + "Authenticate", wrong)
            right = rpc_pb2.AuthenticateRequest(name="root", password="second-word")
            answer = await call(auth + "Authenticate", right)
            token = rpc_pb2.AuthenticateResponse.FromString(answer).token
            create = tokens_pb2.CreateTokenRequest(name="lasting", user="root")
            made = await call("/kvstore.auth.v1.Tokens/Create", create, token)
            long_lived = tokens_pb2.CreateTokenResponse.FromString(made).secret
            await call("/etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=b"seen"), long_lived)
        await front.stop(0)
    secrets += [token.partition(".")[0], long_lived]
    files = contents(tmp_path)
    assert any(b"seen" in content for content in files)
    for secret in secrets:
        assert secret not in caplog.text
        assert not any(secret.encode() in content for content in files), secret


@on_loop
async def test_too_many_logins_are_rejected_until_tokens_expire(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.security.tokens._PER_USER_MAX", 2)
    async with running(tmp_path, "a") as nodes:
        frontend = Frontend(node := await nodes.leader())
        await add(node, frontend, "root", "root")
        await node.users.change(AuthChange.ENABLE, b"", None)
        tokens = [await frontend.log_in("root") for _ in range(2)]
        with pytest.raises(EtcdError, match="too many requests"):
            await frontend.log_in("root")
        for token in tokens:
            await frontend.put(token)
        frontend.authenticator._tokens._clock = lambda: node.clock() + 301
        await frontend.authenticator.discard_expired_tokens()
        assert not len(frontend.authenticator._tokens)
        await frontend.put(await frontend.log_in("root"))
