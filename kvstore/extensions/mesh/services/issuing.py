"""Validates a service's certificate signing request (CSR) and issues its certificate.

Only the public key is taken from the request.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from kvstore.extensions.mesh.services.authorities import Authorities, Authority, BadAuthorityError
from kvstore.model.names import ValidationError
from kvstore.security.certificate_info import key_type
from kvstore.security.certificates import PublicKey, extension, make_identity, pem

REQUEST_BYTES_MAX: Final = 16 * 1024
"""The maximum size of a certificate signing request. Typical ones are under 3 KiB."""

RSA_BITS_MIN: Final = 2048
RSA_BITS_MAX: Final = 4096
"""The allowed RSA key sizes in signing requests. Shorter keys are insecure, longer ones too
slow."""
_CURVES: Final = (ec.SECP256R1.name, ec.SECP384R1.name)
"""The curves that every TLS library supports."""
_PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_LISTED_NAMES_MAX: Final = 3


class BadRequestError(ValidationError):
    """The CSR is invalid. The message gives the cause and the remedy."""


def read_request(data: bytes, identity: str) -> PublicKey:
    """Validates a PEM or DER CSR (PKCS#10) for `identity` and returns its public key.

    Verifies that the sender holds the private key. Raises BadRequestError.
    """
    if len(data) > REQUEST_BYTES_MAX:
        raise BadRequestError(
            f"certificate request is too large: {len(data)} bytes, limit {REQUEST_BYTES_MAX}"
        )
    load = x509.load_pem_x509_csr if b"-----BEGIN" in data else x509.load_der_x509_csr
    try:
        request = load(data)
        key = _validate_key(request.public_key())
        is_signed = request.is_signature_valid
        names = list(extension(request, x509.SubjectAlternativeName) or ())
    except BadRequestError:
        raise
    except _PARSE_ERRORS:
        raise BadRequestError(
            "not a certificate request (PKCS#10) in PEM or DER format; create one with: openssl "
            "req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj / -keyout key.pem"
        ) from None
    if not is_signed:
        raise BadRequestError("certificate request is not signed by the key it contains")
    if names and names != [x509.UniformResourceIdentifier(identity)]:
        listed = ", ".join(f"{str(each.value)!r:.200}" for each in names[:_LISTED_NAMES_MAX])
        more = (
            f" and {len(names) - _LISTED_NAMES_MAX} more" if len(names) > _LISTED_NAMES_MAX else ""
        )
        raise BadRequestError(
            f"certificate request names {listed}{more}, but a service's only name is {identity}; "
            "omit the names or request only that one"
        )
    return key


def _validate_key(key: Any) -> PublicKey:
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVES:
        return key
    if isinstance(key, rsa.RSAPublicKey) and RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX:
        return key
    raise BadRequestError(
        f"unsupported key in certificate request: {key_type(key)}; use ECDSA (P-256 or P-384) or "
        f"RSA with {RSA_BITS_MIN} to {RSA_BITS_MAX} bits"
    )


class IssuedCertificate(NamedTuple):
    """An issued certificate and the CA that signed it."""

    signer: Authority
    certificates: str
    """The PEM chain: the leaf followed by any intermediates, without the root."""
    serial: str
    expires_at: datetime


def issue(
    authorities: Authorities, identity: str, request: bytes, now: datetime, lifetime: timedelta
) -> IssuedCertificate:
    """Issues a certificate whose only name is `identity`.

    Raises BadRequestError, or BadAuthorityError if the CA has expired.
    """
    key = read_request(request, identity)
    signer = authorities.signer(now.timestamp())
    if signer.expires_at <= now:
        raise BadAuthorityError(
            f"the mesh CA expired on {signer.expires_at:%Y-%m-%d}; an administrator must replace "
            "it with: kvstore mesh ca rotate"
        )
    certificate = make_identity(
        signer.key_pair, identity, key, now, min(lifetime, signer.expires_at - now)
    )
    chain = certificate, *signer.chain[:-1]
    return IssuedCertificate(
        signer, pem(chain), f"{certificate.serial_number:x}", certificate.not_valid_after_utc
    )
