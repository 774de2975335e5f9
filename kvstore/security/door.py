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
from collections.abc import Callable, Mapping
from typing import Any

from kvstore.security import certificate_names
from kvstore.security.credentials import Credentials, Terms
from kvstore.security.files import BadFileError
from kvstore.security.handshake import Greeting, TurnedAwayError, Workers
from kvstore.security.handshake_errors import NO_TLS, cause
from kvstore.security.limits import HANDSHAKE_S, HANDSHAKES_MAX, QUIET_S
from kvstore.security.settings import TlsSettings
from kvstore.security.stream import TlsStream

__all__ = ("Door", "Hall", "check_names", "shown")

_LOG = logging.getLogger(__name__)

_TOO_MANY = "too many concurrent handshakes; dropped the oldest"

MakeProtocol = Callable[[], asyncio.Protocol]
_HANDSHAKE = 0x16
"""The first byte of a TLS ClientHello. No HTTP, gRPC or peer frame starts with it."""


def shown(tls: ssl.SSLObject) -> list[bytes]:
    """Returns the remote side's verified chain as DER, or just its leaf if that is unavailable."""
    # Before Python 3.13, only the underlying `_sslobj` exposes the chain.
    source: Any = tls if hasattr(tls, "get_verified_chain") else getattr(tls, "_sslobj", None)
    found = source.get_verified_chain() if hasattr(source, "get_verified_chain") else None
    if found:
        return [each if isinstance(each, bytes) else _der(each) for each in found]
    own = tls.getpeercert(binary_form=True)
    return [] if own is None else [own]


def _der(certificate: Any) -> bytes:
    return ssl.PEM_cert_to_DER_cert(certificate.public_bytes())


def check_names(certificate: Mapping[str, Any], settings: TlsSettings) -> None:
    """Raises TurnedAwayError unless the certificate has an allowed common name and host name."""
    name = certificate_names.common_name(certificate)
    if settings.allowed_names and name not in settings.allowed_names:
        raise TurnedAwayError(f"remote certificate has common name {name!r}, which is not allowed")
    if settings.allowed_hosts and not any(
        certificate_names.is_valid_for(certificate, host) for host in settings.allowed_hosts
    ):
        raise TurnedAwayError("remote certificate matches none of the allowed host names")


class Hall:
    """State shared by a server's TLS acceptors: threads, rate-limited logging, handshake limit."""

    def __init__(self, quiet_s: float = QUIET_S) -> None:
        self.workers = Workers()
        self.quiet_s = quiet_s
        """The minimum interval between log lines about rejected connections."""
        self.refused: dict[str, int] = {}
        """The number of rejected connections per kind of listener."""
        self._waiting: dict[asyncio.Task[None], None] = {}
        self._quiet = False
        self._unsaid = 0
        self._last = ""

    def admit(self, task: asyncio.Task[None]) -> None:
        """Tracks a new handshake. At the limit, cancels the oldest, which is presumably stalled."""
        if len(self._waiting) >= HANDSHAKES_MAX:
            next(iter(self._waiting)).cancel(_TOO_MANY)
        self._waiting[task] = None
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._waiting.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.error("internal error during TLS handshake", exc_info=error)

    def complain(self, kind: str, remote: str, reason: str) -> None:
        """Counts a rejected connection and logs it, at most once per `quiet_s`."""
        self.refused[kind] = self.refused.get(kind, 0) + 1
        if self._quiet:
            self._unsaid += 1
            self._last = f"{remote}: {reason}"
            return
        _LOG.warning("rejected connection from %s: %s", remote, reason, extra={"port": kind})
        self._hush()

    def _hush(self) -> None:
        self._quiet = True
        asyncio.get_running_loop().call_later(self.quiet_s, self._speak)

    def _speak(self) -> None:
        self._quiet = False
        if self._unsaid:
            count = f"{self._unsaid} more connections, the last" if self._unsaid > 1 else "another"
            _LOG.warning("rejected %s from %s", count, self._last)
            self._unsaid = 0
            self._hush()

    def close(self) -> None:
        """Cancels all handshakes in progress."""
        for task in list(self._waiting):
            task.cancel()
        self.workers.close()


class Door:
    """The TLS acceptor for one kind of listener. Plaintext clients are sent `plain_answer`."""

    def __init__(
        self, hall: Hall, credentials: Credentials, kind: str, plain_answer: bytes = b""
    ) -> None:
        self._hall = hall
        self._credentials = credentials
        self._kind = kind
        self._plain_answer = plain_answer

    def before(self, make: MakeProtocol, also_plain: bool = False) -> MakeProtocol:
        """Wraps a listener's protocol factory with TLS.

        If `also_plain` is true, plaintext clients are served too.
        """
        return lambda: _Arrival(self, self._hall, make, also_plain)

    async def receive(self, arrival: _Arrival, make: MakeProtocol, also_plain: bool) -> None:
        """Performs the handshake, verifies the client and hands the connection to the protocol."""
        raw = arrival.raw
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                start = await arrival.first_bytes()
                if start[0] != _HANDSHAKE:
                    self._plain(arrival, make, also_plain)
                    return
                terms = await self._credentials.newest()
                stream = await arrival.shake_hands(terms.serving[self._kind])
                await self._approve(stream, terms)
        except (ssl.SSLError, BadFileError, TurnedAwayError) as error:
            self._hall.complain(self._kind, _remote(arrival), cause(error))
            # After a failed handshake, the client has been sent an alert and gets a moment to read
            # it.
            if not isinstance(error, ssl.SSLError):
                raw.close()
        except TimeoutError:
            what = "did not complete the handshake" if arrival.heard else "sent no data"
            self._hall.complain(
                self._kind, _remote(arrival), f"client {what} within {HANDSHAKE_S:g} s"
            )
            raw.abort()
        except ConnectionError as error:
            # TCP health probes connect and disconnect immediately.
            _LOG.debug("%s: %s", _remote(arrival), error)
        except BaseException as error:
            if error.args == (_TOO_MANY,):
                self._hall.complain(self._kind, _remote(arrival), _TOO_MANY)
            raw.abort()
            raise
        else:
            if not raw.is_closing():
                arrival.hand_over(stream, make())

    def _plain(self, arrival: _Arrival, make: MakeProtocol, also_plain: bool) -> None:
        raw = arrival.raw
        if also_plain:
            protocol = make()
            raw.set_protocol(protocol)
            protocol.connection_made(raw)
            protocol.data_received(arrival.take())
            return
        self._hall.complain(self._kind, _remote(arrival), NO_TLS)
        arrival.refuse(self._plain_answer)

    async def _approve(self, stream: TlsStream, terms: Terms) -> None:
        """Raises TurnedAwayError if the client's verified certificate is not accepted here."""
        settings = self._credentials.settings
        certificate: Mapping[str, Any] | None = stream.get_extra_info("peercert")
        if not certificate:
            return
        tls: ssl.SSLObject = stream.get_extra_info("ssl_object")
        if tls.session_reused and ssl.cert_time_to_seconds(certificate["notAfter"]) < time.time():
            raise TurnedAwayError("remote certificate of the resumed session has expired")
        revoked = terms.revoked.find(shown(tls))
        if revoked:
            raise TurnedAwayError(f"remote certificate was revoked (serial number {revoked})")
        if certificate_names.is_of_a_service(certificate):
            raise TurnedAwayError(
                "remote certificate is a mesh service identity, valid only between services; "
                "connect with a user certificate (kvstore cert user)"
            )
        check_names(certificate, settings)
        address = stream.get_extra_info("peername")
        if settings.checks_addresses and self._kind == "peers" and isinstance(address, tuple):
            problem = await certificate_names.address_problem(certificate, str(address[0]))
            if problem:
                raise TurnedAwayError(problem)
        if settings.names_users:
            stream.tell("certificate_user", certificate_names.common_name(certificate))


class _Arrival(Greeting):
    """A newly accepted connection."""

    def __init__(self, door: Door, hall: Hall, make: MakeProtocol, also_plain: bool) -> None:
        super().__init__(hall.workers)
        self._door = door
        self._hall = hall
        self._make = make
        self._also_plain = also_plain

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        work = self._door.receive(self, self._make, self._also_plain)
        self._hall.admit(asyncio.get_running_loop().create_task(work))


def _remote(arrival: Greeting) -> str:
    name = arrival.peername
    if name is None:
        return "a client that already disconnected"
    if not isinstance(name, tuple):
        return "a local process"
    return f"[{name[0]}]:{name[1]}" if ":" in name[0] else f"{name[0]}:{name[1]}"
