"""Regression tests for past authentication bugs in etcd that no other test covers."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from kvstore.errors import PERMISSION_DENIED, USER_EMPTY, Code, EtcdError
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import rpc_pb2
from kvstore.security.settings import LoginConfig
from kvstore.security.signed_tokens import SignedTokens
from kvstore.store.member.users import ROOT, AuthChange
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import build_api
from tests.support.time_limits import until_async
from tests.unit.frontends.grpc.local_node import LocalNode
from tests.unit.frontends.grpc.serving import served
from tests.unit.frontends.grpc.test_users_on_members import CONFIG, Frontend, add, put
from tests.unit.frontends.grpc.users import World, outcome
from tests.unit.security.test_signed_tokens import write_keys
from tests.unit.store.member.nodes import forget_logs, get, running

_DENIED = "7 permission denied"


def test_nospace_alarm_does_not_bypass_permissions() -> None:
    """etcd PR 22386: during the alarm, any user could delete all keys and disable
    authentication."""
    made: list[LocalNode] = []

    def build() -> object:
        made.append(node := LocalNode())
        node.start()
        return build_api(node, None, CONFIG).table  # type: ignore[arg-type]

    with served(build) as server:  # type: ignore[arg-type]
        world = World(server.channel)
        alarm = {"memberID": made[0].member_id, "alarm": "NOSPACE"}
        world.root.maintenance("Alarm", action="ACTIVATE", **alarm)
        writer = world["rw"]
        assert outcome(writer.put, b"a/1") == "8 mvcc: database space exceeded"
        assert outcome(writer.delete, b"b") == _DENIED
        assert outcome(writer.maintenance, "Alarm", action="DEACTIVATE", **alarm) == _DENIED
        for name in ("AuthDisable", "UserList"):
            assert outcome(world.auth, name, writer) == _DENIED
        assert outcome(writer.delete, b"a/1") == "OK"
        server.thread.call(made[0].stop)


@on_loop
async def test_users_are_restored_from_a_leader_snapshot(tmp_path: Path) -> None:
    """etcd PR 14648: the member kept its old users and had no tokens."""
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=5) as nodes:
        leader = await nodes.leader()
        api = Frontend(leader)
        await add(leader, api, ROOT, ROOT)
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        await add(leader, api, "al", "role")
        await leader.users.change(AuthChange.ENABLE, b"", None)
        token = await api.log_in("al")
        for _ in range(10):
            await api.put(token)
        await forget_logs(leader, *{*nodes.by_name.values()} - {leader, behind})
        back = Frontend(await nodes.start(behind.config.name, nodes.urls("a", "b", "c")))
        await until_async(lambda: back.member.revision == leader.revision)
        assert nodes.network.snapshots == 1
        assert back.authenticator.auth.enabled
        await back.put(await back.log_in("al"))
        with pytest.raises(EtcdError) as refused:
            await back.put(await back.log_in("al"), b"other")
        assert refused.value == PERMISSION_DENIED
        with pytest.raises(EtcdError) as refused:
            await put(back.member, b"k")
        assert refused.value == USER_EMPTY


@pytest.mark.integration
@on_loop
async def test_members_need_no_token_of_their_own(tmp_path: Path) -> None:
    """etcd #14616, #9695: leases never expired if the server could not sign tokens, as with only a
    public key.

    etcd PR 20874: a follower could not forward an administrator's call.
    """
    async with running(tmp_path, "a", "b") as nodes:
        leader = await nodes.leader()
        (follower,) = (node for node in nodes.by_name.values() if node is not leader)
        api = Frontend(leader)
        await add(leader, api, ROOT, ROOT)
        await leader.users.change(AuthChange.ENABLE, b"", None)
        lease = rpc_pb2.LeaseGrantRequest(ID=7, TTL=1).SerializeToString()
        put_on_lease = rpc_pb2.PutRequest(key=b"k", lease=7).SerializeToString()
        keys = write_keys(tmp_path, "tokens", ec.generate_private_key(ec.SECP256R1()))
        options = {"sign-method": "ES256", "pub-key": keys["pub_key"]}
        reading = LoginConfig(tokens="jwt", jwt=options, bcrypt_cost=4)
        await until_async(lambda: follower.users.state.enabled)
        token = SignedTokens("ES256", 60, **keys).sign(ROOT, leader.users.state.revision)
        calls = InProcessCalls(build_api(follower, None, reading).table)
        call = partial(calls.call_raw, caller=CallerInfo({"token": token}, "", None))

        login = rpc_pb2.AuthenticateRequest(name=ROOT, password=ROOT).SerializeToString()
        with pytest.raises(EtcdError) as refused:
            await call("/etcdserverpb.Auth/Authenticate", login)
        assert refused.value.code is Code.UNKNOWN
        assert refused.value.message == "auth: token signing attempted with verify-only key"
        await call("/etcdserverpb.Lease/LeaseGrant", lease)
        await call("/etcdserverpb.KV/Put", put_on_lease)
        unknown = rpc_pb2.MemberPromoteRequest(ID=7).SerializeToString()
        with pytest.raises(EtcdError, match="etcdserver: member not found"):
            await call("/etcdserverpb.Cluster/MemberPromote", unknown)

        async def gone() -> bool:
            return not (await get(leader, b"k")).kvs

        await until_async(gone)
