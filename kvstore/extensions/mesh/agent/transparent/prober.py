"""Runs the health checks of an application that has its own network namespace.

Commands run inside the namespace, as do checks with no host or with a loopback port that is
listening there. All others, such as a check of an external database, run in the host's network.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final

from kvstore.base.listeners import ConnectionListener
from kvstore.extensions.mesh.agent.envoy.port_claims import SIDECAR_ADDRESSES
from kvstore.extensions.mesh.agent.sidecar.check import listening_at
from kvstore.extensions.mesh.agent.transparent.network import NetworkNamespace
from kvstore.model.checks.probes import Prober, Target, address_of
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe
from kvstore.model.checks.target_policy import is_loopback
from kvstore.model.checks.thresholds import ProbeResult

__all__ = ("NamespaceProber",)

_LOOPBACK: Final = "127.0.0.1"
_RELAY_IP: Final = str(SIDECAR_ADDRESSES[-1])
"""The relay bypasses the sidecar, so it listens on an address that transparent workloads cannot
reach."""
_CHUNK_BYTES: Final = 65_536


class NamespaceProber:
    """The prober for one application. Must be closed."""

    def __init__(self, network: NetworkNamespace, command_prefix: Sequence[str]) -> None:
        """`command_prefix` is the command prefix that enters the namespace."""
        self._network = network
        self._command_prefix = tuple(command_prefix)
        self._inside, self._outside = Prober(), Prober()

    async def close(self) -> None:
        """Closes both probers."""
        await self._network.run(self._inside.close())
        await self._outside.close()

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a check within its timeout. Never raises."""
        probe = check.probe
        if isinstance(probe, CommandProbe):
            inside = replace(check, probe=CommandProbe((*self._command_prefix, *probe.argv)))
            return await self._outside.probe(inside, target)
        host, port = address_of(probe, target)
        if not (is_loopback(host) and await self._network.run(_is_application_port(port, target))):
            return await self._outside.probe(check, target)
        if not isinstance(probe, GrpcProbe):
            return await self._network.run(self._inside.probe(check, target))
        # gRPC connects from its own threads, which are outside the namespace.
        async with self._relay(port) as relay:
            relayed = replace(probe, target=f"{_RELAY_IP}:{relay}")
            return await self._outside.probe(replace(check, probe=relayed), target)

    @contextlib.asynccontextmanager
    async def _relay(self, port: int) -> AsyncIterator[int]:
        """Forwards a host port to a port in the namespace for the duration of a check."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(writer):
                sock = await self._network.run(_connected(port))
                upstream_reader, upstream_writer = await asyncio.open_connection(sock=sock)
                with contextlib.closing(upstream_writer):
                    await asyncio.gather(
                        _copy(reader, upstream_writer), _copy(upstream_reader, writer)
                    )

        def make() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve)

        listener = socket.socket()
        listener.bind((_RELAY_IP, 0))
        with contextlib.closing(ConnectionListener("health check relay", make, [listener])):
            yield listener.getsockname()[1]


async def _is_application_port(port: int, target: Target) -> bool:
    """Returns whether a port belongs to the application. Must run inside the namespace."""
    return port == target.port or bool(listening_at(port, "thread-self"))


async def _connected(port: int) -> socket.socket:
    """Connects to the application. Must run inside the namespace."""
    sock = socket.socket()
    sock.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (_LOOPBACK, port))
    except BaseException:
        sock.close()
        raise
    return sock


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.close()
