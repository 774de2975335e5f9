"""Runs the health checks of an application that has its own network namespace.

Commands run inside the namespace, as do checks with no host or with a loopback port that is
listening there. All others, such as a check of an external database, run in the host's network.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final

from kvstore.agent.envoy.claims import SIDECAR_ADDRESSES
from kvstore.agent.sidecar.check import listening_at
from kvstore.agent.transparent.network import Network
from kvstore.base.entrances import Entrance
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.spec import (
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    TcpProbe,
    host_and_port,
    split_url,
)
from kvstore.model.checks.tally import Finding

__all__ = ("InsideProber",)

_LOOPBACK: Final = "127.0.0.1"
_RELAY_IP: Final = str(SIDECAR_ADDRESSES[-1])
"""The relay bypasses the sidecar, so it listens on an address that transparent workloads cannot
reach."""
_CHUNK_BYTES: Final = 65_536


class InsideProber:
    """The prober for one application. Must be closed."""

    def __init__(self, network: Network, entrance: Sequence[str]) -> None:
        """`entrance` is the command prefix that enters the namespace."""
        self._network = network
        self._entrance = tuple(entrance)
        self._inside, self._outside = Prober(), Prober()

    async def close(self) -> None:
        """Closes both probers."""
        await self._network.run(self._inside.close())
        await self._outside.close()

    async def probe(self, check: Check, target: Target) -> Finding:
        """Runs a check within its timeout. Never raises."""
        probe = check.probe
        if isinstance(probe, CommandProbe):
            inside = replace(check, probe=CommandProbe((*self._entrance, *probe.argv)))
            return await self._outside.probe(inside, target)
        host, port = _place(probe) or target
        if not (_is_here(host) and await self._network.run(_is_ours(port, target))):
            return await self._outside.probe(check, target)
        if not isinstance(probe, GrpcProbe):
            return await self._network.run(self._inside.probe(check, target))
        # gRPC connects from its own threads, which are outside the namespace.
        async with self._relay(port) as relay:
            named = replace(probe, target=f"{_RELAY_IP}:{relay}")
            return await self._outside.probe(replace(check, probe=named), target)

    @contextlib.asynccontextmanager
    async def _relay(self, port: int) -> AsyncIterator[int]:
        """Forwards a host port to a port in the namespace for the duration of a check."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(writer):
                found = await self._network.run(_connected(port))
                there, answering = await asyncio.open_connection(sock=found)
                with contextlib.closing(answering):
                    await asyncio.gather(_pass_on(reader, answering), _pass_on(there, writer))

        def make() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve)

        listener = socket.socket()
        listener.bind((_RELAY_IP, 0))
        with contextlib.closing(Entrance("health check relay", make, [listener])):
            yield listener.getsockname()[1]


def _place(probe: object) -> tuple[str, int] | None:
    """Returns a probe's explicit host and port, if any."""
    if isinstance(probe, HttpProbe) and (parts := split_url(probe.url)).scheme:
        return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    text = getattr(probe, "target", "") if isinstance(probe, TcpProbe | GrpcProbe) else ""
    return host_and_port(text) if text else None


def _is_here(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


async def _is_ours(port: int, target: Target) -> bool:
    """Returns whether a port belongs to the application. Must run inside the namespace."""
    return port == target.port or bool(listening_at(port, "thread-self"))


async def _connected(port: int) -> socket.socket:
    """Connects to the application. Must run inside the namespace."""
    found = socket.socket()
    found.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(found, (_LOOPBACK, port))
    except BaseException:
        found.close()
        raise
    return found


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.close()
