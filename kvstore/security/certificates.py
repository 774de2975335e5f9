"""Generates certificate authorities (CAs) and certificates.

Keys use ECDSA, and lifetimes are short enough for operators to keep track of. Certificates are
created in memory; `folder` stores them in files.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 730
COMMON_NAME_MAX = 64
"""The maximum length of a common name in X.509."""

MESH = "kvstore mesh"
"""The organization name in service certificates and in the mesh CA. Members use it to recognize
these certificates and never treat them as user identities."""

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
type PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
"""Generated keys use ECDSA. An operator-supplied CA may use RSA."""


_CLOCK_SKEW = timedelta(minutes=5)
_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")


class KeyPurpose(Enum):
    """The extended key usage of a certificate."""

    SERVER = (ExtendedKeyUsageOID.SERVER_AUTH,)
    CLIENT = (ExtendedKeyUsageOID.CLIENT_AUTH,)
    BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


@dataclass(frozen=True, slots=True)
class KeyPair:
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


def make_authority(title: str, organization: str = "") -> KeyPair:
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
    return KeyPair(builder.sign(key, hashes.SHA256()), key)


def make_certificate(
    authority: KeyPair,
    common_name: str,
    purpose: KeyPurpose,
    hosts: Sequence[str] = (),
    key: PrivateKey | None = None,
    lifetime: timedelta = timedelta(days=CERTIFICATE_DAYS),
) -> KeyPair:
    """Issues a certificate for `hosts` (see `normalize_host`). Generates a key if `key` is None."""
    key = key or new_key()
    now = datetime.now(UTC)
    names = [general_name(each) for each in hosts]
    certificate = _sign(
        authority, _name(common_name), key.public_key(), purpose, names, now, lifetime
    )
    return KeyPair(certificate, key)


def make_identity(
    authority: KeyPair, identity: str, key: PublicKey, now: datetime, lifetime: timedelta
) -> x509.Certificate:
    """Issues a service certificate for both server and client authentication.

    Its only name is the URI `identity`.
    """
    names = [x509.UniformResourceIdentifier(identity)]
    return _sign(authority, _name("", MESH), key, KeyPurpose.BOTH, names, now, lifetime)


def _sign(
    authority: KeyPair,
    subject: x509.Name,
    key: PublicKey,
    purpose: KeyPurpose,
    names: Sequence[x509.GeneralName],
    now: datetime,
    lifetime: timedelta,
) -> x509.Certificate:
    """Signs a leaf certificate that expires no later than its CA."""
    issuer = authority.certificate
    end = min(now + lifetime, issuer.not_valid_after_utc)
    builder = (
        _builder(subject, issuer.subject, key, now, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purpose.value), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(_key_id(authority), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def revoke(
    authority: KeyPair,
    serials: Iterable[int],
    previous: x509.CertificateRevocationList | None,
) -> x509.CertificateRevocationList:
    """Returns a new CRL with the entries of `previous` plus `serials`.

    The CRL is reissued on every revocation, so its next update is set to the CA's expiry time.
    """
    now = datetime.now(UTC)
    entries = list(previous or ())
    revoked_serials = {each.serial_number for each in entries}
    for serial in serials:
        if serial not in revoked_serials:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
            entries.append(entry.build())
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(authority.certificate.subject)
        .last_update(now - _CLOCK_SKEW)
        .next_update(authority.certificate.not_valid_after_utc)
    )
    for each in entries:
        builder = builder.add_revoked_certificate(each)
    return builder.sign(authority.key, hashes.SHA256())


def make_self_signed(hosts: Sequence[str], lifetime: timedelta) -> KeyPair:
    """Creates a self-signed certificate, which provides encryption but no authentication."""
    key = new_key()
    name = _name("", "kvstore")
    now = datetime.now(UTC)
    builder = (
        _builder(name, name, key.public_key(), now, now + lifetime)
        .add_extension(x509.SubjectAlternativeName([general_name(each) for each in hosts]), False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        .add_extension(x509.ExtendedKeyUsage(KeyPurpose.BOTH.value), False)
    )
    return KeyPair(builder.sign(key, hashes.SHA256()), key)


def pem(certificates: Iterable[x509.Certificate]) -> str:
    """Encodes certificates as concatenated PEM."""
    return "".join(
        each.public_bytes(serialization.Encoding.PEM).decode("ascii") for each in certificates
    )


def extension[T: x509.ExtensionType](
    signed: x509.Certificate | x509.CertificateSigningRequest, kind: type[T]
) -> T | None:
    """Returns an extension of a certificate or signing request, or None if it is absent."""
    try:
        return signed.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def normalize_host(text: str) -> str:
    """Normalizes a host name or IP address for use in a certificate. Raises ValueError."""
    host = text.strip()
    with contextlib.suppress(ValueError):
        return str(ipaddress.ip_address(host.strip("[]")))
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
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
    )


def _key_id(authority: KeyPair) -> x509.AuthorityKeyIdentifier:
    """Returns the key identifier from the CA's own certificate, which verifiers use to find it."""
    key_id = extension(authority.certificate, x509.SubjectKeyIdentifier)
    if key_id is None:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id)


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
