"""Describes certificate, key and CRL files as JSON-compatible values.

Other files in the same directory are read too, to find a certificate's private key and verify its
issuer.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.base.timestamps import format_second
from kvstore.security.certificates import extension
from kvstore.security.pem_files import BadFileError
from kvstore.security.pki_directory import hosts_of, signed_by

_BYTES_MAX: Final = 16 * 1024**2
_SIBLINGS_MAX: Final = 200
_SIBLING_BYTES_MAX: Final = 256 * 1024
_SUFFIXES: Final = frozenset({".pem", ".crt", ".cer", ".cert", ".key", ".der", ".crl"})
_BLOCK: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
_USES: Final = {
    ExtendedKeyUsageOID.SERVER_AUTH: "servers",
    ExtendedKeyUsageOID.CLIENT_AUTH: "clients",
    ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE: "anything",
}

type FileInfo = dict[str, Any]


@dataclass(slots=True)
class _Contents:
    """The objects parsed from one file."""

    path: Path
    certificates: list[x509.Certificate] = field(default_factory=list)
    keys: list[Any] = field(default_factory=list)
    encrypted_keys: int = 0
    """The number of password-protected keys."""
    crls: list[x509.CertificateRevocationList] = field(default_factory=list)

    @property
    def empty(self) -> bool:
        return not (self.certificates or self.keys or self.encrypted_keys or self.crls)


def explain(paths: Sequence[Path]) -> list[FileInfo]:
    """Describes every object in the files, in order. Raises BadFileError or OSError."""
    requested = [_open(path) for path in paths]
    candidates = [*requested, *_siblings(paths)]
    descriptions: list[FileInfo] = []
    for each in requested:
        descriptions += [_certificate(one, each.path, candidates) for one in each.certificates]
        descriptions += [_key(one, each.path, candidates) for one in each.keys]
        descriptions += [_encrypted_key(each.path)] * each.encrypted_keys
        descriptions += [_crl(one, each.path, candidates) for one in each.crls]
    return descriptions


# Parsing


def _open(path: Path) -> _Contents:
    if path.is_dir():
        raise BadFileError(f"{path} is a directory; specify the files in it")
    with path.open("rb") as file:
        data = file.read(_BYTES_MAX + 1)
    contents = _read(path, data) if len(data) <= _BYTES_MAX else None
    if contents is None or contents.empty:
        raise BadFileError(
            f"{path} contains no readable certificate, private key or CRL in PEM or DER format"
        )
    return contents


def _siblings(paths: Iterable[Path]) -> Iterator[_Contents]:
    requested = {path.resolve() for path in paths}
    for directory in {path.parent for path in paths}:
        files = sorted(each for each in directory.iterdir() if each.suffix in _SUFFIXES)
        for path in files[:_SIBLINGS_MAX]:
            try:
                if path.resolve() not in requested and path.stat().st_size <= _SIBLING_BYTES_MAX:
                    yield _read(path, path.read_bytes())
            except OSError:
                continue  # the user may have access to the certificates but not to a key


def _read(path: Path, data: bytes) -> _Contents:
    contents = _Contents(path)
    blocks = [(found[1], found[0]) for found in _BLOCK.finditer(data)]
    for title, block in blocks:
        if title.endswith(b"CERTIFICATE"):
            _add(contents.certificates, x509.load_pem_x509_certificate, block)
        elif title.endswith(b"CRL"):
            _add(contents.crls, x509.load_pem_x509_crl, block)
        elif title.endswith(b"PRIVATE KEY"):
            _add_key(contents, block)
    if not blocks and data[:1] == b"\x30":  # these DER objects all start with a SEQUENCE tag
        _add(contents.certificates, x509.load_der_x509_certificate, data)
        _add(contents.crls, x509.load_der_x509_crl, data)
        _add(contents.keys, lambda each: serialization.load_der_private_key(each, None), data)
    return contents


def _add(to: list[Any], load: Callable[[bytes], Any], data: bytes) -> None:
    try:
        to.append(load(data))
    except ValueError, TypeError, UnsupportedAlgorithm:
        pass


def _add_key(contents: _Contents, block: bytes) -> None:
    try:
        contents.keys.append(serialization.load_pem_private_key(block, None))
    except TypeError:
        contents.encrypted_keys += 1
    except ValueError, UnsupportedAlgorithm:
        pass


# Descriptions


def _certificate(
    certificate: x509.Certificate, path: Path, candidates: Sequence[_Contents]
) -> FileInfo:
    public = certificate.public_key()
    return {
        "file": str(path),
        "kind": "authority" if _is_authority(certificate) else "certificate",
        "name": _display_name(certificate.subject),
        "uses": _uses(certificate),
        "hosts": list(hosts_of(certificate)),
        "notBefore": _time(certificate.not_valid_before_utc),
        "notAfter": _time(certificate.not_valid_after_utc),
        "daysLeft": _days_until(certificate.not_valid_after_utc),
        "signedBy": _display_name(certificate.issuer),
        "signerFile": _first(
            candidates, lambda each: any(signed_by(certificate, one) for one in each.certificates)
        ),
        "selfSigned": signed_by(certificate, certificate),
        "keyFile": _first(
            candidates, lambda each: any(one.public_key() == public for one in each.keys)
        ),
        "keyType": key_type(public),
        "serial": f"{certificate.serial_number:x}",
        "sha256": certificate.fingerprint(hashes.SHA256()).hex(),
    }


def _key(key: Any, path: Path, candidates: Sequence[_Contents]) -> FileInfo:
    public = key.public_key()
    return {
        "file": str(path),
        "kind": "key",
        "keyType": key_type(public),
        "locked": False,
        "readableByOthers": _readable_by_others(path),
        "certificateFile": _first(
            candidates, lambda each: any(one.public_key() == public for one in each.certificates)
        ),
    }


def _encrypted_key(path: Path) -> FileInfo:
    return {
        "file": str(path),
        "kind": "key",
        "keyType": "",
        "locked": True,
        "readableByOthers": _readable_by_others(path),
        "certificateFile": "",
    }


def _crl(
    revoked: x509.CertificateRevocationList, path: Path, candidates: Sequence[_Contents]
) -> FileInfo:
    def signed(each: _Contents) -> bool:
        return any(_signed_crl(revoked, one) for one in each.certificates)

    due = revoked.next_update_utc
    return {
        "file": str(path),
        "kind": "revoked",
        "signedBy": _display_name(revoked.issuer),
        "signerFile": _first(candidates, signed),
        "notBefore": _time(revoked.last_update_utc),
        "notAfter": _time(due) if due else "",
        "daysLeft": _days_until(due) if due else None,
        "serials": [f"{each.serial_number:x}" for each in revoked],
    }


def _signed_crl(revoked: x509.CertificateRevocationList, authority: x509.Certificate) -> bool:
    try:
        return authority.subject == revoked.issuer and revoked.is_signature_valid(
            authority.public_key()  # type: ignore[arg-type]
        )
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False


def _first(candidates: Sequence[_Contents], matches: Callable[[_Contents], bool]) -> str:
    return next((str(each.path) for each in candidates if matches(each)), "")


def _is_authority(certificate: x509.Certificate) -> bool:
    constraints = extension(certificate, x509.BasicConstraints)
    return constraints is not None and constraints.ca


def _uses(certificate: x509.Certificate) -> list[str]:
    """Returns the certificate's extended key usages; empty if it is unrestricted."""
    uses = extension(certificate, x509.ExtendedKeyUsage) or ()
    return [_USES.get(each, each.dotted_string) for each in uses]


def _display_name(name: x509.Name) -> str:
    common = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(common[-1].value) if common else name.rfc4514_string()


def key_type(public: Any) -> str:
    """Returns a description of the key's algorithm and size."""
    if isinstance(public, ec.EllipticCurvePublicKey):
        return f"elliptic ({public.curve.name})"
    if isinstance(public, rsa.RSAPublicKey):
        return f"RSA ({public.key_size} bits)"
    return type(public).__name__.removesuffix("PublicKey").lstrip("_")


def _readable_by_others(path: Path) -> bool:
    return bool(path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH))


def _time(moment: datetime) -> str:
    return format_second(moment.timestamp())


def _days_until(moment: datetime) -> int:
    """Returns the number of whole days until `moment`; negative if it has passed."""
    return (moment - datetime.now(UTC)).days
