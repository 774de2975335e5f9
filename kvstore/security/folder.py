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

from kvstore.security.certificates import (
    COMMON_NAME_MAX,
    Made,
    PrivateKey,
    Use,
    extension,
    make_authority,
    make_certificate,
    private_pem,
    revoke,
    write_whole,
)
from kvstore.security.files import BadFileError
from kvstore.security.limits import EXPIRY_WARNING_DAYS

__all__ = (
    "CLIENT",
    "CLIENTS_AUTHORITY",
    "MEMBER",
    "MEMBERS_AUTHORITY",
    "SERVER",
    "Folder",
    "Step",
    "hosts_of",
    "signed_by",
)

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


class Step(NamedTuple):
    """The action taken for one certificate."""

    path: Path
    done: str
    """`made`, `renewed` or `kept`."""
    certificate: x509.Certificate


@dataclass(frozen=True, slots=True)
class _Wish:
    """The specification of a required certificate."""

    stem: str
    authority: str
    common_name: str
    use: Use
    hosts: tuple[str, ...] = ()


class Folder:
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
        if not self.certificate(SERVER).exists():
            return ()
        return hosts_of(self._read_certificate(SERVER))

    def prepare(self, hosts: Iterable[str], *, anew: bool = False) -> list[Step]:
        """Creates the CAs, server and member certificates for `hosts`, and a client certificate.

        With `anew`, valid certificates are replaced too, including their keys and names. CAs are
        never replaced.
        """
        names = tuple(hosts)
        self._open()
        return [
            self._authority(CLIENTS_AUTHORITY),
            self._issue(_Wish(SERVER, CLIENTS_AUTHORITY, SERVER, Use.SERVER, names), anew),
            self._issue(_Wish(CLIENT, CLIENTS_AUTHORITY, CLIENT, Use.CLIENT), anew),
            self._authority(MEMBERS_AUTHORITY),
            self._issue(_Wish(MEMBER, MEMBERS_AUTHORITY, MEMBER, Use.BOTH, names), anew),
        ]

    def user(self, name: str, *, anew: bool = False) -> Step:
        """Issues a client certificate for a user."""
        if not name or len(name) > COMMON_NAME_MAX or not name.isprintable():
            raise BadFileError(
                f"invalid user name {name!r:.100} for a certificate: must be 1 to "
                f"{COMMON_NAME_MAX} printable characters"
            )
        if not self.certificate(CLIENTS_AUTHORITY).exists():
            raise BadFileError(
                f"{self.directory} contains no CA; create one with `kvstore cert init "
                f"{self.directory}`"
            )
        self._open()
        return self._issue(_Wish(_stem_of(name), CLIENTS_AUTHORITY, name, Use.CLIENT), anew)

    def revoke(self, certificate: Path) -> tuple[Path, str]:
        """Adds a certificate to its CA's CRL. Returns the path of the CRL and the name of the CA.

        The CRL is written as DER, the only format that etcd accepts.
        """
        try:
            doomed = x509.load_pem_x509_certificate(certificate.read_bytes())
        except ValueError:
            raise BadFileError(f"{certificate} is not a PEM certificate") from None
        for stem, path in self.lists().items():
            if not self.certificate(stem).exists() or not signed_by(
                doomed, self._read_certificate(stem)
            ):
                continue
            made = revoke(self._signer(stem), [doomed.serial_number], _read_list(path))
            write_whole(path, made.public_bytes(Encoding.DER), _PUBLIC)
            return path, stem
        raise BadFileError(
            f"{certificate} was not issued by a CA in {self.directory}; only its issuer can "
            "revoke it"
        )

    def lists(self) -> dict[str, Path]:
        """Returns the path of each CA's CRL, which may not exist."""
        return {
            CLIENTS_AUTHORITY: self.directory / "revoked.crl",
            MEMBERS_AUTHORITY: self.directory / "members-revoked.crl",
        }

    def _open(self) -> None:
        self.directory.mkdir(_PRIVATE_DIRECTORY, parents=True, exist_ok=True)

    def _authority(self, stem: str) -> Step:
        path = self.certificate(stem)
        if path.exists():
            return Step(path, "kept", self._read_certificate(stem))
        if self.key(stem).exists():
            raise BadFileError(
                f"found CA key {self.key(stem)} without its certificate {path}; restore the "
                "certificate or use another directory"
            )
        made = make_authority(_TITLES[stem])
        self._write(stem, made)
        return Step(path, "made", made.certificate)

    def _issue(self, wish: _Wish, anew: bool) -> Step:
        path, key = self.certificate(wish.stem), self.key(wish.stem)
        if anew or not (path.exists() or key.exists()):
            existed = path.exists()
            made = make_certificate(
                self._signer(wish.authority), wish.common_name, wish.use, wish.hosts
            )
            self._write(wish.stem, made)
            return Step(path, "renewed" if existed else "made", made.certificate)
        before = self._read_pair(wish.stem, "; use --renew to replace both")
        self._check_origin(before.certificate, wish)
        known = hosts_of(before.certificate)
        missing = [each for each in wish.hosts if each not in known]
        revoked = self._is_revoked(before.certificate, wish.authority)
        if not (missing or revoked or _ends_soon(before.certificate)):
            return Step(path, "kept", before.certificate)
        signer = self._signer(wish.authority)
        if not (missing or revoked) and _ends_soon(signer.certificate):
            # a new certificate would expire with the CA too
            return Step(path, "kept", before.certificate)
        hosts = (*known, *missing)
        if revoked:
            # The old key may be compromised, so do not reuse it.
            made = make_certificate(signer, wish.common_name, wish.use, hosts)
            self._write(wish.stem, made)
        else:
            made = make_certificate(signer, wish.common_name, wish.use, hosts, key=before.key)
            write_whole(path, _pem(made.certificate), _PUBLIC)
        return Step(path, "renewed", made.certificate)

    def _is_revoked(self, certificate: x509.Certificate, authority: str) -> bool:
        revoked = _read_list(self.lists()[authority])
        if revoked is None:
            return False
        serial = certificate.serial_number
        return revoked.get_revoked_certificate_by_serial_number(serial) is not None

    def _check_origin(self, certificate: x509.Certificate, wish: _Wish) -> None:
        authority = self._read_certificate(wish.authority)
        if not signed_by(certificate, authority):
            raise BadFileError(
                f"{self.certificate(wish.stem)} was not signed by "
                f"{self.certificate(wish.authority)}; use another directory, or replace it with "
                "--renew"
            )

    def _signer(self, stem: str) -> Made:
        path, key = self.certificate(stem), self.key(stem)
        if not key.exists():
            raise BadFileError(
                f"CA key {key} is missing; restore it temporarily to issue certificates"
            )
        made = self._read_pair(stem, "")
        if made.certificate.not_valid_after_utc <= datetime.now(UTC):
            raise BadFileError(
                f"CA {path} has expired; create a new CA in another directory, and have servers "
                "and clients trust both until all certificates are replaced"
            )
        return made

    # File access

    def _write(self, stem: str, made: Made) -> None:
        write_whole(self.key(stem), private_pem(made.key), _PRIVATE)
        write_whole(self.certificate(stem), _pem(made.certificate), _PUBLIC)

    def _read_certificate(self, stem: str) -> x509.Certificate:
        path = self.certificate(stem)
        try:
            return x509.load_pem_x509_certificate(path.read_bytes())
        except ValueError:
            raise BadFileError(f"{path} is not a PEM certificate; remove it") from None

    def _read_pair(self, stem: str, remedy: str) -> Made:
        path, key = self.certificate(stem), self.key(stem)
        for each, other in ((path, key), (key, path)):
            if not each.exists():
                raise BadFileError(f"{other} exists but {each} is missing{remedy}")
        certificate = self._read_certificate(stem)
        try:
            private = load_pem_private_key(key.read_bytes(), None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            raise BadFileError(f"{key} is not a readable private key{remedy}") from None
        if private.public_key() != certificate.public_key():
            raise BadFileError(f"key {key} does not match certificate {path}{remedy}")
        if not isinstance(private, PrivateKey):
            raise BadFileError(f"{key} is not an ECDSA or RSA key{remedy}")
        return Made(certificate, private)


def _read_list(path: Path) -> x509.CertificateRevocationList | None:
    if not path.exists():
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


def _ends_soon(certificate: x509.Certificate) -> bool:
    """Returns whether the certificate expires within the warning period."""
    return certificate.not_valid_after_utc < datetime.now(UTC) + timedelta(days=EXPIRY_WARNING_DAYS)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)
