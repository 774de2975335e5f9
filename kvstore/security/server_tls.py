"""A server's TLS setup: acceptors for its listeners and a dialer for its peers."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.metrics import by_label
from kvstore.base.network.name_lookups import connect_async
from kvstore.security.credentials import Credentials
from kvstore.security.handshake import HandshakePool, HandshakeProtocol
from kvstore.security.handshake_errors import describe_error
from kvstore.security.limits import EXPIRY_CHECK_S, REVOCATION_CHECK_S
from kvstore.security.pem_files import BadFileError
from kvstore.security.settings import TlsSettings
from kvstore.security.tls_acceptor import TlsAcceptor, TlsAcceptorShared, check_names

_UNIX_SERVER_NAME = "localhost"
"""The name that a server's certificate must match on a Unix socket."""


class TlsDialer:
    """Dials peers over TLS with the current certificate and CA bundle."""

    def __init__(self, handshake_pool: HandshakePool, credentials: Credentials) -> None:
        self._handshake_pool = handshake_pool
        self._credentials = credentials

    async def connect(
        self, protocol: asyncio.Protocol, host: str, port: int, path: str = ""
    ) -> None:
        """Connects to `host` or to the Unix socket `path`, and attaches `protocol`.

        Raises OSError with a description of the failure.
        """
        try:
            snapshot = await self._credentials.current()
        except BadFileError as error:
            raise ConnectionError(str(error)) from None
        loop = asyncio.get_running_loop()
        handshake = HandshakeProtocol(self._handshake_pool)
        if path:
            await loop.create_unix_connection(lambda: handshake, path)
        else:
            await connect_async(lambda: handshake, host, port)
        try:
            stream = await handshake.handshake(
                snapshot.client_context, host=host or _UNIX_SERVER_NAME
            )
            self._credentials.enforce_revocation(stream)
            settings = self._credentials.settings
            if not settings.calling_certificate:
                # Members use one certificate as both client and server, so the same names are
                # allowed.
                check_names(stream.get_extra_info("peercert"), settings)
        except ssl.SSLError as error:
            raise ConnectionError(describe_error(error)) from None
        except ConnectionResetError as error:
            raise ConnectionError(f"{error}; is TLS enabled on that port?") from None
        except BaseException:
            handshake.abort()
            raise
        handshake.hand_over(stream, protocol)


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
        self._shared = TlsAcceptorShared()

    async def open(self) -> None:
        """Loads all files. Raises BadFileError if one is unusable."""
        for credentials in self._sides.values():
            await credentials.open()

    async def close(self) -> None:
        """Cancels handshakes in progress. Established connections stay open."""
        self._shared.close()

    def clients(self, kind: str) -> TlsAcceptor:
        """Creates the TLS acceptor for a client listener. `kind` is a key of `PROTOCOLS`."""
        return TlsAcceptor(self._shared, self._sides["client"], kind)

    def members(self, plaintext_response: bytes) -> TlsAcceptor:
        """Creates the TLS acceptor for the peer listener."""
        return TlsAcceptor(self._shared, self._sides["peer"], "peers", plaintext_response)

    def dialer(self) -> TlsDialer:
        """Creates the dialer for connections to peers."""
        return TlsDialer(self._shared.handshake_pool, self._sides["peer"])

    async def check_expiry_daily(self) -> None:
        """Warns about certificates that expire soon, until it is canceled."""
        while True:
            await asyncio.sleep(EXPIRY_CHECK_S)
            for credentials in self._sides.values():
                with contextlib.suppress(BadFileError):  # already logged
                    await credentials.current()
                credentials.log_expiry()

    async def follow_revocations(self) -> None:
        """Reloads changed revocation lists even if nobody connects, until it is canceled."""
        sides = [each for each in self._sides.values() if each.settings.revoked]
        while sides:
            await asyncio.sleep(REVOCATION_CHECK_S)
            for credentials in sides:
                with contextlib.suppress(BadFileError):  # already logged
                    await credentials.current()

    def collect(self) -> Iterator[Metric]:
        """Yields the TLS metrics."""
        yield by_label(
            GaugeMetricFamily,
            "kvstore_certificate_expiry_timestamp_seconds",
            "Earliest expiry time of this member's client-side or peer-side certificates.",
            "side",
            {
                name: credentials.snapshot.expires_at.timestamp()
                for name, credentials in self._sides.items()
                if credentials.snapshot is not None
            },
        )
        yield by_label(
            GaugeMetricFamily,
            "kvstore_certificate_files_broken",
            "1 if the current certificate files for this side are unusable, otherwise 0.",
            "side",
            {name: float(bool(each.load_error)) for name, each in self._sides.items()},
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_tls_refused_connections",
            "Connections rejected during TLS setup, before any request.",
            "port",
            self._shared.rejected,
        )
