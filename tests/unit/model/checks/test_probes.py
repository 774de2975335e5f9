"""Tests each probe type against a real target on loopback."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest
from aiohttp import web

from kvstore.model.checks.probes import Prober, Target, one_line, ttl_result
from kvstore.model.checks.spec import (
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    TtlProbe,
)
from kvstore.model.checks.target_policy import TargetPolicy, network
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict
from kvstore.pb import health_pb2 as health
from tests.support.event_loops import in_real_time, on_loop
from tests.support.ports import free_ports
from tests.support.time_limits import until_async

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def prober(*networks: str) -> AsyncIterator[Prober]:
    created = Prober(TargetPolicy(tuple(map(network, networks))) if networks else None)
    try:
        yield created
    finally:
        await created.close()


async def run_probe(
    probe: Probe, port: int = 1, *, timeout_s: float = 30.0, networks: tuple[str, ...] = ()
) -> ProbeResult:
    async with prober(*networks) as runner:
        check = Check(probe, timeout_s=timeout_s)
        return await runner.probe(check, Target("127.0.0.1", port))


@asynccontextmanager
async def http(handler: Handler, host: str = "127.0.0.1") -> AsyncIterator[int]:
    """Serves every path with `handler` and yields the port."""
    app = web.Application()
    app.router.add_route("*", "/{rest:.*}", handler)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, host, 0)
    await site.start()
    assert site._server is not None
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


@pytest.mark.parametrize(
    ("status", "expected", "verdict"),
    [
        (200, (), ProbeVerdict.PASSING),
        (204, (), ProbeVerdict.PASSING),
        (429, (), ProbeVerdict.WARNING),
        (404, (), ProbeVerdict.CRITICAL),
        (503, (), ProbeVerdict.CRITICAL),
        (401, (200, 401), ProbeVerdict.PASSING),
        (200, (204,), ProbeVerdict.CRITICAL),
        (429, (200,), ProbeVerdict.CRITICAL),
    ],
)
@on_loop
async def test_http_statuses(status: int, expected: tuple[int, ...], verdict: ProbeVerdict) -> None:
    async def response(_: web.Request) -> web.Response:
        return web.Response(status=status, text="" if status == 204 else "fine\n")

    async with http(response) as port:
        found = await run_probe(HttpProbe("/", expected=expected), port)
    assert found.verdict is verdict
    assert found.summary.startswith(f"HTTP {status}")
    assert found.output == ("" if status == 204 else "fine\n")


@on_loop
async def test_http_probe_sends_configured_request() -> None:
    seen: list[web.Request] = []

    async def response(request: web.Request) -> web.Response:
        seen.append(request)
        return web.Response(text="x")

    async with http(response) as port:
        probe = HttpProbe(
            f"http://localhost:{port}/a%2Fb?c=d", "HEAD", {"X-Who": "me", "Host": "other"}
        )
        assert (await run_probe(probe)).verdict is ProbeVerdict.PASSING
        assert (
            await run_probe(HttpProbe(f"http://localhost:{port}/"))
        ).verdict is ProbeVerdict.PASSING
        assert seen[0].method == "HEAD"
        assert seen[0].raw_path == "/a%2Fb?c=d"
        assert seen[0].headers["X-Who"] == "me"
        assert seen[0].headers["Host"] == "other"
        assert seen[1].headers["Host"] == f"localhost:{port}"


@on_loop
async def test_http_redirects_are_not_followed() -> None:
    paths: list[str] = []

    async def response(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=302, headers={"Location": "/secret"})

    async with http(response) as port:
        found = await run_probe(HttpProbe("/"), port)
        moved = await run_probe(HttpProbe("/", expected=(302,)), port)
    assert found.verdict is ProbeVerdict.CRITICAL
    assert found.summary == "HTTP 302 Found"
    assert moved.verdict is ProbeVerdict.PASSING
    assert paths == ["/", "/"]


@on_loop
async def test_http_redirects_are_followed_if_enabled() -> None:
    seen: list[tuple[str, str]] = []

    async def response(request: web.Request) -> web.Response:
        seen.append((request.path, request.headers.get("X-Key", "")))
        steps = {"/": "/next", "/next": f"http://{request.query_string}/other"}
        location = steps.get(request.path, "/round" if request.path == "/round" else "")
        if not location:
            return web.Response(status=204)
        return web.Response(status=302, headers={"Location": location})

    def probe(url: str) -> HttpProbe:
        return HttpProbe(url, headers={"X-Key": "k"}, follow=True)

    async with http(response) as here, http(response) as there:
        found = await run_probe(probe(f"/next?127.0.0.1:{there}"), here)
        assert found.summary == "HTTP 204 No Content"
        assert seen == [("/next", "k"), ("/other", "")], (
            "headers must not be sent to another origin"
        )
        assert (await run_probe(probe("/round"), here)).summary == "more than 10 redirects"
        lost = await run_probe(probe("/next?[HOST]"), here)
        assert lost.verdict is ProbeVerdict.CRITICAL
        assert lost.summary == "cannot follow the redirect to 'http://[HOST]/other'"
    seen.clear()
    async with http(response) as here, http(response, "127.0.0.2") as beyond:
        step = probe(f"/next?127.0.0.2:{beyond}")
        found = await run_probe(step, here, networks=("127.0.0.1/32",))
        assert "outside the networks" in found.summary
        assert seen == [("/next", "k")]


@on_loop
async def test_endless_http_body_is_truncated() -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(b"y" * 1000)

    async with http(answer) as port:
        found = await run_probe(HttpProbe("/"), port)
    assert found.verdict is ProbeVerdict.PASSING
    assert len(found.output) == 4096


@on_loop
async def test_timeout_and_connection_refused() -> None:
    async def response(_: web.Request) -> web.Response:
        await asyncio.Event().wait()
        raise AssertionError

    async with http(response) as port:
        slow = await run_probe(HttpProbe("/"), port, timeout_s=0.1)
    removed = await run_probe(HttpProbe("/"), free_ports(1)[0])
    assert (slow.verdict, slow.summary) == (ProbeVerdict.CRITICAL, "no response within 0.1 s")
    assert (removed.verdict, removed.summary) == (ProbeVerdict.CRITICAL, "connection refused")


@on_loop
async def test_non_http_server_is_reported() -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-OpenSSH\r\n\r\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    async with server:
        found = await run_probe(HttpProbe("/"), server.sockets[0].getsockname()[1])
    assert found.verdict is ProbeVerdict.CRITICAL
    assert "invalid HTTP response" in found.summary
    assert "\n" not in found.summary


@on_loop
async def test_tcp() -> None:
    server = await asyncio.start_server(lambda _r, w: w.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        assert (await run_probe(TcpProbe(), port)).verdict is ProbeVerdict.PASSING
        # The name has two addresses, and the first may be unreachable.
        found = await run_probe(TcpProbe(f"localhost:{port}"))
        assert (found.verdict, found.summary) == (
            ProbeVerdict.PASSING,
            f"localhost:{port} accepts connections",
        )
    assert (await run_probe(TcpProbe(), port)).summary == "connection refused"


@in_real_time("the server is grpcio")
async def test_grpc_health() -> None:
    statuses = {"": 1, "a.Sick": 2}

    async def check(
        request: health.HealthCheckRequest, context: grpc.aio.ServicerContext
    ) -> object:
        if request.service not in statuses:
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
        return health.HealthCheckResponse(status=statuses[request.service])

    server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
    handler = grpc.unary_unary_rpc_method_handler(
        check,
        request_deserializer=health.HealthCheckRequest.FromString,
        response_serializer=health.HealthCheckResponse.SerializeToString,
    )
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": handler}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        well = await run_probe(GrpcProbe(), port)
        sick = await run_probe(GrpcProbe(f"localhost:{port}", "a.Sick"))
        none = await run_probe(GrpcProbe("", "a.None"), port)
    finally:
        await server.stop(None)
    removed = await run_probe(GrpcProbe(), port)
    assert (well.verdict, well.summary) == (ProbeVerdict.PASSING, "gRPC health: SERVING")
    assert (sick.verdict, sick.summary) == (ProbeVerdict.CRITICAL, "gRPC health: NOT_SERVING")
    assert (none.verdict, none.summary) == (
        ProbeVerdict.CRITICAL,
        "gRPC NOT_FOUND: unknown service",
    )
    assert (removed.verdict, removed.summary) == (ProbeVerdict.CRITICAL, "connection refused")


@pytest.mark.parametrize(
    ("script", "verdict", "summary"),
    [
        ("echo fine", ProbeVerdict.PASSING, "exit code 0: fine"),
        ("echo low disk >&2; exit 1", ProbeVerdict.WARNING, "exit code 1: low disk"),
        ("exit 2", ProbeVerdict.CRITICAL, "exit code 2"),
        ("exit 255", ProbeVerdict.CRITICAL, "exit code 255"),
        ("kill -9 $$", ProbeVerdict.CRITICAL, "terminated by signal 9"),
    ],
)
@in_real_time("the probe starts a process")
async def test_command_exit_codes_match_consul(
    script: str, verdict: ProbeVerdict, summary: str
) -> None:
    found = await run_probe(CommandProbe(("sh", "-c", script)))
    assert (found.verdict, found.summary) == (verdict, summary)


@in_real_time("the probe starts a process")
async def test_a_command_that_does_not_exist() -> None:
    found = await run_probe(CommandProbe(("/nowhere/at/all",)))
    assert (found.verdict, found.summary) == (ProbeVerdict.CRITICAL, "no such file or directory")


@in_real_time("the probe starts a process")
async def test_command_output_is_truncated() -> None:
    program = "head -c 1000000 /dev/zero | tr '\\0' z"
    found = await run_probe(CommandProbe(("sh", "-c", program)))
    assert found.verdict is ProbeVerdict.PASSING
    assert found.output == "z" * 4096


def alive(pid: int) -> bool:
    """Returns whether a process exists and is not a zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in "ZX"


@in_real_time("the probe starts a process")
async def test_hanging_command_is_killed_with_its_children(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"sleep 100 & echo $$ $! > {pids}; trap '' TERM; wait; wait"

    found = await run_probe(CommandProbe(("sh", "-c", script)), timeout_s=2)
    assert found.summary == "no response within 2 s"
    numbers = list(map(int, pids.read_text().split()))
    assert len(numbers) == 2
    await until_async(lambda: not any(map(alive, numbers)))


@in_real_time("the probe starts a process")
async def test_command_completes_despite_background_children(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    script = f"sleep 100 & echo $! > {pid}; echo done"

    found = await run_probe(CommandProbe(("sh", "-c", script)))
    assert (found.verdict, found.output) == (ProbeVerdict.PASSING, "done\n")
    await until_async(lambda: not alive(int(pid.read_text())))


@on_loop
async def test_ttl_files(tmp_path: Path) -> None:
    file = tmp_path / "alive"
    probe = TtlProbe(str(file), 30.0)
    assert (await run_probe(probe)).summary == f"{file} does not exist"
    file.write_text("")
    assert (await run_probe(probe)).verdict is ProbeVerdict.PASSING
    file.write_text("warning: queue is long\nmore")
    found = await run_probe(probe)
    assert (found.verdict, found.summary) == (ProbeVerdict.PASSING, "warning: queue is long more")
    file.write_text("WARNING queue is long\n")
    assert (await run_probe(probe)).verdict is ProbeVerdict.WARNING
    os.utime(file, (1, 1))
    found = await run_probe(probe)
    assert found.verdict is ProbeVerdict.CRITICAL
    assert "TTL 30 s" in found.summary


def test_ttl_arithmetic() -> None:
    assert ttl_result(30.0, 30.0, b"").verdict is ProbeVerdict.PASSING
    assert ttl_result(30.1, 30.0, b"passing").verdict is ProbeVerdict.CRITICAL
    assert ttl_result(1.0, 30.0, b"critical out of memory").verdict is ProbeVerdict.CRITICAL
    assert ttl_result(1.0, 30.0, b"\xff\xfe").verdict is ProbeVerdict.PASSING


FORBIDDEN: list[Callable[[int], Probe]] = [
    lambda port: HttpProbe(f"http://127.0.0.1:{port}/"),
    lambda port: HttpProbe(f"http://127.1:{port}/"),
    lambda port: HttpProbe(f"http://[::ffff:127.0.0.1]:{port}/"),
    lambda port: HttpProbe(f"http://localhost:{port}/"),
    lambda _: HttpProbe("/"),
    lambda port: TcpProbe(f"127.0.0.1:{port}"),
    lambda port: TcpProbe(f"2130706433:{port}"),
    lambda _: TcpProbe(),
    lambda port: GrpcProbe(f"[::ffff:7f00:1]:{port}"),
    lambda _: GrpcProbe(),
    lambda port: HttpProbe(f"https://localhost:{port}/", tls_skip_verify=True),
    lambda port: HttpProbe(f"https://127.0.0.1:{port}/", tls_server_name="far.example"),
    lambda port: TcpProbe(f"127.0.0.1:{port}", use_tls=True, tls_server_name="far.example"),
    lambda port: GrpcProbe(f"localhost:{port}", use_tls=True, tls_skip_verify=True),
]


@pytest.mark.parametrize("make", FORBIDDEN)
@on_loop
async def test_forbidden_targets_get_no_connection(make: Callable[[int], Probe]) -> None:
    connections: list[object] = []

    server = await asyncio.start_server(
        lambda _r, writer: connections.append(writer), "127.0.0.1", 0
    )
    async with server:
        port = server.sockets[0].getsockname()[1]
        found = await run_probe(make(port), port, networks=("10.0.0.0/8", "::/0"))
        await asyncio.sleep(1)  # The server would accept a connection by now.
    assert found.verdict is ProbeVerdict.CRITICAL
    assert "outside the networks" in found.summary or "resolves to" in found.summary
    assert not connections


@on_loop
async def test_proxy_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "https_proxy", "grpc_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")

    async def response(_: web.Request) -> web.Response:
        return web.Response(text="direct")

    async with http(response) as port:
        assert (await run_probe(HttpProbe("/"), port)).output == "direct"


def test_one_line_sanitizes_and_truncates() -> None:
    assert one_line("a\n b\t\x00c") == "a b ?c"
    assert len(one_line("x" * 1000)) == 200
