"""Terminates TLS in front of a listener's protocol.

Each connection is verified against the certificates, CAs and CRLs in effect when it arrives, and
reaches the protocol only after the handshake. A rejected client receives a TLS alert, and its
address and the cause are logged.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import Mapping
from typing import Any

from kvstore.security import certificate_names
from kvstore.security.credentials import Credentials
from kvstore.security.handshake import ConnectionRejectedError, HandshakePool, HandshakeProtocol
from kvstore.security.handshake_errors import NO_TLS, describe_error
from kvstore.security.limits import HANDSHAKE_TIMEOUT_S, HANDSHAKES_MAX, LOG_INTERVAL_S
from kvstore.security.pem_files import BadFileError
from kvstore.security.settings import ProtocolFactory, TlsSettings
from kvstore.security.stream import TlsStream

_LOG = logging.getLogger(__name__)

_TOO_MANY = "too many concurrent handshakes; dropped the oldest"

_HANDSHAKE = 0x16
"""The first byte of a TLS ClientHello. No HTTP, gRPC or peer frame starts with it."""


def check_names(certificate: Mapping[str, Any], settings: TlsSettings) -> None:
    """Raises ConnectionRejectedError unless the certificate has an allowed common name and host
    name."""
    name = certificate_names.common_name(certificate)
    if settings.allowed_names and name not in settings.allowed_names:
        raise ConnectionRejectedError(
            f"remote certificate has common name {name!r}, which is not allowed"
        )
    if settings.allowed_hosts and not any(
        certificate_names.is_valid_for(certificate, host) for host in settings.allowed_hosts
    ):
        raise ConnectionRejectedError("remote certificate matches none of the allowed host names")


class TlsAcceptorShared:
    """State shared by a server's TLS acceptors: threads, rate-limited logging, handshake limit."""

    def __init__(self, log_interval_s: float = LOG_INTERVAL_S) -> None:
        self.handshake_pool = HandshakePool()
        self.log_interval_s = log_interval_s
        """The minimum interval between log lines about rejected connections."""
        self.rejected: dict[str, int] = {}
        """The number of rejected connections per kind of listener."""
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._suppressing = False
        self._suppressed = 0
        self._last = ""

    def admit(self, task: asyncio.Task[None]) -> None:
        """Tracks a new handshake. At the limit, cancels the oldest, which is presumably stalled."""
        if len(self._handshakes) >= HANDSHAKES_MAX:
            next(iter(self._handshakes)).cancel(_TOO_MANY)
        self._handshakes[task] = None
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._handshakes.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.error("internal error during TLS handshake", exc_info=error)

    def log_rejection(self, kind: str, remote: str, reason: str) -> None:
        """Counts a rejected connection and logs it, at most once per `log_interval_s`."""
        self.rejected[kind] = self.rejected.get(kind, 0) + 1
        if self._suppressing:
            self._suppressed += 1
            self._last = f"{remote}: {reason}"
            return
        _LOG.warning("rejected connection from %s: %s", remote, reason, extra={"port": kind})
        self._suppress_logging()

    def _suppress_logging(self) -> None:
        self._suppressing = True
        asyncio.get_running_loop().call_later(self.log_interval_s, self._log_suppressed)

    def _log_suppressed(self) -> None:
        self._suppressing = False
        if self._suppressed:
            count = (
                f"{self._suppressed} more connections, the last"
                if self._suppressed > 1
                else "another"
            )
            _LOG.warning("rejected %s from %s", count, self._last)
            self._suppressed = 0
            self._suppress_logging()

    def close(self) -> None:
        """Cancels all handshakes in progress."""
        for task in list(self._handshakes):
            task.cancel()
        self.handshake_pool.close()


class TlsAcceptor:
    """The TLS acceptor for one kind of listener. Plaintext clients get `plaintext_response`."""

    def __init__(
        self,
        shared: TlsAcceptorShared,
        credentials: Credentials,
        kind: str,
        plaintext_response: bytes = b"",
    ) -> None:
        self._shared = shared
        self._credentials = credentials
        self._kind = kind
        self._plaintext_response = plaintext_response

    def wrap(self, factory: ProtocolFactory, also_plain: bool = False) -> ProtocolFactory:
        """Wraps a listener's protocol factory with TLS.

        If `also_plain` is true, plaintext clients are served too.
        """
        return lambda: _IncomingConnection(self, self._shared, factory, also_plain)

    async def receive(
        self, connection: _IncomingConnection, factory: ProtocolFactory, also_plain: bool
    ) -> None:
        """Performs the handshake, verifies the client and hands the connection to the protocol."""
        raw = connection.raw
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                start = await connection.first_bytes()
                if start[0] != _HANDSHAKE:
                    self._handle_plaintext(connection, factory, also_plain)
                    return
                snapshot = await self._credentials.current()
                stream = await connection.handshake(snapshot.server_contexts[self._kind])
                await self._verify_client(stream)
        except (ssl.SSLError, BadFileError, ConnectionRejectedError) as error:
            self._shared.log_rejection(self._kind, _remote(connection), describe_error(error))
            # After a failed handshake, the client has been sent an alert and gets a moment to read
            # it.
            if not isinstance(error, ssl.SSLError):
                raw.close()
        except TimeoutError:
            failure = (
                "did not complete the handshake" if connection.has_received else "sent no data"
            )
            self._shared.log_rejection(
                self._kind,
                _remote(connection),
                f"client {failure} within {HANDSHAKE_TIMEOUT_S:g} s",
            )
            raw.abort()
        except ConnectionError as error:
            # TCP health probes connect and disconnect immediately.
            _LOG.debug("%s: %s", _remote(connection), error)
            raw.close()
        except BaseException as error:
            if error.args == (_TOO_MANY,):
                self._shared.log_rejection(self._kind, _remote(connection), _TOO_MANY)
            raw.abort()
            raise
        else:
            if not raw.is_closing():
                connection.hand_over(stream, factory())
                connection.repeat_eof()

    def _handle_plaintext(
        self, connection: _IncomingConnection, factory: ProtocolFactory, also_plain: bool
    ) -> None:
        raw = connection.raw
        if also_plain:
            protocol = factory()
            raw.set_protocol(protocol)
            protocol.connection_made(raw)
            protocol.data_received(connection.take())
            connection.repeat_eof()
            return
        self._shared.log_rejection(self._kind, _remote(connection), NO_TLS)
        connection.reject(self._plaintext_response)

    async def _verify_client(self, stream: TlsStream) -> None:
        """Raises ConnectionRejectedError if the client's verified certificate is not accepted
        here."""
        settings = self._credentials.settings
        certificate: Mapping[str, Any] | None = stream.get_extra_info("peercert")
        if not certificate:
            return
        tls: ssl.SSLObject = stream.get_extra_info("ssl_object")
        if tls.session_reused and ssl.cert_time_to_seconds(certificate["notAfter"]) < time.time():
            raise ConnectionRejectedError("remote certificate of the resumed session has expired")
        self._credentials.enforce_revocation(stream)
        if certificate_names.is_service_certificate(certificate):
            raise ConnectionRejectedError(
                "remote certificate is a mesh service identity, valid only between services; "
                "connect with a user certificate (kvstore cert user)"
            )
        check_names(certificate, settings)
        address = stream.get_extra_info("peername")
        if settings.checks_addresses and self._kind == "peers" and isinstance(address, tuple):
            problem = await certificate_names.address_mismatch(certificate, str(address[0]))
            if problem:
                raise ConnectionRejectedError(problem)
        if settings.names_users:
            stream.set_extra_info("certificate_user", certificate_names.common_name(certificate))


class _IncomingConnection(HandshakeProtocol):
    """A newly accepted connection."""

    def __init__(
        self,
        acceptor: TlsAcceptor,
        shared: TlsAcceptorShared,
        factory: ProtocolFactory,
        also_plain: bool,
    ) -> None:
        super().__init__(shared.handshake_pool)
        self._acceptor = acceptor
        self._shared = shared
        self._factory = factory
        self._also_plain = also_plain

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        work = self._acceptor.receive(self, self._factory, self._also_plain)
        self._shared.admit(asyncio.get_running_loop().create_task(work))

    def eof_received(self) -> bool:
        """Keeps the connection open, because a complete request may be waiting in the buffer."""
        super().eof_received()
        return not self._discarding

    def repeat_eof(self) -> None:
        """Notifies the new protocol if the input ended before the connection was handed over."""
        raw = self.raw
        if self._eof and not raw.is_closing():
            protocol: Any = raw.get_protocol()
            if not protocol.eof_received():
                raw.close()


def _remote(connection: HandshakeProtocol) -> str:
    name = connection.peername
    if name is None:
        return "a client that already disconnected"
    if not isinstance(name, tuple):
        return "a local process"
    return f"[{name[0]}]:{name[1]}" if ":" in name[0] else f"{name[0]}:{name[1]}"
