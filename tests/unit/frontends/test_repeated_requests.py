"""Tests keep-alives, session renewals and read-only transactions, which clients repeat.

Parts of a repeated request are reused, so its response is compared with that of a unique one.
"""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64encode
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest

from kvstore.errors import TIMEOUT, EtcdError
from kvstore.extensions.audit.http_requests import audit_middleware
from kvstore.extensions.consul import app as consul_app
from kvstore.extensions.consul.flags import ConsulSettings
from kvstore.extensions.consul.model.keys import lease_of
from kvstore.frontends.etcd_json.api import EtcdJsonApi
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.router import Router
from kvstore.pb import rpc_pb2
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import lagging

KEEP_ALIVE = "POST /v3/lease/keepalive"
TXN = "PUT /v1/txn"
_NUMBERS = count()


def json_app(context):
    api = EtcdJsonApi(context.serve.rpc_client().table, 10_000, lambda: context.access.enabled)
    return Application(Router(api.handlers).handle)


def request(target, body, *headers):
    """Pads the body, so that requests with different bodies have the same headers."""
    body = body and (body if isinstance(body, str) else json.dumps(body)).ljust(200)
    lines = f"{target} HTTP/1.1", "Host: a", f"Content-Length: {len(body)}", *headers, "", body
    return "\r\n".join(lines).encode()


class Client:
    def __init__(self, frontends, member="a"):
        self._port = int(frontends.urls[member].rpartition(":")[2])
        self.site = frontends.servers[member].site

    async def send(self, *requests):
        """Pipelines requests, and returns the status, the sorted headers and the body of each."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            writer.write(b"".join(requests))
            return [await self._response(reader) for _ in requests]
        finally:
            writer.close()

    @staticmethod
    async def _response(reader):
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        rest = reader.readexactly(int(length[1])) if length else reader.readuntil(b"\r\n0\r\n\r\n")
        return int(head[9:12]), sorted(re.sub(rb"Date: .*", b"", head).split(b"\r\n")), await rest

    async def compare(self, target, body, *headers):
        """Returns the status of a response, which must equal that of a unique request."""
        (first,) = await self.send(request(target, body, *headers))
        unique = f"Unique: {next(_NUMBERS)}"
        assert [first] == await self.send(request(target, body, *headers, unique))
        assert self.site.served == 0
        return first[0]

    def is_waiting(self):
        return any(each.task for each in self.site.connections)

    async def warm_up(self, target, body, *headers):
        """Repeats a request until the keys are indexed."""
        for _ in range(3):
            assert await self.compare(target, body, *headers) == 200
            await asyncio.sleep(0.01)


async def call(frontends, method, message, token=""):
    caller = CallerInfo({"authorization": token} if token else {}, "", None)
    calls = InProcessCalls(frontends.apis["a"].table)
    return await calls.call(f"/etcdserverpb.{method}", message, caller)


async def grant(frontends, *keys):
    """Attaches each key to a lease of its own. The IDs start at 1."""
    for lease_id, key in enumerate(keys, 1):
        await call(frontends, "Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=60))
        await call(frontends, "KV/Put", rpc_pb2.PutRequest(key=key, lease=lease_id))


async def create_session(frontends):
    created = await frontends.put("/v1/session/create", json={"TTL": "60s", "Checks": []})
    return json.loads(created.body)["ID"]


def kv(verb, key, value=b""):
    return {"KV": {"Verb": verb, "Key": key, "Value": b64encode(value).decode()}}


@pytest.mark.parametrize("members", ["a", "abc"])
@on_loop
async def test_keep_alives(tmp_path, members):
    async with http_frontends(tmp_path, json_app, *members) as frontends:
        await grant(frontends, b"one", b"two")
        for member in members:
            await frontends.world.nodes.by_name[member].linearize()
            client = Client(frontends, member)
            assert await client.compare(KEEP_ALIVE, {"ID": 1}) == 200
            for lease_id in (1, 2, 404):
                assert await client.compare(KEEP_ALIVE, {"ID": lease_id}) == 200
            for body, status in (('{"ID":"x"}', 400), ('{"ID":1}{"ID":2}', 200), (" ", 200)):
                await client.send(request(KEEP_ALIVE, {"ID": 1}))
                assert await client.compare(KEEP_ALIVE, body) == status
            # One object is served without a stream, and must get the same bytes as with one.
            streamed = request(KEEP_ALIVE, '{"ID":1,"other":{}}')
            short = f'{KEEP_ALIVE} HTTP/1.1\r\nHost: a\r\nContent-Length: 8\r\n\r\n{{"ID":1}}'
            first, *others = await client.send(streamed, short.encode(), short.encode())
            assert others == [first] * 2
            responses = await client.send(*(request(KEEP_ALIVE, {"ID": n}) for n in range(1, 41)))
            ids = [int(re.search(rb'"ID":"(\d+)"', body)[1]) for _, _, body in responses]
            assert ids == list(range(1, 41))


@on_loop
async def test_keep_alives_are_counted_once(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"one")
        client = Client(frontends)
        await client.send(*[request(KEEP_ALIVE, {"ID": 1})] * 3)
        method = frontends.apis["a"].table.get("/etcdserverpb.Lease/LeaseKeepAlive")
        assert (method.started, method.received, method.sent, method.handled[0]) == (3, 3, 3, 3)


@on_loop
async def test_each_keep_alive_is_authorized(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"own/key", b"other/key")
        client, users = Client(frontends), Users(frontends)
        await client.compare(KEEP_ALIVE, {"ID": 1})
        await users.add("user", b"own/")
        await users.enable()
        assert await client.compare(KEEP_ALIVE, {"ID": 1}) == 400
        token = f"Authorization: {await users.long_lived_token('user')}"
        await client.compare(KEEP_ALIVE, {"ID": 1}, token)
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == 200
        assert await client.compare(KEEP_ALIVE, {"ID": 2}, token) == 403
        await client.compare(KEEP_ALIVE, {"ID": 1}, token)
        await users("UserRevokeRole", name="user", role="user")
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == 403


@pytest.mark.patches
@on_loop
async def test_a_keep_alive_with_a_certificate_is_rejected_once_users_apply(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.frontends.http.channel.certificate_user", lambda _: "user")
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"key")
        client, users = Client(frontends), Users(frontends)
        await users.enable()
        token = f"Authorization: {await users.long_lived_token('root')}"
        await users("AuthDisable")
        await client.warm_up(KEEP_ALIVE, {"ID": 1}, token)
        await users("AuthEnable")
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == 400


@on_loop
async def test_keep_alives_are_not_audited(tmp_path):
    log = Mock()

    def audited_app(context):
        return replace(json_app(context), middlewares=[audit_middleware(log, Mock())])

    async with http_frontends(tmp_path, audited_app) as frontends:
        await grant(frontends, b"key")
        client = Client(frontends)
        await client.send(*[request(KEEP_ALIVE, {"ID": 1})] * 3)
        assert log.record.call_count == 0


@on_loop
async def test_transactions(tmp_path):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, read = Client(frontends), [kv("get", "a"), kv("get-tree", "b")]
        await client.send(request(TXN, [kv("set", "a", b"1"), kv("set", "b/1")]))
        await frontends.put("/v1/kv/large", data=b"x" * 2000)
        for headers in ((), ("Accept-Encoding: gzip",)):
            await client.warm_up(TXN, read, *headers)
            assert await client.compare(TXN, [kv("get", "b/1")], *headers) == 200
            assert await client.compare(TXN, [kv("get", "large")], *headers) == 200
        for body, status in (([kv("get", "missing")], 409), ("[", 400), ("[]", 200)):
            await client.send(request(TXN, read))
            assert await client.compare(TXN, body) == status
        bodies = read, [kv("set", "a", b"2")], read, read
        responses = await client.send(*(request(TXN, each) for each in bodies))
        values = [json.loads(body)["Results"][0]["KV"]["Value"] for _, _, body in responses]
        assert values == ["MQ==", None, "Mg==", "Mg=="]


@on_loop
async def test_each_transaction_is_authorized_for_its_own_client(tmp_path):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, users = Client(frontends), Users(frontends)
        own, other = [kv("get", "own/key")], [kv("get", "other/key")]
        await client.send(request(TXN, [kv("set", "own/key"), kv("set", "other/key")]))
        await client.warm_up(TXN, own)
        await users.add("user", ConsulSettings().kv_prefix + b"own/")
        await users.enable()
        assert await client.compare(TXN, own) == 409
        token, root = [f"X-Consul-Token: {await users.token(name)}" for name in ("user", "root")]
        await client.send(request(TXN, own, token), request(TXN, other, root))
        assert await client.compare(TXN, own, token) == 200
        # A connection continues in the context of its previous handler.
        as_root = request(TXN, [kv("set", "x")], root)
        responses = await client.send(as_root, request(TXN, other, token))
        assert [status for status, _, _ in responses] == [200, 409]


@on_loop
async def test_a_transaction_waits_once_for_a_read_round(tmp_path, monkeypatch):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, read, rounds = Client(frontends), [kv("get", "a")], []
        await client.send(request(TXN, [kv("set", "a")]))
        await client.warm_up(TXN, read)

        async def linearize():
            rounds.append(None)
            raise EtcdError(TIMEOUT.code, TIMEOUT.message)

        monkeypatch.setattr(frontends.world.nodes.by_name["a"], "linearize", linearize)
        ((status, _, body),) = await client.send(request(TXN, read))
        assert (status, body.decode(), len(rounds)) == (500, TIMEOUT.message, 1)


@on_loop
async def test_a_transaction_is_authorized_again_after_its_wait(tmp_path, monkeypatch):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, users, read, waiting = Client(frontends), Users(frontends), [kv("get", "a")], []
        await client.send(request(TXN, [kv("set", "a")]))
        await users.enable()
        token = f"X-Consul-Token: {await users.long_lived_token('root')}"
        await client.warm_up(TXN, read, token)

        def linearize():
            waiting.append(asyncio.get_running_loop().create_future())
            return waiting[-1]

        with monkeypatch.context() as patch:
            patch.setattr(frontends.world.nodes.by_name["a"], "linearize", linearize)
            sending = asyncio.create_task(client.send(request(TXN, read, token)))
            await until_async(lambda: waiting)
        await users.revoke_token("root")
        waiting[0].set_result(None)
        ((status, _, _),) = await sending
        assert status == 403


@on_loop
async def test_shutdown_lets_a_waiting_keep_alive_finish(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"key")
        client, users = Client(frontends), Users(frontends)
        await users.enable()
        renewal = request(KEEP_ALIVE, {"ID": 1}, f"Authorization: {await users.token('root')}")
        await client.send(renewal)
        runtime = runtime_of(frontends.world.nodes.by_name["a"])
        runtime.core.pause()
        waiting = asyncio.create_task(client.send(renewal))
        await until_async(client.is_waiting)
        stopping = asyncio.create_task(frontends.servers.pop("a").stop())
        await until_async(lambda: client.site.closed)
        runtime.core.resume(runtime.core.machine)
        runtime.loop.wake()
        ((status, _, body),) = await waiting
        assert (status, b'"TTL":"60"' in body) == (200, True)
        await stopping


@on_loop
async def test_session_renewals(tmp_path):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, users = Client(frontends), Users(frontends)
        node = frontends.world.nodes.by_name["a"]
        id_ = await create_session(frontends)
        renew, lease = f"PUT /v1/session/renew/{id_}", lease_of(id_)
        await client.warm_up(renew, "")
        await frontends.put("/v1/kv/other")
        assert await client.compare(renew, "") == 200

        lessor = runtime_of(node).core.lessor
        await asyncio.sleep(0.1)
        before = lessor.remaining_s(lease, now := node.clock())
        await client.send(request(renew, ""))
        assert lessor.remaining_s(lease, now) > before

        await users.enable()
        assert await client.compare(renew, "") == 404  # it is hidden
        token = f"X-Consul-Token: {await users.token('root')}"
        await client.warm_up(renew, "", token)
        await client.send(request(f"PUT /v1/session/destroy/{id_}", "", token))
        assert await client.compare(renew, "", token) == 404


@on_loop
async def test_a_repeated_renewal_is_denied_as_soon_as_the_leader_needs_a_token(tmp_path):
    async with http_frontends(tmp_path, consul_app.make_app, "a", "b", "c") as frontends:
        users, registries = Users(frontends), frontends.world.registries
        # The users are changed through the first member, which therefore must not lag.
        follower = next(each for name in "bc" if not (each := registries[name]).member.is_leader)
        client = Client(frontends, follower.member.config.name)
        renew = f"PUT /v1/session/renew/{await create_session(frontends)}"
        await users.enable()
        token = f"X-Consul-Token: {await users.long_lived_token('root')}"
        await users("AuthDisable")
        await follower.member.linearize()
        await client.warm_up(renew, "")
        async with lagging(follower):
            await users("AuthEnable")
        assert not follower.member.users.state.enabled
        assert await client.compare(renew, "") == 404  # as on a member that is up to date
        await follower.member.linearize()
        assert await client.compare(renew, "", token) == 200
        assert await client.compare(renew, "") == 404


@pytest.mark.parametrize("api", ["etcd", "consul"])
@on_loop
async def test_a_disconnect_ends_a_waiting_renewal(tmp_path, api):
    make_app = json_app if api == "etcd" else consul_app.make_app
    async with http_frontends(tmp_path, make_app) as frontends:
        await grant(frontends, b"key")
        target, body = KEEP_ALIVE, {"ID": 1}
        if api == "consul":
            target, body = f"PUT /v1/session/renew/{await create_session(frontends)}", ""
        client, users = Client(frontends), Users(frontends)
        await users.enable()
        token = f"Authorization: Bearer {await users.token('root')}"
        await client.warm_up(target, body, token)
        node = frontends.world.nodes.by_name["a"]
        runtime_of(node).core.pause()
        waiting = asyncio.create_task(client.send(request(target, body, token)))
        await until_async(client.is_waiting)
        (pending,) = node.renewals._pending
        assert pending.caller.deliverable
        waiting.cancel()
        await until_async(lambda: not client.is_waiting())
        assert not pending.caller.deliverable


@pytest.mark.parametrize("error", [None, TIMEOUT])
@on_loop
async def test_a_slow_transaction_is_logged(tmp_path, monkeypatch, error):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, read = Client(frontends), [kv("get", "a")]
        await client.send(request(TXN, [kv("set", "a")]))
        await client.warm_up(TXN, read)
        log, now = frontends.servers["a"].site.slow_requests, [0.0]

        async def linearize():
            now[0] += 2
            if error is not None:
                raise EtcdError(error.code, error.message)

        monkeypatch.setattr("kvstore.frontends.http.site.monotonic", lambda: 1 + now[0])
        monkeypatch.setattr(log, "threshold_s", 1)
        monkeypatch.setattr(log, "record", Mock())
        monkeypatch.setattr(frontends.world.nodes.by_name["a"], "linearize", linearize)
        await client.send(request(TXN, read))
        ((took_s, _, _, _, method, targets, *_),) = [each.args for each in log.record.mock_calls]
        assert (took_s, method, targets) == (2, "PUT", [{"path": "/v1/txn"}])
