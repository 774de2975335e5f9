"""The DNS resolver inside an application's network namespace.

Mesh hosts resolve to virtual addresses. All other queries are forwarded to the host's name servers,
and their responses are returned unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.tasks import TaskSet, cancel_and_wait
from kvstore.extensions.mesh.agent.transparent.hosts import UnknownServiceError

_LOG = logging.getLogger(__name__)

DNS_TIMEOUT_S: Final = 4.0
"""Total timeout for the host's name servers. Resolvers retry after 5 s."""
ANSWER_TTL_S: Final = 30
"""TTL of the DNS records for virtual addresses, which never change while the application runs."""
_PORT: Final = 53
_LENGTH_BYTES: Final = 2
_UDP_BYTES_MAX: Final = 65_535


Find = Callable[[str], Awaitable[str]]
"""Returns a mesh host's address, or an empty string for other names. Raises UnknownServiceError, or
OSError on a transient failure."""


class Resolver:
    """The DNS server for one application."""

    def __init__(self, find: Find, servers: Sequence[str]) -> None:
        """`servers` are the host's name servers."""
        self._find = find
        self._servers = tuple(servers)
        self._loop = asyncio.get_running_loop()
        self._tasks = TaskSet()
        self._datagrams: asyncio.DatagramTransport | None = None
        self._listener: ConnectionListener | None = None

    async def open(self, datagrams: socket.socket, streams: socket.socket) -> None:
        """Starts serving on these sockets."""
        self._datagrams, _ = await self._loop.create_datagram_endpoint(
            lambda: _Datagrams(self), sock=datagrams
        )
        self._listener = ConnectionListener(
            "application DNS",
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._accept),
            [streams],
        )

    async def close(self) -> None:
        """Stops serving."""
        if self._datagrams is not None:
            self._datagrams.close()
        if self._listener is not None:
            self._listener.close()
        await cancel_and_wait(*self._tasks)

    def handle(self, wire: bytes, reply: Callable[[bytes], None], *, by_tcp: bool) -> None:
        """Handles a query in the background and passes the response to `reply`."""
        self._tasks.spawn(self._respond(wire, reply, by_tcp=by_tcp))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.spawn(self._serve_tcp(reader, writer))

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            while True:
                wire = await _read_message(reader)
                self.handle(wire, partial(_write_message, writer), by_tcp=True)

    async def _respond(self, wire: bytes, reply: Callable[[bytes], None], *, by_tcp: bool) -> None:
        try:
            query = dns.message.from_wire(wire)
        except dns.exception.DNSException, ValueError, IndexError:
            return
        try:
            response = await self._resolve_mesh(query) or await self._forward(wire, by_tcp=by_tcp)
        except UnknownServiceError:
            response = _error_response(query, dns.rcode.NXDOMAIN)
        except OSError as error:
            _LOG.debug("cannot resolve %s: %s", _name_of(query), error)
            response = _error_response(query, dns.rcode.SERVFAIL)
        with contextlib.suppress(OSError):  # the client may have disconnected
            reply(response)

    async def _resolve_mesh(self, query: dns.message.Message) -> bytes:
        """Returns the response for a mesh host, or empty bytes for other names."""
        name = _name_of(query)
        address = await self._find(name) if name else ""
        if not address:
            return b""
        response = dns.message.make_response(query, recursion_available=True)
        entry = query.question[0]
        if entry.rdtype == dns.rdatatype.A:
            record = dns.rrset.from_text(entry.name, ANSWER_TTL_S, "IN", "A", address)
            response.answer.append(record)
        return response.to_wire()

    # ---- forwarding ----------------------------------------------------------------------------

    async def _forward(self, wire: bytes, *, by_tcp: bool) -> bytes:
        """Forwards a query to the host's name servers, trying each in order. Raises OSError."""
        send = _forward_tcp if by_tcp else self._forward_udp
        problem: OSError = ConnectionError("the host has no name servers")
        for server in self._servers:
            try:
                async with asyncio.timeout(DNS_TIMEOUT_S / len(self._servers)):
                    return await send(server, wire)
            except OSError as error:  # this includes TimeoutError
                problem = error
        raise problem

    async def _forward_udp(self, server: str, wire: bytes) -> bytes:
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.connect((server, _PORT))
            await self._loop.sock_sendall(sock, wire)
            while True:
                response = await self._loop.sock_recv(sock, _UDP_BYTES_MAX)
                if response[:_LENGTH_BYTES] == wire[:_LENGTH_BYTES]:  # matching query ID
                    return response


async def _forward_tcp(server: str, wire: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(server, _PORT)
    try:
        _write_message(writer, wire)
        return await _read_message(reader)
    except EOFError:
        raise ConnectionError(f"{server} closed the connection") from None
    finally:
        writer.close()


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    """Reads a DNS message from a TCP connection. Raises EOFError or OSError."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(_LENGTH_BYTES), "big"))


def _write_message(writer: asyncio.StreamWriter, wire: bytes) -> None:
    if not writer.is_closing():
        writer.write(len(wire).to_bytes(_LENGTH_BYTES, "big") + wire)


def _name_of(query: dns.message.Message) -> str:
    """Returns the queried name, or an empty string if the query cannot be for a mesh host."""
    if len(query.question) != 1 or query.question[0].rdclass != dns.rdataclass.IN:
        return ""
    return str(query.question[0].name.to_text(omit_final_dot=True)).lower()


def _error_response(query: dns.message.Message, rcode: dns.rcode.Rcode) -> bytes:
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(rcode)
    return response.to_wire()


class _Datagrams(asyncio.DatagramProtocol):
    """DNS over UDP."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        self._resolver.handle(data, lambda it: self._transport.sendto(it, addr), by_tcp=False)
