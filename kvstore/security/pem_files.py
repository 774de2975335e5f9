"""Loads certificates, keys and certificate revocation lists (CRLs).

Error messages name the flag and the file, and suggest a remedy.
"""

from __future__ import annotations

import os
import re
import stat
from codecs import BOM_UTF8
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.security.certificates import MESH, extension, pem
from kvstore.security.limits import FILE_BYTES_MAX

_CRL = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", re.DOTALL)


class BadFileError(Exception):
    """A file cannot be used. The message is addressed to the operator."""


@dataclass(frozen=True, slots=True)
class LoadedKeyPair:
    """A certificate and its matching private key."""

    pem: bytes
    """The certificate chain and key as concatenated PEM."""
    path: str
    certificates: tuple[x509.Certificate, ...]
    """The leaf certificate followed by any intermediates."""

    @property
    def allows_client_auth(self) -> bool:
        """Whether the certificate allows client authentication."""
        uses = extension(self.certificates[0], x509.ExtendedKeyUsage)
        allowed = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)
        return uses is None or any(use in allowed for use in uses)

    def expires_at(self, authorities: Sequence[x509.Certificate]) -> datetime:
        """Returns the earliest expiry time of the chain, including its CA."""
        last = self.certificates[-1].issuer
        ca_expiries = [each.not_valid_after_utc for each in authorities if each.subject == last]
        expiries = [each.not_valid_after_utc for each in self.certificates]
        # A renewed CA appears twice, and only the later expiry matters.
        return min([*expiries, max(ca_expiries)] if ca_expiries else expiries)


@dataclass(frozen=True, slots=True)
class RevokedSerials:
    """The serial numbers of revoked certificates, by issuer."""

    serials: dict[x509.Name, frozenset[int]]
    warnings: tuple[str, ...] = ()
    """Warnings about the CRLs."""

    def find(self, chain: Sequence[bytes]) -> str:
        """Returns the hex serial number of the first revoked certificate in a DER chain, or ""."""
        for encoded in chain if self.serials else ():
            certificate = x509.load_der_x509_certificate(encoded)
            if certificate.serial_number in self.serials.get(certificate.issuer, ()):
                return f"{certificate.serial_number:x}"
        return ""


def read_file(path: str, flag: str) -> bytes:
    """Returns the contents of a file. Raises BadFileError."""
    try:
        found = os.stat(path)
        if stat.S_ISDIR(found.st_mode):
            raise BadFileError(f"--{flag}: {path} is a directory; specify a file")
        if not stat.S_ISREG(found.st_mode) or found.st_size > FILE_BYTES_MAX:
            raise BadFileError(
                f"--{flag}: {path} is not a regular file or is too large for a certificate, key "
                "or CRL"
            )
        return Path(path).read_bytes()
    except FileNotFoundError:
        raise BadFileError(f"--{flag}: file {path} does not exist; check the path") from None
    except PermissionError:
        raise BadFileError(
            f"--{flag}: permission denied reading {path}; make it readable by the user that runs "
            f"this process (uid {os.geteuid()})"
        ) from None
    except (OSError, ValueError) as error:
        raise BadFileError(f"--{flag}: cannot read {path}: {error}") from None


def _certificates(path: str, flag: str) -> tuple[bytes, tuple[x509.Certificate, ...]]:
    data = read_file(path, flag)
    try:
        return data, tuple(x509.load_pem_x509_certificates(data))
    except ValueError:
        raise BadFileError(
            f"--{flag}: {path} contains no valid PEM certificate (-----BEGIN CERTIFICATE-----)"
        ) from None


def read_pair(certificate: str, key: str, certificate_flag: str, key_flag: str) -> LoadedKeyPair:
    """Loads a certificate and its private key. Raises BadFileError."""
    data, certificates = _certificates(certificate, certificate_flag)
    secret = read_file(key, key_flag)
    try:
        private = load_pem_private_key(secret, None)
    except TypeError:
        raise BadFileError(
            f"--{key_flag}: key {key} is password-protected, which is not supported; decrypt it "
            f"with: openssl pkey -in {key} -out NEW"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise BadFileError(f"--{key_flag}: {key} contains no PEM private key") from None
    if private.public_key() != certificates[0].public_key():
        raise BadFileError(
            f"key {key} does not match certificate {certificate}; pass a matching pair to "
            f"--{key_flag} and --{certificate_flag}"
        )
    # OpenSSL skips a block that follows a byte order mark in the middle of a file.
    pair = (data + b"\n" + secret).replace(BOM_UTF8, b"")
    return LoadedKeyPair(pair, certificate, certificates)


def key_warning(key: str, flag: str) -> str:
    """Returns a warning if other users can access the key.

    Raises BadFileError if the key is world-writable.
    """
    mode = os.stat(key).st_mode
    if mode & stat.S_IWOTH:
        raise BadFileError(f"--{flag}: key {key} is world-writable; run: chmod 600 {key}")
    if mode & (stat.S_IRGRP | stat.S_IROTH | stat.S_IWGRP):
        # Only warn: group access may be intentional, and Kubernetes mounts secrets this way.
        return f"key {key} is accessible to other users on this host; restrict it with chmod 600"
    return ""


def read_authorities(path: str, flag: str) -> tuple[str, tuple[x509.Certificate, ...]]:
    """Loads a CA bundle and returns it as PEM and as objects. Raises BadFileError."""
    _, certificates = _certificates(path, flag)
    # Re-encode the bundle, because OpenSSL rejects comments with non-ASCII characters.
    return pem(certificates), certificates


def read_listener_authorities(
    path: str, flag: str
) -> tuple[str, tuple[x509.Certificate, ...], str]:
    """Loads the CA bundle for a listener. Returns the PEM, the certificates and a warning.

    The mesh CA is dropped from the bundle, because services are not users.
    """
    text, found = read_authorities(path, flag)
    accepted = tuple(each for each in found if not _is_mesh_ca(each))
    if len(accepted) == len(found):
        return text, found, ""
    if not accepted:
        raise BadFileError(
            f"--{flag}: {path} contains only the mesh CA (kvstore mesh), whose certificates "
            "members do not accept; specify a CA that signs user or member certificates"
        )
    return (
        pem(accepted),
        accepted,
        (f"--{flag}: ignoring the mesh CA (kvstore mesh) in {path}; remove it from the file"),
    )


def _is_mesh_ca(certificate: x509.Certificate) -> bool:
    named = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    return any(each.value == MESH for each in named)


def read_revoked(path: str, flag: str, authorities: Sequence[x509.Certificate]) -> RevokedSerials:
    """Loads one or more CRLs from a PEM or DER file. Raises BadFileError.

    A CRL that names a trusted CA as its issuer must be signed by that CA. An overdue CRL still
    applies: rejecting all clients would cause an outage, and ignoring it would admit revoked ones.
    """
    data = read_file(path, flag)
    try:
        blocks = _CRL.findall(data)
        lists = [x509.load_pem_x509_crl(block) for block in blocks]
        if not blocks:
            lists.append(x509.load_der_x509_crl(data))
        serials: dict[x509.Name, frozenset[int]] = {}
        warnings = []
        for each in lists:
            previous = serials.get(each.issuer, frozenset())
            serials[each.issuer] = previous | {entry.serial_number for entry in each}
            warnings += _check_crl(each, path, flag, authorities)
    except ValueError:
        raise BadFileError(
            f"--{flag}: {path} contains no certificate revocation list (CRL) in PEM or DER format"
        ) from None
    return RevokedSerials(serials, tuple(warnings))


def _check_crl(
    revoked: x509.CertificateRevocationList,
    path: str,
    flag: str,
    authorities: Sequence[x509.Certificate],
) -> list[str]:
    warnings = []
    issuer = revoked.issuer.rfc4514_string()
    signers = [each for each in authorities if each.subject == revoked.issuer]
    if signers and not any(_signed(revoked, each) for each in signers):
        raise BadFileError(
            f"--{flag}: the CRL in {path} is not signed by its stated issuer {issuer}; fetch it "
            "from that CA again"
        )
    if authorities and not signers:
        warnings.append(
            f"{path} contains a CRL from {issuer}, which is not a trusted CA; it applies only to "
            "certificates with that issuer"
        )
    due = revoked.next_update_utc
    if due is not None and due < datetime.now(UTC):
        warnings.append(
            f"{path}: the CRL from {issuer} was due for an update on {due:%Y-%m-%d}; it still "
            "applies, but certificates revoked since then are accepted"
        )
    return warnings


def _signed(revoked: x509.CertificateRevocationList, authority: x509.Certificate) -> bool:
    try:
        return revoked.is_signature_valid(authority.public_key())  # type: ignore[arg-type]
    except InvalidSignature, UnsupportedAlgorithm, TypeError:
        return False
