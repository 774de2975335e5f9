"""Tests the HTTP server on in-memory connections, with aiohttp alone as the reference."""

from __future__ import annotations

import asyncio
import gc
import random
import weakref
from functools import partial
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.base.audit_events import CHANGE
from kvstore.base.audit_notes import note_kind
from kvstore.base.network.origins import OriginPolicy
from kvstore.errors import Code, EtcdError
from kvstore.extensions.audit.http_requests import audit_middleware
from kvstore.extensions.tracing.http_requests import tracing_middleware
from kvstore.extensions.tracing.requests import Sampler
from kvstore.frontends.http import connection, server
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.cached_responses import ADMITTED_UNSEEN, LIFETIME_S
from kvstore.frontends.http.connection import PIPELINED_MAX
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.request_line import LINE_BYTES_MAX
from kvstore.frontends.http.response import Dependencies, Response
from kvstore.registry.authorization import PRINCIPAL
from kvstore.server.http import _EarlyConnection
from kvstore.store.member.users import MEMBER
from tests.fuzz.sockets import FakeSocket, settle
from tests.support.event_loops import on_loop
from tests.support.in_process.fast_path import Site, get, put, responses_in, serving_site
from tests.support.time_limits import until_async

VALUE = get("/value")
BLOCKING = get("/value?index=1", "Token: good")
PUT = b"PUT /echo HTTP/1.1\r\nHost: ok\r\n"
AS_BODY = b"Content-Length: %d\r\n\r\n%b" % (len(VALUE), VALUE)
USUAL = (
    *(VALUE,) * 5,
    get("/value", "Accept-Encoding: gzip", "Token: good"),
    get("/value", "Token: bad"),
    get("/value", "X-Request-Id: 1"),
    get("/value?index=999999"),
    get("/value?large"),
    get("/value", host="other"),
    get("/missing"),
    get("/stream/a%20b%2F%ff+?a=1&a=%C3%A9+%2B&&b&=c&d=%zz;e=f", 'Cookie: a=b.1; c="d=="'),
    b"HEAD" + VALUE[3:],
    VALUE[:-2] + AS_BODY,
    PUT + AS_BODY,
    PUT.replace(b"echo", b"ignore") + AS_BODY,
    *(put(body) for body in (b"a", b"bb", b"fail", b"unusual", VALUE)),
    put(b"a", "Token: bad"),
)
UNUSUAL = (
    PUT + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(VALUE), VALUE),
    PUT + b"Expect: 100-continue\r\n" + AS_BODY,
    b"GET /value HTTP/1.0\r\nHost: ok\r\nConnection: keep-alive\r\n\r\n",
    b"\r\n" + VALUE,
    get("/value", "A: " + "a" * 5000, "B: " + "b" * 5000),
    get("http://ok/value"),
)
LAST = (get("/value", "Connection: close"), b"GET /value HTTP/1.0\r\nHost: ok\r\n\r\n", VALUE)


def bodies(sock: FakeSocket) -> list[bytes]:
    return [body if status == b"200" else status for status, _, body in responses_in(sock.written)]


async def check_sequences(seeds: range) -> None:
    async with serving_site() as site:
        for seed in seeds:
            rng = random.Random(seed)
            requests = [rng.choice(UNUSUAL if rng.random() < 0.04 else USUAL) for _ in range(10)]
            requests.append(rng.choice(LAST))
            data = b"".join(requests)
            cuts = {rng.randrange(len(data)) for _ in range(rng.choice((0, 2, 8)))}
            cuts |= {len(b"".join(requests[:n])) for n in range(11) if rng.random() < 0.7}
            if rng.random() < 0.3:
                site.change()
            sock = site.connect()
            site.writes.clear()
            for start, end in pairwise(sorted({0, *cuts, len(data)})):
                sock.feed(data[start:end])
                await settle(rng.choice((0, 1, 2, 3, 12, 12, 12)))
            await site.idle(sock)
            writes, site.writes = site.writes, []
            assert responses_in(sock.written) == await site.talk(requests, plain=True), seed
            assert writes == site.writes, seed
            assert sock.closed == (requests[-1] != VALUE), seed
        assert site.shared.served > len(seeds)


@on_loop
async def test_random_sequences_get_the_responses_of_aiohttp() -> None:
    await check_sequences(range(30))


@pytest.mark.slow
@on_loop
async def test_many_random_sequences() -> None:
    await check_sequences(range(30, 1000))


@on_loop
async def test_conditions_for_a_cached_response() -> None:
    async with serving_site() as site:

        async def handled(*chunks: bytes) -> int:
            before = site.handled
            await site.talk(chunks)
            return site.handled - before

        assert await handled(VALUE, VALUE, PUT + AS_BODY, VALUE, VALUE * 3) == 1
        assert await handled(VALUE[:9], VALUE[9:], VALUE) == 0
        assert await handled(get("/value", "X-Request-Id: 7", "traceparent: 00")) == 0
        assert await handled(VALUE * (PIPELINED_MAX + 2)) == 0
        assert await handled(*[get("/value?unauthenticated")] * 2) == 2
        site.change()
        assert await handled(VALUE, VALUE) == 1
        site.tokens.clear()
        assert (await site.talk([VALUE]))[0][0] == b"403"


@on_loop
async def test_a_cached_read_waits_for_a_barrier_that_starts_after_it() -> None:
    read = get("/value?consistent")
    async with serving_site() as site:
        await site.talk([read])
        early, failed, late = [await block(site, 3, read) for _ in range(3)]
        assert len(site.barriers) == 3
        assert not any(sock.written for sock in early)
        site.barriers[0].set_result(None)
        await until_async(lambda: all(bodies(sock) == [b"1  None"] for sock in early))
        site.barriers[1].set_exception(EtcdError(Code.UNAVAILABLE, "no leader"))
        await until_async(lambda: all(sock.written for sock in failed))
        assert site.shared.served == 3
        site.change()
        site.barriers[2].set_result(None)
        await until_async(lambda: all(bodies(sock) == [b"2  None"] for sock in late))


@on_loop
async def test_a_running_write_survives_pipelining_and_shutdown_but_not_its_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "STOP_GRACE_S", 60.0)
    async with serving_site() as site:
        await site.talk([put(b"a")])
        lost, pipelined, stopped = (site.connect(put(b"wait")) for _ in range(3))
        await until_async(lambda: site.waiting == 3)
        lost.lose()
        await until_async(lambda: site.waiting == 2)
        pipelined.feed(put(b"unusual"))
        await site.idle(pipelined)
        assert (site.writes, site.handled) == ([b"a", *[b"wait"] * 3], 4)
        site.change()
        await until_async(lambda: len(bodies(pipelined)) == 2)
        assert bodies(pipelined) == [b"stored", b"unusual"]

        stopped.feed(put(b"wait"))
        await until_async(lambda: site.waiting == 1)
        asyncio.get_running_loop().call_soon(site.change)
        await site.server.stop()
        assert (bodies(stopped), bodies(lost)) == ([b"stored"] * 2, [])
        assert len(site.writes) == 6


@on_loop
async def test_websocket_frames_are_not_taken_for_requests() -> None:
    upgrade = get(
        "/socket",
        *("Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"),
        "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
    )
    chunks = [VALUE, VALUE, upgrade, bytes((0x82, 0x80 | len(VALUE), 0, 0, 0, 0)), VALUE]
    async with serving_site() as site:
        found = await site.talk(chunks)
        assert found == await site.talk(chunks, plain=True)
        assert repr(VALUE).encode().hex().encode() in found[2][2]


@on_loop
async def test_a_client_that_does_not_read_gets_no_further_response() -> None:
    async with serving_site() as site:
        await site.talk([VALUE])
        sock = site.connect()
        sock.protocol.pause_writing()
        sock.feed(VALUE * 3)
        await site.idle(sock)
        assert site.shared.served == 0
        sock.protocol.resume_writing()
        await site.idle(sock)
        assert len(bodies(sock)) == 3


@on_loop
async def test_unique_requests_do_not_fill_the_cache() -> None:
    async with serving_site() as site:
        await site.talk([get(f"/value?{n}") for n in range(ADMITTED_UNSEEN)])
        size = site.cached_bytes
        await site.talk([get("/value?unique"), VALUE])
        assert site.cached_bytes == size
        await site.talk([VALUE, VALUE])
        assert site.shared.served == 1


@pytest.mark.patches
@on_loop
async def test_size_limit_and_lifetime(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.frontends.http.cached_responses.SECTION_BYTES_MAX", 10_000)
    async with serving_site() as site:
        await site.talk([get(f"/value?{n}") for n in range(10)])
        assert 5000 < site.cached_bytes <= 10_000
        await site.talk([get("/value?9"), get("/value?0")])
        assert site.shared.served == 1
        await asyncio.sleep(LIFETIME_S)
        assert site.cached_bytes == 0


@on_loop
async def test_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_S", 0.05)
    async with serving_site() as site:
        await site.talk([VALUE])
        blocked = [site.connect(BLOCKING) for _ in range(2)]
        busy, idle, partial = site.connect(), site.connect(VALUE), site.connect(VALUE[:9])
        while not (idle.closed and partial.closed):
            now = asyncio.get_running_loop().time()
            busy.feed(VALUE)
            assert busy.closed or busy.protocol.get_protocol()._idle_since >= now
            await asyncio.sleep(0.01)
        assert not busy.closed
        assert not any(sock.closed for sock in blocked)
        site.change()
        await until_async(lambda: all(sock.closed for sock in (busy, *blocked)))
        assert [bodies(sock) for sock in blocked] == [[b"2 good None"]] * 2


@on_loop
async def test_a_pipelined_request_does_not_inherit_the_principal() -> None:
    seen = []

    async def log_in(handler: Any, request: Any) -> Any:
        seen.append(PRINCIPAL.get())
        PRINCIPAL.set(MEMBER)
        return await handler(request)

    async with serving_site(lambda handler: partial(log_in, handler)) as site:
        await site.talk([put(b"a") * 2])
    assert seen == [None, None]


@pytest.mark.parametrize(
    "data",
    [
        PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        PUT + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        PUT + b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n",
        PUT + b"Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n",
        PUT + b"Transfer-Encoding: chunked\r\n\r\n1;a\nb\r\n0\r\n\r\n",
        PUT + b"Transfer-Encoding: chunked\r\n\r\n0\r\nTransfer-Encoding: chunked\r\n\r\n",
        PUT + b"Transfer-Encoding: chunked\r\n\r\n0\r\ncontent-length: 5\r\n\r\n",
        PUT + b"Content-Length: -1\r\n\r\n",
        PUT + b"A: b\r\n Content-Length: 1\r\n\r\n",
        PUT + b"A: b\nContent-Length: 1\r\n\r\n",
        get("/value", "Host: other"),
        b"\x16\x03\x01",
    ],
    ids=range(12),
)
@on_loop
async def test_ambiguous_framing_ends_the_connection(data: bytes) -> None:
    async with serving_site() as site:
        sock = site.connect(data + VALUE)
        await site.idle(sock)
        assert (bodies(sock), sock.closed) == ([b"400"], True)


async def block(site: Site, count: int, request: bytes = BLOCKING) -> list[FakeSocket]:
    socks = [site.connect(request) for _ in range(count)]
    await settle(12)
    return socks


@on_loop
async def test_blocking_queries_share_one_handler() -> None:
    async with serving_site() as site:
        socks = await block(site, 50) + await block(site, 50)
        assert (site.handled, site.waiting) == (1, 1)
        for sock in (socks.pop(0), socks.pop(0), socks.pop()):
            sock.lose()
            await settle(12)
        pipelining = socks.pop(5)
        pipelining.feed(VALUE)
        await settle(12)
        assert site.waiting == 1
        assert not any(sock.written for sock in (*socks, pipelining))
        before = site.handled
        site.change()
        await until_async(
            lambda: all(sock.written for sock in socks) and len(bodies(pipelining)) == 2
        )
        assert all(responses_in(sock.written) == responses_in(socks[0].written) for sock in socks)
        assert bodies(pipelining) == [*bodies(socks[0]), b"2  None"]
        assert site.handled == before + 2  # once for the wait, once for the pipelined request
        assert not site.shared.waits.groups


@on_loop
async def test_followers_are_served_if_the_query_that_runs_the_handler_disconnects() -> None:
    async with serving_site() as site:
        *followers, last = await block(site, 3, get("/value?index=1&slow"))
        before = site.handled
        site.change()
        await until_async(lambda: site.handled > before)
        last.lose()
        await until_async(lambda: all(sock.written for sock in followers))
        assert [bodies(sock) for sock in (*followers, last)] == [[b"2  None"], [b"2  None"], []]
        assert not site.shared.waits.groups


@on_loop
async def test_a_query_cannot_join_after_the_change() -> None:
    async with serving_site() as site:
        request = get("/value?index=1&slow")
        early = await block(site, 2, request)
        site.change()
        await settle(12)
        site.change()
        (late,) = await block(site, 1, request)
        await until_async(lambda: all(sock.written for sock in (*early, late)))
        assert [bodies(sock) for sock in (*early, late)] == [[b"2  None"]] * 2 + [[b"3  None"]]


@on_loop
async def test_a_query_passes_the_barrier_before_it_joins_a_wait() -> None:
    async with serving_site() as site:
        request = get("/value?index=1&consistent")
        await block(site, 1, request)
        joining = await block(site, 2, request)
        assert [len(group.queries) for group in site.shared.waits.groups] == [1, 2]
        site.barriers[0].set_result(None)
        await settle(12)
        assert [len(group.queries) for group in site.shared.waits.groups] == [3]
        site.change()
        await until_async(lambda: all(bodies(sock) == [b"2  None"] for sock in joining))
        assert (site.handled, len(site.barriers)) == (2, 1)


@on_loop
async def test_a_parked_query_has_no_task_and_leaves_nothing_behind() -> None:
    async with serving_site() as site:
        tasks = len(asyncio.all_tasks())
        socks = await block(site, 3) + await block(site, 3, get("/value?index=1&alone"))
        assert (len(asyncio.all_tasks()), site.waiting) == (tasks, 4)
        for sock in socks:
            sock.lose()
        assert (site.waiting, site.shared.waits.groups) == (0, {})


@on_loop
async def test_a_wait_that_is_renewed_keeps_its_deadline() -> None:
    async with serving_site() as site:
        (sock,) = await block(site, 1, get("/value?index=1&short"))
        await asyncio.sleep(0.03)
        site.change()
        site.version = 1  # the handler finds nothing new
        await asyncio.sleep(0.015)
        assert (site.handled, sock.written) == (2, b"")
        await asyncio.sleep(0.01)
        assert bodies(sock) == [b"1  None"]


@on_loop
async def test_each_blocking_query_waits_for_its_own_timeout() -> None:
    loop = asyncio.get_running_loop()

    async def seconds_blocked(site: Site, delay_s: float) -> float:
        await asyncio.sleep(delay_s)
        started = loop.time()
        sock = site.connect(get("/value?index=1&short"))
        await until_async(lambda: sock.written)
        assert bodies(sock) == [b"1  None"]
        return loop.time() - started

    async with serving_site() as site:
        waits = await asyncio.gather(*(seconds_blocked(site, n / 100) for n in range(5)))
        assert min(waits) > 0.045
        assert not site.shared.waits.groups


@on_loop
async def test_parked_queries_are_authorized_again() -> None:
    async with serving_site() as site:
        socks = await block(site, 3)
        site.tokens.clear()
        assert bodies((await block(site, 1))[0]) == [b"403"]
        site.change()
        await until_async(lambda: all(sock.written for sock in socks))
        assert [bodies(sock) for sock in socks] == [[b"403"]] * 3


@on_loop
async def test_unshared_waits_and_shutdown() -> None:
    async with serving_site() as site:
        socks = await block(site, 3, get("/value?index=1&alone")) + await block(site, 3)
        await until_async(lambda: site.waiting == 4)
        await site.server.stop()
        assert all(len(bodies(sock)) == 1 and sock.closed for sock in socks)


@on_loop
async def test_a_response_for_another_local_address_does_not_bypass_the_host_check() -> None:
    async def handle(request: Any) -> Response:
        request.is_authorized = lambda: True
        return Response(b"data", dependencies=Dependencies(lambda: True))

    http = server.HttpServer(Application(handle, [origin_check(OriginPolicy())]))
    connect, statuses = await http.prepare(), []
    for local_address in ("192.0.2.1", "192.0.2.1", "127.0.0.1"):
        sock = FakeSocket(connect(), local_address=local_address)
        sock.feed(get("/", host="rebound.example.com"))
        await Site.idle(sock)
        sock.lose()
        statuses += [status for status, _, _ in responses_in(sock.written)]
    await http.stop()
    assert (statuses, http.site.served) == ([b"200", b"200", b"421"], 1)


@on_loop
async def test_sampled_requests_are_traced() -> None:
    class Sink(list[Any]):
        def admit(self) -> bool:
            return True

        def put(self, request: Any, _stage: Any) -> None:
            self.append(request.parent["traceparent"])

    sink, parent = Sink(), f"00-{'1' * 32}-{'2' * 16}-0"
    async with serving_site(tracing_middleware(Sampler(0, sink))) as site:
        await site.talk([VALUE, *(get("/value", f"traceparent: {parent}{n}") for n in (0, 1, 0))])
        assert (sink, site.shared.served) == ([parent + "1"], 2)
        await site.talk([put(b"a", f"traceparent: {parent}{n}") for n in (0, 1, 0)])
        assert (sink, site.shared.served) == ([parent + "1"] * 2, 2)
        (sock,) = await block(site, 1, get("/value?index=1", f"traceparent: {parent}1"))
        assert len(sink) == 2
        site.change()
        await site.idle(sock)
        assert (bodies(sock), len(sink)) == ([b"2  None"], 3)
        (sock,) = await block(site, 1, get("/value?index=2", f"traceparent: {parent}1"))
        sock.close()
        sock.lose()
        assert (len(sink), site.waiting) == (4, 0)


@on_loop
async def test_audited_requests_are_recorded_every_time() -> None:
    async def mark(handler: Any, request: Any) -> Any:
        note_kind(CHANGE if "audited" in request.query else None)
        return await handler(request)

    log = Mock()
    async with serving_site(
        audit_middleware(log, Mock()), lambda each: partial(mark, each)
    ) as site:
        await site.talk([VALUE, get("/value?audited"), get("/value", "Token: bad")] * 2)
        assert (log.record.call_count, site.shared.served) == (4, 1)


@on_loop
async def test_audited_writes_are_recorded_every_time() -> None:
    log = Mock()
    async with serving_site(audit_middleware(log, Mock())) as site:
        await site.talk([put(b"a")] * 3)
        assert (log.record.call_count, site.shared.served) == (3, 0)


@on_loop
async def test_a_disconnect_before_100_continue_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving_site() as site:
        sock = site.connect(put(b"a", "Expect: 100-continue"))
        sock.close()
        await site.idle(sock)
    assert not [each for each in caplog.records if each.name.startswith("kvstore")]


@on_loop
async def test_a_half_close_before_the_server_is_ready() -> None:
    async with serving_site() as site:
        early = _EarlyConnection()
        site.sockets.append(sock := FakeSocket(early))
        sock.feed(VALUE)
        assert early.eof_received()
        early.hand_over(site._connect)
        await until_async(lambda: sock.closed)
        assert bodies(sock) == [b"1  None"]


@pytest.mark.parametrize(
    "data",
    [
        get("HTTP://ok/value"),
        get("ws://ok/value"),
        get("/value", "Expect: "),
        PUT + b'Transfer-Encoding: chunked\r\n\r\n1;a="\xe9"\r\na\r\n0\r\n\r\n',
    ],
)
@on_loop
async def test_rare_valid_requests(data: bytes) -> None:
    async with serving_site() as site:
        assert [each[0] for each in await site.talk([data, VALUE])] == [b"200"] * 2


@pytest.mark.parametrize("data", [b"", VALUE, BLOCKING, put(b"abc")[:-1], b"x y\r\n\r\n"])
@on_loop
async def test_a_closed_connection_is_freed_without_the_garbage_collector(data: bytes) -> None:
    async with serving_site() as site:
        gc.disable()
        try:
            sock = site.connect(data)
            await site.idle(sock)
            sock.lose()
            transport, sock.protocol = weakref.ref(sock.protocol), None
            await settle(8)
            assert transport() is None
        finally:
            gc.enable()


@pytest.mark.patches
@on_loop
async def test_a_head_in_pieces_is_not_parsed_repeatedly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "validate", validate := Mock())
    data = get("/value", *["A: " + "a" * 8000] * 8)
    pieces = [data[at : at + 100] for at in range(0, len(data), 100)]
    async with serving_site() as site:
        assert len(await site.talk([*pieces, VALUE])) == 2
        assert validate.call_count <= LINE_BYTES_MAX // 100 + 1
        assert len(await site.talk([bytes([each]) for each in (b"\r\n" + VALUE) * 2])) == 2


@on_loop
async def test_a_stream_does_not_start_on_a_closed_socket() -> None:
    async with serving_site() as site:
        sock = site.connect(get("/stream/a"))
        sock.abort()  # uvloop reports the loss one iteration later, and raises for a write
        await site.idle(sock)
        assert not sock.written
