"""Compares the requests that the HTTP fast path serves with a callback with their handlers."""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64encode
from itertools import count
from unittest.mock import Mock

import pytest

from kvstore.errors import TIMEOUT, USER_EMPTY
from kvstore.extensions.audit.http_requests import PORT, audit_middleware
from kvstore.extensions.consul import app as consul_app
from kvstore.extensions.consul.flags import ConsulSettings
from kvstore.extensions.consul.model.keys import lease_of
from kvstore.frontends.etcd_json.api import EtcdJsonApi
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.messages import new_application
from kvstore.frontends.http.replays import ADMITTED_UNSEEN
from kvstore.pb import rpc_pb2
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async

KEEP_ALIVE = "POST /v3/lease/keepalive"
TXN = "PUT /v1/txn"
_NUMBERS = count()


def json_app(context):
    api = EtcdJsonApi(context.calls.table, 10_000, lambda: context.authenticator.enabled)
    app = new_application()
    for path, handler in api.handlers:
        app.router.add_route("*", path, handler)
    return app


def request(target, body, *headers):
    """Pads the body, so that requests with different bodies have the same headers."""
    body = body and (body if isinstance(body, str) else json.dumps(body)).ljust(200)
    lines = f"{target} HTTP/1.1", "Host: a", f"Content-Length: {len(body)}", *headers, "", body
    return "\r\n".join(lines).encode()


class Client:
    def __init__(self, frontends, member="a"):
        self._port = int(frontends.urls[member].rpartition(":")[2])
        self.fast = frontends.servers[member].fast_path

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
        """Returns the status, and whether a callback sent the response, which must equal the
        handler's."""
        served = self.fast.served
        (first,) = await self.send(request(target, body, *headers))
        unique = f"Unique: {next(_NUMBERS)}"
        assert [first] == await self.send(request(target, body, *headers, unique))
        return first[0], self.fast.served > served

    async def warm_up(self, target, body, *headers):
        """Repeats a request until a callback serves it, for which the keys must be indexed."""
        for _ in range(100):
            if await self.compare(target, body, *headers) == (200, True):
                return
        pytest.fail("no callback served the request")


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
            assert await client.compare(KEEP_ALIVE, {"ID": 1}) == (200, False)
            for lease_id in (1, 2, 404):
                assert await client.compare(KEEP_ALIVE, {"ID": lease_id}) == (200, True)
            for body, status in (('{"ID":"x"}', 400), ('{"ID":1}{"ID":2}', 200), (" ", 200)):
                await client.send(request(KEEP_ALIVE, {"ID": 1}))
                assert await client.compare(KEEP_ALIVE, body) == (status, False)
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
        assert client.fast.served == 2
        assert (method.started, method.received, method.sent, method.handled[0]) == (3, 3, 3, 3)


@on_loop
async def test_each_keep_alive_is_authorized(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"own/key", b"other/key")
        client, users = Client(frontends), Users(frontends)
        await client.compare(KEEP_ALIVE, {"ID": 1})
        await users.add("user", b"own/")
        await users.enable()
        assert await client.compare(KEEP_ALIVE, {"ID": 1}) == (400, False)
        token = f"Authorization: {await users.long_lived_token('user')}"
        await client.compare(KEEP_ALIVE, {"ID": 1}, token)
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == (200, True)
        assert await client.compare(KEEP_ALIVE, {"ID": 2}, token) == (403, False)
        await client.compare(KEEP_ALIVE, {"ID": 1}, token)
        await users("UserRevokeRole", name="user", role="user")
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == (403, False)


@pytest.mark.patches
@on_loop
async def test_a_keep_alive_with_a_certificate_is_rejected_once_users_apply(tmp_path, monkeypatch):
    for module in ("http.messages", "etcd_json.api"):
        monkeypatch.setattr(f"kvstore.frontends.{module}.certificate_user", lambda _: "user")
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"key")
        client, users = Client(frontends), Users(frontends)
        await users.enable()
        token = f"Authorization: {await users.long_lived_token('root')}"
        await users("AuthDisable")
        await client.warm_up(KEEP_ALIVE, {"ID": 1}, token)
        await users("AuthEnable")
        assert await client.compare(KEEP_ALIVE, {"ID": 1}, token) == (400, False)


@on_loop
async def test_an_audit_log_disables_callbacks_because_they_record_no_denial(tmp_path):
    log = Mock()

    def audited_app(context):
        app = json_app(context)
        app[PORT] = "http"
        app.middlewares.append(audit_middleware(log, Mock()))
        return app

    async with http_frontends(tmp_path, audited_app) as frontends:
        await grant(frontends, b"key")
        client = Client(frontends)
        await client.send(*[request(KEEP_ALIVE, {"ID": 1})] * 3)
        assert (client.fast.served, log.record.call_count) == (0, 0)


@on_loop
async def test_transactions(tmp_path):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, read = Client(frontends), [kv("get", "a"), kv("get-tree", "b")]
        await client.send(request(TXN, [kv("set", "a", b"1"), kv("set", "b/1")]))
        await frontends.put("/v1/kv/large", data=b"x" * 2000)
        for headers in ((), ("Accept-Encoding: gzip",)):
            await client.warm_up(TXN, read, *headers)
            assert await client.compare(TXN, [kv("get", "b/1")], *headers) == (200, True)
            assert await client.compare(TXN, [kv("get", "large")], *headers) == (200, not headers)
        for body, status in (([kv("get", "missing")], 409), ("[", 400), ("[]", 200)):
            await client.send(request(TXN, read))
            assert await client.compare(TXN, body) == (status, False)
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
        assert await client.compare(TXN, own) == (409, False)
        token, root = [f"X-Consul-Token: {await users.token(name)}" for name in ("user", "root")]
        await client.send(request(TXN, own, token), request(TXN, other, root))
        assert await client.compare(TXN, own, token) == (200, True)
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

        def confirm(ready):
            rounds.append(None)
            ready(TIMEOUT)

        monkeypatch.setattr(frontends.world.nodes.by_name["a"].kv, "confirm", confirm)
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
        with monkeypatch.context() as patch:
            patch.setattr(frontends.world.nodes.by_name["a"].kv, "confirm", waiting.append)
            sending = asyncio.create_task(client.send(request(TXN, read, token)))
            await until_async(lambda: waiting)
        await users.revoke_token("root")
        waiting[0](None)
        ((status, _, _),) = await sending
        assert status == 403


@on_loop
async def test_shutdown_passes_a_waiting_keep_alive_to_its_handler(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"key")
        client, users = Client(frontends), Users(frontends)
        await users.enable()
        renewal = request(KEEP_ALIVE, {"ID": 1}, f"Authorization: {await users.token('root')}")
        await client.send(renewal)
        runtime = runtime_of(frontends.world.nodes.by_name["a"])
        runtime.core.pause()
        waiting = asyncio.create_task(client.send(renewal))
        await until_async(lambda: client.fast.waits.in_callbacks)
        stopping = asyncio.create_task(frontends.servers.pop("a").stop())
        await until_async(lambda: client.fast.closed)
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
        assert await client.compare(renew, "") == (200, True)

        lessor, served = runtime_of(node).core.lessor, client.fast.served
        await asyncio.sleep(0.1)
        before = lessor.remaining_s(lease, now := node.clock())
        await client.send(request(renew, ""))
        assert (lessor.remaining_s(lease, now) > before, client.fast.served) == (True, served + 1)

        await users.enable()
        assert await client.compare(renew, "") == (404, False)  # it is hidden
        token = f"X-Consul-Token: {await users.token('root')}"
        await client.warm_up(renew, "", token)
        await client.send(request(f"PUT /v1/session/destroy/{id_}", "", token))
        assert await client.compare(renew, "", token) == (404, False)


@pytest.mark.patches
@on_loop
async def test_the_handler_repeats_a_denied_session_renewal(tmp_path, monkeypatch):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, renewals = Client(frontends), frontends.world.nodes.by_name["a"].renewals
        renew = f"PUT /v1/session/renew/{await create_session(frontends)}"
        await client.warm_up(renew, "")
        # The leader has enabled authentication, so it denies the principal from before.
        leases = Mock(try_renew=Mock(side_effect=[0, 60]))
        leases.keep_alive = lambda _lease, done: done(None, USER_EMPTY)
        monkeypatch.setattr(renewals, "_leases", leases)
        ((status, _, _),) = await client.send(request(renew, ""))
        assert (status, leases.try_renew.call_count) == (200, 2)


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
        await until_async(lambda: client.fast.waits.in_callbacks)
        (pending,) = node.renewals._pending
        assert pending.caller.deliverable
        waiting.cancel()
        await until_async(lambda: not client.fast.waits.in_callbacks)
        assert not pending.caller.deliverable


@pytest.mark.parametrize("error", [None, TIMEOUT])
@on_loop
async def test_a_slow_transaction_is_logged(tmp_path, monkeypatch, error):
    async with http_frontends(tmp_path, consul_app.make_app) as frontends:
        client, read = Client(frontends), [kv("get", "a")]
        await client.send(request(TXN, [kv("set", "a")]))
        await client.warm_up(TXN, read)
        log, now = frontends.servers["a"]._slow_requests, [0.0]

        def confirm(ready):
            now[0] += 2
            ready(error)

        for module in ("connection", "shared_waits", "site"):
            monkeypatch.setattr(f"kvstore.frontends.http.{module}.monotonic", lambda: 1 + now[0])
        monkeypatch.setattr(log, "threshold_s", 1)
        monkeypatch.setattr(log, "record", Mock())
        monkeypatch.setattr(frontends.world.nodes.by_name["a"].kv, "confirm", confirm)
        await client.send(request(TXN, read))
        ((took_s, _, _, _, method, targets, *_),) = [each.args for each in log.record.mock_calls]
        assert (took_s, method, targets) == (2, "PUT", [{"path": "/v1/txn"}])


@on_loop
async def test_browsers_and_unique_requests_get_no_callback(tmp_path):
    async with http_frontends(tmp_path, json_app) as frontends:
        await grant(frontends, b"key")
        client = Client(frontends)
        for header in ("Origin: http://a", "Sec-Fetch-Site: same-origin"):
            await client.send(*[request(KEEP_ALIVE, {"ID": 1}, header)] * 2)
        assert client.fast.replays.size == 0
        sizes = []
        for numbers in (range(ADMITTED_UNSEEN), range(-10, 0)):
            await client.send(*(request(KEEP_ALIVE, {"ID": 1}, f"Unique: {n}") for n in numbers))
            sizes.append(client.fast.replays.size)
        assert 0 < sizes[0] == sizes[1]
