"""The PKI directory of a cluster: two CAs and the certificates they have issued.

Members have a separate CA. A peer certificate gives full access to the cluster, so a client
certificate must never be accepted on the peer port.

Preparing an existing directory replaces only certificates that expire soon or lack a host name.
They keep their keys, so a server that reloads in the meantime always sees a matching pair. Revoked
certificates are also replaced, with a new key.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from kvstore.base.atomic_files import write_atomic
from kvstore.base.paths import exists
from kvstore.security.certificates import (
    COMMON_NAME_MAX,
    KeyPair,
    KeyPurpose,
    PrivateKey,
    extension,
    make_authority,
    make_certificate,
    pem,
    private_pem,
    revoke,
)
from kvstore.security.limits import EXPIRY_WARNING_DAYS
from kvstore.security.pem_files import BadFileError

CLIENTS_AUTHORITY: Final = "ca"
MEMBERS_AUTHORITY: Final = "members-ca"
SERVER: Final = "server"
MEMBER: Final = "member"
CLIENT: Final = "client"

_TITLES: Final = {
    CLIENTS_AUTHORITY: "kvstore authority",
    MEMBERS_AUTHORITY: "kvstore members authority",
}
_PRIVATE_DIRECTORY: Final = 0o700
_PRIVATE: Final = 0o600
_PUBLIC: Final = 0o644


class CertificateAction(NamedTuple):
    """The action taken for one certificate."""

    path: Path
    done: str
    """`made`, `renewed` or `kept`."""
    certificate: x509.Certificate


@dataclass(frozen=True, slots=True)
class _CertificateSpec:
    """The specification of a required certificate."""

    stem: str
    authority: str
    common_name: str
    purpose: KeyPurpose
    hosts: tuple[str, ...] = ()


class PkiDirectory:
    """A PKI directory. Methods raise BadFileError for invalid contents and OSError for I/O
    errors."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def certificate(self, stem: str) -> Path:
        """Returns the path of a certificate, which may not exist."""
        return self.directory / f"{stem}.pem"

    def key(self, stem: str) -> Path:
        """Returns the path of a private key, which may not exist."""
        return self.directory / f"{stem}.key"

    def hosts(self) -> tuple[str, ...]:
        """Returns the hosts in the server certificate; empty if there is no certificate."""
        if not exists(self.certificate(SERVER)):
            return ()
        return hosts_of(self._read_certificate(SERVER))

    def prepare(self, hosts: Iterable[str], *, renew: bool = False) -> list[CertificateAction]:
        """Creates the CAs, server and member certificates for `hosts`, and a client certificate.

        With `renew`, valid certificates are replaced too, including their keys and names. CAs are
        never replaced.
        """
        names = tuple(hosts)
        self._open()
        return [
            self._authority(CLIENTS_AUTHORITY),
            self._issue(
                _CertificateSpec(SERVER, CLIENTS_AUTHORITY, SERVER, KeyPurpose.SERVER, names), renew
            ),
            self._issue(
                _CertificateSpec(CLIENT, CLIENTS_AUTHORITY, CLIENT, KeyPurpose.CLIENT), renew
            ),
            self._authority(MEMBERS_AUTHORITY),
            self._issue(
                _CertificateSpec(MEMBER, MEMBERS_AUTHORITY, MEMBER, KeyPurpose.BOTH, names), renew
            ),
        ]

    def user(self, name: str, *, renew: bool = False) -> CertificateAction:
        """Issues a client certificate for a user."""
        if not name or len(name) > COMMON_NAME_MAX or not name.isprintable():
            raise BadFileError(
                f"invalid user name {name!r:.100} for a certificate: must be 1 to "
                f"{COMMON_NAME_MAX} printable characters"
            )
        if not exists(self.certificate(CLIENTS_AUTHORITY)):
            raise BadFileError(
                f"{self.directory} contains no CA; create one with `kvstore cert init "
                f"{self.directory}`"
            )
        self._open()
        return self._issue(
            _CertificateSpec(_stem_of(name), CLIENTS_AUTHORITY, name, KeyPurpose.CLIENT), renew
        )

    def revoke(self, certificate: Path) -> tuple[Path, str]:
        """Adds a certificate to its CA's CRL. Returns the path of the CRL and the name of the CA.

        The CRL is written as DER, the only format that etcd accepts.
        """
        try:
            target = x509.load_pem_x509_certificate(certificate.read_bytes())
        except ValueError:
            raise BadFileError(f"{certificate} is not a PEM certificate") from None
        for stem, path in self.crl_paths().items():
            if not exists(self.certificate(stem)) or not signed_by(
                target, self._read_certificate(stem)
            ):
                continue
            crl = revoke(self._signer(stem), [target.serial_number], _read_crl(path))
            write_atomic(path, crl.public_bytes(Encoding.DER), _PUBLIC)
            return path, stem
        raise BadFileError(
            f"{certificate} was not issued by a CA in {self.directory}; only its issuer can "
            "revoke it"
        )

    def crl_paths(self) -> dict[str, Path]:
        """Returns the path of each CA's CRL, which may not exist."""
        return {
            CLIENTS_AUTHORITY: self.directory / "revoked.crl",
            MEMBERS_AUTHORITY: self.directory / "members-revoked.crl",
        }

    def _open(self) -> None:
        self.directory.mkdir(_PRIVATE_DIRECTORY, parents=True, exist_ok=True)

    def _authority(self, stem: str) -> CertificateAction:
        path = self.certificate(stem)
        if exists(path):
            return CertificateAction(path, "kept", self._read_certificate(stem))
        if exists(self.key(stem)):
            raise BadFileError(
                f"found CA key {self.key(stem)} without its certificate {path}; restore the "
                "certificate or use another directory"
            )
        key_pair = make_authority(_TITLES[stem])
        self._write(stem, key_pair)
        return CertificateAction(path, "made", key_pair.certificate)

    def _issue(self, spec: _CertificateSpec, renew: bool) -> CertificateAction:
        path, key = self.certificate(spec.stem), self.key(spec.stem)
        if renew or not (exists(path) or exists(key)):
            existed = exists(path)
            key_pair = make_certificate(
                self._signer(spec.authority), spec.common_name, spec.purpose, spec.hosts
            )
            self._write(spec.stem, key_pair)
            return CertificateAction(path, "renewed" if existed else "made", key_pair.certificate)
        existing = self._read_pair(spec.stem, "; use --renew to replace both")
        self._check_issuer(existing.certificate, spec)
        existing_hosts = hosts_of(existing.certificate)
        missing = [each for each in spec.hosts if each not in existing_hosts]
        revoked = self._is_revoked(existing.certificate, spec.authority)
        if not (missing or revoked or _expires_soon(existing.certificate)):
            return CertificateAction(path, "kept", existing.certificate)
        signer = self._signer(spec.authority)
        if not (missing or revoked) and _expires_soon(signer.certificate):
            # a new certificate would expire with the CA too
            return CertificateAction(path, "kept", existing.certificate)
        hosts = (*existing_hosts, *missing)
        if revoked:
            # The old key may be compromised, so do not reuse it.
            key_pair = make_certificate(signer, spec.common_name, spec.purpose, hosts)
            self._write(spec.stem, key_pair)
        else:
            key_pair = make_certificate(
                signer, spec.common_name, spec.purpose, hosts, key=existing.key
            )
            write_atomic(path, pem([key_pair.certificate]).encode(), _PUBLIC)
        return CertificateAction(path, "renewed", key_pair.certificate)

    def _is_revoked(self, certificate: x509.Certificate, authority: str) -> bool:
        revoked = _read_crl(self.crl_paths()[authority])
        if revoked is None:
            return False
        serial = certificate.serial_number
        return revoked.get_revoked_certificate_by_serial_number(serial) is not None

    def _check_issuer(self, certificate: x509.Certificate, spec: _CertificateSpec) -> None:
        authority = self._read_certificate(spec.authority)
        if not signed_by(certificate, authority):
            raise BadFileError(
                f"{self.certificate(spec.stem)} was not signed by "
                f"{self.certificate(spec.authority)}; use another directory, or replace it with "
                "--renew"
            )

    def _signer(self, stem: str) -> KeyPair:
        path, key = self.certificate(stem), self.key(stem)
        if not exists(key):
            raise BadFileError(
                f"CA key {key} is missing; restore it temporarily to issue certificates"
            )
        key_pair = self._read_pair(stem, "")
        if key_pair.certificate.not_valid_after_utc <= datetime.now(UTC):
            raise BadFileError(
                f"CA {path} has expired; create a new CA in another directory, and have servers "
                "and clients trust both until all certificates are replaced"
            )
        return key_pair

    # File access

    def _write(self, stem: str, key_pair: KeyPair) -> None:
        write_atomic(self.key(stem), private_pem(key_pair.key), _PRIVATE)
        write_atomic(self.certificate(stem), pem([key_pair.certificate]).encode(), _PUBLIC)

    def _read_certificate(self, stem: str) -> x509.Certificate:
        path = self.certificate(stem)
        try:
            return x509.load_pem_x509_certificate(path.read_bytes())
        except ValueError:
            raise BadFileError(f"{path} is not a PEM certificate; remove it") from None

    def _read_pair(self, stem: str, remedy: str) -> KeyPair:
        path, key = self.certificate(stem), self.key(stem)
        for each, other in ((path, key), (key, path)):
            if not exists(each):
                raise BadFileError(f"{other} exists but {each} is missing{remedy}")
        certificate = self._read_certificate(stem)
        try:
            private = load_pem_private_key(key.read_bytes(), None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            raise BadFileError(f"{key} is not a readable private key{remedy}") from None
        if private.public_key() != certificate.public_key():
            raise BadFileError(f"key {key} does not match certificate {path}{remedy}")
        if not isinstance(private, PrivateKey):
            raise BadFileError(f"{key} is not an ECDSA or RSA key{remedy}")
        return KeyPair(certificate, private)


def _read_crl(path: Path) -> x509.CertificateRevocationList | None:
    if not exists(path):
        return None
    try:
        return x509.load_der_x509_crl(path.read_bytes())
    except ValueError:
        raise BadFileError(f"{path} is not a CRL in DER format; remove it") from None


def _stem_of(user: str) -> str:
    """Returns the unique file name stem for a user's certificate and key."""
    return "user-" + re.sub(r"[^\w.@+-]", lambda found: quote(found[0], safe=""), user)


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Returns the DNS names and IP addresses that a certificate is valid for."""
    names = extension(certificate, x509.SubjectAlternativeName) or ()
    return tuple(
        str(each.value) for each in names if isinstance(each, x509.DNSName | x509.IPAddress)
    )


def signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Returns whether `authority` directly issued the certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except Exception:  # a wrong name, signature or key type each raises a different exception
        return False
    return True


def _expires_soon(certificate: x509.Certificate) -> bool:
    """Returns whether the certificate expires within the warning period."""
    return certificate.not_valid_after_utc < datetime.now(UTC) + timedelta(days=EXPIRY_WARNING_DAYS)
