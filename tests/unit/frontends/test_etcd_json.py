"""The JSON API on a member without Raft: paths, conversions, streams and invalid input."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from google.protobuf import json_format

from kvstore.base.metrics import Metrics
from kvstore.base.network import read_timeout
from kvstore.base.network.origins import OriginPolicy
from kvstore.errors import Code, EtcdError
from kvstore.frontends.etcd_json.api import EtcdJsonApi, find_routes
from kvstore.frontends.etcd_json.decoding import read
from kvstore.frontends.etcd_json.encoding import chunks, write
from kvstore.frontends.etcd_json.limits import BUFFERED_BYTES
from kvstore.frontends.etcd_json.request import ObjectSplitter
from kvstore.frontends.http.app import make_app
from kvstore.frontends.http.health import HealthChecks
from kvstore.frontends.http.server import HttpServer
from kvstore.pb import kv_pb2, rpc_pb2
from tests.support import token_kinds
from tests.support.event_loops import run_simulated
from tests.support.in_process.apis import build_api
from tests.support.time_limits import until_async
from tests.unit.frontends.grpc.local_node import LocalNode

PAGE = "http://app.example:8080"


def b64(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


# ---- JSON and messages --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("", {}),
        (' {"key":"Zm9v","rangeEnd":"Zm9w"} and more', {"key": b"foo", "range_end": b"fop"}),
        ('{"key":"-_-_"}', {"key": b"\xfb\xff\xbf"}),
        ('{"key":"Zg"}', {"key": b"f"}),
        ('{"limit":5,"revision":"7"}', {"limit": 5, "revision": 7}),
        ('{"limit":5.0,"revision":"7e2"}', {"limit": 5, "revision": 700}),
        ('{"limit":null,"serializable":true,"new":{"a":[1]}}', {"serializable": True}),
        ('{"sort_order":"DESCEND","sort_target":2}', {"sort_order": 2, "sort_target": 2}),
        ('{"sort_order":"SIDEWAYS","sort_target":99}', {"sort_target": 99}),
    ],
)
def test_requests_are_parsed_as_in_etcd(text: str, fields: dict[str, Any]) -> None:
    assert read(rpc_pb2.RangeRequest, text.encode()) == rpc_pb2.RangeRequest(**fields)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('{"key":', "unexpected end"),
        ("[]", "must be an object"),
        ("null", "must be an object"),
        ('{"key":"@@"}', "bytes field key"),
        ('{"key":"Zg="}', "bytes field key"),
        ('{"key":"+_+_"}', "bytes field key"),
        ('{"key":7}', "bytes field key"),
        ('{"limit":1.5}', "int64 field limit"),
        ('{"limit":1e999999999}', "int64 field limit"),
        ('{"limit":9223372036854775808}', "int64 field limit"),
        ('{"limit":true}', "int64 field limit"),
        ('{"limit":' + "9" * 5000 + "}", "too long"),
        ('{"limit":1e' + "9" * 40 + "}", "too long"),
        ('{"limit":"1e' + "9" * 40 + '"}', "int64 field limit"),
        ('{"limit":NaN}', "unexpected NaN"),
        ('{"serializable":"true"}', "bool field serializable"),
        ('{"range_end":"","rangeEnd":""}', "duplicate field rangeEnd"),
        ('{"key":"\xff"}', "UTF-8"),
        ('{"a":' * 100_000, "nested too deeply"),
    ],
)
def test_invalid_json_requests_are_rejected(text: str, reason: str) -> None:
    with pytest.raises(EtcdError, match=reason) as refused:
        read(rpc_pb2.RangeRequest, text.encode("latin-1"))
    assert refused.value.code is Code.INVALID_ARGUMENT


def test_only_one_field_of_a_oneof_may_be_set() -> None:
    with pytest.raises(EtcdError, match="conflicts"):
        read(rpc_pb2.RequestOp, b'{"request_put":{},"request_range":{}}')


def nested(levels: int) -> bytes:
    inner = '{"success":[{"request_range":{"key":"YQ=="}}]}'
    return ('{"success":[{"request_txn":' * levels + inner + "}]}" * levels).encode()


def test_transaction_nesting_limit_matches_grpc() -> None:
    encoded = read(rpc_pb2.TxnRequest, nested(48)).SerializeToString()
    assert rpc_pb2.TxnRequest.FromString(encoded).success[0].HasField("request_txn")
    with pytest.raises(EtcdError, match="more than 48 levels"):
        read(rpc_pb2.TxnRequest, nested(49))


def responses() -> list[Any]:
    kv = kv_pb2.KeyValue(key=b"\xff\x00", value=b"v", mod_revision=2**62, lease=-1)
    header = rpc_pb2.ResponseHeader(cluster_id=2**64 - 1, raft_term=2)
    found = rpc_pb2.RangeResponse(header=header, kvs=[kv] * 3, more=True, count=9)
    many = rpc_pb2.RangeResponse(kvs=[kv] * 3000, count=3000)
    inner = rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp(response_range=many)])
    return [
        found,
        many,
        rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader()),
        rpc_pb2.TxnResponse(
            succeeded=True,
            responses=[
                rpc_pb2.ResponseOp(response_put=rpc_pb2.PutResponse()),
                rpc_pb2.ResponseOp(response_txn=inner),
                rpc_pb2.ResponseOp(response_range=found),
            ],
        ),
        rpc_pb2.WatchResponse(events=[kv_pb2.Event(type="DELETE", kv=kv)], cancel_reason='é"\n'),
        rpc_pb2.LeaseTimeToLiveResponse(TTL=-1, keys=[b"a", b""] * 9000),
        rpc_pb2.AlarmResponse(alarms=[rpc_pb2.AlarmMember(alarm=1), rpc_pb2.AlarmMember(alarm=77)]),
        rpc_pb2.StatusResponse(),
    ]


@pytest.mark.parametrize("response", responses(), ids=lambda each: each.DESCRIPTOR.name)
def test_responses_match_protobuf_json_format(response: Any) -> None:
    text = write(response)
    assert json.loads(text) == json_format.MessageToDict(response, preserving_proto_field_name=True)
    assert text == json.dumps(json.loads(text), separators=(",", ":"), ensure_ascii=False)
    assert "".join(chunks(type(response), response.SerializeToString())) == text
    assert read(type(response), text.encode()) == response


def test_object_stream_is_split_under_any_fragmentation() -> None:
    objects = [b'{"a":"}\\"{"}', b"{}", b'{"b":[{"c":"\\\\"}]}']
    stream = b" \n".join(objects) + b"\n"
    for size in (1, 2, 5, 100):
        splitter = ObjectSplitter(1000)
        torn = [stream[at : at + size] for at in range(0, len(stream), size)]
        assert [text for part in torn for text in splitter.feed(part)] == objects
        splitter.end()
    with pytest.raises(EtcdError, match="must begin with"):
        list(splitter.feed(b"]"))
    splitter = ObjectSplitter(1000)
    assert not list(splitter.feed(b'{"a":'))
    with pytest.raises(EtcdError, match="unexpected end"):
        splitter.end()
    with pytest.raises(EtcdError, match="larger than 1000"):
        list(splitter.feed(bytes(1000)))


# ---- Over HTTP ----------------------------------------------------------------------------------


class Service:
    """The JSON API on its own node, with a client."""

    def __init__(self, node: LocalNode, frontend: EtcdJsonApi, table: Any, url: str) -> None:
        self.member = node
        self.frontend = frontend
        self.table = table
        self.url = url
        self.session: aiohttp.ClientSession

    def post(self, path: str, body: Any = None, **options: Any) -> Any:
        data = body if isinstance(body, str | bytes | None) else json.dumps(body)
        return self.session.post(f"{self.url}/v3/{path}", data=data, **options)

    async def call_raw(self, path: str, body: Any = None, **options: Any) -> tuple[int, Any]:
        """Returns the status and the response object without its header."""
        async with self.post(path, body, **options) as response:
            found = json.loads(await response.read())
            found.pop("header", None)
            return response.status, found


@asynccontextmanager
async def service(**options: Any) -> AsyncIterator[Service]:
    node = LocalNode(max_request_bytes=100_000)
    node.start()
    table = build_api(node, None, token_kinds.logins()).table  # type: ignore[arg-type]
    frontend = EtcdJsonApi(table, 100_000)
    metrics = Metrics()
    checks = HealthChecks(node, metrics, timeout_s=1)  # type: ignore[arg-type]
    app = make_app(node, metrics, checks, extra_routes=frontend.handlers, **options)  # type: ignore[arg-type]
    server = HttpServer(app)
    await server.prepare()
    listener = socket.create_server(("127.0.0.1", 0))
    await server.start([listener])
    made = Service(node, frontend, table, f"http://127.0.0.1:{listener.getsockname()[1]}")
    async with aiohttp.ClientSession() as made.session:
        yield made
    frontend.stop()
    await server.stop()
    node.stop()


Test = Callable[[Service], Awaitable[None]]


def served(test: Test, **options: Any) -> None:
    async def run() -> None:
        async with service(**options) as made, asyncio.timeout(50):
            await test(made)

    run_simulated(run())


def test_every_method_of_etcd_has_a_path() -> None:
    async def test(api: Service) -> None:
        services = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.")
        there = {method.path for method in api.table if method.path.startswith(services)}
        reached = {route.method.path for route in find_routes(api.table).values()}
        assert there - reached == {"/etcdserverpb.KV/RangeStream"}

    served(test)


def test_keys_leases_and_errors() -> None:
    async def test(api: Service) -> None:
        assert await api.call_raw("kv/put", {"key": b64("a"), "value": b64("1")}) == (200, {})
        kv = {"key": b64("a"), "create_revision": "2", "mod_revision": "2", "version": "1"}
        found = {"kvs": [kv | {"value": b64("1")}], "count": "1"}
        assert await api.call_raw("kv/range", {"key": b64("a")}) == (200, found)
        assert await api.call_raw("kv/range", {"key": b64("b")}) == (200, {})
        assert await api.call_raw("lease/grant", {"TTL": 9, "ID": "7"}) == (
            200,
            {"ID": "7", "TTL": "9"},
        )
        refused = {"code": 5, "message": "etcdserver: requested lease not found"}
        assert await api.call_raw("lease/revoke", {"ID": "1"}) == (404, refused)
        refused = {"code": 3, "message": "etcdserver: key is not provided"}
        assert await api.call_raw("kv/range") == (400, refused)
        method = api.table.get("/etcdserverpb.KV/Range")
        assert (method.started, method.received, method.sent) == (3, 3, 2)
        assert (method.handled[Code.OK], method.handled[Code.INVALID_ARGUMENT]) == (2, 1)

    served(test)


def test_unknown_paths_and_methods() -> None:
    async def test(api: Service) -> None:
        assert await api.call_raw("nope") == (404, {"code": 5, "message": "Not Found"})
        assert (await api.call_raw("kv/range/"))[0] == 404
        for method in ("GET", "PUT", "DELETE"):
            async with api.session.request(method, api.url + "/v3/kv/range") as response:
                assert response.status == 501
                assert await response.json() == {"code": 12, "message": "Method Not Allowed"}
        for path, status in (
            ("/v3", 307),
            ("/v3beta/maintenance/status", 200),
            ("/v3alpha/x", 404),
        ):
            async with api.session.post(api.url + path, allow_redirects=False) as response:
                assert response.status == status, path

    served(test)


def test_headers_set_metadata_and_timeout() -> None:
    seen: list[Any] = []

    async def test(api: Service) -> None:
        method = api.table.get("/etcdserverpb.KV/Put")
        method.handler = seen.append
        headers = {"Authorization": "Bearer t", "Grpc-Metadata-Token": "u", "Grpc-Timeout": "20m"}
        late = {"code": 4, "message": "context deadline exceeded"}
        assert await api.call_raw("kv/put", {}, headers=headers) == (504, late)
        (call,) = seen
        assert call.metadata == {"authorization": "Bearer t", "token": "u"}
        assert (call.deadline, call.via_gateway, call.cancelled) == (0.02, True, True)
        assert call.peer.startswith("ipv4:127.0.0.1:")
        status, response = await api.call_raw("kv/put", {}, headers={"Grpc-Timeout": "xx"})
        assert (status, response["message"]) == (400, "invalid grpc-timeout: xx")
        method.handler = lambda _call: 1 // 0
        status, response = await api.call_raw("kv/put", {})
        assert (status, response["code"]) == (500, 13)

        def refuse(_call: Any) -> None:
            raise EtcdError(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")

        method.handler = refuse
        async with api.post("kv/put", "{}") as refused:
            assert refused.status == 401
            assert refused.headers["WWW-Authenticate"] == "etcdserver: invalid auth token"

    served(test)


def test_authorization_header_identifies_the_user() -> None:
    async def test(api: Service) -> None:
        for path, body in (
            ("user/add", {"name": "root", "password": "root"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": "al", "password": "al"}),
            ("role/add", {"name": "r"}),
            ("role/grant", {"name": "r", "perm": {"permType": "READWRITE", "key": b64("a")}}),
            ("user/grant", {"user": "al", "role": "r"}),
            ("enable", {}),
        ):
            assert await api.call_raw(f"auth/{path}", body) == (200, {}), path
        _, login = await api.call_raw("auth/authenticate", {"name": "al", "password": "al"})
        for key, token, status, code, message in (
            ("a", "", 400, 3, "user name is empty"),
            ("a", "junk", 401, 16, "invalid auth token"),
            ("b", login["token"], 403, 7, "permission denied"),
        ):
            headers = {"Authorization": token} if token else {}
            refused = {"code": code, "message": f"etcdserver: {message}"}
            assert await api.call_raw("kv/range", {"key": b64(key)}, headers=headers) == (
                status,
                refused,
            )
        headers = {"Authorization": f"Bearer {login['token']}"}
        assert await api.call_raw("kv/range", {"key": b64("a")}, headers=headers) == (200, {})

    served(test)


def test_watch_streams_lines_until_client_disconnects() -> None:
    async def test(api: Service) -> None:
        method = api.table.get("/etcdserverpb.Watch/Watch")
        create = {"create_request": {"key": b64("a"), "prev_kv": True}}
        async with api.post("watch", create) as response:
            assert json.loads(await response.content.readline())["result"]["created"] is True
            await api.call_raw("kv/put", {"key": b64("a"), "value": b64("1")})
            (event,) = json.loads(await response.content.readline())["result"]["events"]
            assert event["kv"]["value"] == b64("1")
            await api.call_raw("kv/deleterange", {"key": b64("a")})
            (event,) = json.loads(await response.content.readline())["result"]["events"]
            assert (event["type"], event["prev_kv"]["value"]) == ("DELETE", b64("1"))
            assert api.member.kv.watches.watchers == 1
            response.close()
        await until_async(lambda: method.handled[Code.CANCELLED])
        assert api.member.kv.watches.watchers == 0

    served(test)


def test_keep_alives_get_responses_while_the_body_is_open() -> None:
    async def test(api: Service) -> None:
        await api.call_raw("lease/grant", {"TTL": 9, "ID": 7})
        more = asyncio.Event()

        async def body() -> AsyncIterator[bytes]:
            yield b'{"ID":7}{"I'
            await more.wait()
            yield b'D":1}\n'

        async with api.session.post(api.url + "/v3/lease/keepalive", data=body()) as response:
            assert json.loads(await response.content.readline())["result"]["TTL"] == "9"
            more.set()
            last = json.loads(await response.content.readline())["result"]
            assert (last["ID"], "TTL" in last) == ("1", False)
            assert await response.content.read() == b""
        async with api.post("lease/keepalive") as response:
            assert (response.status, await response.read()) == (200, b"")

    served(test)


@pytest.mark.parametrize("requests", [1, 200])  # more than a session accepts at once
def test_buffered_and_streamed_keep_alives_get_the_same_response(requests: int) -> None:
    async def exchange(api: Service, body: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*api.url[7:].split(":"))
        head = b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: h\r\nConnection: close\r\n"
        writer.write(head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        response = await reader.read()
        writer.close()
        return re.sub(rb"\r\nDate: [^\r]*", b"", response)

    async def test(api: Service) -> None:
        await api.call_raw("lease/grant", {"TTL": 9, "ID": 7})
        body = b"{}" * (requests - 1) + b'{"ID":7}'
        response = await exchange(api, body)
        assert response == await exchange(api, body + b" " * BUFFERED_BYTES)
        assert response.count(b'{"result":') == requests
        assert response.endswith(b'"ID":"7","TTL":"9"}}\n\r\n0\r\n\r\n')

    served(test)


def test_server_streams_and_large_responses_are_complete() -> None:
    async def test(api: Service) -> None:
        async with api.post("maintenance/snapshot") as response:
            lines = [json.loads(line)["result"] async for line in response.content]
        blob = b"".join(base64.b64decode(line["blob"]) for line in lines)
        assert bytes(range(256)) * 401 + b"tail" in blob
        for number in range(40):
            await api.call_raw("kv/put", {"key": b64(f"k{number}"), "value": b64(bytes(3000))})
        _, found = await api.call_raw("kv/range", {"key": "AA==", "range_end": "AA=="})
        assert (len(found["kvs"]), found["count"]) == (40, "40")

    served(test)


def test_stream_error_sets_http_status_if_nothing_was_sent() -> None:
    async def test(api: Service) -> None:
        status, response = await api.call_raw("watch", '{"create_request":')
        assert (status, response["error"]["code"]) == (400, 3)
        status, response = await api.call_raw("election/observe", "[")
        assert (status, response["code"]) == (400, 3)
        async with api.post("lease/keepalive", '{"ID":7}[') as late:
            first, second = (await late.text()).splitlines()
            assert (late.status, "result" in first) == (200, True)
            assert json.loads(second)["error"]["code"] == 3
        api.frontend.stop()
        status, response = await api.call_raw("watch", "{}")
        assert (status, response["error"]["message"]) == (503, "etcdserver: server stopped")

    served(test)


def test_streams_close_when_the_server_stops() -> None:
    async def test(api: Service) -> None:
        async with api.post("watch", {"create_request": {"key": b64("a")}}) as response:
            await response.content.readline()
            api.frontend.stop()
            last = json.loads(await response.content.readline())["error"]
            assert (last["code"], last["message"]) == (14, "etcdserver: server stopped")

    served(test)


def test_bodies_are_bounded_in_size_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drip() -> AsyncIterator[bytes]:
        yield b"{"
        await asyncio.sleep(60)

    async def test(api: Service) -> None:
        large = {"key": b64("a"), "value": b64(bytes(150_000))}
        refused = {"code": 3, "message": "etcdserver: request is too large"}
        assert await api.call_raw("kv/put", large) == (400, refused)
        status, response = await api.call_raw("kv/put", {"value": b64(bytes(700_000))})
        assert (status, response["code"]) == (429, 8)
        status, response = await api.call_raw("kv/put", b" " * 1_300_000)
        assert (status, response["code"]) == (429, 8)
        monkeypatch.setattr(read_timeout, "READ_TIMEOUT_S", 0.05)
        clock = asyncio.get_running_loop().time
        began = clock()
        async with api.session.post(api.url + "/v3/kv/put", data=drip()) as slow:
            assert slow.status == 504
        assert clock() - began < 2

    served(test)


def test_origins_listed_in_cors_may_read_streams_and_open_websockets() -> None:
    async def test(api: Service) -> None:
        create = {"create_request": {"key": b64("a")}}
        async with api.post("watch", create, headers={"Origin": PAGE}) as response:
            assert response.headers["Access-Control-Allow-Origin"] == PAGE
            response.close()
        url = api.url + "/v3/watch"
        protocols = ("Bearer", "secret")
        async with api.session.ws_connect(url, origin=PAGE, protocols=protocols) as page:
            assert page.protocol == "Bearer"
            await page.send_json(create)
            assert (await page.receive_json())["result"]["created"] is True
            await api.call_raw("kv/put", {"key": b64("a")})
            assert len((await page.receive_json())["result"]["events"]) == 1
            await page.send_str("[]")
            assert (await page.receive_json())["error"]["code"] == 3
        async with api.session.ws_connect(api.url + "/v3/kv/range") as other:
            await other.send_json({"key": b64("a")})
            assert (await other.receive_json())["count"] == "1"
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await api.session.ws_connect(url, origin="http://evil.example")
        assert refused.value.status == 403

    served(test, policy=OriginPolicy([PAGE]))


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("lock/lock", "/v3lockpb.Lock/Lock"),
        ("election/campaign", "/v3electionpb.Election/Campaign"),
    ],
)
@pytest.mark.parametrize("closes", [True, False])
def test_websocket_is_read_while_its_call_waits(path: str, name: str, closes: bool) -> None:
    async def test(api: Service) -> None:
        for lease in (1, 2):
            await api.call_raw("lease/grant", {"TTL": 600, "ID": lease})
        await api.call_raw(path, {"name": b64("a"), "lease": 1})
        async with api.session.ws_connect(f"{api.url}/v3/{path}", autoping=False) as waiter:
            await waiter.send_json({"name": b64("a"), "lease": 2})
            await waiter.send_str("later messages are discarded")
            await waiter.ping()
            assert (await waiter.receive()).type is aiohttp.WSMsgType.PONG
            if closes:
                await waiter.close()
                assert waiter.close_code == aiohttp.WSCloseCode.OK
                await until_async(lambda: api.table.get(name).handled[Code.CANCELLED])
            await api.call_raw("lease/revoke", {"ID": 1})
            if not closes:
                assert "header" in await waiter.receive_json()
        await asyncio.sleep(5)
        _, found = await api.call_raw("kv/range", {"key": b64("a/2")})
        assert ("kvs" in found) is not closes

    served(test)


def test_websocket_message_may_contain_several_requests() -> None:
    async def test(api: Service) -> None:
        async with api.session.ws_connect(api.url + "/v3/lease/keepalive") as page:
            await page.send_str('{"ID":1}\n{"ID":2}')
            assert [(await page.receive_json())["result"]["ID"] for _ in range(2)] == ["1", "2"]

    served(test)
