"""Certificates, keys and encryption, for extensions. It imports `cryptography`."""

from kvstore.security.certificate_info import key_type
from kvstore.security.certificates import (
    MESH,
    KeyPair,
    PrivateKey,
    PublicKey,
    extension,
    make_authority,
    make_identity,
    make_request,
    new_key,
    pem,
    private_pem,
)
from kvstore.security.credentials import client_context
from kvstore.security.pem_files import BadFileError, read_authorities
from kvstore.security.pki_directory import signed_by
from kvstore.security.secret_encryption import SecretCipher, read_keys

__all__ = (
    "BadFileError",
    "KeyPair",
    "MESH",
    "PrivateKey",
    "PublicKey",
    "SecretCipher",
    "client_context",
    "extension",
    "key_type",
    "make_authority",
    "make_identity",
    "make_request",
    "new_key",
    "pem",
    "private_pem",
    "read_authorities",
    "read_keys",
    "signed_by",
)
