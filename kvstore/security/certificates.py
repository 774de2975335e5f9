"""Generates certificate authorities (CAs) and certificates.

Keys use ECDSA, and lifetimes are short enough for operators to keep track of. Certificates are
created in memory; `folder` stores them in files.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from pathlib import Path
from typing import TypeAlias, TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

__all__ = (
    "AUTHORITY_DAYS",
    "CERTIFICATE_DAYS",
    "COMMON_NAME_MAX",
    "MESH",
    "Made",
    "PrivateKey",
    "PublicKey",
    "Use",
    "as_host",
    "extension",
    "general_name",
    "make_authority",
    "make_certificate",
    "make_identity",
    "make_request",
    "make_self_signed",
    "new_key",
    "pem",
    "private_pem",
    "revoke",
    "write_together",
    "write_whole",
)

AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 730
COMMON_NAME_MAX = 64
"""The maximum length of a common name in X.509."""

MESH = "kvstore mesh"
"""The organization name in service certificates and in the mesh CA. Members use it to recognize
these certificates and never treat them as user identities."""

PrivateKey: TypeAlias = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
PublicKey: TypeAlias = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
"""Generated keys use ECDSA. An operator-supplied CA may use RSA."""

T = TypeVar("T", bound=x509.ExtensionType)

_CLOCKS_DIFFER = timedelta(minutes=5)
_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")


class Use(Enum):
    """The extended key usage of a certificate."""

    SERVER = (ExtendedKeyUsageOID.SERVER_AUTH,)
    CLIENT = (ExtendedKeyUsageOID.CLIENT_AUTH,)
    BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


@dataclass(frozen=True, slots=True)
class Made:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: PrivateKey


def new_key() -> ec.EllipticCurvePrivateKey:
    """Generates a P-256 key, which is fast and supported by every TLS library."""
    return ec.generate_private_key(ec.SECP256R1())


def private_pem(key: PrivateKey) -> bytes:
    """Encodes a key as PEM. It is unencrypted because servers start unattended."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def make_request(key: PrivateKey) -> bytes:
    """Creates a PEM certificate signing request with no names, leaving them to the issuer."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def make_authority(title: str, organization: str = "") -> Made:
    """Creates a self-signed CA. Its name has a unique suffix to distinguish it from other CAs."""
    key = new_key()
    identity = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = _name(f"{title} {identity.digest.hex()[:8]}", organization)
    now = datetime.now(UTC)
    builder = (
        _builder(name, name, key.public_key(), now, now + timedelta(days=AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(identity, critical=False)
    )
    return Made(builder.sign(key, hashes.SHA256()), key)


def make_certificate(
    authority: Made,
    common_name: str,
    use: Use,
    hosts: Sequence[str] = (),
    key: PrivateKey | None = None,
) -> Made:
    """Issues a certificate for `hosts` (see `as_host`). Generates a key if `key` is None."""
    key = key or new_key()
    now = datetime.now(UTC)
    names = [general_name(each) for each in hosts]
    life = timedelta(days=CERTIFICATE_DAYS)
    made = _sign(authority, _name(common_name), key.public_key(), use, names, now, life)
    return Made(made, key)


def make_identity(
    authority: Made, identity: str, key: PublicKey, now: datetime, life: timedelta
) -> x509.Certificate:
    """Issues a service certificate for both server and client authentication.

    Its only name is the URI `identity`.
    """
    names = [x509.UniformResourceIdentifier(identity)]
    return _sign(authority, _name("", MESH), key, Use.BOTH, names, now, life)


def _sign(
    authority: Made,
    subject: x509.Name,
    key: PublicKey,
    use: Use,
    names: Sequence[x509.GeneralName],
    now: datetime,
    life: timedelta,
) -> x509.Certificate:
    """Signs a leaf certificate that expires no later than its CA."""
    above = authority.certificate
    end = min(now + life, above.not_valid_after_utc)
    builder = (
        _builder(subject, above.subject, key, now, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(use.value), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(_key_id(authority), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def revoke(
    authority: Made,
    serials: Iterable[int],
    before: x509.CertificateRevocationList | None,
) -> x509.CertificateRevocationList:
    """Returns a new CRL with the entries of `before` plus `serials`.

    The CRL is reissued on every revocation, so its next update is set to the CA's expiry time.
    """
    now = datetime.now(UTC)
    entries = list(before or ())
    known = {each.serial_number for each in entries}
    for serial in serials:
        if serial not in known:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
            entries.append(entry.build())
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(authority.certificate.subject)
        .last_update(now - _CLOCKS_DIFFER)
        .next_update(authority.certificate.not_valid_after_utc)
    )
    for each in entries:
        builder = builder.add_revoked_certificate(each)
    return builder.sign(authority.key, hashes.SHA256())


def make_self_signed(hosts: Sequence[str], life: timedelta) -> Made:
    """Creates a self-signed certificate, which provides encryption but no authentication."""
    key = new_key()
    name = _name("", "kvstore")
    now = datetime.now(UTC)
    builder = (
        _builder(name, name, key.public_key(), now, now + life)
        .add_extension(x509.SubjectAlternativeName([general_name(each) for each in hosts]), False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        .add_extension(x509.ExtendedKeyUsage(Use.BOTH.value), False)
    )
    return Made(builder.sign(key, hashes.SHA256()), key)


def pem(certificates: Iterable[x509.Certificate]) -> str:
    """Encodes certificates as concatenated PEM."""
    return "".join(
        each.public_bytes(serialization.Encoding.PEM).decode("ascii") for each in certificates
    )


def extension(signed: x509.Certificate | x509.CertificateSigningRequest, kind: type[T]) -> T | None:
    """Returns an extension of a certificate or signing request, or None if it is absent."""
    try:
        return signed.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def as_host(text: str) -> str:
    """Normalizes a host name or IP address for use in a certificate. Raises ValueError."""
    host = text.strip()
    try:
        return str(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        pass
    if "://" in host or re.search(r":\d+$", host) or "/" in host:
        raise ValueError(f"invalid host {text!r:.300}: omit the scheme, port and path")
    try:
        name = host.rstrip(".").encode("idna").decode("ascii").lower()
    except UnicodeError:
        name = ""
    labels = name.removeprefix("*.").split(".")
    if not all(_LABEL.fullmatch(each) for each in labels) or len(name) > 253:
        raise ValueError(f"invalid host {text!r:.300}: not a host name or IP address")
    return name


def general_name(host: str) -> x509.GeneralName:
    """Converts a host name or IP address to a subject alternative name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def write_whole(path: Path, data: bytes, mode: int) -> None:
    """Writes a file atomically. Its permissions are never wider than `mode`."""
    write_together(((path, data, mode),))


def write_together(files: Iterable[tuple[Path, bytes, int]]) -> None:
    """Writes several (path, content, mode) files, each atomically.

    All files are synced before the first is renamed, so they change in quick succession.
    """
    drafts = []
    for path, data, mode in files:
        draft = path.with_name(path.name + ".new")
        draft.unlink(missing_ok=True)
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        drafts.append((draft, path))
    for draft, path in drafts:
        draft.replace(path)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: PublicKey,
    now: datetime,
    end: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCKS_DIFFER)
        .not_valid_after(end)
    )


def _key_id(authority: Made) -> x509.AuthorityKeyIdentifier:
    """Returns the key identifier from the CA's own certificate, which verifiers use to find it."""
    own = extension(authority.certificate, x509.SubjectKeyIdentifier)
    if own is None:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _name(common_name: str, organization: str = "") -> x509.Name:
    parts = ((NameOID.ORGANIZATION_NAME, organization), (NameOID.COMMON_NAME, common_name))
    return x509.Name([x509.NameAttribute(kind, value) for kind, value in parts if value])


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
