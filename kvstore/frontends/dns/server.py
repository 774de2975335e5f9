"""Assembles a member's DNS server."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from kvstore.base.audit_events import DENIED, AuditSink
from kvstore.base.cpu_quota import cpu_quota
from kvstore.frontends.dns.authorization import UserSource
from kvstore.frontends.dns.metrics import DnsCounters, dns_metrics
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.frontends.dns.tcp import TcpEndpoint
from kvstore.frontends.dns.time_budget import BackgroundWorker, Scheduler
from kvstore.frontends.dns.udp import UdpEndpoint
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import Catalog


class DnsServer(Collector):
    """Serves DNS from a catalog, with or without a leader. Must be created on a running event
    loop."""

    def __init__(self, settings: DnsSettings, catalog: Catalog) -> None:
        self.settings = settings
        self.counts = DnsCounters()
        self.scheduler = Scheduler(cpu_quota())
        self.worker = BackgroundWorker(self.scheduler)
        self.responder = Responder(settings, catalog, self.worker.run, self.counts)
        self._tcp = TcpEndpoint(self.responder, self.scheduler, self.counts)
        self._udp: list[UdpEndpoint] = []

    def watch_users(self, users: UserSource) -> None:
        """Applies the DNS user's permissions now and whenever the users change."""

        def changed() -> None:
            self.responder.update_permissions(users.auth)

        changed()
        users.subscribers.append(changed)

    def audit(self, log: AuditSink) -> None:
        """Records the queries that the DNS user's permissions deny."""

        def denied(client: str, service: ServiceName | None) -> None:
            fields = {} if service is None else service._asdict()
            log.record(DENIED, ("dns", client, self.settings.user, "none"), "query", DENIED, fields)

        self.responder.on_denied = denied

    async def start(self, udp: Sequence[socket.socket], tcp: Sequence[socket.socket]) -> None:
        """Starts serving on the given bound sockets and takes ownership of them."""
        self.responder.start()
        for each in udp:
            endpoint = UdpEndpoint(each, self.responder, self.scheduler, self.counts)
            self._udp.append(endpoint)
            endpoint.start()
        await self._tcp.start(tcp)

    async def stop(self) -> None:
        """Stops immediately and drops pending queries."""
        for endpoint in self._udp:
            endpoint.stop()
        self._udp.clear()
        await self._tcp.stop()
        self.worker.stop()
        self.responder.stop()

    def collect(self) -> Iterator[Metric]:
        """Returns the server's Prometheus metrics."""
        return dns_metrics(
            self.counts,
            self.responder.cached,
            self.scheduler.spent_s,
            len(self._tcp.connections),
            [each.socket.fileno() for each in self._udp],
        )
