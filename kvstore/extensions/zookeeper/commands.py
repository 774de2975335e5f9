"""ZooKeeper's four-letter commands, in the formats that probes and dashboards parse.

Like /health and /metrics, they require no authentication, so they reveal no paths or sessions.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final

from kvstore import __version__
from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import shielded
from kvstore.extensions.zookeeper.connection import Listener

_VERSION: Final = f"3.9.0-kvstore-{__version__}, built on 01/01/1970 00:00 UTC"
"""Clients choose features by the number, and some parsers require a date."""
_NOT_SERVING: Final = "This ZooKeeper instance is not currently serving requests\n"
_COUNTING_SHARE: Final = 100
"""The node count is reused for this many times as long as the counting took."""


class FourLetterCommands:
    """Runs the commands of one listener."""

    def __init__(self, context: ExtensionContext, listener: Listener) -> None:
        self._member = context.member
        self._store = context.store
        self._listener = listener
        self._started = monotonic()
        self._counting: asyncio.Task[int] | None = None
        self._count_valid_until = 0.0

    async def run(self, name: str) -> str:
        """Returns the output of a command."""
        serving = self._listener.server.serving
        if name == "ruok":
            return "imok"
        if name == "isro":
            return "rw" if serving else "null"
        if name == "envi":
            return f"Environment:\nzookeeper.version={_VERSION}\n"
        if name not in ("conf", "mntr", "srvr", "stat"):
            return f"{name} is not executed because it is not in the whitelist.\n"
        if not serving:
            return _NOT_SERVING
        if name == "conf":
            lines = [f"{key}={value}" for key, value in self._configuration().items()]
        elif name == "mntr":
            values = self._monitoring(await self._count_nodes())
            lines = [f"zk_{key}\t{value}" for key, value in values.items()]
        else:
            lines = self._summary(await self._count_nodes(), with_clients=name == "stat")
        return "\n".join(lines) + "\n"

    @property
    def _mode(self) -> str:
        member = self._member
        if len(member.members) == 1:
            return "standalone"
        return "leader" if member.is_leader else "observer" if member.is_learner else "follower"

    def _summary(self, nodes: int, *, with_clients: bool) -> list[str]:
        listener = self._listener
        metrics = listener.metrics
        clients = []
        if with_clients:
            clients = [
                f" /{each.address}:{each.port}[1](recved={each.received},sent={each.sent})"
                for each in (() if listener.policy.enabled else listener.connections)
            ]
            clients = ["Clients:", *clients, ""]
        return [
            f"Zookeeper version: {_VERSION}",
            *clients,
            f"Latency min/avg/max: {'/'.join(map(str, metrics.latency_ms))}",
            f"Received: {metrics.received}",
            f"Sent: {metrics.sent}",
            f"Connections: {len(listener.connections)}",
            f"Outstanding: {metrics.outstanding}",
            f"Zxid: {self._store.revision:#x}",
            f"Mode: {self._mode}",
            f"Node count: {nodes}",
        ]

    def _monitoring(self, nodes: int) -> dict[str, object]:
        listener = self._listener
        metrics = listener.metrics
        least, average, most = metrics.latency_ms
        values: dict[str, object] = {
            "version": _VERSION,
            "server_state": self._mode,
            "avg_latency": average,
            "max_latency": most,
            "min_latency": least,
            "packets_received": metrics.received,
            "packets_sent": metrics.sent,
            "num_alive_connections": len(listener.connections),
            "outstanding_requests": metrics.outstanding,
            "znode_count": nodes,
            "watch_count": listener.server.watches.count,
            "uptime": int(1000 * (monotonic() - self._started)),
        }
        if self._mode == "leader":
            # Solr compares this number with the followers that it can reach.
            members = self._member.members
            followers = sum(not members[each].is_learner for each in self._member.connected_peers)
            values["followers"] = values["synced_followers"] = followers
        return values

    def _configuration(self) -> dict[str, int]:
        settings, ports = self._listener.server.settings, self._listener.ports
        return {
            "clientPort": ports.get(False, -1),
            "secureClientPort": ports.get(True, -1),
            "minSessionTimeout": settings.min_timeout_ms,
            "maxSessionTimeout": settings.max_timeout_ms,
            "serverId": self._member.id % 2**63,
        }

    async def _count_nodes(self) -> int:
        """Counting scans the tree, so commands share a recent result."""
        if self._counting is None or (
            self._counting.done() and monotonic() >= self._count_valid_until
        ):
            self._counting = asyncio.get_running_loop().create_task(self._scan())
        return await shielded(self._counting)

    async def _scan(self) -> int:
        started = monotonic()
        nodes = 1 + await self._listener.server.tree.scan(lambda tree: tree.count_descendants("/"))
        self._count_valid_until = started + _COUNTING_SHARE * (monotonic() - started)
        return nodes
