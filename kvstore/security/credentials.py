"""Loads and reloads the TLS files of the client or peer side, and builds SSL contexts.

Every new connection stats the files and triggers a reload if one has changed. If a new certificate
is unusable, the error is logged and the previous certificate stays in use, because operators
replace the certificate and key one at a time. The CA bundle and CRL control access, so all new
connections are rejected while either is unusable.

With `--auto-tls`, the server generates a self-signed certificate, which provides encryption but no
authentication.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509

from kvstore.security import files
from kvstore.security.certificates import make_self_signed, pem, private_pem, write_whole
from kvstore.security.contexts import calling_context, serving_context
from kvstore.security.files import BadFileError, Pair, Revoked, read_pair
from kvstore.security.limits import EXPIRY_WARNING_DAYS, RETRY_S
from kvstore.security.settings import SelfMade, TlsSettings

__all__ = ("Credentials", "PROTOCOLS", "Terms", "self_made_pair")

_LOG = logging.getLogger(__name__)

PROTOCOLS: Mapping[str, tuple[str, ...]] = {"grpc": ("h2",), "http": ("http/1.1",), "peers": ()}
"""The ALPN protocols offered by each kind of listener.

If a client offers only HTTP/1.1 on the gRPC port, no protocol is negotiated. The client is still
served, as in etcd.
"""

_Marks = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, slots=True)
class Terms:
    """The TLS configuration for new connections, valid until a file changes."""

    serving: Mapping[str, ssl.SSLContext]
    """The server context for each kind of listener."""
    calling: ssl.SSLContext
    revoked: Revoked
    pair: Pair
    caller: Pair
    ends: datetime
    """The earliest expiry time of this member's certificates."""


class Credentials:
    """The TLS credentials of the client or peer side.

    Call `open` once at startup and `newest` for every connection.
    """

    def __init__(self, settings: TlsSettings) -> None:
        self.settings = settings
        self.terms: Terms | None = None
        """The most recent usable configuration."""
        self.trouble = ""
        """Why the current files are unusable; empty if they are usable."""
        self._refusal = ""
        """Why all new connections are being rejected; empty if they are accepted."""
        self._marks: _Marks = ()
        self._tried_at = 0.0
        self._renewing: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Loads all files. Raises BadFileError if any is invalid."""
        self._marks = self._look()
        self.terms, _ = await asyncio.to_thread(self._read, True)
        self.remind()

    async def newest(self) -> Terms:
        """Returns the current configuration, reloading the files if they have changed.

        Raises BadFileError while the CA bundle or CRL is unusable.
        """
        if self._renewing is None:
            marks = self._look()
            wanting = self.trouble or self._outlived()
            retrying = wanting and time.monotonic() - self._tried_at > RETRY_S
            if marks != self._marks or retrying:
                self._renewing = asyncio.get_running_loop().create_task(self._renew(marks))
        if self._renewing is not None:
            await asyncio.shield(self._renewing)
        if self._refusal:
            raise BadFileError(self._refusal)
        assert self.terms is not None, "not opened"
        return self.terms

    def _outlived(self) -> bool:
        """Returns whether an automatically generated certificate has expired and must be
        replaced."""
        terms = self.terms
        own = self.settings.self_made is not None
        return own and terms is not None and terms.ends <= datetime.now(UTC)

    def remind(self) -> None:
        """Logs a warning if a certificate expires soon, or an error if it has expired."""
        terms = self.terms
        if terms is None:
            return
        days = (terms.ends - datetime.now(UTC)).total_seconds() / 86_400
        if days < EXPIRY_WARNING_DAYS:
            _LOG.log(
                logging.ERROR if days <= 0 else logging.WARNING,
                "certificate %s or one of its issuers %s on %s: %s",
                terms.pair.path,
                "expired" if days <= 0 else "ends",
                f"{terms.ends:%Y-%m-%d %H:%M} UTC",
                (
                    "clients and peers will reject it; replace the file, and new connections use "
                    "it immediately"
                )
                if days <= 0
                else "replace the file before then; no restart is needed",
            )
        for note in terms.revoked.notes:
            _LOG.warning("%s", note)

    def _look(self) -> _Marks:
        return tuple(map(files.mark_of, self.settings.files))

    async def _renew(self, marks: _Marks) -> None:
        before = self.trouble
        self._marks = marks
        self._tried_at = time.monotonic()
        try:
            self.terms, self.trouble = await asyncio.to_thread(self._read, False)
            self._refusal = ""
        except BadFileError as error:
            self.trouble = self._refusal = str(error)
        finally:
            self._renewing = None
        if self._refusal and self._refusal != before:
            _LOG.error("%s. Rejecting new connections until this is fixed", self._refusal)
        elif self.trouble and self.trouble != before:
            _LOG.error("%s. Continuing to use the previous certificate", self.trouble)
        elif not self.trouble:
            _LOG.info("reloaded TLS certificates for new connections")
            self.remind()

    # The following methods run in a worker thread.

    def _read(self, first: bool) -> tuple[Terms, str]:
        """Loads the files. Returns the configuration and, if it retains the old certificate, why.

        Raises BadFileError for any invalid file at startup, and later only for the CA bundle and
        CRL.
        """
        settings = self.settings
        text = ""
        authorities: tuple[x509.Certificate, ...] = ()
        if settings.authorities:
            flag = f"{settings.prefix}trusted-ca-file"
            text, authorities, note = files.read_door_authorities(settings.authorities, flag)
            if note:
                _LOG.warning("%s", note)
        revoked = Revoked({})
        if settings.revoked:
            flag = f"{settings.prefix or 'client-'}crl-file"
            revoked = files.read_revoked(settings.revoked, flag, authorities)
        before = self.terms
        try:
            pair, caller = self._read_pairs(first)
            return self._terms(pair, caller, text, authorities, revoked), ""
        except BadFileError as error:
            if before is None:
                raise
            trouble = str(error)
        return self._terms(before.pair, before.caller, text, authorities, revoked), trouble

    def _read_pairs(self, first: bool) -> tuple[Pair, Pair]:
        settings = self.settings
        prefix = settings.prefix
        if settings.self_made is not None:
            pair = self_made_pair(settings.self_made)
            return pair, pair
        pair = files.read_pair(
            settings.certificate, settings.key, f"{prefix}cert-file", f"{prefix}key-file"
        )
        caller = pair
        if settings.calling_certificate:
            caller = files.read_pair(
                settings.calling_certificate,
                settings.calling_key,
                f"{prefix}client-cert-file",
                f"{prefix}client-key-file",
            )
        if first:
            for key, flag in (
                (settings.key, "key-file"),
                (settings.calling_key, "client-key-file"),
            ):
                warning = files.key_warning(key, f"{prefix}{flag}") if key else ""
                if warning:
                    _LOG.warning("%s", warning)
            if prefix and settings.demands_certificates and not caller.calls:
                _LOG.error(
                    "certificate %s does not allow client authentication, so peers will reject "
                    "connections from this member; reissue it with client usage or set "
                    "--peer-client-cert-file",
                    caller.path,
                )
        return pair, caller

    def _terms(
        self,
        pair: Pair,
        caller: Pair,
        text: str,
        authorities: tuple[x509.Certificate, ...],
        revoked: Revoked,
    ) -> Terms:
        settings = self.settings
        try:
            return Terms(
                serving={
                    kind: serving_context(settings, pair.pem, text, protocols)
                    for kind, protocols in PROTOCOLS.items()
                },
                calling=calling_context(settings, caller.pem, text),
                revoked=revoked,
                pair=pair,
                caller=caller,
                ends=min(each.ends(authorities) for each in (pair, caller)),
            )
        except (ssl.SSLError, ValueError) as error:
            raise BadFileError(
                f"OpenSSL rejected certificate {pair.path}, its key or another TLS setting: {error}"
            ) from None


def self_made_pair(wanted: SelfMade) -> Pair:
    """Returns the self-signed certificate, generating it if it is missing or expired.

    An existing certificate is reused while it is valid, because clients may have pinned it. Raises
    BadFileError.
    """
    directory, certificate, key = wanted.directory, wanted.certificate, wanted.key
    if certificate.exists() and key.exists():
        try:
            found = read_pair(str(certificate), str(key), "auto-tls", "auto-tls")
        except BadFileError:
            pass  # partially written before a crash
        else:
            if found.ends(()) > datetime.now(UTC):
                return found
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        made = make_self_signed(wanted.hosts, timedelta(days=365 * wanted.validity_years))
        write_whole(key, private_pem(made.key), 0o600)
        write_whole(certificate, pem((made.certificate,)).encode(), 0o644)
    except OSError as error:
        raise BadFileError(
            f"cannot write a self-signed certificate to {directory}: {error.strerror}; make the "
            "directory writable or specify a certificate"
        ) from None
    return read_pair(str(certificate), str(key), "auto-tls", "auto-tls")
