"""Certificate authorities and certificates for tests, each generated in a few milliseconds."""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

__all__ = ("CertificateAuthority", "IssuedCertificate")

_numbers = itertools.count(1)
_BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
SERVERS_ONLY = _BOTH[:1]
_SIGNS_CERTIFICATES = x509.KeyUsage(*[False] * 5, True, True, False, False)


def _name(common_name: str) -> x509.Name:
    if not common_name:
        return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "tests")])
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


@dataclass
class IssuedCertificate:
    """A certificate file and its key file."""

    cert: Path
    key: Path
    certificate: x509.Certificate

    def replace_by(self, other: IssuedCertificate) -> None:
        """Atomically replaces the key file and then the certificate file."""
        for mine, new in ((self.key, other.key), (self.cert, other.cert)):
            temporary = mine.with_suffix(".draft")
            temporary.write_bytes(new.read_bytes())
            temporary.replace(mine)


class CertificateAuthority:
    """A certificate authority. Its own certificate is stored in `file`."""

    def __init__(
        self,
        directory: Path,
        name: str = "authority",
        parent: CertificateAuthority | None = None,
        *,
        strict: bool = False,
    ) -> None:
        """Like many real CAs, it fails the default checks of Python 3.13, unless it is `strict`."""
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.name = _name(name)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.parent = parent
        """The parent CA. If set, issued certificates include this CA's certificate in their
        chain."""
        extensions = [x509.BasicConstraints(ca=True, path_length=None)]
        if strict:
            extensions.append(_SIGNS_CERTIFICATES)
        self.certificate = (parent or self)._sign(self.name, self._key, extensions, critical=strict)
        self.file = directory / f"{name}.pem"
        self.file.write_bytes(self.certificate.public_bytes(serialization.Encoding.PEM))

    def _sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        extensions: Sequence[x509.ExtensionType],
        days: float = 2,
        *,
        critical: bool = False,
    ) -> x509.Certificate:
        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self.name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=3))
            .not_valid_after(now + timedelta(days=days))
            # Key identifiers distinguish CAs that have the same name.
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False
            )
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical)
        return builder.sign(self._key, hashes.SHA256())

    def issue(
        self,
        common_name: str = "",
        hosts: Sequence[str] = ("127.0.0.1", "localhost"),
        *,
        days: float = 2,
        uses: Sequence[x509.ObjectIdentifier] = _BOTH,
        subject: x509.Name | None = None,
    ) -> IssuedCertificate:
        """Issues a client and server certificate. A negative `days` makes it expired."""
        key = ec.generate_private_key(ec.SECP256R1())
        extensions: list[x509.ExtensionType] = [x509.ExtendedKeyUsage(uses)]
        if hosts:
            extensions.append(x509.SubjectAlternativeName([_host(each) for each in hosts]))
        certificate = self._sign(subject or _name(common_name), key, extensions, days)
        stem = self.directory / f"{common_name or 'nameless'}-{next(_numbers)}"
        issued = IssuedCertificate(stem.with_suffix(".pem"), stem.with_suffix(".key"), certificate)
        chain = [certificate, *([self.certificate] if self.parent else [])]
        issued.cert.write_bytes(
            b"".join(each.public_bytes(serialization.Encoding.PEM) for each in chain)
        )
        issued.key.touch(0o600)
        issued.key.write_bytes(_key_pem(key))
        return issued

    def revoke(
        self, *revoked: IssuedCertificate | CertificateAuthority, days: float = 2, form: str = "PEM"
    ) -> bytes:
        """Returns a certificate revocation list."""
        now = datetime.now(UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.name)
            .last_update(now - timedelta(days=3))
            .next_update(now + timedelta(days=days))
        )
        for each in revoked:
            entry = x509.RevokedCertificateBuilder().serial_number(each.certificate.serial_number)
            builder = builder.add_revoked_certificate(entry.revocation_date(now).build())
        signed = builder.sign(self._key, hashes.SHA256())
        return signed.public_bytes(getattr(serialization.Encoding, form))


def _host(text: str) -> x509.GeneralName:
    if "://" in text:
        return x509.UniformResourceIdentifier(text)
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text)
