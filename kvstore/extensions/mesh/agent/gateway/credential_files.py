"""Reads and validates the files of one certificate or CA bundle.

Envoy rejects a whole listener when one of its filter chains refers to a secret that it has received
but cannot load. These checks therefore match Envoy's, which are stricter than OpenSSL's.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import NameOID, PublicKeyAlgorithmOID

from kvstore.base.atomic_files import file_stamp
from kvstore.client.transport.tls import Tls
from kvstore.extensions.mesh.agent.gateway.certificate import reason
from kvstore.extensions.mesh.credentials import CredentialUse

CREDENTIAL_FILE_BYTES_MAX: Final = 16 << 20
"""Maximum size of a certificate, key, CA bundle or revocation list."""

_RSA_BITS_MIN: Final = 2048
_CURVES: Final = tuple(
    map(bytes.fromhex, ("06082a8648ce3d030107", "06052b81040022", "06052b81040023"))
)
"""The DER-encoded names of P-256, P-384 and P-521. Envoy also rejects explicit curve parameters."""
_CRL: Final = re.compile(rb"-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----")


class CredentialFiles:
    """A certificate and its key, or a CA bundle and an optional CRL."""

    def __init__(self, use: CredentialUse, first: Path, second: Path | None) -> None:
        self.paths: Final = (first, second) if second else (first,)
        self.content: tuple[bytes, ...] = ()
        """The last valid content of the files. It stays in use while `error` is set."""
        self.error = ""
        self.is_settled = False
        """Whether the last refresh found no change, so that no replacement is in progress."""
        self._use = use
        self._previous: tuple[bytes, ...] = ()
        self._versions: list[tuple[int, ...]] = []

    @property
    def is_deleted(self) -> bool:
        """Whether one of the files does not exist."""
        return not all(map(os.path.exists, self.paths))

    def refresh(self) -> None:
        """Reads the files again if they have changed."""
        versions = [file_stamp(each) for each in self.paths]
        self.is_settled = versions == self._versions
        if self.is_settled:
            return
        self._versions = versions
        try:
            content = tuple(map(_read, self.paths))
            self._validate(*content)
        except (OSError, ValueError) as error:
            self.error = reason(error)
            return
        self.error = ""
        if content != self.content:
            self._previous, self.content = self.content, content

    def reject(self, message: str) -> None:
        """Reverts to the previous content after Envoy has rejected the current one."""
        self.error = f"Envoy rejects {self.paths[0]}: {message}"
        self.content, self._previous = self._previous, ()

    def forget(self) -> None:
        """Discards the last valid content."""
        self.content = self._previous = ()

    def _validate(self, first: bytes, second: bytes | None = None) -> None:
        try:
            if self._use.is_ca:
                Tls(ca=first)
            else:
                Tls(cert=first, key=second, verify=False)  # skips loading the system's CAs
        except ValueError as error:
            # For content passed as bytes, `Tls` errors name the argument; substitute the path.
            names = {"ca": self.paths[0], "cert": self.paths[0], "key": self.paths[-1]}
            text = re.sub(r"passed as (ca|cert|key)=", lambda it: str(names[it[1]]), str(error))
            raise ValueError(text) from None
        if not self._use.is_ca:
            if problem := _unsupported(first, is_server=self._use is CredentialUse.CERTIFICATE):
                raise ValueError(f"{self.paths[0]} {problem}")
        elif second and not _are_crls(second):
            raise ValueError(f"{self.paths[-1]} is not a revocation list in PEM form")


def _read(path: Path) -> bytes:
    """Reads a regular file. Paths come from resources, so a pipe or device must not block other
    credentials."""
    info = os.stat(path)
    if not stat.S_ISREG(info.st_mode) or info.st_size > CREDENTIAL_FILE_BYTES_MAX:
        limit = CREDENTIAL_FILE_BYTES_MAX >> 20
        raise ValueError(f"{path} is not a regular file of at most {limit} MiB")
    with path.open("rb") as file:
        return file.read(info.st_size)


def _are_crls(content: bytes) -> bool:
    try:
        crls = [x509.load_pem_x509_crl(each) for each in _CRL.findall(content)]
    except ValueError:
        return False
    return 0 < len(crls) == content.count(b"-----BEGIN X509 CRL")


def _unsupported(chain: bytes, *, is_server: bool) -> str:
    """Returns why Envoy would reject a certificate that OpenSSL accepts, or an empty string."""
    try:
        leaf = x509.load_pem_x509_certificate(chain)
        extensions = {type(each.value) for each in leaf.extensions}
        has_name = bool(leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME))
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension:
        return ""  # This parser is stricter than Envoy's, so Envoy decides.
    if not _has_supported_key(leaf):
        return "has an unsupported key; use RSA with at least 2048 bits, P-256, P-384 or P-521"
    if is_server and not has_name and x509.SubjectAlternativeName not in extensions:
        return "has neither a common name nor a subject alternative name"
    if is_server and x509.TLSFeature in extensions:
        return "requires OCSP stapling, which gateways do not support"
    return ""


def _has_supported_key(leaf: x509.Certificate) -> bool:
    algorithm = leaf.public_key_algorithm_oid
    if algorithm == PublicKeyAlgorithmOID.EC_PUBLIC_KEY:
        return any(each in leaf.tbs_certificate_bytes for each in _CURVES)
    if algorithm != PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5:
        return algorithm == PublicKeyAlgorithmOID.ED25519
    key = leaf.public_key()
    return isinstance(key, rsa.RSAPublicKey) and key.key_size >= _RSA_BITS_MIN
