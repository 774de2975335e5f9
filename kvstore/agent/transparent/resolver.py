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
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from kvstore.agent.transparent.hosts import Unknown
from kvstore.agent.transparent.limits import ANSWER_TTL_S, QUESTION_S
from kvstore.base.entrances import Entrance

__all__ = ("Find", "Resolver")

_LOG = logging.getLogger(__name__)
_PORT: Final = 53
_LENGTH_BYTES: Final = 2
_UDP_BYTES_MAX: Final = 65_535


Find = Callable[[str], Awaitable[str]]
"""Returns a mesh host's address, or an empty string for other names. Raises Unknown, or OSError on
a transient failure."""


class Resolver:
    """The DNS server for one application."""

    def __init__(self, find: Find, servers: Sequence[str]) -> None:
        """`servers` are the host's name servers."""
        self._find = find
        self._servers = tuple(servers)
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._datagrams: asyncio.DatagramTransport | None = None
        self._entrance: Entrance | None = None

    async def open(self, datagrams: socket.socket, streams: socket.socket) -> None:
        """Starts serving on these sockets."""
        self._datagrams, _ = await self._loop.create_datagram_endpoint(
            lambda: _Datagrams(self), sock=datagrams
        )
        self._entrance = Entrance("application DNS", lambda: _Stream(self), [streams])

    async def close(self) -> None:
        """Stops serving."""
        if self._datagrams is not None:
            self._datagrams.close()
        if self._entrance is not None:
            self._entrance.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def take(self, question: bytes, reply: Callable[[bytes], None], *, by_tcp: bool) -> None:
        """Handles a query in the background and passes the response to `reply`."""
        task = self._loop.create_task(self._answer(question, reply, by_tcp=by_tcp))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(
        self, question: bytes, reply: Callable[[bytes], None], *, by_tcp: bool
    ) -> None:
        try:
            asked = dns.message.from_wire(question)
        except (dns.exception.DNSException, ValueError, IndexError):
            return
        try:
            answer = await self._ours(asked) or await self._ask(question, by_tcp=by_tcp)
        except Unknown:
            answer = _answer_to(asked, dns.rcode.NXDOMAIN)
        except OSError as error:
            _LOG.debug("cannot resolve %s: %s", _name_of(asked), error)
            answer = _answer_to(asked, dns.rcode.SERVFAIL)
        with contextlib.suppress(OSError):  # the client may have disconnected
            reply(answer)

    async def _ours(self, asked: dns.message.Message) -> bytes:
        """Returns the response for a mesh host, or empty bytes for other names."""
        name = _name_of(asked)
        address = await self._find(name) if name else ""
        if not address:
            return b""
        made = dns.message.make_response(asked, recursion_available=True)
        question = asked.question[0]
        if question.rdtype == dns.rdatatype.A:
            found = dns.rrset.from_text(question.name, ANSWER_TTL_S, "IN", "A", address)
            made.answer.append(found)
        return made.to_wire()

    # ---- forwarding ----------------------------------------------------------------------------

    async def _ask(self, question: bytes, *, by_tcp: bool) -> bytes:
        """Forwards a query to the host's name servers, trying each in order. Raises OSError."""
        ask = _ask_by_tcp if by_tcp else self._ask_by_udp
        problem: OSError = ConnectionError("the host has no name servers")
        for server in self._servers:
            try:
                async with asyncio.timeout(QUESTION_S / len(self._servers)):
                    return await ask(server, question)
            except OSError as error:  # this includes TimeoutError
                problem = error
        raise problem

    async def _ask_by_udp(self, server: str, question: bytes) -> bytes:
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as made:
            made.setblocking(False)
            made.connect((server, _PORT))
            await self._loop.sock_sendall(made, question)
            while True:
                answer = await self._loop.sock_recv(made, _UDP_BYTES_MAX)
                if answer[:_LENGTH_BYTES] == question[:_LENGTH_BYTES]:  # matching query ID
                    return answer


async def _ask_by_tcp(server: str, question: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(server, _PORT)
    try:
        writer.write(len(question).to_bytes(_LENGTH_BYTES, "big") + question)
        length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES), "big")
        return await reader.readexactly(length)
    except EOFError:
        raise ConnectionError(f"{server} closed the connection") from None
    finally:
        writer.close()


def _name_of(asked: dns.message.Message) -> str:
    """Returns the queried name, or an empty string if the query cannot be for a mesh host."""
    if len(asked.question) != 1 or asked.question[0].rdclass != dns.rdataclass.IN:
        return ""
    return str(asked.question[0].name.to_text(omit_final_dot=True)).lower()


def _answer_to(asked: dns.message.Message, rcode: dns.rcode.Rcode) -> bytes:
    made = dns.message.make_response(asked, recursion_available=True)
    made.set_rcode(rcode)
    return made.to_wire()


class _Datagrams(asyncio.DatagramProtocol):
    """DNS over UDP."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        self._resolver.take(data, lambda it: self._transport.sendto(it, addr), by_tcp=False)


class _Stream(asyncio.Protocol):
    """DNS over TCP, with length-prefixed messages."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._transport: Any = None
        self._left = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._left += data
        while len(self._left) >= _LENGTH_BYTES:
            end = _LENGTH_BYTES + int.from_bytes(self._left[:_LENGTH_BYTES], "big")
            if len(self._left) < end:
                return
            question, self._left = self._left[_LENGTH_BYTES:end], self._left[end:]
            self._resolver.take(question, self._reply, by_tcp=True)

    def _reply(self, answer: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(len(answer).to_bytes(_LENGTH_BYTES, "big") + answer)
