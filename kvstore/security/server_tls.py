"""A server's TLS setup: acceptors for its listeners and a dialer for its peers."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.security.credentials import Credentials
from kvstore.security.door import Door, Hall, check_names, shown
from kvstore.security.files import BadFileError
from kvstore.security.handshake import Greeting, TurnedAwayError, Workers
from kvstore.security.handshake_errors import cause
from kvstore.security.limits import EXPIRY_CHECK_S
from kvstore.security.settings import TlsSettings

__all__ = ("Caller", "Security")

_HERE = "localhost"
"""The name that a server's certificate must match on a Unix socket."""


class Caller:
    """Dials peers over TLS with the current certificate and CA bundle."""

    def __init__(self, workers: Workers, credentials: Credentials) -> None:
        self._workers = workers
        self._credentials = credentials

    async def connect(
        self, protocol: asyncio.Protocol, host: str, port: int, path: str = ""
    ) -> None:
        """Connects to `host` or to the Unix socket `path`, and attaches `protocol`.

        Raises OSError with a description of the failure.
        """
        try:
            terms = await self._credentials.newest()
        except BadFileError as error:
            raise ConnectionError(str(error)) from None
        loop = asyncio.get_running_loop()
        greeting = Greeting(self._workers)
        if path:
            await loop.create_unix_connection(lambda: greeting, path)
        else:
            await loop.create_connection(lambda: greeting, host, port)
        try:
            stream = await greeting.shake_hands(terms.calling, host=host or _HERE)
            revoked = terms.revoked.find(shown(stream.get_extra_info("ssl_object")))
            if revoked:
                raise TurnedAwayError(f"remote certificate was revoked (serial number {revoked})")
            settings = self._credentials.settings
            if not settings.calling_certificate:
                # Members use one certificate as both client and server, so the same names are
                # allowed.
                check_names(stream.get_extra_info("peercert"), settings)
        except ssl.SSLError as error:
            raise ConnectionError(cause(error)) from None
        except ConnectionResetError as error:
            raise ConnectionError(f"{error}; is TLS enabled on that port?") from None
        except BaseException:
            greeting.abort()
            raise
        greeting.hand_over(stream, protocol)


class Security(Collector):
    """The TLS state of a server. Call `open` before listening and `close` at shutdown.

    The settings are None for a side that does not use TLS.
    """

    def __init__(self, clients: TlsSettings | None, members: TlsSettings | None) -> None:
        self._sides = {
            name: Credentials(settings)
            for name, settings in (("client", clients), ("peer", members))
            if settings is not None
        }
        self._hall = Hall()
        self._checking: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Loads all files. Raises BadFileError if one is unusable."""
        for credentials in self._sides.values():
            await credentials.open()
        self._checking = asyncio.get_running_loop().create_task(self._check_daily())

    async def close(self) -> None:
        """Cancels handshakes in progress. Established connections stay open."""
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.wait((self._checking,))
        self._hall.close()

    def clients(self, kind: str) -> Door:
        """Creates the TLS acceptor for a client listener. `kind` is `grpc` or `http`."""
        return Door(self._hall, self._sides["client"], kind)

    def members(self, plain_answer: bytes) -> Door:
        """Creates the TLS acceptor for the peer listener."""
        return Door(self._hall, self._sides["peer"], "peers", plain_answer)

    def caller(self) -> Caller:
        """Creates the dialer for connections to peers."""
        return Caller(self._hall.workers, self._sides["peer"])

    async def _check_daily(self) -> None:
        while True:
            await asyncio.sleep(EXPIRY_CHECK_S)
            for credentials in self._sides.values():
                with contextlib.suppress(BadFileError):  # already logged
                    await credentials.newest()
                credentials.remind()

    def collect(self) -> Iterator[Metric]:
        """Yields the TLS metrics."""
        ends = GaugeMetricFamily(
            "kvstore_certificate_expiry_timestamp_seconds",
            "Earliest expiry time of this member's client-side or peer-side certificates.",
            labels=["side"],
        )
        broken = GaugeMetricFamily(
            "kvstore_certificate_files_broken",
            "1 if the current certificate files for this side are unusable, otherwise 0.",
            labels=["side"],
        )
        for name, credentials in self._sides.items():
            if credentials.terms is not None:
                ends.add_metric([name], credentials.terms.ends.timestamp())
            broken.add_metric([name], float(bool(credentials.trouble)))
        refused = CounterMetricFamily(
            "kvstore_tls_refused_connections",
            "Connections rejected during TLS setup, before any request.",
            labels=["port"],
        )
        for kind, count in self._hall.refused.items():
            refused.add_metric([kind], count)
        yield ends
        yield broken
        yield refused
