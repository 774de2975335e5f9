"""Settings for TLS and authentication, parsed from the server's flags.

This module reads no files and imports no cryptography libraries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

ProtocolFactory = Callable[[], asyncio.Protocol]


class TlsWrapper(Protocol):
    """The interface of `security.tls_acceptor.TlsAcceptor`, for modules that should not import
    it."""

    def wrap(self, factory: ProtocolFactory, also_plain: bool = False) -> ProtocolFactory:
        """Wraps a listener's protocol factory with TLS."""


class SecureDialer(Protocol):
    """The interface of `security.server_tls.TlsDialer`, for modules that should not import it."""

    async def connect(
        self, protocol: asyncio.Protocol, host: str, port: int, path: str = ""
    ) -> None:
        """Connects over TLS and attaches `protocol`. Raises OSError."""


def certificate_user(transport: asyncio.BaseTransport) -> str | None:
    """Returns the user name from the client certificate (--client-cert-auth).

    Returns "" if the certificate has no common name, and None if certificates do not identify
    users.
    """
    user: str | None = transport.get_extra_info("certificate_user")
    return user


@dataclass(frozen=True, slots=True)
class SelfSignedSettings:
    """Settings for the self-signed certificate that the server generates if none is configured."""

    directory: Path
    hosts: tuple[str, ...]
    """The host names and IP addresses in the certificate."""
    validity_years: int

    @property
    def certificate(self) -> Path:
        """The certificate file, which clients may pin. Removing or replacing it changes the
        certificate in use."""
        return self.directory / "cert.pem"

    @property
    def key(self) -> Path:
        return self.directory / "key.pem"


@dataclass(frozen=True, slots=True)
class TlsSettings:
    """The TLS settings of a member's client or peer side. Unset file paths are empty."""

    prefix: str
    """The prefix of this side's flags: `peer-` or empty."""
    certificate: str = ""
    key: str = ""
    calling_certificate: str = ""
    """The client certificate for outgoing connections. Defaults to `certificate`."""
    calling_key: str = ""
    authorities: str = ""
    revoked: str = ""
    demands_certificates: bool = False
    """Whether clients must present a certificate signed by a trusted CA."""
    names_users: bool = False
    """Whether the common name of a client certificate identifies a user."""
    allowed_names: tuple[str, ...] = ()
    """If set, the certificate must have one of these common names."""
    allowed_hosts: tuple[str, ...] = ()
    """If set, the certificate must be valid for one of these host names."""
    checks_addresses: bool = False
    """Whether the certificate must be valid for the connection's source address."""
    self_signed: SelfSignedSettings | None = None
    oldest_version: str = "TLS1.2"
    newest_version: str = ""
    ciphers: str = ""
    """The TLS 1.2 cipher suites in OpenSSL notation. Empty selects the default."""

    @property
    def files(self) -> tuple[str, ...]:
        """The paths of all configured files."""
        generated = self.self_signed
        paths = (
            self.certificate,
            self.key,
            self.calling_certificate,
            self.calling_key,
            self.authorities,
            self.revoked,
            *(() if generated is None else (str(generated.certificate), str(generated.key))),
        )
        return tuple(name for name in paths if name)


@dataclass(frozen=True, slots=True)
class LoginConfig:
    """Authentication settings. The defaults match etcd's."""

    tokens: str = "simple"
    """The token type: `simple`, `jwt`, or empty to disable password login."""
    jwt: Mapping[str, str] = field(default_factory=dict)
    """The options of the `jwt` token type."""
    token_ttl_s: float = 300.0
    """How long an unused simple token stays valid."""
    bcrypt_cost: int = 10
