"""Tests the DNS server on real sockets, with fake and real catalogs."""

from __future__ import annotations

import asyncio
import math
import socket
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest

from kvstore.frontends.dns.limits import UNPARSED_MAX
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import make_settings
from kvstore.frontends.dns.tcp import TcpEndpoint
from kvstore.frontends.dns.time_budget import Scheduler
from kvstore.server.binding import bind_dns
from kvstore.server.exits import ServerStopError
from kvstore.server.urls import ListenUrl
from tests.support.event_loops import in_real_time, on_loop
from tests.support.time_limits import until_async, within_s
from tests.unit.frontends.dns.fakes import FakeCatalog, instance
from tests.unit.frontends.dns.test_wire import NAME, many, query
from tests.unit.registry.cluster import register, registry_cluster

SETTINGS = make_settings("kv.local", ttl_s=5, consul_domain="consul")


class DnsClient:
    """A running DNS server and its address."""

    def __init__(self, server: DnsServer, port: int, host: str = "127.0.0.1") -> None:
        self.server = server
        self.port = port
        self.host = host

    async def udp(self, name: str = NAME, kind: str = "A", **how: Any) -> dns.message.Message:
        request = dns.message.make_query(name, kind, **how)
        return await dns.asyncquery.udp(request, self.host, timeout=5, port=self.port)

    async def tcp(self, name: str = NAME, kind: str = "A", **how: Any) -> dns.message.Message:
        request = dns.message.make_query(name, kind, **how)
        return await dns.asyncquery.tcp(request, self.host, timeout=5, port=self.port)

    async def addresses(self, name: str = NAME) -> set[str]:
        return {each.address for found in (await self.udp(name)).answer for each in found}


@asynccontextmanager
async def serve_dns(catalog: Any, host: str = "127.0.0.1") -> AsyncIterator[DnsClient]:
    bound = bind_dns([ListenUrl(f"{host}:0", host, 0)])
    server = DnsServer(SETTINGS, catalog)
    await server.start(bound.udp, bound.tcp)
    try:
        yield DnsClient(server, bound.udp[0].getsockname()[1], host)
    finally:
        await server.stop()
        assert all(each.fileno() < 0 for each in (*bound.udp, *bound.tcp))


@on_loop
async def test_wildcard_socket_responds_from_queried_address() -> None:
    async with serve_dns(many(1), "0.0.0.0") as client:
        for host in ("127.0.0.1", "127.0.0.77"):
            client.host = host
            # The client accepts responses only from that address.
            assert len(await client.addresses()) == 1


@on_loop
async def test_ipv6() -> None:
    try:
        async with serve_dns(many(1), "::1") as client:
            assert len(await client.addresses()) == 1
        async with serve_dns(many(1), "::") as client:
            for host in ("::1", "127.0.0.1"):
                client.host = host
                assert len(await client.addresses()) == 1
    except ServerStopError as error:
        pytest.skip(f"no IPv6 here: {error}")


@on_loop
async def test_pipelined_and_fragmented_tcp_queries() -> None:
    async with serve_dns(many(3)) as client:
        reader, writer = await asyncio.open_connection(client.host, client.port)
        framed = [struct.pack(">HH", len(query()), number) + query()[2:] for number in range(200)]
        writer.write(b"".join(framed))
        ids = [await read_id(reader) for _ in framed]
        assert ids == list(range(200))
        for byte in framed[7]:
            writer.write(bytes((byte,)))
            await writer.drain()
        assert await read_id(reader) == 7
        writer.write(framed[8])
        writer.write_eof()
        assert await read_id(reader) == 8, "a half-closed client must get its response"
        assert await reader.read() == b""
        writer.close()


async def read_id(reader: asyncio.StreamReader) -> int:
    (length,) = struct.unpack(">H", await reader.readexactly(2))
    response = await reader.readexactly(length)
    return response[0] << 8 | response[1]


async def ended(reader: asyncio.StreamReader) -> bool:
    """Returns whether the connection is closed or reset without further data."""
    try:
        return await reader.read(1) == b""
    except ConnectionResetError:
        return True


@on_loop
async def test_backpressure_for_client_that_does_not_read() -> None:
    async with serve_dns(many(900)) as client:
        reader, writer = await asyncio.open_connection(client.host, client.port, limit=2**16)
        one = struct.pack(">H", len(query())) + query()
        writer.write(one * 1000)  # each response is 15 KB
        (connection,) = await until_connected(client, 1)
        transport = connection._transport
        before = None
        # Poll until the buffer stops changing; there is no event for that.
        while before != (before := len(connection._buffer)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        assert transport.get_write_buffer_size() < 2**20
        assert len(connection._buffer) > len(one) * 50
        for _ in range(1000):
            await read_id(reader)
        writer.close()


async def until_connected(client: DnsClient, count: int) -> list[Any]:
    async def there() -> list[Any] | None:
        found = list(client.server._tcp.connections)
        return found if len(found) == count else None

    return await until_async(there)


@on_loop
async def test_connections_are_bounded_and_idle_ones_are_closed() -> None:
    fake = many(1)
    counts = DnsCounters()
    responder = Responder(SETTINGS, fake, lambda _work: None, counts)  # type: ignore[arg-type]
    endpoint = TcpEndpoint(responder, Scheduler(), counts, idle_s=1.0, connections_max=2)
    bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
    await endpoint.start(bound.tcp)
    where = bound.tcp[0].getsockname()
    one = struct.pack(">H", len(query())) + query()
    first, second = [await asyncio.open_connection(*where) for _ in range(2)]
    for reader, writer in (first, second):
        writer.write(one)
        await read_id(reader)
    third = await asyncio.open_connection(*where)
    assert await ended(third[0])
    assert counts.drops["connections"] == 1
    started = asyncio.get_running_loop().time()
    second[1].write(one[:5])  # a partial query does not count as activity
    assert await ended(second[0])
    assert 0.5 < asyncio.get_running_loop().time() - started < 2
    assert await ended(first[0])
    assert not endpoint.connections
    for _, writer in (first, second, third):
        writer.close()
    await endpoint.stop()
    bound.udp[0].close()


@pytest.mark.patches
@on_loop
async def test_tcp_flood_lets_other_threads_run_after_each_full_slice() -> None:
    """Without a sleep, the storage threads rarely get the GIL, which delays every write."""
    counts = DnsCounters()
    responder = Responder(SETTINGS, many(1), lambda _work: None, counts)  # type: ignore[arg-type]
    scheduler, transport = Mock(Scheduler), Mock(asyncio.Transport)
    transport.get_extra_info.return_value = None
    transport.is_closing.return_value = False
    connection = TcpEndpoint(responder, scheduler, counts).connect()
    connection.connection_made(transport)
    connection.data_received(10 * (struct.pack(">H", len(query())) + query()))
    (work,) = scheduler.submit.call_args.args

    with patch("kvstore.frontends.dns.tcp.sleep", create=True) as sleep:
        for slices in (1, 2, 3):
            assert work(-math.inf), "queries remain after the deadline"
            assert (transport.write.call_count, sleep.call_count) == (slices, slices)
        assert not work(math.inf)
        assert (transport.write.call_count, sleep.call_count) == (10, 3)
    connection.connection_lost(None)


@on_loop
async def test_invalid_length_closes_connection() -> None:
    async with serve_dns(many(1)) as client:
        reader, writer = await asyncio.open_connection(client.host, client.port)
        writer.write(b"\0\x03abc")
        assert await ended(reader)
        writer.close()


@on_loop
async def test_large_unparsed_service_is_served() -> None:
    async with serve_dns(many(UNPARSED_MAX * 3)) as client:
        by_udp, by_tcp = await asyncio.gather(client.udp(), client.tcp())
        assert by_udp.flags & dns.flags.TC
        assert len(by_tcp.answer[0]) == UNPARSED_MAX * 3


@in_real_time("the DNS budget is measured with the real clock")
async def test_queries_wait_while_budget_is_exhausted() -> None:
    async with serve_dns(many(1)) as client:
        started = time.perf_counter()
        client.server.scheduler.spend(0.06)
        await client.udp()
        assert time.perf_counter() - started > 0.2
        started = time.perf_counter()
        client.server.scheduler.spend(0.06)
        await client.tcp()
        assert time.perf_counter() - started > 0.2


@in_real_time("the DNS budget is measured with the real clock")
async def test_flood_cannot_exceed_its_share_of_a_busy_event_loop() -> None:
    async with serve_dns(many(5)) as client:
        message, scheduler = query(), client.server.scheduler
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.connect((client.host, client.port))
            sender.setblocking(False)
            started, before = time.perf_counter(), scheduler.spent_s

            def leaves_most() -> bool:
                took_s = time.perf_counter() - started
                return took_s > 0.5 and scheduler.spent_s - before < 0.2 * took_s + 0.05

            # A process stall during a query is charged too, so allow time to make up for it.
            while not leaves_most():
                assert time.perf_counter() - started < within_s(1.5)
                for _ in range(200):
                    try:
                        sender.send(message)
                    except OSError:
                        break
                await asyncio.sleep(0)
        drops = [
            sample.value
            for family in client.server.collect()
            for sample in family.samples
            if sample.labels == {"reason": "kernel"}
        ]
        assert drops
        assert drops[0] > 0


@on_loop
async def test_internal_error_drops_only_one_query() -> None:
    async with serve_dns(many(1)) as client:
        with patch.object(
            client.server.responder._answers, "answer", side_effect=ZeroDivisionError
        ):
            request = dns.message.make_query(NAME, "A")
            with pytest.raises(dns.exception.Timeout):
                await dns.asyncquery.udp(request, client.host, timeout=0.2, port=client.port)
            with pytest.raises((EOFError, ConnectionResetError)):
                await client.tcp()
        assert client.server.counts.drops["error"] == 2
        assert len(await client.addresses()) == 1


def test_port_in_use_gives_clear_error() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        with pytest.raises(ServerStopError, match=f"{port}.*in use.*--listen-dns"):
            bind_dns([ListenUrl(f"127.0.0.1:{port}", "127.0.0.1", port)])


# ---- with a real registry ---------------------------------------------------------------------


@on_loop
async def test_fake_catalog_matches_real_catalog(tmp_path: Path) -> None:
    """The other tests rely on both giving the same answers for the same values."""
    async with registry_cluster(tmp_path, "a") as created:
        leader = await created.leader()
        requested = [instance(f"p-{each}", f"10.0.0.{each}", ttl_s=9) for each in range(1, 4)]
        await register(leader.member, *requested)
        async with serve_dns(leader.catalog) as real, serve_dns(FakeCatalog(*requested)) as fake:
            for kind in ("A", "SRV", "TXT", "ANY"):
                assert (await real.tcp(NAME, kind)).answer == (await fake.tcp(NAME, kind)).answer
