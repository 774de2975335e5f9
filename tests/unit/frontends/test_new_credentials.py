"""A member that lags behind accepts credentials and permissions that were just acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest

from kvstore.api.context import ExtensionContext
from kvstore.errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED, Code, EtcdError
from kvstore.extensions.audit.http_requests import audit_middleware
from kvstore.extensions.consul import app as consul_app
from kvstore.extensions.eureka import app as eureka_app
from kvstore.extensions.ui.app import WebUi
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.application import Application
from kvstore.pb import registry_pb2, rpc_pb2
from kvstore.security.settings import LoginConfig
from kvstore.security.tokens import new_secret
from kvstore.store.member.users import MEMBER, AuthChange
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.unit.extensions.eureka.eureka import record
from tests.unit.extensions.zookeeper.sessions import FakeClient, node_of, serving
from tests.unit.frontends.grpc.test_users_on_members import change

KV = "/etcdserverpb.KV/"
EVERYTHING = {"key": b"\0", "range_end": b"\0", "permType": "READWRITE"}
LOCAL_READ = rpc_pb2.RangeRequest(key=b"k", serializable=True)
LAG_S = 0.2
NO_AUTH = -102


class Cluster:
    """Changes go through `a`, the leader, and `b` is the member that lags."""

    def __init__(self, frontends: Frontends) -> None:
        self.frontends = frontends
        self.users = Users(frontends)
        self.nodes = frontends.world.nodes.by_name
        self.table = frontends.apis["b"].table
        self.calls = InProcessCalls(self.table)

    @asynccontextmanager
    async def lagging(self) -> AsyncIterator[None]:
        """Stops `b` from applying entries until a moment after the block."""
        await self.nodes["b"].linearize()
        applier = runtime_of(self.nodes["b"]).core.applier
        applier.pause()
        yield
        asyncio.get_running_loop().call_later(LAG_S, applier.replace, applier.machine)

    async def change(self, kind: AuthChange, **fields: Any) -> None:
        """Changes users without waiting for the other members."""
        await change(self.nodes["a"], kind, MEMBER, **fields)

    async def check_grant(self, attempt: Callable[[], Awaitable[bool]]) -> None:
        """Checks that `attempt` succeeds as soon as `al` has a role, and only then."""
        assert not await attempt()
        async with self.lagging():
            await self.change(AuthChange.USER_GRANT_ROLE, user="al", role="all")
        assert await attempt()
        await self.users("UserRevokeRole", name="al", role="all")
        assert not await attempt()

    async def first_message(self, path: str, request: Any, caller: CallerInfo) -> bytes:
        """Opens a stream on `b`, and returns its first response."""
        messages: asyncio.Queue[bytes] = asyncio.Queue()
        method: Any = self.table.get(path)

        async def requests() -> AsyncIterator[bytes]:
            yield request.SerializeToString()

        if path.endswith(("Watch/Watch", "LeaseKeepAlive", "HeartbeatStream")):
            call = self.calls.session(method, requests(), caller, messages.put)
        else:
            call = self.calls.stream(method, request.SerializeToString(), caller, messages.put)
        task = asyncio.ensure_future(call)
        await until_async(lambda: task.done() or not messages.empty())
        if not task.cancel():
            task.result()
        return messages.get_nowait()


@asynccontextmanager
async def secured(
    directory: Path, make_app: Any = consul_app.make_app, names: str = "abc", **logins: Any
) -> AsyncIterator[Cluster]:
    """Yields a cluster in which `al` has no permissions, and the role `all` has every one."""
    config = LoginConfig(bcrypt_cost=4, **logins)
    async with http_frontends(directory, make_app, *names, logins=config) as frontends:
        cluster = Cluster(frontends)
        await frontends.world.nodes.have_lead(cluster.nodes["a"])
        await cluster.users.add("al")
        await cluster.users("RoleAdd", name="all")
        await cluster.users("RoleGrantPermission", name="all", perm=EVERYTHING)
        await cluster.users.enable()
        yield cluster


def with_token(token: str) -> CallerInfo:
    return CallerInfo({"token": token}, "", None)


async def permitted(call: Awaitable[object]) -> bool:
    try:
        await call
    except EtcdError as error:
        assert error == PERMISSION_DENIED
        return False
    return True


@pytest.mark.integration
@on_loop
async def test_grpc(tmp_path: Path) -> None:
    async with secured(tmp_path, names="ab") as cluster:
        calls = cluster.calls
        async with cluster.lagging():
            root = with_token(await cluster.users.long_lived_token("root"))
        await calls.call(KV + "Range", LOCAL_READ, root)

        al = with_token(await cluster.users.long_lived_token("al"))
        txn = rpc_pb2.TxnRequest(success=[{"request_range": LOCAL_READ}])
        lookup = registry_pb2.GetInstancesRequest(service={"service": "web"})
        register = registry_pb2.RegisterRequest(
            instance={
                "name": {"service": "web", "id": "w"},
                "address": "10.0.0.1",
                "ports": [{"name": "http", "number": 80}],
            }
        )
        registry = "/kvstore.registry.v1.Registry/"

        async def watches() -> bool:
            request = rpc_pb2.WatchRequest(create_request={"key": b"k"})
            response = await cluster.first_message("/etcdserverpb.Watch/Watch", request, al)
            return not rpc_pb2.WatchResponse.FromString(response).canceled

        subscribe = registry_pb2.WatchRequest(service={"service": "web"})
        for attempt in (
            lambda: permitted(calls.call(KV + "Range", LOCAL_READ, al)),
            lambda: permitted(calls.call(KV + "Txn", txn, al)),
            lambda: permitted(calls.call(registry + "Register", register, al)),
            lambda: permitted(calls.call(registry + "GetInstances", lookup, al)),
            lambda: permitted(cluster.first_message(KV + "RangeStream", LOCAL_READ, al)),
            lambda: permitted(cluster.first_message(registry + "Watch", subscribe, al)),
            watches,
        ):
            await cluster.check_grant(attempt)

        async with cluster.lagging():
            await cluster.change(AuthChange.USER_ADD, name="cy")
            await cluster.change(AuthChange.USER_GRANT_ROLE, user="cy", role="all")
        certificate = CallerInfo({}, "", None, "cy")
        await calls.call(KV + "Range", LOCAL_READ, certificate)

        # Authentication is disabled and enabled again.
        for caller in (root, certificate):
            async with cluster.lagging():
                await cluster.nodes["a"].users.change(AuthChange.DISABLE, b"", MEMBER)
            await calls.call(KV + "Range", LOCAL_READ, CallerInfo({}, "", None))
            async with cluster.lagging():
                await cluster.nodes["a"].users.change(AuthChange.ENABLE, b"", MEMBER)
            await calls.call(KV + "Put", rpc_pb2.PutRequest(key=b"k"), caller)


@on_loop
async def test_jwt_of_a_new_user(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("k" * 64)
    options = {"sign-method": "HS256", "priv-key": str(tmp_path / "key")}
    async with secured(tmp_path, names="ab", tokens="jwt", jwt=options) as cluster:
        async with cluster.lagging():
            await cluster.change(AuthChange.USER_GRANT_ROLE, user="al", role="all")
            token = await cluster.users.log_in("al")
        principal = await cluster.frontends.apis["b"].authenticator.wait(with_token(token))
        cluster.nodes["b"].users.permit_range(principal, b"k", b"")


@pytest.mark.parametrize("is_heartbeat", [False, True], ids=["lease", "instance"])
@on_loop
async def test_stalled_member_lets_a_renewal_with_a_new_token_fail_over(
    tmp_path: Path, is_heartbeat: bool
) -> None:
    async with secured(tmp_path, names="ab") as cluster:
        path, request = "/etcdserverpb.Lease/LeaseKeepAlive", rpc_pb2.LeaseKeepAliveRequest(ID=1)
        if is_heartbeat:
            path = "/kvstore.registry.v1.Registry/HeartbeatStream"
            request = registry_pb2.HeartbeatRequest(leases=[1])
        async with cluster.lagging():
            root = with_token(await cluster.users.long_lived_token("root"))
            with pytest.raises(EtcdError, match="cannot verify the token") as raised:
                async with asyncio.timeout(1):  # Half of the minimum TTL.
                    await cluster.first_message(path, request, root)
        assert raised.value.code is Code.UNAVAILABLE
        assert await cluster.first_message(path, request, root)


def ui_app(context: ExtensionContext) -> Application:
    return Application(WebUi(context).handle)


@pytest.mark.parametrize(
    ("make_app", "method", "path", "body"),
    [
        (consul_app.make_app, "PUT", "/v1/agent/service/register", {"Name": "web"}),
        (consul_app.make_app, "PUT", "/v1/kv/k", "value"),
        (eureka_app.make_app, "POST", "/eureka/apps/PAY", {"instance": record()}),
        (ui_app, "GET", "/api/v1/services/web", None),
    ],
    ids=["consul", "consul-kv", "eureka", "http"],
)
@on_loop
async def test_http(tmp_path: Path, make_app: Any, method: str, path: str, body: Any) -> None:
    async with secured(tmp_path, make_app, "ab") as cluster:

        async def accepts(authorization: str) -> bool:
            headers = {"Authorization": authorization}
            response = await cluster.frontends.request(
                method, path, member="b", headers=headers, json=body
            )
            assert response.status in (200, 204, 401, 403, 404), response.text
            return response.status not in (401, 403)

        async with cluster.lagging():
            token = await cluster.users.long_lived_token("root")
        assert await accepts(f"Bearer {token}")
        assert not await accepts(f"Bearer {new_secret()}")
        token = await cluster.users.long_lived_token("al")
        await cluster.check_grant(lambda: accepts(f"Bearer {token}"))
        if make_app is not consul_app.make_app:
            async with cluster.lagging():
                await cluster.users("UserChangePassword", name="root", password="new")
            assert await accepts(aiohttp.encode_basic_auth("root", "new"))


@pytest.mark.parametrize(
    ("path", "body", "denied_status"),
    [
        ("/v1/kv/k", "value", 403),
        ("/v1/txn", [{"KV": {"Verb": "set", "Key": "k"}}], 409),
        ("/v1/txn", [{"Node": {"Verb": "set", "Node": {"Node": "n", "Address": "10.0.0.1"}}}], 409),
    ],
    ids=["kv", "txn", "catalog-txn"],
)
@on_loop
async def test_a_write_that_succeeds_after_catching_up_is_audited_as_such(
    tmp_path: Path, path: str, body: Any, denied_status: int
) -> None:
    log = Mock()

    def audited_app(context: ExtensionContext) -> Application:
        app = consul_app.make_app(context)
        return replace(app, middlewares=[*app.middlewares, audit_middleware(log, Mock())])

    async with secured(tmp_path, audited_app, "ab") as cluster:
        headers = {"X-Consul-Token": await cluster.users.long_lived_token("al")}

        async def writes() -> bool:
            response = await cluster.frontends.put(path, member="b", headers=headers, json=body)
            assert response.status in (200, denied_status)
            return response.status == 200

        await cluster.check_grant(writes)
    assert [call.args[3] == "ok" for call in log.record.call_args_list] == [False, True, False]


@pytest.mark.parametrize("chunked", [False, True])
@on_loop
async def test_a_denied_upload_is_never_stored_in_part(tmp_path: Path, chunked: bool) -> None:
    async with secured(tmp_path, names="ab") as cluster:
        value = bytes(range(256)) * 400
        async with cluster.lagging():
            await cluster.nodes["a"].users.change(AuthChange.DISABLE, b"", MEMBER)
        response = await cluster.frontends.put(
            "/v1/kv/k", member="b", data=value, chunked=chunked or None
        )
        stored = await cluster.frontends.get(
            "/v1/kv/k?raw&consistent", headers={"Accept-Encoding": "identity"}
        )
        if chunked:  # The denial comes after a part of the body was read.
            assert (response.status, stored.status) == (500, 404)
            assert "retry" in response.text
        else:
            assert (response.status, stored.body) == (200, value)


@on_loop
async def test_zookeeper(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, servers):
        leader, follower = await nodes.leader(), node_of(servers[1].tree)
        await change(leader, AuthChange.USER_ADD, name="root")
        await change(leader, AuthChange.USER_GRANT_ROLE, user="root", role="root")
        await leader.users.change(AuthChange.ENABLE, b"", None)
        await follower.linearize()
        client = FakeClient(servers[1])
        client.principal, client.may_write = MEMBER, False  # type: ignore[assignment]
        await client.connect()
        assert (await client.call(zk.create("/node"))).error == NO_AUTH

        follower.users.subscribe(lambda _auth, _logins: setattr(client, "may_write", True))
        applier = runtime_of(follower).core.applier
        applier.pause()
        await change(leader, AuthChange.ROLE_ADD, MEMBER, name="new")
        asyncio.get_running_loop().call_later(LAG_S, applier.replace, applier.machine)
        assert (await client.call(zk.create("/node"))).error == 0


@on_loop
async def test_a_grant_waits_for_members_whose_lookups_would_omit_results(tmp_path: Path) -> None:
    async with secured(tmp_path, names="ab") as cluster:
        root, al = [
            {"X-Consul-Token": await cluster.users.long_lived_token(user)}
            for user in ("root", "al")
        ]
        await cluster.frontends.put(
            "/v1/agent/service/register", headers=root, json={"Name": "web"}
        )
        async with cluster.lagging():
            pass
        await cluster.users("UserGrantRole", user="al", role="all")
        response = await cluster.frontends.get("/v1/health/service/web", member="b", headers=al)
        assert '"web"' in response.text

        # A member that does not respond delays a change only briefly.
        runtime_of(cluster.nodes["b"]).core.applier.pause()
        async with asyncio.timeout(1.5):
            await cluster.users("UserRevokeRole", name="al", role="all")


@pytest.mark.integration
@on_loop
async def test_invalid_tokens_share_reads_and_fail_promptly_without_a_quorum(
    tmp_path: Path,
) -> None:
    async with secured(tmp_path) as cluster:
        node, reads = cluster.nodes["b"], 0
        valid = with_token(await cluster.users.long_lived_token("root"))
        linearize = node.linearize

        async def counted() -> None:
            nonlocal reads
            reads += 1
            await linearize()

        async def errors(*tokens: str) -> set[Any]:
            calls = [cluster.calls.call(KV + "Range", LOCAL_READ, with_token(t)) for t in tokens]
            return set(await asyncio.gather(*calls, return_exceptions=True))

        await node.linearize()
        node.linearize = counted  # type: ignore[method-assign]
        await cluster.calls.call(KV + "Range", LOCAL_READ, valid)
        assert (await errors("malformed"), reads) == ({INVALID_AUTH_TOKEN}, 0)
        assert await errors(*(new_secret() for _ in range(500))) == {INVALID_AUTH_TOKEN}
        assert reads == 1

        for name in "ac":
            cluster.frontends.world.nodes.network.isolate(cluster.nodes[name].member_id)
        for limit_s in (3.1 * node.config.election_ms / 1000, 0.1):
            async with asyncio.timeout(limit_s):
                (error,) = await errors(new_secret())
            assert error.code is Code.UNAVAILABLE
            assert "cannot verify the token" in error.message
        await cluster.calls.call(KV + "Range", LOCAL_READ, valid)
