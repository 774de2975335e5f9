"""What an extension can add to the DNS server before it starts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.frontends.dns.answers import AnswerBuilder
    from kvstore.frontends.dns.authorization import AuthorizedCatalog
    from kvstore.frontends.dns.name_sources import QuerySource, RemoteSource
    from kvstore.frontends.dns.names import Zone
    from kvstore.frontends.dns.server import DnsServer
    from kvstore.frontends.dns.settings import DnsSettings


class DnsNames:
    """The names of a DNS server. See `ServeApi.dns_names`.

    The server has any number of zones and sources, but only one answer builder.
    """

    def __init__(self, server: DnsServer) -> None:
        self._server = server
        self._responder = server.responder

    @property
    def settings(self) -> DnsSettings:
        """The values of the DNS flags."""
        return self._server.settings

    @property
    def catalog(self) -> AuthorizedCatalog:
        """The instances that --dns-user may read. An answer must reveal no others."""
        return self._responder.authorized_catalog

    def add_zone(self, zone: Zone) -> None:
        """Adds a zone, or replaces the one with its name."""
        self._responder.zones[zone.wire] = zone

    def use_builder(self, builder: type[AnswerBuilder]) -> None:
        """Sets the class that builds the answers of all zones."""
        self._responder.use_builder(builder)

    def use_queries(self, source: QuerySource) -> None:
        """Adds a source of prepared queries."""
        self._responder.query_sources.append(source)

    def use_remote(self, source: RemoteSource) -> None:
        """Adds a source of the services in other datacenters."""
        self._responder.remote_sources.append(source)

    def run_job(self, job: Iterator[None]) -> None:
        """Runs the steps of a long job within the share of the event loop that DNS may use."""
        self._server.worker.run(job)

    def spend(self, took_s: float) -> None:
        """Charges other work that a query has caused to that share."""
        self._server.scheduler.spend(took_s)
