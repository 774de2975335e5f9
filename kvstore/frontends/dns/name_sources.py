"""The sources of prepared queries and other datacenters, which an extension provides.

The extension's zone parses these names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvstore.frontends.dns.answers import DnsAnswer, Instances
from kvstore.frontends.dns.names import ParsedName
from kvstore.model.names import ServiceName


class Deferred(NamedTuple):
    """Indicates that the query must be retried once the service has been loaded."""

    service: ServiceName
    when_fetched: Callable[[Callable[[], None]], None] | None = None
    """For a remote service, registers the callback that retries the query."""


class QuerySource(Protocol):
    """The prepared queries of this datacenter."""

    def resolve(self, parsed: ParsedName, client: str) -> ParsedName | None:
        """Returns `parsed` with the service that its query selects for the address `client`, or
        unchanged if there is no such query. Returns None until the queries have been loaded."""

    def add_dependencies(self, answer: DnsAnswer, parsed: ParsedName) -> None:
        """Sets the cache dependencies of the answer to a name that `resolve` returned."""


class RemoteSource(Protocol):
    """The services of other datacenters. A result of None means that no data is available."""

    def answer(
        self, parsed: ParsedName, owner: bytes, kind: int, page_seed: int
    ) -> DnsAnswer | Deferred | None:
        """Answers a name that specifies another datacenter."""

    def fail_over(
        self,
        local_answer: DnsAnswer,
        local_service: Instances | None,
        parsed: ParsedName,
        owner: bytes,
        kind: int,
    ) -> DnsAnswer | Deferred | None:
        """Answers a name that has no local result. Returns `local_answer` if none is better."""
