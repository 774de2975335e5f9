"""Forwards DNS messages to the members unchanged, over the transport on which they arrived."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Coroutine, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, Final

from dns.rcode import Rcode

from kvstore.base.network.datagrams import Ancillary, DatagramSocket
from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.network.name_lookups import resolve_async, try_addresses
from kvstore.base.tasks import TaskSet
from kvstore.extensions.consul import limits
from kvstore.frontends.dns.wire import error_response, read_outline
from kvstore.server.binding import DnsSockets

Address = tuple[str, int]
_HEADER_BYTES: Final = 12
_MESSAGE_BYTES_MAX: Final = 65_535
_IS_RESPONSE: Final = 0x80


class DnsForwarder:
    """The agent's DNS listener."""

    def __init__(self, members: Sequence[Address]) -> None:
        self._members = random.sample(members, len(members))
        """The member that responded last is first."""
        self._queries = TaskSet()
        self._connections = TaskSet()

    def prefer(self, member: Address) -> None:
        """Sends later queries to this member first."""
        self._members.sort(key=member.__ne__)

    async def serve(self, sockets: DnsSockets) -> None:
        """Runs until canceled, and then closes the sockets."""
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            stack.callback(ConnectionListener("dns", self._new_connection, sockets.tcp).close)
            for bound in map(stack.enter_context, sockets.udp):
                loop.add_reader(bound, self._receive, DatagramSocket(bound))
                stack.callback(loop.remove_reader, bound)
            try:
                await loop.create_future()
            finally:
                for task in (*self._queries, *self._connections):
                    task.cancel()

    def _receive(self, listener: DatagramSocket) -> None:
        async def respond(query: bytes, ancillary: Ancillary, client: Any) -> None:
            with suppress(OSError):
                listener.send(await self._resolve(query, over_tcp=False), ancillary, client)

        with suppress(OSError):
            _start(respond(*listener.receive(_MESSAGE_BYTES_MAX)), self._queries)

    def _new_connection(self) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._accept)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not _start(self._serve_tcp(reader, writer), self._connections):
            writer.close()

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            while True:
                async with asyncio.timeout(limits.DNS_IDLE_S):
                    await writer.drain()
                    query = await _read_message(reader)
                writer.write(_framed(await self._resolve(query, over_tcp=True)))

    async def _resolve(self, query: bytes, *, over_tcp: bool) -> bytes:
        """Returns the first response that is not SERVFAIL, if any. Raises OSError."""
        if len(query) < _HEADER_BYTES or query[2] & _IS_RESPONSE:
            raise ConnectionError("not a DNS query")
        untried = self._members[::-1]
        pending: dict[asyncio.Task[bytes], Address] = {}
        try:
            while untried or pending:
                if untried:
                    member = untried.pop()
                    pending[asyncio.create_task(_exchange(member, query, over_tcp))] = member
                done, _ = await asyncio.wait(
                    pending, timeout=limits.DNS_NEXT_MEMBER_S, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    member, response = pending.pop(task), task.result()
                    if len(response) >= _HEADER_BYTES and response[3] & 0xF != Rcode.SERVFAIL:
                        self.prefer(member)
                        return response
        finally:
            for task in pending:
                task.cancel()
        return error_response(read_outline(query)[0], Rcode.SERVFAIL)


def _start(work: Coroutine[Any, Any, None], tasks: TaskSet) -> bool:
    """Starts a task, unless there are too many."""
    if len(tasks) >= limits.DNS_CLIENTS_MAX:
        work.close()
        return False
    tasks.spawn(work)
    return True


async def _exchange(member: Address, query: bytes, over_tcp: bool) -> bytes:
    """Returns one member's response, or b"". Each query has its own random port."""
    host, port = member
    loop = asyncio.get_running_loop()

    async def attempt(address: str) -> bytes:
        if over_tcp:
            reader, writer = await asyncio.open_connection(address, port)
            with closing(writer):
                writer.write(_framed(query))
                return await _read_message(reader)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as upstream:
            upstream.setblocking(False)
            upstream.connect((address, port))
            upstream.send(query)
            return await loop.sock_recv(upstream, _MESSAGE_BYTES_MAX)

    with suppress(OSError, EOFError):
        async with asyncio.timeout(limits.DNS_TIMEOUT_S):
            # IPv4 is first, because a datagram to an address without a listener may just be lost.
            addresses = sorted(await resolve_async(host), key=lambda each: ":" in each)
            return await try_addresses(addresses, attempt)
    return b""


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(2) + message


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
