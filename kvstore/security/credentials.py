"""Loads and reloads the TLS files of the client or peer side, and builds SSL contexts.

Every new connection stats the files and triggers a reload if one has changed. If a new certificate
is unusable, the error is logged and the previous certificate stays in use, because operators
replace the certificate and key one at a time. The CA bundle and CRL control access, so all new
connections are rejected while either is unusable. A new CRL also applies to open connections.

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

from kvstore.base.atomic_files import file_stamp, write_atomic
from kvstore.base.network.tls_contexts import key_file, new_context
from kvstore.base.tasks import shielded
from kvstore.security.certificates import make_self_signed, pem, private_pem
from kvstore.security.limits import EXPIRY_WARNING_DAYS, RETRY_S
from kvstore.security.open_connections import OpenConnections
from kvstore.security.pem_files import (
    BadFileError,
    LoadedKeyPair,
    RevokedSerials,
    key_warning,
    read_listener_authorities,
    read_pair,
    read_revoked,
)
from kvstore.security.settings import SelfSignedSettings, TlsSettings
from kvstore.security.stream import TlsStream

_LOG = logging.getLogger(__name__)

PROTOCOLS: Mapping[str, tuple[str, ...]] = {
    "grpc": ("h2",),
    "http": ("http/1.1",),
    "peers": (),
    "zookeeper": (),
}
"""The ALPN protocols offered by each kind of listener.

If a client offers only HTTP/1.1 on the gRPC port, no protocol is negotiated. The client is still
served, as in etcd.
"""

_FileStamps = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, slots=True)
class TlsSnapshot:
    """The TLS configuration for new connections, valid until a file changes."""

    server_contexts: Mapping[str, ssl.SSLContext]
    """The server context for each kind of listener."""
    client_context: ssl.SSLContext
    revoked: RevokedSerials
    pair: LoadedKeyPair
    client_pair: LoadedKeyPair
    expires_at: datetime
    """The earliest expiry time of this member's certificates."""


class Credentials:
    """The TLS credentials of the client or peer side.

    Call `open` once at startup and `current` for every connection.
    """

    def __init__(self, settings: TlsSettings) -> None:
        self.settings = settings
        self.snapshot: TlsSnapshot | None = None
        """The most recent usable configuration."""
        self.load_error = ""
        """Why the current files are unusable; empty if they are usable."""
        self._fatal_error = ""
        """Why all new connections are being rejected; empty if they are accepted."""
        self._stamps: _FileStamps = ()
        self._tried_at = 0.0
        self._reload_task: asyncio.Task[None] | None = None
        self._connections = OpenConnections()

    async def open(self) -> None:
        """Loads all files. Raises BadFileError if any is invalid."""
        self._stamps = self._stat_files()
        self.snapshot, _ = await asyncio.to_thread(self._read)
        await self._connections.enforce(self.snapshot.revoked)
        self.log_expiry()

    async def current(self) -> TlsSnapshot:
        """Returns the current configuration, reloading the files if they have changed.

        Raises BadFileError while the CA bundle or CRL is unusable.
        """
        if self._reload_task is None:
            stamps = self._stat_files()
            needs_reload = self.load_error or self._self_signed_expired()
            retrying = needs_reload and time.monotonic() - self._tried_at > RETRY_S
            if stamps != self._stamps or retrying:
                self._reload_task = asyncio.get_running_loop().create_task(self._reload(stamps))
        if self._reload_task is not None:
            await shielded(self._reload_task)
        if self._fatal_error:
            raise BadFileError(self._fatal_error)
        assert self.snapshot is not None, "not opened"
        return self.snapshot

    def enforce_revocation(self, stream: TlsStream) -> None:
        """Raises ConnectionRejectedError if the remote certificate is revoked, and otherwise closes
        the connection once it is."""
        if self.settings.revoked:
            self._connections.admit(stream)

    def _self_signed_expired(self) -> bool:
        """Returns whether an automatically generated certificate has expired and must be
        replaced."""
        snapshot = self.snapshot
        self_signed = self.settings.self_signed is not None
        return self_signed and snapshot is not None and snapshot.expires_at <= datetime.now(UTC)

    def log_expiry(self) -> None:
        """Logs a warning if a certificate expires soon, or an error if it has expired."""
        snapshot = self.snapshot
        if snapshot is None:
            return
        days = (snapshot.expires_at - datetime.now(UTC)).total_seconds() / 86_400
        if days < EXPIRY_WARNING_DAYS:
            _LOG.log(
                logging.ERROR if days <= 0 else logging.WARNING,
                "certificate %s or one of its issuers %s on %s: %s",
                snapshot.pair.path,
                "expired" if days <= 0 else "ends",
                f"{snapshot.expires_at:%Y-%m-%d %H:%M} UTC",
                (
                    "clients and peers will reject it; replace the file, and new connections use "
                    "it immediately"
                )
                if days <= 0
                else "replace the file before then; no restart is needed",
            )
        for note in snapshot.revoked.warnings:
            _LOG.warning("%s", note)

    def _stat_files(self) -> _FileStamps:
        return tuple(map(file_stamp, self.settings.files))

    async def _reload(self, stamps: _FileStamps) -> None:
        previous = self.load_error
        self._stamps = stamps
        self._tried_at = time.monotonic()
        try:
            self.snapshot, self.load_error = await asyncio.to_thread(self._read)
            self._fatal_error = ""
            await self._connections.enforce(self.snapshot.revoked)
        except BadFileError as error:
            self.load_error = self._fatal_error = str(error)
        finally:
            self._reload_task = None
        if self._fatal_error and self._fatal_error != previous:
            _LOG.error("%s. Rejecting new connections until this is fixed", self._fatal_error)
        elif self.load_error and self.load_error != previous:
            _LOG.error("%s. Continuing to use the previous certificate", self.load_error)
        elif not self.load_error:
            _LOG.info("reloaded TLS certificates for new connections")
            self.log_expiry()

    # The following methods run in a worker thread.

    def _read(self) -> tuple[TlsSnapshot, str]:
        """Loads the files. Returns the configuration and, if it retains the old certificate, why.

        Raises BadFileError for any invalid file at startup, and later only for the CA bundle and
        CRL.
        """
        settings = self.settings
        ca_pem = ""
        authorities: tuple[x509.Certificate, ...] = ()
        if settings.authorities:
            flag = f"{settings.prefix}trusted-ca-file"
            ca_pem, authorities, note = read_listener_authorities(settings.authorities, flag)
            if note:
                _LOG.warning("%s", note)
        revoked = RevokedSerials({})
        if settings.revoked:
            flag = f"{settings.prefix or 'client-'}crl-file"
            revoked = read_revoked(settings.revoked, flag, authorities)
        previous = self.snapshot
        try:
            pair, client_pair = self._read_pairs()
            return self._build_snapshot(pair, client_pair, ca_pem, authorities, revoked), ""
        except BadFileError as error:
            if previous is None:
                raise
            load_error = str(error)
        return self._build_snapshot(
            previous.pair, previous.client_pair, ca_pem, authorities, revoked
        ), load_error

    def _read_pairs(self) -> tuple[LoadedKeyPair, LoadedKeyPair]:
        settings = self.settings
        prefix = settings.prefix
        if settings.self_signed is not None:
            pair = self_signed_pair(settings.self_signed)
            return pair, pair
        pair = read_pair(
            settings.certificate, settings.key, f"{prefix}cert-file", f"{prefix}key-file"
        )
        client_pair = pair
        if settings.calling_certificate:
            client_pair = read_pair(
                settings.calling_certificate,
                settings.calling_key,
                f"{prefix}client-cert-file",
                f"{prefix}client-key-file",
            )
        if self.snapshot is None:  # at startup
            for key, flag in (
                (settings.key, "key-file"),
                (settings.calling_key, "client-key-file"),
            ):
                warning = key_warning(key, f"{prefix}{flag}") if key else ""
                if warning:
                    _LOG.warning("%s", warning)
            if prefix and settings.demands_certificates and not client_pair.allows_client_auth:
                _LOG.error(
                    "certificate %s does not allow client authentication, so peers will reject "
                    "connections from this member; reissue it with client usage or set "
                    "--peer-client-cert-file",
                    client_pair.path,
                )
        return pair, client_pair

    def _build_snapshot(
        self,
        pair: LoadedKeyPair,
        client_pair: LoadedKeyPair,
        ca_pem: str,
        authorities: tuple[x509.Certificate, ...],
        revoked: RevokedSerials,
    ) -> TlsSnapshot:
        settings = self.settings
        try:
            return TlsSnapshot(
                server_contexts={
                    kind: server_context(settings, pair.pem, ca_pem, protocols)
                    for kind, protocols in PROTOCOLS.items()
                },
                client_context=client_context(settings, client_pair.pem, ca_pem),
                revoked=revoked,
                pair=pair,
                client_pair=client_pair,
                expires_at=min(each.expires_at(authorities) for each in (pair, client_pair)),
            )
        except (ssl.SSLError, ValueError) as error:
            raise BadFileError(
                f"OpenSSL rejected certificate {pair.path}, its key or another TLS setting: {error}"
            ) from None
        except OSError as error:
            raise BadFileError(f"cannot pass certificate {pair.path} to OpenSSL: {error}") from None


def self_signed_pair(settings: SelfSignedSettings) -> LoadedKeyPair:
    """Returns the self-signed certificate, generating it if it is missing or expired.

    An existing certificate is reused while it is valid, because clients may have pinned it. Raises
    BadFileError.
    """
    directory, certificate, key = settings.directory, settings.certificate, settings.key
    if certificate.exists() and key.exists():
        try:
            existing = read_pair(str(certificate), str(key), "auto-tls", "auto-tls")
        except BadFileError:
            pass  # partially written before a crash
        else:
            if existing.expires_at(()) > datetime.now(UTC):
                return existing
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        key_pair = make_self_signed(settings.hosts, timedelta(days=365 * settings.validity_years))
        write_atomic(key, private_pem(key_pair.key), 0o600)
        write_atomic(certificate, pem((key_pair.certificate,)).encode(), 0o644)
    except OSError as error:
        raise BadFileError(
            f"cannot write a self-signed certificate to {directory}: {error.strerror}; make the "
            "directory writable or specify a certificate"
        ) from None
    return read_pair(str(certificate), str(key), "auto-tls", "auto-tls")


# ---- contexts -----------------------------------------------------------------------------------
# Builds the server and client SSL contexts.


_VERSIONS = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}


def server_context(
    settings: TlsSettings, pair: bytes, authorities: str, protocols: tuple[str, ...]
) -> ssl.SSLContext:
    """Creates the context for a listener that offers `protocols` through ALPN."""
    context = new_context(ssl.PROTOCOL_TLS_SERVER)
    _restrict_protocol(context, settings)
    context.options |= ssl.OP_NO_RENEGOTIATION
    _load_key_pair(context, pair)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    if settings.demands_certificates:
        context.verify_mode = ssl.CERT_REQUIRED
        _trust(context, authorities, ssl.Purpose.CLIENT_AUTH)
    return context


def client_context(settings: TlsSettings, pair: bytes | None, authorities: str) -> ssl.SSLContext:
    """Creates the context for outgoing connections."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    _restrict_protocol(context, settings)
    if pair is not None:
        _load_key_pair(context, pair)
    if settings.self_signed is not None:
        # Every member has its own self-signed certificate. This prevents eavesdropping but not
        # impersonation.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        _trust(context, authorities, ssl.Purpose.SERVER_AUTH)
    return context


def _restrict_protocol(context: ssl.SSLContext, settings: TlsSettings) -> None:
    context.minimum_version = _VERSIONS[settings.oldest_version]
    context.maximum_version = _VERSIONS[settings.newest_version]
    if settings.ciphers:
        context.set_ciphers(settings.ciphers)


def _trust(context: ssl.SSLContext, authorities: str, purpose: ssl.Purpose) -> None:
    if authorities:
        context.load_verify_locations(cadata=authorities)
        # As in Go, every CA in the file is a trust anchor, even if it is not self-signed.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    else:
        context.load_default_certs(purpose)


def _load_key_pair(context: ssl.SSLContext, pair: bytes) -> None:
    """Loads exactly the validated certificate and key, even if their files have changed since."""
    with key_file(pair) as path:
        context.load_cert_chain(path, password=_no_password)


def _no_password() -> str:
    raise ValueError("the key is password-protected")
