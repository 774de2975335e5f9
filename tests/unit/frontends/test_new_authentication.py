"""Requests to a member that has not yet learned that authentication is enabled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import PERMISSION_DENIED, USER_EMPTY, EtcdError
from kvstore.extensions.consul import app as consul_app
from kvstore.extensions.eureka import app as eureka_app
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import diagnostics_pb2, registry_pb2, rpc_pb2
from kvstore.security.secret_encryption import SecretCipher
from kvstore.security.settings import LoginConfig
from kvstore.store.member.users import AuthChange, AuthMethod, Principal
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import build_api
from tests.support.in_process.frontends import http_frontends
from tests.support.internals import runtime_of
from tests.unit.extensions.consul.api import json_of
from tests.unit.extensions.eureka.eureka import Eureka, record
from tests.unit.extensions.mesh.services.test_identity import write_keys
from tests.unit.extensions.zookeeper.sessions import FakeClient, node_of, serving
from tests.unit.frontends.grpc.test_users_on_members import change
from tests.unit.frontends.test_new_credentials import LAG_S, Cluster, with_token


@asynccontextmanager
async def unsecured(
    directory: Path, names: str = "ab", make_app: Any = consul_app.make_app
) -> AsyncIterator[Cluster]:
    """Yields a cluster without users."""
    async with http_frontends(
        directory, make_app, *names, logins=LoginConfig(bcrypt_cost=4)
    ) as frontends:
        cluster = Cluster(frontends)
        await frontends.world.nodes.have_lead(cluster.nodes["a"])
        yield cluster


async def check_only_root_reads(
    directory: Path, method: str, path: str, body: Any, secret: str
) -> None:
    """Sends a Consul request anonymously and as root, to a member that must catch up for it."""
    async with unsecured(directory) as cluster:
        frontends = cluster.frontends
        async with cluster.lagging():
            await frontends.put("/v1/kv/k", data="secret")
            node = {"Node": "n", "Address": "10.9.9.9", "Service": {"Service": "web"}}
            await frontends.put("/v1/catalog/register", json=node)
            query = {"Name": "q", "Service": {"Service": "web"}}
            await frontends.request("POST", "/v1/query", json=query)
            await cluster.users.enable()
            token = await cluster.users.long_lived_token("root")
        anonymous, root = await asyncio.gather(
            *(
                frontends.request(
                    method,
                    path,
                    member="b",
                    json=body,
                    headers={"Accept-Encoding": "identity", **headers},
                )
                for headers in ({}, {"X-Consul-Token": token})
            )
        )
        assert secret in root.text
        assert secret not in anonymous.text
        assert anonymous.status in (200, 403, 409)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("GET", "/v1/kv/k", None), ("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "k"}}])],
    ids=["kv", "txn"],
)
@on_loop
async def test_consul_keys(tmp_path: Path, method: str, path: str, body: Any) -> None:
    await check_only_root_reads(tmp_path, method, path, body, "c2VjcmV0")


@pytest.mark.parametrize("path", ["health/service/web?consistent", "query/q/execute"])
@on_loop
async def test_consul_catalog(tmp_path: Path, path: str) -> None:
    await check_only_root_reads(tmp_path, "GET", f"/v1/{path}", None, "10.9.9.9")


@on_loop
async def test_zookeeper_sessions(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, servers):
        leader, follower = await nodes.leader(), node_of(servers[1].tree)
        await change(leader, AuthChange.USER_ADD, name="root")
        await change(leader, AuthChange.USER_GRANT_ROLE, user="root", role="root")
        await follower.linearize()
        applier = runtime_of(follower).core.applier
        applier.pause()
        await leader.users.change(AuthChange.ENABLE, b"", None)
        asyncio.get_running_loop().call_later(LAG_S, applier.replace, applier.machine)
        anonymous, root = FakeClient(servers[1]), FakeClient(servers[1])
        root.principal = Principal(AuthMethod.CERTIFICATE, "root")  # type: ignore[assignment]
        await asyncio.gather(anonymous.connect(), root.connect())
        assert (anonymous.closed, root.closed) == (True, False)
        assert root.connected.session in follower.machine.leases


@on_loop
async def test_mesh_authorities(tmp_path: Path) -> None:
    cipher = SecretCipher(str(write_keys(tmp_path / "secrets.keys", 0)))
    await cipher.open()
    async with unsecured(tmp_path) as cluster:
        calls = InProcessCalls(build_api(cluster.nodes["b"], vault=cipher).table)
        async with cluster.lagging():
            await cluster.users.enable()
        path = "/kvstore.identity.v1.Identity/Authorities"
        results = await asyncio.gather(
            *(calls.call_raw(path, b"", CallerInfo({}, "", None, user)) for user in (None, "root")),
            return_exceptions=True,
        )
        assert results == [USER_EMPTY, b""]


@on_loop
async def test_stalled_member_without_users_is_maintained_within_etcdctls_timeout(
    tmp_path: Path,
) -> None:
    async with unsecured(tmp_path) as cluster:
        await cluster.nodes["b"].linearize()
        runtime_of(cluster.nodes["b"]).core.applier.pause()
        await cluster.frontends.put("/v1/kv/k", data="value")
        path = "/etcdserverpb.Maintenance/HashKV"
        assert await cluster.calls.call_raw(path, b"", CallerInfo({}, "", 5.0))


@on_loop
async def test_stalled_leader_without_users_steps_down(tmp_path: Path) -> None:
    async with unsecured(tmp_path, "abc") as cluster:
        leader, other = cluster.nodes["a"], cluster.nodes["c"]
        await leader.linearize()
        runtime_of(leader).core.applier.pause()
        await cluster.frontends.put("/v1/kv/k", member="c", data="value")
        await InProcessCalls(cluster.frontends.apis["a"].table).call_raw(
            "/etcdserverpb.Maintenance/MoveLeader",
            rpc_pb2.MoveLeaderRequest(targetID=other.member_id).SerializeToString(),
            CallerInfo({}, "", 5.0),
        )
        assert other.is_leader


@pytest.mark.integration
@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/etcdserverpb.Lease/LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest(ID=1)),
        (
            "/etcdserverpb.Cluster/MemberAdd",
            rpc_pb2.MemberAddRequest(peerURLs=["http://d:2380"], isLearner=True),
        ),
        (
            "/kvstore.diagnostics.v1.Diagnostics/Report",
            diagnostics_pb2.ReportRequest(sample_ms=1000),
        ),
    ],
    ids=["lease", "member", "doctor"],
)
@on_loop
async def test_certificate_of_the_first_user(tmp_path: Path, path: str, message: Any) -> None:
    async with unsecured(tmp_path) as cluster:
        if path.endswith("MemberAdd"):
            await asyncio.sleep(6)  # members must have been up for a while
        async with cluster.lagging():
            await cluster.users.enable()
        anonymous, root = await asyncio.gather(
            *(
                cluster.calls.call(path, message, CallerInfo({}, "", None, user))
                for user in (None, "root")
            ),
            return_exceptions=True,
        )
        assert anonymous == USER_EMPTY
        assert not isinstance(root, Exception)


@pytest.mark.parametrize("path", ["session/renew/{}", "agent/check/pass/up"])
@on_loop
async def test_consul_renewal_with_an_earlier_token(tmp_path: Path, path: str) -> None:
    """The leader denies a renewal whose permissions the member has not checked."""
    async with unsecured(tmp_path) as cluster:
        put = cluster.frontends.put
        await cluster.users.add("al", b"/")
        headers = {"X-Consul-Token": await cluster.users.long_lived_token("al")}
        await put("/v1/agent/check/register", json={"Name": "up", "TTL": "1h"})
        await put("/v1/agent/check/pass/up")
        url = "/v1/" + path.format(json_of(await put("/v1/session/create"))["ID"])
        async with cluster.lagging():
            await cluster.users.enable()
        anonymous, user = await asyncio.gather(
            put(url, member="b"), put(url, member="b", headers=headers)
        )
        assert user.status == 200
        assert anonymous.status == (await put(url)).status == (404 if "session" in path else 403)


@on_loop
async def test_consul_renewal_with_a_new_role(tmp_path: Path) -> None:
    """The member has the session's response ready, and must not report the session as missing."""
    async with unsecured(tmp_path) as cluster:
        put = cluster.frontends.put
        await cluster.users.add("al")
        await cluster.users.add("owner", b"/")
        al, owner = [
            {"X-Consul-Token": await cluster.users.long_lived_token(name)}
            for name in ("al", "owner")
        ]
        url = "/v1/session/renew/" + json_of(await put("/v1/session/create"))["ID"]
        await cluster.users.enable()
        for _ in range(3):
            assert (await put(url, member="b", headers=owner)).status == 200
        assert (await put(url, member="b", headers=al)).status == 404
        async with cluster.lagging():
            await cluster.change(AuthChange.USER_GRANT_ROLE, user="al", role="owner")
        assert (await put(url, member="b", headers=al)).status == 200


@pytest.mark.parametrize(
    "method", ["LeaseKeepAlive", "Heartbeat", "HeartbeatStream", "Register"], ids=str.lower
)
@on_loop
async def test_grpc_renewal_with_an_earlier_token(tmp_path: Path, method: str) -> None:
    """The member checks the permissions once the leader has denied its unchecked renewal."""
    registry = "/kvstore.registry.v1.Registry/"
    name = {"service": "web", "id": "w"}
    ports = [{"name": "http", "number": 80}]
    register = registry_pb2.RegisterRequest(
        instance={"name": name, "address": "10.0.0.1", "ports": ports, "ttl_s": 600}
    )
    async with unsecured(tmp_path) as cluster:
        calls = cluster.calls
        await cluster.users.add("al", b"/")
        await cluster.users.add("other", b"/other/")
        callers = [CallerInfo({}, "", None)] + [
            with_token(await cluster.users.long_lived_token(each)) for each in ("other", "al")
        ]
        lease = (await calls.call(registry + "Register", register, callers[0])).instance.lease
        path, request = registry + method, registry_pb2.HeartbeatRequest(leases=[lease])
        if method == "LeaseKeepAlive":
            path, request = "/etcdserverpb.Lease/" + method, rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        elif method == "Register":
            request = register

        async def renew(caller: CallerInfo) -> bytes:
            if method in ("Heartbeat", "Register"):
                return await calls.call_raw(path, request.SerializeToString(), caller)
            responses: asyncio.Queue[bytes] = asyncio.Queue()

            async def requests() -> AsyncIterator[bytes]:
                yield request.SerializeToString()

            await calls.session(cluster.table.get(path), requests(), caller, responses.put)
            return responses.get_nowait()

        async with cluster.lagging():
            await cluster.users.enable()
        *denials, response = await asyncio.gather(*map(renew, callers), return_exceptions=True)
        assert denials == [USER_EMPTY, PERMISSION_DENIED]
        assert response == await renew(callers[-1])


@on_loop
async def test_eureka_heartbeat_with_a_password(tmp_path: Path) -> None:
    """The member ignores the password until it knows that authentication is enabled."""
    async with unsecured(tmp_path, make_app=eureka_app.make_app) as cluster:
        eureka = Eureka(cluster.frontends)
        await cluster.users.add("al", b"/")
        await eureka.post(record(), member="b")
        async with cluster.lagging():
            await cluster.users.enable()
        statuses = await asyncio.gather(
            eureka.put("apps/PAY/h1", member="b"),
            eureka.put("apps/PAY/h1", member="b", headers={"Authorization": "Basic YWw6YWw="}),
        )
        assert statuses == [401, 200]


@on_loop
async def test_early_denials_begin_with_authentication(tmp_path: Path) -> None:
    async with unsecured(tmp_path) as cluster:
        api, anonymous, denials = build_api(cluster.nodes["a"]), CallerInfo({}, "", None), []
        api.context.serve.subscribe_to_early_denials(lambda *denial: denials.append(denial))
        api.table.authenticate(anonymous)
        await cluster.users.enable()
        with pytest.raises(EtcdError):
            api.table.authenticate(anonymous)
        assert denials == [(anonymous, USER_EMPTY)]
