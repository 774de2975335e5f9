"""Creates the certificate that takes the place of a deleted credential.

Envoy ignores the removal of a secret, so the only way to withdraw one is to replace it.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvstore.extensions.mesh.credentials import CredentialUse

_SUBJECT: Final = x509.Name.from_rfc4514_string("CN=withdrawn.invalid")


def placeholder(use: CredentialUse) -> tuple[bytes, ...]:
    """Returns a self-signed certificate and its key, or a CA bundle that has signed nothing."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=_SUBJECT,
        subject_name=_SUBJECT,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now,
        not_valid_after=now + timedelta(days=1),
    )
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    if use.is_ca:
        return (certificate,)
    return certificate, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
