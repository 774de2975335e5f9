"""Obtains and renews a service's workload certificate and CA bundle.

The private key is generated locally and never leaves the host. Any member can sign the certificate.
It is renewed halfway through its lifetime, and as soon as the signing CA changes. If renewal fails,
the old certificate stays in use and its expiry is logged.

    identity = Identity(client, "order", Path("/run/order/identity"))
    await identity.obtain()                      # the files exist, so Envoy can start
    renewal = asyncio.create_task(identity.keep())

The directory contains:

    cert.pem       the certificate and its chain up to a trusted CA
    key.pem        the private key, readable only by the owner
    ca.pem         the CA bundle
    default.json   the certificate and key, for Envoy's file-based SDS
    ROOTCA.json    the CA bundle, in the same format

Each file is replaced by an atomic rename, which is what Envoy watches for. The two JSON files embed
their content, so Envoy never sees a mismatched key and certificate. Other applications must reload
cert.pem and key.pem periodically; these two are replaced in immediate succession.

Sidecars and gateways get no key.pem. A DestinationRule or Gateway can name any PEM file on a
proxy's host, so it could make another workload's proxy use that key. It cannot name default.json.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvstore.agent import limits
from kvstore.base.atomic_files import write_atomic_many
from kvstore.base.backoff import Backoff
from kvstore.client import KvError, PermissionDeniedError, identities
from kvstore.client.aio import AsyncClient
from kvstore.client.registry import operations
from kvstore.errors import Code
from kvstore.security.certificates import make_request, new_key, private_pem

_LOG = logging.getLogger(__name__)
_FINAL: Final = frozenset(
    {
        Code.FAILED_PRECONDITION,
        Code.INVALID_ARGUMENT,
        Code.PERMISSION_DENIED,
        Code.UNAUTHENTICATED,
        Code.UNIMPLEMENTED,
    }
)
"""Permanent errors, for which retrying cannot help."""
_UNAVAILABLE: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)


class IdentityDeniedError(Exception):
    """The cluster rejected the certificate request. The message gives the reason."""


class Identity:
    """A service's workload identity. Call `obtain` before using its files, then run `renew_forever`
    as a task."""

    def __init__(
        self,
        client: AsyncClient,
        service: str,
        directory: Path,
        *,
        namespace: str = "default",
        rng: Callable[[], float] = random.random,
        wall: Callable[[], float] = time.time,
        key_file: bool = True,
    ) -> None:
        """`directory` is created if missing and must not be writable by others. Without `key_file`,
        only Envoy's file contains the key."""
        self.files = IdentityFiles(directory, key_file=key_file)
        self.problem = ""
        """Error from the last renewal attempt, or an empty string if it succeeded."""
        self._client = client
        self._service = service
        self._namespace = namespace
        self._qualified_name = f"{namespace}/{service}"
        self._rng = rng
        self._wall = wall
        self._certificate: CertificateInfo | None = None
        self._signer = ""
        """ID of the CA that signed the current certificate."""
        self._due_s = 0.0
        self._due_at = 0.0
        """Time of the next renewal on the wall clock, which counts a suspension of the host, and on
        the event loop's clock, which is never set back. The earlier one applies."""

    @property
    def is_valid(self) -> bool:
        """Whether there is an unexpired certificate."""
        return (
            self._certificate is not None
            and self._certificate.expires_at.timestamp() > self._wall()
        )

    async def obtain(self) -> None:
        """Waits until the files exist. If no member is reachable, existing valid files suffice.

        Raises IdentityDeniedError, or OSError if the files cannot be written.
        """
        self._certificate = await asyncio.to_thread(self._find)
        if not self.is_valid:
            await self._await_cluster()
        backoff = Backoff(limits.BACKOFF_MIN_S, limits.IDENTITY_BACKOFF_MAX_S)
        while True:
            try:
                await self._renew()
                return
            except KvError as error:
                if error.code in _FINAL:
                    raise IdentityDeniedError(
                        f"cannot obtain a certificate for {self._qualified_name}: "
                        f"{self._reason(error)}"
                    ) from None
                self._certificate = await asyncio.to_thread(self._find)
                self._failed(self._reason(error))
            if self.is_valid:
                return
            await asyncio.sleep(self._jittered(backoff.next_s()))

    async def _await_cluster(self) -> None:
        """Waits until a member responds.

        This check comes first so that a missing cluster is logged as such, not as a certificate
        error.
        """
        operation = operations.get_instances(
            self._service, namespace=self._namespace, timeout=limits.CLUSTER_RESPONSE_S
        )
        backoff = Backoff(limits.BACKOFF_MIN_S, limits.BACKOFF_MAX_S)
        while True:
            try:
                await self._client.call(operation)
                return
            except KvError as error:
                if error.code not in _UNAVAILABLE:
                    return  # a member responded; the certificate request reports other errors
                if backoff.is_first:
                    _LOG.warning(
                        "cannot reach the cluster: %s; check --endpoints, or start a test cluster "
                        "with `kvstore local`; retrying",
                        error.message,
                    )
            await asyncio.sleep(backoff.next_s())

    async def renew_forever(self) -> None:
        """Renews the files until canceled, retrying after failures."""
        delay_s = self._next_check_s()
        backoff = Backoff(2 * limits.BACKOFF_MIN_S, limits.IDENTITY_BACKOFF_MAX_S)
        while True:
            await asyncio.sleep(delay_s)
            try:
                await self._refresh()
            except (KvError, OSError) as error:
                self._failed(self._reason(error))
                delay_s = backoff.next_s()
            else:
                delay_s = self._next_check_s()
                backoff.reset()

    def _next_check_s(self) -> float:
        """Returns the delay until the next check."""
        remaining_s = min(self._due_in_s(), self._jittered(limits.IDENTITY_POLL_S))
        return max(remaining_s, limits.BACKOFF_MIN_S)

    def _due_in_s(self) -> float:
        return min(self._due_s - self._wall(), self._due_at - asyncio.get_running_loop().time())

    async def _refresh(self) -> None:
        """Refreshes the CA bundle, and renews the certificate if it is due or the signing CA has
        changed."""
        if self._due_in_s() > 0:
            trusted = await self._client.call(
                identities.authorities(timeout=limits.IDENTITY_CALL_S)
            )
            if trusted.signer == self._signer:
                await asyncio.to_thread(self.files.trust, trusted.authorities)
                self.problem = ""
                return
        await self._renew()

    async def _renew(self) -> None:
        key, request = await asyncio.to_thread(_new_request)
        signed = await self._client.call(
            identities.sign(
                self._service,
                request,
                namespace=self._namespace,
                timeout=limits.IDENTITY_CALL_S,
            )
        )
        await asyncio.to_thread(self.files.write, signed.certificates, key, signed.authorities)
        self._certificate = await asyncio.to_thread(self._find)
        self._signer = signed.signer
        due_in_s = self._jittered(signed.renew_after_s)
        self._due_s = self._wall() + due_in_s
        self._due_at = asyncio.get_running_loop().time() + due_in_s
        self.problem = ""
        _LOG.info(
            "obtained a certificate for %s as %s, valid until %s",
            self._qualified_name,
            signed.identity,
            self._expiry_text(),
        )

    def _find(self) -> CertificateInfo | None:
        """Returns the certificate on disk if it belongs to this service."""
        certificate = self.files.read()
        suffix = f"/ns/{self._namespace}/sa/{self._service}"
        return (
            certificate
            if certificate is not None and certificate.identity.endswith(suffix)
            else None
        )

    def _failed(self, problem: str) -> None:
        """Logs the first of consecutive failures, and every failure after the certificate has
        expired."""
        before, self.problem = self.problem, problem
        if self._certificate is not None and not self.is_valid:
            _LOG.error(
                "the certificate of %s expired at %s: %s",
                self._qualified_name,
                self._expiry_text(),
                problem,
            )
        elif not before:
            consequence = (
                f"the current one is valid until {self._expiry_text()}"
                if self.is_valid
                else "it has none yet"
            )
            _LOG.warning(
                "cannot obtain a new certificate for %s: %s; %s; retrying",
                self._qualified_name,
                problem,
                consequence,
            )

    def _reason(self, error: KvError | OSError) -> str:
        if isinstance(error, PermissionDeniedError):
            prefix = f"/kvstore/services/{self._qualified_name}/"
            return f"{error}: the agent's user needs write permission for the prefix {prefix}"
        return str(error)

    def _jittered(self, seconds: float) -> float:
        return seconds * (1 - limits.IDENTITY_JITTER * self._rng())

    def _expiry_text(self) -> str:
        return (
            ""
            if self._certificate is None
            else f"{self._certificate.expires_at:%Y-%m-%d %H:%M} UTC"
        )


def _new_request() -> tuple[bytes, bytes]:
    """Returns a new private key and its certificate signing request, both in PEM format."""
    key = new_key()
    return private_pem(key), make_request(key)


_SECRET: Final = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
_DIRECTORY: Final = 0o700
_PRIVATE: Final = 0o600
_PUBLIC: Final = 0o644


class CertificateInfo(NamedTuple):
    """The identity and expiry time of a certificate on disk."""

    identity: str
    """The SPIFFE ID."""
    expires_at: datetime


class IdentityFiles:
    """The identity files in a private directory."""

    def __init__(self, directory: Path, *, key_file: bool = True) -> None:
        self.directory = directory
        self._has_key_file = key_file
        self.certificate = directory / "cert.pem"
        self.key = directory / "key.pem"
        self.authorities = directory / "ca.pem"
        self.envoy_certificate = directory / "default.json"
        self.envoy_authorities = directory / "ROOTCA.json"

    def write(self, certificates: str, key: bytes, authorities: str) -> None:
        """Writes a new certificate, its key and the CA bundle. Raises OSError."""
        pair = {
            "certificate_chain": {"inline_string": certificates},
            "private_key": {"inline_string": key.decode("ascii")},
        }
        self.directory.mkdir(_DIRECTORY, parents=True, exist_ok=True)
        # Write the CA bundle first, because a new CA may have signed the certificate.
        self.trust(authorities)
        write_atomic_many(
            (
                (self.envoy_certificate, _secret("default", tls_certificate=pair), _PRIVATE),
                *([(self.key, key, _PRIVATE)] if self._has_key_file else []),
                (self.certificate, certificates.encode("ascii"), _PUBLIC),
            )
        )

    def trust(self, authorities: str) -> None:
        """Writes the CA bundle if it has changed. Raises OSError."""
        content = authorities.encode("ascii")
        if self.envoy_authorities.exists() and _content(self.authorities) == content:
            return
        trusted = {"trusted_ca": {"inline_string": authorities}}
        # ca.pem goes last, so its content shows that both files are current.
        write_atomic_many(
            (
                (self.envoy_authorities, _secret("ROOTCA", validation_context=trusted), _PUBLIC),
                (self.authorities, content, _PUBLIC),
            )
        )

    def read(self) -> CertificateInfo | None:
        """Returns the certificate's details, or None if a file is missing or the key does not
        match."""
        if not (self.envoy_certificate.exists() and self.envoy_authorities.exists()):
            return None
        try:
            certificate = x509.load_pem_x509_certificate(_content(self.certificate))
            key = load_pem_private_key(self._read_key(), None)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        except ValueError, TypeError, LookupError, x509.ExtensionNotFound:
            return None
        uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
        if len(uris) != 1 or key.public_key() != certificate.public_key():
            return None
        return CertificateInfo(uris[0], certificate.not_valid_after_utc)

    def _read_key(self) -> bytes:
        if self._has_key_file:
            return _content(self.key)
        (secret,) = json.loads(_content(self.envoy_certificate))["resources"]
        return str(secret["tls_certificate"]["private_key"]["inline_string"]).encode()


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _secret(name: str, **fields: Any) -> bytes:
    """Returns the content of an SDS file with one secret."""
    return json.dumps({"resources": [{"@type": _SECRET, "name": name, **fields}]}).encode("ascii")
