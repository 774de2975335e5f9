"""The limits on request heads, and the rules of RFC 9110 for encodings, `Expect` and statuses."""

from __future__ import annotations

import asyncio
import gzip
from pathlib import Path

import pytest
from multidict import CIMultiDict

from kvstore.base.memory import MEMORY, Reservation
from kvstore.extensions.consul.app import make_app
from kvstore.extensions.eureka.formats import JSON, XML, negotiate_format
from kvstore.frontends.http.headers import accepts_gzip
from tests.support.event_loops import on_loop
from tests.support.in_process.fast_path import get, new_request, put, responses_in, serving_site
from tests.support.in_process.frontends import http_frontends

VALUE = get("/value")
BLOCKING = get("/value?index=1")
LARGE = get("/value", "A: " + "a" * 200_000)
COOKIE = "Cookie: a=" + "x" * 12_000
HANDSHAKE = ("Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13")


def statuses(sock):
    return [int(status) for status, _, _ in responses_in(sock.written)]


@pytest.fixture
def exhausted_budget():
    reservation = Reservation(MEMORY.requests)
    reservation.charge(MEMORY.requests.limit_bytes + 1)
    yield
    reservation.release()
    assert MEMORY.requests.used_bytes == 0


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (get("/" + "a" * 9000), 414),
        (b"GET /" + b"a" * 9000, 414),
        (get("/value", "A: " + "a" * 2**18), 431),
        (get("/value", *["A: b"] * 128), 431),
        (get("/value", "Transfer-Encoding: gzip, chunked"), 501),
        (VALUE.replace(b"1.1", b"2.0"), 505),
        (b"GET /value\r\n", 400),
        (b"\x16\x03\x01", 400),
        (get("/value", "A: b\nC: d") + VALUE, 200),
    ],
    ids=range(9),
)
@on_loop
async def test_requests_that_end_the_connection(data, status):
    async with serving_site() as site:
        await site.idle(sock := site.connect(data))
        assert (statuses(sock), sock.closed) == ([status], True)


@on_loop
async def test_requests_of_scripts_and_browsers():
    async with serving_site() as site:
        (raw,) = await site.talk([get("/stream/zürich?tag=ü")])
        assert raw == (await site.talk([get("/stream/z%C3%BCrich?tag=%C3%BC")]))[0]
        bare = VALUE.replace(b"\r", b"") * 2
        assert len(await site.talk([bytes([each]) for each in bare])) == 2
        key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="
        found = await site.talk([LARGE, get("/socket?ü", COOKIE, *HANDSHAKE, key)])
        assert [each[0] for each in found] == [b"200", b"101"]


@on_loop
async def test_a_token_after_a_bare_line_feed_is_part_of_the_cache_key():
    good = get("/value", "X-Request-Id: 1", "Token: good").replace(b"\r", b"")
    async with serving_site() as site:
        found = await site.talk([good, good, good.replace(b"good", b"bad")])
        assert ([each[0] for each in found], site.shared.served) == ([b"200", b"200", b"403"], 1)


@on_loop
async def test_a_head_has_30_seconds_from_its_first_byte():
    async with serving_site() as site:
        dripping, late, reused = site.connect(VALUE[:9]), site.connect(), site.connect(VALUE[:9])
        reused.feed(VALUE[9:])
        await asyncio.sleep(29)
        dripping.feed(VALUE[9:20])
        assert not dripping.closed
        await asyncio.sleep(2)
        assert (statuses(dripping), dripping.closed) == ([408], True)
        await asyncio.sleep(40)
        assert (statuses(reused), reused.closed) == ([200], False)
        late.feed(VALUE[:9])
        await asyncio.sleep(29)
        late.feed(VALUE[9:])
        await site.idle(late)
        assert (statuses(late), reused.closed) == ([200], True)


@on_loop
async def test_heads_are_charged_for_as_long_as_they_are_kept():
    async with serving_site() as site:
        for data in (LARGE[:-2], BLOCKING + LARGE, put(b"ab", "A: " + "a" * 200_000)[:-1]):
            await site.idle(sock := site.connect(data))
            assert MEMORY.requests.used_bytes >= 200_000
            sock.lose()
            await site.idle(sock)
            assert MEMORY.requests.used_bytes == 0
        await site.idle(sock := site.connect(LARGE))
        assert (statuses(sock), MEMORY.requests.used_bytes) == ([200], 0)
        await site.idle(site.connect(put(bytes(200_001))[:-1]))
        assert MEMORY.requests.used_bytes == 200_000, "a body counts once"


@pytest.mark.usefixtures("exhausted_budget")
@on_loop
async def test_an_exhausted_budget_rejects_only_large_requests():
    async with serving_site() as site:
        small = get("/value", COOKIE)
        socks = [site.connect(each) for each in (LARGE[:-2], LARGE, BLOCKING + LARGE, small[:-2])]
        socks[-1].feed(small[-2:])
        await site.idle(socks[-1])
        site.change()
        await site.idle(socks[2])
        assert [statuses(each) for each in socks] == [[429], [429], [200], [200]]
        assert [each.closed for each in socks] == [True, True, True, False]


@on_loop
async def test_an_upgrade_header_does_not_lift_the_limits():
    async with serving_site() as site:
        served = site.connect(get("/value", *HANDSHAKE))
        blocked = site.connect(get("/value?index=1", *HANDSHAKE))
        await asyncio.sleep(1)
        assert (statuses(served), served.closed, blocked.closed) == ([200], True, False)
        blocked.feed(LARGE[:-2])
        assert blocked.closed


@on_loop
async def test_a_body_is_requested_only_if_it_is_read():
    async with serving_site() as site:
        await site.idle(sock := site.connect(put(b"a", "Expect: 100-Continue")[:-1]))
        assert statuses(sock) == [100]
        sock.feed(b"a" + get("/value", "Expect: 100-continue") + get("/value", "Expect: x"))
        await site.idle(sock)
        assert (statuses(sock), site.writes) == ([100, 200, 200, 417], [b"a"])

        await site.idle(sock := site.connect(put(b"a", "Expect: 100-continue", "Token: bad")[:-1]))
        sock.feed(VALUE)
        await site.idle(sock)
        assert (statuses(sock), sock.closed) == ([403], True)
        stream = get("/stream/a", "Expect: 100-continue", "Content-Length: 1")
        assert [each[0] for each in await site.talk([stream])] == [b"100", b"200"]


@on_loop
async def test_a_compressed_body_is_stored_whole_or_not_at_all():
    first, second = gzip.compress(b"a" * 300_000), gzip.compress(b"b")
    async with serving_site() as site:
        data = put(first + gzip.compress(b"") + second, "Content-Encoding: gzip")
        for cut in (0, 1, len(second) - 1, len(second)):
            await site.talk([data[: len(data) - cut], data[len(data) - cut :]])
        assert site.writes == [b"a" * 300_000 + b"b"] * 4
        for rest in (second[:-1], second[:1], b"garbage"):
            (found,) = await site.talk([put(first + rest, "Content-Encoding: gzip")])
            assert found[0] == b"400"
        await site.talk([put(gzip.compress(second), *["Content-Encoding: gzip"] * 2)])
        assert len(site.writes) == 4


@on_loop
async def test_an_unsupported_encoding_gets_415(tmp_path: Path):
    async with http_frontends(tmp_path, make_app) as frontends:
        response = await frontends.put("/v1/kv/a", data=b"a", headers={"Content-Encoding": "br"})
        assert (response.status, response.headers["Accept-Encoding"][:4]) == (415, "gzip")


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        *((each, True) for each in ("GZip", "x-gzip", "br|gzip; q=0.1", "*, identity;q=0")),
        *((each, False) for each in ("", "*", "gzip;q=0", "*, gzip;q=0.000", "notgzip")),
        ("identity, gzip;q=0.5", False),
    ],
)
def test_accept_encoding(lines, expected):
    request = new_request()
    request.headers = CIMultiDict(("Accept-Encoding", each) for each in lines.split("|"))
    assert accepts_gzip(request) is expected


def test_a_format_with_quality_zero_is_not_chosen():
    assert negotiate_format("application/json;q=0, */*") is XML
    assert negotiate_format("application/xml;q=0, */*") is JSON
    assert negotiate_format("application/json;q=0") is None
