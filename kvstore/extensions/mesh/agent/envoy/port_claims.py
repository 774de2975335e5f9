"""Publishes which ports of this host belong to mesh workloads.

The sidecar of a transparent application connects from the host's network, so it could reach another
workload's application directly, or send requests with that workload's identity. Each agent
therefore claims those ports as private, and transparent agents block them
(`kvstore.extensions.mesh.agent.transparent.port_firewall`).

A claim is the name of an abstract Unix socket. It needs no directory and no privileges, every user
of the network namespace can see it, and it expires with the last process that holds the socket.

    kvstore-private/PORT/ID      an application's port, or its sidecar's `http_proxy` port
    kvstore-public/IP:PORT/ID    a listener that applies policies to all of its clients
    kvstore-guard/ID             a transparent agent; connecting makes it reread the claims
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
import re
import secrets
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

_LOG = logging.getLogger(__name__)

FIREWALL_TIMEOUT_S: Final = 10.0
"""How long a new sidecar waits for a transparent agent to block its ports before it warns."""
FIREWALL_RETRY_S: Final = 0.2
"""Delay before reconnecting to a transparent agent that closed the connection."""
SIDECAR_ADDRESSES: Final = (
    ipaddress.IPv4Address("127.1.0.0"),
    ipaddress.IPv4Address("127.255.0.0") - 1,
)
"""The first and last address of outbound listeners. All ports of this range are private."""
CONFIRMED: Final = b"+"
"""A firewall's response once it blocks all claimed ports."""
_FIREWALL: Final = "kvstore-guard/"
_NAME: Final = re.compile(rb" @(kvstore-[!-~]+)$", re.MULTILINE)
_CLAIM: Final = re.compile(
    r"kvstore-(private|public)/(?:\[?([0-9a-fA-F.:]+)\]?:)?([0-9]{1,5})(?:/[0-9a-f]+)?"
)
PORT_MAX: Final = 65_535
_PEER: Final = struct.Struct("=iII")  # struct ucred


class HostPorts(NamedTuple):
    """The claims of all agents on a host."""

    private: frozenset[int] = frozenset()
    """Ports that are private on every address of the host."""
    public: frozenset[tuple[str, int]] = frozenset()
    """Addresses and ports that are exempt."""


class Claims:
    """The claims of one sidecar or gateway. Must be closed."""

    def __init__(self) -> None:
        self._private: list[socket.socket] = []
        self._public: list[socket.socket] = []

    def descriptors(self) -> list[int]:
        """Returns the private claims for a child process, which may outlive the agent."""
        return [each.fileno() for each in self._private]

    def add_public(self, ip: str, port: int) -> None:
        """Claims a listener that transparent applications may connect to."""
        self._public.append(_bound(f"kvstore-public/{ip}:{port}/"))

    async def add_private(self, ports: Iterable[int]) -> None:
        """Claims ports, and returns when the transparent agents of this host block them."""
        self._private += (_bound(f"kvstore-private/{port}/") for port in ports)
        names = await asyncio.to_thread(socket_names)
        await asyncio.gather(*(_notify(each) for each in names if each.startswith(_FIREWALL)))

    def close(self) -> None:
        """Withdraws all claims."""
        for held in (self._private, self._public):
            while held:
                held.pop().close()


def firewall_socket() -> socket.socket:
    """Returns a listening socket to which agents connect after they have claimed ports."""
    listener = _bound(_FIREWALL)
    listener.listen()
    return listener


def _bound(prefix: str) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(f"\0{prefix}{secrets.token_hex(8)}")
    return sock


async def _notify(firewall: str) -> None:
    """Returns when a firewall has confirmed the claims or has exited.

    Any local user can bind a firewall's name, so only a firewall of root or of this user may delay
    the start indefinitely.
    """
    while True:
        try:
            reader, writer = await asyncio.open_unix_connection(f"\0{firewall}")
        except OSError as error:
            # Connection refused means that it has exited or has not read the claims yet.
            if not isinstance(error, ConnectionRefusedError):
                _LOG.warning("cannot notify the transparent agent at %s: %s", firewall, error)
            return
        with contextlib.closing(writer):
            is_trusted = _peer_uid(writer) in (0, os.geteuid())
            if await _is_confirmed(reader, firewall, waits=is_trusted) or not is_trusted:
                return
        await asyncio.sleep(FIREWALL_RETRY_S)


async def _is_confirmed(reader: asyncio.StreamReader, firewall: str, *, waits: bool) -> bool:
    while True:
        try:
            async with asyncio.timeout(FIREWALL_TIMEOUT_S):
                return await reader.read(1) == CONFIRMED
        except TimeoutError:
            _LOG.warning(
                "a transparent agent on this host did not confirm within %g s that it blocks this "
                "workload's ports; %s; to find it, run: ss -xlp | grep %s",
                FIREWALL_TIMEOUT_S,
                "waiting until it does or exits"
                if waits
                else "continuing, because it belongs to another user",
                firewall,
            )
            if not waits:
                return False
        except OSError:
            return False


def _peer_uid(writer: asyncio.StreamWriter) -> int:
    connection = writer.get_extra_info("socket")
    _, uid, _ = _PEER.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
    )
    return int(uid)


def socket_names() -> set[str]:
    """Returns the names of kvstore's abstract sockets in this network namespace. Raises OSError."""
    try:
        table = Path("/proc/self/net/unix").read_bytes()
    except FileNotFoundError:
        return set()  # no transparent agent can run without /proc
    return {each.decode() for each in _NAME.findall(table)}


def parse_claims(names: Iterable[str]) -> HostPorts:
    """Interprets socket names, and ignores malformed ones: any local user can bind a name."""
    private: set[int] = set()
    public: set[tuple[str, int]] = set()
    for match in filter(None, map(_CLAIM.fullmatch, names)):
        kind, port = match[1], int(match[3])
        if not 0 < port <= PORT_MAX:
            continue
        if kind == "private":
            private.add(port)
            continue
        try:
            ip = ipaddress.ip_address(match[2] or "")
        except ValueError:
            continue
        if not ip.is_unspecified:
            public.add((str(ip), port))
    return HostPorts(frozenset(private), frozenset(each for each in public if each[1] in private))
