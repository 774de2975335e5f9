"""Blocks a transparent application's access to its host, except for the ports that it may use.

The private ports of other workloads are blocked even if `--host-ports` lists them. The firewall
turns the claims of all agents (`kvstore.extensions.mesh.agent.envoy.port_claims`) into rules in the
application's network namespace. A new agent notifies the firewall and waits for its confirmation
before it starts Envoy or an application, so a private port is blocked before it opens. Polling
picks up expired claims, new host addresses, and agents that send no notification.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import Final

from kvstore.agent.exits import StartError
from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.tasks import cancel_and_wait, wait_event
from kvstore.extensions.mesh.agent.envoy.port_claims import (
    CONFIRMED,
    firewall_socket,
    parse_claims,
    socket_names,
)
from kvstore.extensions.mesh.agent.transparent.network_commands import failed
from kvstore.extensions.mesh.agent.transparent.rules import host_rules

_LOG = logging.getLogger(__name__)

FIREWALL_POLL_S: Final = 1.0
"""Polling interval for the host's addresses and claimed ports."""


class PortFirewall:
    """The port firewall of one application. Must be closed, even if `open` fails."""

    def __init__(self, allowed: Collection[int], install: Callable[[str], Awaitable[None]]) -> None:
        """`allowed` are the ports of the host that the application may use, unless they are
        private. `install` loads nftables rules, and raises StartError or OSError."""
        self._allowed = allowed
        self._install = install
        self._names: set[str] = set()
        self._installed = ""
        self._waiting: list[asyncio.WriteTransport] = []
        """Connections of agents that wait for the next update."""
        self._notified = asyncio.Event()
        self._listener: ConnectionListener | None = None
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Installs the rules and keeps them up to date. Raises StartError."""
        # Listen first: an agent either finds this socket, or has published its claims already.
        self._listener = ConnectionListener(
            "agent notifications", lambda: _Notification(self._enqueue), [firewall_socket()]
        )
        try:
            await self._update()
        except OSError as error:
            raise failed(f"cannot block the ports of other workloads: {error}") from None
        self._task = asyncio.create_task(self._run(), name="port firewall")

    async def close(self) -> None:
        """Stops updating the rules."""
        if self._listener is not None:
            self._listener.close()
        await cancel_and_wait(self._task)
        self._confirm(len(self._waiting))  # the application has exited

    def _enqueue(self, connection: asyncio.WriteTransport) -> None:
        self._waiting.append(connection)
        self._notified.set()

    def _confirm(self, count: int) -> None:
        for connection in self._waiting[:count]:
            if not connection.is_closing():
                connection.write(CONFIRMED)
                connection.close()
        del self._waiting[:count]

    async def _run(self) -> None:
        while True:
            await wait_event(self._notified, FIREWALL_POLL_S)
            self._notified.clear()
            self._waiting = [each for each in self._waiting if not each.is_closing()]
            count = len(self._waiting)  # later arrivals may have claims that this update misses
            try:
                await self._update()
            except (StartError, OSError) as error:
                _LOG.error("cannot block the ports of other workloads: %s; retrying", error)
            else:
                self._confirm(count)

    async def _update(self) -> None:
        rules = await asyncio.to_thread(self._current_rules)
        if rules != self._installed:
            await self._install(rules)
            self._installed = rules

    def _current_rules(self) -> str:
        names = socket_names()
        if names != self._names:
            names |= socket_names()  # the kernel can skip a line while other sockets close
        self._names = names
        return host_rules(local_networks(), parse_claims(names), self._allowed)


class _Notification(asyncio.Protocol):
    """The connection of an agent that has claimed ports."""

    def __init__(self, enqueue: Callable[[asyncio.WriteTransport], None]) -> None:
        self._enqueue = enqueue

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._enqueue(transport)


# ---- local routes -------------------------------------------------------------------------------
# Reads this host's addresses from the kernel's local routing table (rtnetlink).


_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ROUTE: Final = struct.Struct("=8BI")  # struct rtmsg
_ATTRIBUTE: Final = struct.Struct("=HH")  # struct rtattr
_NLMSG_ERROR, _NLMSG_DONE, _RTM_GETROUTE = 2, 3, 26
_NLM_F_REQUEST_DUMP: Final = 0x301
_SOL_NETLINK, _NETLINK_GET_STRICT_CHK = 270, 12
_RT_TABLE_LOCAL, _RTN_LOCAL, _RTA_DST = 255, 2, 1
_READ_BYTES: Final = 65_536


def local_networks() -> frozenset[str]:
    """Returns networks such as `127.0.0.0/8` and `10.0.0.5/32`. Raises OSError."""
    networks = set()
    for route in _dump():
        family, length, _, _, table, _, _, kind, _ = _ROUTE.unpack_from(route)
        is_ip = family in (socket.AF_INET, socket.AF_INET6)
        if is_ip and (table, kind) == (_RT_TABLE_LOCAL, _RTN_LOCAL):
            default = bytes(4 if family == socket.AF_INET else 16)
            address = dict(_records(route[_ROUTE.size :], _ATTRIBUTE)).get(_RTA_DST, default)
            networks.add(f"{ipaddress.ip_address(address)}/{length}")
    return frozenset(networks)


def _dump() -> Iterator[bytes]:
    body = _ROUTE.pack(socket.AF_UNSPEC, 0, 0, 0, _RT_TABLE_LOCAL, 0, 0, _RTN_LOCAL, 0)
    header = _HEADER.pack(_HEADER.size + len(body), _RTM_GETROUTE, _NLM_F_REQUEST_DUMP, 1, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        with contextlib.suppress(OSError):  # before Linux 4.20, the kernel sends all tables
            kernel.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
        kernel.send(header + body)
        while True:
            for kind, payload in _records(kernel.recv(_READ_BYTES), _HEADER):
                if kind not in (_NLMSG_ERROR, _NLMSG_DONE):
                    yield payload
                elif number := -struct.unpack_from("=i", payload)[0]:
                    raise OSError(number, os.strerror(number))
                else:
                    return


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Splits messages or attributes, whose headers both begin with a length and a type."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (max(length, header.size) + 3) & ~3
