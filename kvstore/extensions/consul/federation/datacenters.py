"""The set of remote datacenters, by name and by round-trip time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.supervisor import Supervisor
from kvstore.extensions.consul.federation.credentials import TlsContextLoader, load_token
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.limits import MEASURE_INTERVAL_S


class Datacenters(Collector):
    """All configured remote datacenters. Call `open` at startup and `close` at shutdown. Requests
    are sent only on demand."""

    def __init__(self, settings: DatacentersSettings, supervisor: Supervisor) -> None:
        """`supervisor` runs the measurements and probes, and `close` stops it."""
        self._supervisor = supervisor
        self._settings = settings
        self._tls_contexts = TlsContextLoader(settings.ca_file)
        self.remotes = {
            name: RemoteDatacenter(
                name, urls, self._tls_contexts, supervisor, settings.token_files.get(name, "")
            )
            for name, urls in settings.urls.items()
        }
        """Remote datacenters by name."""
        self._measured_at = -math.inf
        self._measuring: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Loads the configured CA and token files. Raises `UnusableFileError`."""
        if self._settings.uses_tls:
            await self._tls_contexts.context()
        for remote in self.remotes.values():
            await remote.token()
        if self._settings.failover == (NEAREST,):
            self._measure()

    async def close(self) -> None:
        """Closes all connections. In-flight requests fail with an error."""
        for remote in self.remotes.values():
            remote.close()
        await self._supervisor.stop()

    # ---- by distance -----------------------------------------------------------------------

    def failover(self) -> list[RemoteDatacenter]:
        """Returns the failover datacenters in order of preference, which may be none."""
        if self._settings.failover == (NEAREST,):
            return self.nearest()
        return [self.remotes[name] for name in self._settings.failover]

    def nearest(self) -> list[RemoteDatacenter]:
        """Returns the remote datacenters sorted by round-trip time. Unmeasured ones come last, in
        configuration order."""
        self._measure()
        return sorted(
            self.remotes.values(),
            key=lambda each: math.inf if each.round_trip_s is None else each.round_trip_s,
        )

    async def by_distance(self) -> list[str]:
        """Returns the names of all datacenters, the local one first and then by round-trip time."""
        self._measure()
        if self._measuring is not None and self._measured_at == -math.inf:
            await asyncio.wait((self._measuring,))
        return [self._settings.own, *(each.name for each in self.nearest())]

    def _measure(self) -> None:
        is_due = asyncio.get_running_loop().time() > self._measured_at + MEASURE_INTERVAL_S
        if is_due and self._measuring is None:
            self._measuring = self._supervisor.start_once("round trips", self._measure_all)

    async def _measure_all(self) -> None:
        try:
            await asyncio.gather(*(each.measure() for each in self.remotes.values()))
            self._measured_at = asyncio.get_running_loop().time()
        finally:
            self._measuring = None

    # ---- metrics ---------------------------------------------------------------------------

    def collect(self) -> Iterator[Metric]:
        requests = CounterMetricFamily(
            "kvstore_datacenter_requests",
            "Requests to other datacenters.",
            labels=["datacenter", "outcome"],
        )
        distance = GaugeMetricFamily(
            "kvstore_datacenter_round_trip_seconds",
            "Most recently measured round-trip time to another datacenter.",
            labels=["datacenter"],
        )
        for name, remote in self.remotes.items():
            requests.add_metric([name, "answered"], remote.succeeded)
            requests.add_metric([name, "failed"], remote.failed)
            if remote.round_trip_s is not None:
                distance.add_metric([name], remote.round_trip_s)
        yield requests
        yield distance


# ---- settings ------------------------------------------------------------------------------------


NEAREST: Final = "nearest"
"""Failover value that selects all remote datacenters, ordered by round-trip time."""


@dataclass(frozen=True, slots=True)
class DatacentersSettings:
    """Validated datacenter settings."""

    own: str
    """Name of the local datacenter."""
    urls: Mapping[str, tuple[str, ...]]
    """Consul API URLs by remote datacenter, such as `https://consul.dc2.example:8500`."""
    failover: tuple[str, ...] = ()
    """Datacenters that DNS fails over to, in order, when a service has no healthy local
    instance."""
    ca_file: str = ""
    """CA bundle for verifying remote servers. If empty, the host's CAs are used."""
    token_files: Mapping[str, str] = field(default_factory=dict)
    """Files with the token that DNS lookups send, by datacenter."""

    @property
    def uses_tls(self) -> bool:
        """Whether any URL has TLS."""
        return any(url.startswith("https:") for urls in self.urls.values() for url in urls)


def check_files(settings: DatacentersSettings) -> None:
    """Reads the CA and token files without an event loop. Raises `UnusableFileError`."""
    if settings.uses_tls and settings.ca_file:
        TlsContextLoader(settings.ca_file).load()
    for path in settings.token_files.values():
        load_token(path)
