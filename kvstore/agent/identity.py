"""Keeps the identity of a service on its machine: a certificate for hours, and whom to trust.

The key is made here and stays here. Any member signs the certificate. It is renewed at half of its
life, and as soon as another authority signs. While no member signs, the old one stays in use, and
the log says how long that can last.

    identity = Identity(client, "order", Path("/run/order/identity"))
    await identity.obtain()                      # the files are there, so Envoy can start
    keeping = asyncio.create_task(identity.keep())

These are the files, for every program that speaks TLS in the service's name:

    cert.pem       the certificate, then those up to an authority that is trusted
    key.pem        its key, which only the owner of the files may read
    ca.pem         whom to trust
    default.json   certificate and key, as Envoy's secret discovery reads them from files
    ROOTCA.json    whom to trust, in the same form

Each file changes as a whole, by being moved into its place: that is what Envoy watches for. The two
for Envoy contain the certificates themselves, so it never sees a key and a certificate of different
days. Other programs read cert.pem and key.pem again after a while; these two change one right after
the other.

Sidecars and gateways get no key.pem. A DestinationRule or Gateway can name any PEM file on a
proxy's host, so it could make a neighbour's proxy use that key. It cannot name default.json.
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
from kvstore.client import identities
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError, PermissionDeniedError
from kvstore.client.registry import operations
from kvstore.errors import Code
from kvstore.security.certificates import make_request, new_key, private_pem, write_together

__all__ = ("Held", "Identity", "IdentityFiles", "IdentityRefused")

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
"""Asking again is useless until somebody changes something."""
_AWAY: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)


class IdentityRefused(Exception):  # noqa: N818 - an outcome
    """The cluster refuses the service's identity. The text says why."""


class Identity:
    """The identity of one service. `obtain` it before anything needs its files, then `keep` it in a
    task."""

    def __init__(
        self,
        client: AsyncClient,
        service: str,
        directory: Path,
        *,
        namespace: str = "default",
        chance: Callable[[], float] = random.random,
        wall: Callable[[], float] = time.time,
        key_file: bool = True,
    ) -> None:
        """`directory` is made if it is missing. Nobody else should write there. Without `key_file`,
        only Envoy's file contains the key."""
        self.files = IdentityFiles(directory, key_file=key_file)
        self.problem = ""
        """The reason why the last attempt to renew the files failed. Empty if it succeeded."""
        self._client = client
        self._service = service
        self._namespace = namespace
        self._chance = chance
        self._wall = wall
        self._held: Held | None = None
        self._signer = ""
        """The id of the authority that has signed our certificate."""
        self._due_s = 0.0
        """The time when the next certificate is due. This is Unix time, so that it is right after
        the machine has slept."""

    @property
    def is_good(self) -> bool:
        """Whether there is a certificate that has not ended."""
        return self._held is not None and self._held.ends.timestamp() > self._wall()

    async def obtain(self) -> None:
        """Returns when the files exist. If no member answers, old files will do as long as they are
        valid.

        Raises IdentityRefused, and OSError for files that cannot be written.
        """
        self._held = await asyncio.to_thread(self._find)
        if not self.is_good:
            await self._await_cluster()
        pause_s = limits.PAUSE_MIN_S
        while True:
            try:
                await self._renew()
                return
            except KvError as error:
                if error.code in _FINAL:
                    raise IdentityRefused(
                        f"no identity for {self._where()}: {self._reason(error)}"
                    ) from None
                self._held = await asyncio.to_thread(self._find)
                self._failed(self._reason(error))
            if self.is_good:
                return
            await asyncio.sleep(self._sooner(pause_s))
            pause_s = min(2 * pause_s, limits.IDENTITY_PAUSE_MAX_S)

    async def _await_cluster(self) -> None:
        """Returns when a member answers. The log says so if none does: whoever has no cluster yet
        should not have to think about certificates."""
        question = operations.get_instances(
            self._service, namespace=self._namespace, timeout=limits.CLUSTER_ANSWER_S
        )
        pause_s = limits.PAUSE_MIN_S
        while True:
            try:
                await self._client.call(question)
                return
            except KvError as error:
                if error.code not in _AWAY:
                    return  # somebody answers; other problems are reported where they matter
                if pause_s == limits.PAUSE_MIN_S:
                    _LOG.warning(
                        "no cluster yet: %s; start one (`kvstore local` for a trial), or say by "
                        "--endpoints where it is; trying on",
                        error.message,
                    )
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)

    async def keep(self) -> None:
        """Renews the files in time, for ever. Failed attempts are repeated."""
        pause_s = self._rest_s()
        failed_s = limits.PAUSE_MIN_S
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self._look()
            except (KvError, OSError) as error:
                self._failed(self._reason(error))
                pause_s = failed_s = min(2 * failed_s, limits.IDENTITY_PAUSE_MAX_S)
            else:
                pause_s, failed_s = self._rest_s(), limits.PAUSE_MIN_S

    def _rest_s(self) -> float:
        """Returns how long there is nothing to do."""
        left_s = min(self._due_s - self._wall(), self._sooner(limits.IDENTITY_LOOK_S))
        return max(left_s, limits.PAUSE_MIN_S)

    async def _look(self) -> None:
        """Asks which authorities to trust. Renews the certificate if it is due, or if its authority
        is leaving."""
        if self._wall() < self._due_s:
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
        self._held = await asyncio.to_thread(self._find)
        self._signer = signed.signer
        self._due_s = self._wall() + self._sooner(signed.renew_after_s)
        self.problem = ""
        _LOG.info("%s is %s until %s", self._where(), signed.identity, self._end())

    def _find(self) -> Held | None:
        """Returns the content of the files if they belong to this service."""
        held = self.files.read()
        ours = f"/ns/{self._namespace}/sa/{self._service}"
        return held if held is not None and held.identity.endswith(ours) else None

    def _failed(self, problem: str) -> None:
        """Logs the first failure, and also if the certificate has ended because of it."""
        before, self.problem = self.problem, problem
        if self._held is not None and not self.is_good:
            _LOG.error("the certificate of %s ended at %s: %s", self._where(), self._end(), problem)
        elif not before:
            consequence = f"it has one until {self._end()}" if self.is_good else "it has none"
            _LOG.warning(
                "no new certificate for %s: %s; %s; trying on", self._where(), problem, consequence
            )

    def _reason(self, error: KvError | OSError) -> str:
        if isinstance(error, PermissionDeniedError):
            prefix = f"/kvstore/services/{self._where()}/"
            return f"{error}: our user needs the right to write all keys below {prefix}"
        return str(error)

    def _sooner(self, seconds: float) -> float:
        return seconds * (1 - limits.IDENTITY_JITTER * self._chance())

    def _where(self) -> str:
        return f"{self._namespace}/{self._service}"

    def _end(self) -> str:
        return "" if self._held is None else f"{self._held.ends:%Y-%m-%d %H:%M} UTC"


def _new_request() -> tuple[bytes, bytes]:
    """Makes a new key and the request for its certificate, both as PEM."""
    key = new_key()
    return private_pem(key), make_request(key)


_SECRET: Final = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
_DIRECTORY: Final = 0o700
_PRIVATE: Final = 0o600
_PUBLIC: Final = 0o644


class Held(NamedTuple):
    """The content of the files."""

    identity: str
    """`spiffe://…`"""
    ends: datetime


class IdentityFiles:
    """The files in one directory, into which nobody else may look."""

    def __init__(self, directory: Path, *, key_file: bool = True) -> None:
        self.directory = directory
        self._has_key_file = key_file
        self.certificate = directory / "cert.pem"
        self.key = directory / "key.pem"
        self.authorities = directory / "ca.pem"
        self.envoy_certificate = directory / "default.json"
        self.envoy_authorities = directory / "ROOTCA.json"

    def write(self, certificates: str, key: bytes, authorities: str) -> None:
        """Writes a new certificate with its key, and the authorities to trust. Raises OSError."""
        pair = {
            "certificate_chain": {"inline_string": certificates},
            "private_key": {"inline_string": key.decode("ascii")},
        }
        self.directory.mkdir(_DIRECTORY, parents=True, exist_ok=True)
        # Trust comes first, since the new certificate may be of a new authority.
        self.trust(authorities)
        write_together(
            (
                (self.envoy_certificate, _secret("default", tls_certificate=pair), _PRIVATE),
                *([(self.key, key, _PRIVATE)] if self._has_key_file else []),
                (self.certificate, certificates.encode("ascii"), _PUBLIC),
            )
        )

    def trust(self, authorities: str) -> None:
        """Writes the authorities to trust, unless they are the same. Raises OSError."""
        content = authorities.encode("ascii")
        if self.envoy_authorities.exists() and _content(self.authorities) == content:
            return
        trusted = {"trusted_ca": {"inline_string": authorities}}
        # ca.pem is written last. It shows that both files are done.
        write_together(
            (
                (self.envoy_authorities, _secret("ROOTCA", validation_context=trusted), _PUBLIC),
                (self.authorities, content, _PUBLIC),
            )
        )

    def read(self) -> Held | None:
        """Returns the certificate if its key fits and no file is missing."""
        if not (self.envoy_certificate.exists() and self.envoy_authorities.exists()):
            return None
        try:
            certificate = x509.load_pem_x509_certificate(_content(self.certificate))
            key = load_pem_private_key(self._read_key(), None)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        except (ValueError, TypeError, LookupError, x509.ExtensionNotFound):
            return None
        found = names.value.get_values_for_type(x509.UniformResourceIdentifier)
        if len(found) != 1 or key.public_key() != certificate.public_key():
            return None
        return Held(found[0], certificate.not_valid_after_utc)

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


def _secret(name: str, **what: Any) -> bytes:
    """Makes a file with one secret, in the form of an answer of secret discovery."""
    return json.dumps({"resources": [{"@type": _SECRET, "name": name, **what}]}).encode("ascii")
