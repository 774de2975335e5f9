"""Blocks a transparent application's access to the private ports of other workloads on its host.

The firewall turns the claims of all agents (`kvstore.extensions.mesh.agent.envoy.port_claims`) into
rules in the application's network namespace. A new agent notifies the firewall and waits for its
confirmation before it starts Envoy or an application, so a private port is blocked before it opens.
Polling picks up expired claims, new host addresses, and agents that send no notification.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection

from kvstore.agent.exits import StartError
from kvstore.base.listeners import ConnectionListener
from kvstore.extensions.mesh.agent.envoy.port_claims import (
    CONFIRMED,
    firewall_socket,
    parse_claims,
    socket_names,
)
from kvstore.extensions.mesh.agent.transparent.limits import FIREWALL_POLL_S
from kvstore.extensions.mesh.agent.transparent.local_routes import local_networks
from kvstore.extensions.mesh.agent.transparent.network_commands import failed
from kvstore.extensions.mesh.agent.transparent.rules import host_rules

__all__ = ("PortFirewall",)

_LOG = logging.getLogger(__name__)


class PortFirewall:
    """The port firewall of one application. Must be closed, even if `open` fails."""

    def __init__(
        self, allowed: Collection[int] | None, install: Callable[[str], Awaitable[None]]
    ) -> None:
        """`allowed` restricts the application to these ports of the host; None allows all that are
        not private. `install` loads nftables rules, and raises StartError or OSError."""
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
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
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
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIREWALL_POLL_S):
                    await self._notified.wait()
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
