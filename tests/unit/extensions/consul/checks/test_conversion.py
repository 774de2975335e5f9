"""Tests checks that are defined as in Consul. `tests/compat/consul/test_checks.py` compares the
same behavior with real Consul."""

from __future__ import annotations

import gzip
import zlib
from typing import Any

import pytest
from aiohttp import web

from kvstore.extensions.consul.model.checks import check_from_consul
from kvstore.model.checks.probes import decode_body
from kvstore.model.checks.spec import BadCheckError, Check, GrpcProbe, TcpProbe, to_json
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict, ThresholdState
from tests.support.event_loops import run_simulated
from tests.unit.model.checks.test_probes import http, run_probe


def parse(**fields: Any) -> Check:
    return check_from_consul({"Interval": 1.0, **fields}, "c")


@pytest.mark.parametrize(("given", "timeout_s"), [(0.0, 10.0), (8.0, 8.0), (1e-9, 0.01)])
def test_timeout_is_independent_of_the_interval(given: float, timeout_s: float) -> None:
    assert parse(TCP="h:1", Timeout=given).timeout_s == timeout_s


@pytest.mark.parametrize("host", ["", "0.0.0.0", "[::]"])
def test_address_of_the_agent_becomes_that_of_the_instance(host: str) -> None:
    assert parse(TCP=f"{host}:80").probe == TcpProbe(":80")
    assert parse(GRPC=f"{host}:80/a.B").probe == GrpcProbe(":80", "a.B")
    assert to_json(parse(HTTP=f"http://{host}:80/a"))["http"]["url"] == "http://:80/a"


@pytest.mark.parametrize(
    "url", ["http://u:secret@h:99999/", "ftp://u:secret@h/", "u:secret@h/", "http://u:secret/x@h/"]
)
def test_errors_omit_the_password(url: str) -> None:
    with pytest.raises(BadCheckError) as rejected:
        parse(HTTP=url)
    assert "secret" not in str(rejected.value)


@pytest.mark.parametrize(
    ("status", "after"), [(302, "GET  None"), (307, "POST é None"), (308, "POST é None")]
)
def test_request_and_redirect(status: int, after: str) -> None:
    async def respond(request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Basic dTpwQHNz"  # u:p@ss
        assert request.headers.getall("Host") == ["web"]
        if request.path == "/a b":
            return web.Response(status=status, headers={"Location": "/next"})
        content_type = request.headers.get("Content-Type")
        response = web.Response(text=f"{request.method} {await request.text()} {content_type}")
        response.enable_compression()
        return response

    async def go() -> None:
        async with http(respond) as port:
            headers = {"host": ["web"], "Content-Length": ["99"]}
            url = f"http://u:p%40ss@:{port}/a b"
            result = await run_probe(parse(HTTP=url, Method="POST", Body="é", Header=headers).probe)
        assert (result.summary, result.output) == ("HTTP 200 OK", after)

    run_simulated(go())


@pytest.mark.parametrize(
    ("results", "statuses"),
    [
        ("++---", "SUUDX"),
        ("++--++", "SUUDDU"),
        ("---", "SSS"),
        ("++---+--", "SUUDXXXX"),  # a failure never makes an instance routable again
    ],
)
def test_warning_threshold(results: str, statuses: str) -> None:
    check = parse(
        TCP="h:1", SuccessBeforePassing=2, FailuresBeforeWarning=2, FailuresBeforeCritical=3
    )
    state, seen = ThresholdState(), ""
    for each in results:
        verdict = ProbeVerdict.PASSING if each == "+" else ProbeVerdict.CRITICAL
        state = state.after(check, ProbeResult(verdict, ""))
        seen += state.status.value.replace("DOWN", "X")[0]
    assert seen == statuses


BODIES = {
    "gzip": (gzip.compress("é".encode()), "GZIP", "", "é"),
    "deflate": (zlib.compress(b"ok"), "deflate", "", "ok"),
    "raw deflate": (zlib.compress(b"ok", wbits=-15), "deflate", "", "ok"),
    "large": (gzip.compress(b"a" * 10**6), "gzip", "", "a" * 4096),
    "truncated": (gzip.compress(b"ok")[:-8], "gzip", "", "ok"),
    "corrupt": (b"\xff\xff", "gzip", "", "(cannot decode a body with Content-Encoding 'gzip')"),
    "brotli": (b"\x0b", "br", "", "(cannot decode a body with Content-Encoding 'br')"),
    "latin-1": (b"\xe9", "", "ISO-8859-1", "é"),
    "utf-16": ("é".encode("utf-16"), "identity", "utf-16", "é"),
    "unknown charset": (b"a\xff", "", "nonsense", "a\ufffd"),
    "not a charset": (b"\\ud800", "", "unicode-escape", "\\ud800"),
}


@pytest.mark.parametrize("name", BODIES)
def test_body_is_decoded(name: str) -> None:
    data, encoding, charset, text = BODIES[name]
    assert decode_body(data, encoding, charset) == text
