"""Tests HTTP, TCP and gRPC checks over TLS against real servers on loopback."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from aiohttp import web

from kvstore.model.checks.grpc_health import GrpcStatusError, NotGrpcError, check_health
from kvstore.model.checks.spec import GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict
from kvstore.pb import health_pb2 as health
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.event_loops import in_real_time, on_loop
from tests.unit.model.checks.test_probes import run_probe

NAME = "web.example.com"
TLS = {
    "http": lambda port: HttpProbe(f"https://127.0.0.1:{port}/"),
    "tcp": lambda port: TcpProbe(f"127.0.0.1:{port}", use_tls=True),
    "grpc": lambda port: GrpcProbe(f"127.0.0.1:{port}", use_tls=True),
}


@asynccontextmanager
async def serving(kind: str, issued: IssuedCertificate, names: list[str]) -> AsyncIterator[int]:
    """Yields the port of a server with this certificate. Appends each client's SNI to `names`."""
    if kind == "grpc":
        async with grpc_server(issued) as port:
            names.append(NAME)  # grpcio does not expose the SNI
            yield port
        return
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(issued.cert, issued.key)
    context.sni_callback = lambda _, name, __: names.append(name)

    async def response(_: web.Request) -> web.Response:
        return web.Response(text="fine")

    runner = web.AppRunner(app := web.Application(), shutdown_timeout=0.1)
    app.router.add_get("/", response)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


@asynccontextmanager
async def grpc_server(issued: IssuedCertificate) -> AsyncIterator[int]:
    async def check(_: object, __: object) -> object:
        return health.HealthCheckResponse(status="SERVING")

    handler = grpc.unary_unary_rpc_method_handler(
        check,
        request_deserializer=health.HealthCheckRequest.FromString,
        response_serializer=health.HealthCheckResponse.SerializeToString,
    )
    server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": handler}),)
    )
    pair = issued.key.read_bytes(), issued.cert.read_bytes()
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


@pytest.mark.parametrize("kind", TLS)
@in_real_time("the gRPC server is grpcio")
async def test_certificate_is_verified_unless_skipped(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trusted, untrusted = (
        CertificateAuthority(tmp_path / "a"),
        CertificateAuthority(tmp_path / "b", "untrusted"),
    )
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted.file))
    names: list[str] = []

    async def found(issued: IssuedCertificate, **settings: object) -> ProbeResult:
        async with serving(kind, issued, names) as port:
            return await run_probe(replace(TLS[kind](port), **settings))

    ours, theirs = trusted.issue(hosts=(NAME,)), untrusted.issue(hosts=(NAME,))
    assert (await found(trusted.issue())).verdict is ProbeVerdict.PASSING
    names.clear()
    assert (await found(ours, tls_server_name=NAME)).verdict is ProbeVerdict.PASSING
    assert names == [NAME]
    assert (await found(theirs, tls_skip_verify=True)).verdict is ProbeVerdict.PASSING
    for issued, settings, expected_error in (
        (ours, {}, "IP address mismatch"),
        (ours, {"tls_server_name": "other.example.com"}, "Hostname mismatch"),
        (theirs, {"tls_server_name": NAME}, "unable to get local issuer"),
    ):
        bad = await found(issued, **settings)
        assert bad.verdict is ProbeVerdict.CRITICAL
        assert bad.summary.startswith("certificate verification failed: ")
        assert expected_error in bad.summary


@pytest.mark.parametrize("kind", TLS)
@on_loop
async def test_plaintext_server_fails_tls_check(kind: str) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        found = await run_probe(replace(TLS[kind](port), tls_skip_verify=True))
        assert found.verdict is ProbeVerdict.CRITICAL
        assert found.summary.startswith("TLS connection failed: ")
        if kind == "grpc":
            plain = await run_probe(GrpcProbe(f"127.0.0.1:{port}"))
            assert plain.summary == "invalid gRPC response: response is not HTTP/2"


# ---- gRPC server responses
# ------------------------------------------------------------------------


def frame(kind: int, flags: int, payload: bytes, stream: int = 1) -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload
    )


SERVING = b"\0\0\0\0\2\x08\1"
OK = b"\x88"
"""`:status 200`, from HPACK's static table."""


def literal(name: str, value: str) -> bytes:
    return b"\0" + bytes((len(name),)) + name.encode() + bytes((len(value),)) + value.encode()


STATUS_OK = literal("grpc-status", "0")


RESPONSES = (
    (frame(1, 4, OK) + frame(0, 0, SERVING) + frame(1, 5, STATUS_OK), "SERVING"),
    (
        # Interleaved SETTINGS and PING, CONTINUATION frames, and padding.
        frame(4, 0, b"", 0)
        + frame(6, 0, b"12345678", 0)
        + frame(1, 0x28, b"\2" + b"\0\0\0\0\0" + OK + b"\0\0")
        + frame(9, 4, literal("x", "y"))
        + frame(0, 8, b"\3" + SERVING[:4] + b"\0\0\0")
        + frame(0, 0, SERVING[4:])
        + frame(1, 1, STATUS_OK[:3])
        + frame(9, 4, STATUS_OK[3:]),
        "SERVING",
    ),
    (frame(1, 5, OK + literal("grpc-status", "12")), "UNIMPLEMENTED: "),
    (
        frame(1, 5, literal("grpc-status", "5") + literal("grpc-message", "a%20b")),
        "NOT_FOUND: a b",
    ),
    (frame(1, 5, literal("grpc-status", "99")), "99: "),
    (frame(1, 5, b"\x8d"), "HTTP 404"),
    (frame(12, 0, b"", 0) + frame(1, 5, b"\x8d"), "HTTP 404"),  # ORIGIN is ignored
    (frame(1, 5, OK + STATUS_OK), "response body is not a gRPC message"),
    (
        frame(1, 4, OK) + frame(0, 0, b"\0\0\0\0\1\xff") + frame(1, 5, STATUS_OK),
        "cannot decode the response message",
    ),
    (frame(1, 5, literal("grpc-status", "9" * 100)), "HTTP without a status"),
    (frame(1, 4, b"\xff\xff\xff\xff\xff\xff"), "invalid HTTP/2 response"),
    (frame(1, 5, b"\0\1x\1\xff"), "invalid HTTP/2 response"),
    (frame(0, 0, SERVING), "invalid HTTP/2 response"),
    (frame(3, 0, b"\0\0\0\7"), "stream was reset (HTTP/2 error 07)"),
    (frame(7, 0, bytes(8), 0), "server accepts no calls on this connection"),
    (
        # Graceful shutdown: the server sends GOAWAY and then completes the call.
        frame(7, 0, b"\0\0\0\1" + bytes(4), 0)
        + frame(1, 4, OK)
        + frame(0, 0, SERVING)
        + frame(1, 5, STATUS_OK),
        "SERVING",
    ),
    (b"HTTP/1.1 400 Bad Request\r\n\r\n", "response is not HTTP/2"),
    (frame(1, 4, OK) + frame(0, 0, bytes(5000)), "response body is too long"),
    (frame(1, 0, OK) + frame(9, 0, bytes(10_000)) * 2, "response headers are too long"),
    (frame(4, 1, b"", 0) * 300, "response has too many frames"),
    (frame(1, 4, OK), "connection closed before the response was complete"),
)
"""Server output, paired with the expected status or error."""


class NullWriter:
    """A writer that discards everything."""

    write: Callable[[bytes], None] = staticmethod(lambda _: None)


async def check_response(response: bytes) -> str:
    """Runs a health check against canned server output. Raises `NotGrpcError` or
    `GrpcStatusError`."""
    reader = asyncio.StreamReader()
    reader.feed_data(response)
    reader.feed_eof()
    return await check_health(
        reader, NullWriter(), authority="a", service="", secure=True, user_agent="test"
    )


@pytest.mark.parametrize(("response", "expected"), RESPONSES)
@on_loop
async def test_grpc_server_responses(response: bytes, expected: str) -> None:
    try:
        assert (await check_response(response)) == expected
    except (NotGrpcError, GrpcStatusError) as error:
        # The details of a protocol error come from h2.
        assert expected in (str(error), str(error).partition(": ")[0])
