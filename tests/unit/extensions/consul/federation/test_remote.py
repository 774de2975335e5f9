"""Tests requests to a remote datacenter: failover, retries and errors."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest

from kvstore.extensions.consul.federation.credentials import UnusableFileError, read_token
from kvstore.extensions.consul.federation.datacenters import (
    NEAREST,
    Datacenters,
    DatacentersSettings,
)
from kvstore.extensions.consul.federation.remote import DatacenterUnreachableError, RemoteDatacenter
from kvstore.extensions.consul.limits import BUFFER_BYTES, IDLE_S, PROBE_INTERVAL_S
from tests.support.certificates import CertificateAuthority
from tests.support.consul.fake import fake_consul
from tests.support.consul.fake import unreachable_url as closed_port_url
from tests.support.event_loops import on_loop
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until_async


@pytest.fixture(scope="module")
def unreachable_url() -> Iterator[str]:
    with closed_port_url() as url:
        yield url


@asynccontextmanager
async def remote_datacenter(*urls: str, **more: Any) -> AsyncIterator[RemoteDatacenter]:
    """Yields the client for dc2."""
    created = Datacenters(DatacentersSettings("dc1", {"dc2": urls}, **more), new_supervisor())
    await created.open()
    try:
        yield created.remotes["dc2"]
    finally:
        await created.close()
        await asyncio.sleep(0)
        assert all(not each.is_free for each in created.remotes["dc2"]._open)


async def get(
    remote: RemoteDatacenter, path: str = "/v1/x", method: str = "GET", body: bytes = b""
) -> Any:
    async with remote.request(method, path, {"X-Consul-Token": "abc"}, body) as connection:
        status, headers = await connection.head()
        return status, headers, await connection.body(10**7)


@on_loop
async def test_connection_is_reused_unless_idle_too_long() -> None:
    async with fake_consul() as there, remote_datacenter(there.url) as remote:
        there.pages["/v1/x"] = web.Response(text="hello", headers={"X-Consul-Index": "7"})
        for _ in range(3):
            status, headers, body = await get(remote)
            assert (status, headers["x-consul-index"], body) == (200, "7", b"hello")
        assert len({id(each.transport or each.protocol) for each in there.requests}) == 1
        assert there.requests[0].headers["X-Consul-Token"] == "abc"
        assert there.requests[0].headers["Host"] == there.url.removeprefix("http://")
        (first,) = remote._open
        await asyncio.sleep(IDLE_S + 1)
        await get(remote)
        assert first not in remote._open


@on_loop
async def test_large_response_is_streamed() -> None:
    async with fake_consul() as there, remote_datacenter(there.url) as remote:
        large = bytes(range(256)) * 8_000
        there.pages["/v1/x"] = web.Response(body=large)
        async with remote.request("GET", "/v1/x", {}) as connection:
            await connection.head()
            await asyncio.sleep(0.01)  # reading pauses and then resumes
            assert await connection.body(len(large)) == large
        async with remote.request("GET", "/v1/x", {}) as connection:
            with pytest.raises(ConnectionError, match="larger than 1000 bytes"):
                await connection.body(1000)


@on_loop
async def test_fails_over_to_next_server(
    unreachable_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with fake_consul() as there, remote_datacenter(unreachable_url, there.url) as remote:
        there.pages["/v1/x"] = web.Response(text="hello")
        assert (await get(remote))[0] == 200
        assert (await get(remote, method="PUT", body=b"1"))[0] == 200
        assert there.bodies == [b"", b"1"]
        assert [each.url for each in remote._servers] == [there.url, unreachable_url]
        async with fake_consul() as other, remote_datacenter(other.url, there.url) as remote:
            other.error_response = 503, "no leader"
            assert (await get(remote))[2] == b"hello"
            other.error_response = there.error_response = 500, "bad request"
            remote._servers.reverse()
            assert (await get(remote))[0] == 500
        assert not caplog.records, "one reachable server is enough"


@pytest.mark.parametrize("status", [200, 500])
@on_loop
async def test_server_without_a_leader_is_the_last_resort(
    unreachable_url: str, status: int
) -> None:
    async with fake_consul() as isolated, fake_consul() as there:
        headers = {"X-Consul-Knownleader": "false"} if status == 200 else {}
        isolated.pages["/v1/x"] = web.Response(status=status, text="stale", headers=headers)
        there.pages["/v1/x"] = web.Response(text="current")
        for method, first in (("GET", b"current"), ("PUT", b"stale")):
            isolated.requests.clear()
            async with remote_datacenter(isolated.url, there.url) as remote:
                bodies = [(await get(remote, method=method))[2] for _ in range(2)]
                assert (bodies, len(isolated.requests)) == ([first, b"current"], 1)
        async with remote_datacenter(isolated.url, unreachable_url) as remote:
            assert (await get(remote))[::2] == (status, b"stale")
        async with remote_datacenter(isolated.url, there.url) as remote:
            async with remote.request("GET", "/v1/x", {}, timeout_s=300) as blocking:
                assert await blocking.body(100) == (b"stale" if status == 200 else b"current")
            assert (await get(remote))[2] == b"current"


@on_loop
async def test_unread_response_does_not_block_the_next_request() -> None:
    async with fake_consul() as there, remote_datacenter(there.url) as remote:
        there.pages["/v1/x"] = web.Response(body=bytes(BUFFER_BYTES + 1))
        async with remote.request("GET", "/v1/x", {}) as connection:
            await until_async(lambda: len(connection._body) > BUFFER_BYTES)
        assert (await get(remote))[0] == 200


@on_loop
async def test_unreachable_datacenter(
    unreachable_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with remote_datacenter(unreachable_url) as remote:
        for _ in range(2):
            with pytest.raises(DatacenterUnreachableError, match=f"{unreachable_url}: .*refused"):
                await get(remote)
        await remote.measure()
        assert remote.round_trip_s is None
        assert (remote.is_unreachable, remote.failed) == (True, 3)
        for _ in range(3):
            remote.probe_soon()
        await asyncio.sleep(PROBE_INTERVAL_S + 1)
        assert remote.failed == 3, "it was tried too recently"
        for _ in range(3):
            remote.probe_soon()
        await asyncio.sleep(1)
        assert (remote.is_unreachable, remote.failed) == (True, 4)
    assert [each.getMessage().partition(":")[0] for each in caplog.records] == [
        "datacenter dc2 is unreachable"
    ]


@on_loop
async def test_reads_are_retried_but_writes_are_not() -> None:
    """The first server closes the connection without responding."""
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with (
        fake_consul() as there,
        remote_datacenter(f"http://127.0.0.1:{port}", there.url) as remote,
    ):
        there.pages["/v1/x"] = web.Response(text="hello")
        with pytest.raises(DatacenterUnreachableError, match="may or may not have been executed"):
            await get(remote, method="PUT")
        assert (len(requests), there.requests) == (1, [])
        assert remote._servers[0].url == there.url
        remote._servers.reverse()
        assert (await get(remote))[2] == b"hello"
        assert len(requests) == 2
    server.close()
    await server.wait_closed()


@on_loop
async def test_close_fails_pending_requests_and_cancel_aborts_them() -> None:
    async with fake_consul() as there, remote_datacenter(there.url) as remote:
        path = "/v1/health/service/web?index=20&wait=60s"
        one, two = (asyncio.create_task(get(remote, path)) for _ in range(2))
        await until_async(lambda: there.waiting == 2)
        one.cancel()
        await until_async(lambda: there.waiting == 1)
        remote.close()
        with pytest.raises(DatacenterUnreachableError, match="closed before"):
            await two
        with pytest.raises(DatacenterUnreachableError, match="shutting down"):
            await get(remote)


@on_loop
async def test_tls_with_ca_file(tmp_path: Path) -> None:
    authority, other_ca = CertificateAuthority(tmp_path / "a"), CertificateAuthority(tmp_path / "b")
    issued = authority.issue("server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(issued.cert, issued.key)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi")

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    file = tmp_path / "ca.pem"
    file.write_bytes(other_ca.file.read_bytes())
    async with remote_datacenter(url, ca_file=str(file)) as remote:
        with pytest.raises(
            DatacenterUnreachableError, match="cannot verify the remote certificate"
        ):
            await get(remote)
        file.write_bytes(authority.file.read_bytes() * 2)
        assert (await get(remote))[2] == b"hi", "the CA file must be reloaded"
    file.write_text("nothing")
    with pytest.raises(UnusableFileError, match="no valid PEM certificate"):
        await Datacenters(
            DatacentersSettings("dc1", {"dc2": (url,)}, (), str(file)), new_supervisor()
        ).open()
    server.close()


@on_loop
async def test_token_file_is_read_on_each_use(unreachable_url: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("one\n")
    async with remote_datacenter(unreachable_url, token_files={"dc2": str(file)}) as remote:
        assert await remote.token() == "one"
        file.write_text("two")
        assert await remote.token() == "two"
    for text in ("", "a\nb", "\xff"):
        file.write_text(text, encoding="latin-1")
        with pytest.raises(UnusableFileError, match="no valid token"):
            await read_token(str(file))
    with pytest.raises(UnusableFileError, match="No such file"):
        await read_token(str(tmp_path / "none"))


@on_loop
async def test_datacenters_are_ordered_by_round_trip_time(unreachable_url: str) -> None:
    async with fake_consul() as near, fake_consul() as far:
        urls = {"dc2": (unreachable_url,), "dc3": (far.url,), "dc4": (near.url,)}
        created = Datacenters(DatacentersSettings("dc1", urls, (NEAREST,)), new_supervisor())
        far.delay_s = 0.05
        assert await created.by_distance() == ["dc1", "dc4", "dc3", "dc2"]
        assert [each.name for each in created.failover()] == ["dc4", "dc3", "dc2"]
        registry = CollectorRegistry()
        registry.register(created)
        text = generate_latest(registry).decode()
        assert 'kvstore_datacenter_requests_total{datacenter="dc2",outcome="failed"} 1.0' in text
        assert 'kvstore_datacenter_round_trip_seconds{datacenter="dc4"} 0.0' in text
        await created.close()
    named = Datacenters(DatacentersSettings("dc1", urls, ("dc3", "dc2")), new_supervisor())
    assert [each.name for each in named.failover()] == ["dc3", "dc2"]
