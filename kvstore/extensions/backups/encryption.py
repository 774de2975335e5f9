"""Streaming authenticated encryption, using the STREAM construction with AES-256-GCM.

A file is a header (magic, key ID, random salt) followed by encrypted segments of 64 KiB. HKDF
derives the file's own key from the configured key and the header. A segment's nonce is its number
and a flag that marks the last one, so reordered, missing and appended segments are detected.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import chain
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from kvstore.extensions.backups.objects import BackupError, CorruptBackupError, split_stream
from kvstore.security.pem_files import BadFileError
from kvstore.security.secret_encryption import read_keys
from kvstore.store.backup.unpacking import ENCRYPTED_MAGIC as MAGIC

_ID_BYTES: Final = 8
_SALT_BYTES: Final = 32
_HEADER_BYTES: Final = len(MAGIC) + _ID_BYTES + _SALT_BYTES
_SEGMENT_BYTES: Final = 64 << 10
_TAG_BYTES: Final = 16


class Keyring:
    """Encryption keys. The first one encrypts, and all of them decrypt."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = {
            sha256(b"kvstore backups " + key).digest()[:_ID_BYTES].hex(): key for key in keys
        }
        self.active_key_id = next(iter(self._keys))

    @classmethod
    def read(cls, path: str, flag: str) -> Keyring:
        """Loads a file in the format of --secrets-key-file. Raises BackupError."""
        try:
            return cls(read_keys(path, flag))
        except BadFileError as error:
            raise BackupError(str(error)) from None

    def encrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        header = MAGIC + bytes.fromhex(self.active_key_id) + secrets.token_bytes(_SALT_BYTES)
        cipher = self._cipher(header)
        yield header
        for nonce, segment in _segments(chunks, _SEGMENT_BYTES):
            yield cipher.encrypt(nonce, segment, None)

    def decrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yields authenticated data, which is complete only if no BackupError follows."""
        rest, head = iter(chunks), b""
        for chunk in rest:
            head += chunk
            if len(head) >= _HEADER_BYTES:
                break
        if len(head) < _HEADER_BYTES or not head.startswith(MAGIC):
            raise CorruptBackupError("cannot decrypt the file: it is not an encrypted backup")
        cipher = self._cipher(head[:_HEADER_BYTES])
        body = chain([head[_HEADER_BYTES:]], rest)
        for nonce, segment in _segments(body, _SEGMENT_BYTES + _TAG_BYTES):
            try:
                yield cipher.decrypt(nonce, segment, None)
            except InvalidTag:
                raise CorruptBackupError("the encrypted data is truncated or modified") from None

    def _cipher(self, header: bytes) -> AESGCM:
        key_id = header[len(MAGIC) : -_SALT_BYTES].hex()
        if key_id not in self._keys:
            raise BackupError(
                f"cannot decrypt the backup: its key {key_id} is not in the key file, which has "
                f"{', '.join(self._keys)}; add the key that was in use when the backup was taken"
            )
        derivation = HKDF(SHA256(), 32, salt=header[-_SALT_BYTES:], info=header[:-_SALT_BYTES])
        return AESGCM(derivation.derive(self._keys[key_id]))


def _segments(chunks: Iterable[bytes], size: int) -> Iterator[tuple[bytes, bytes]]:
    """Splits a stream into at least one segment, and yields each with its nonce."""
    for number, (segment, is_last) in enumerate(split_stream(chunks, size)):
        yield number.to_bytes(11) + bytes((is_last,)), segment
