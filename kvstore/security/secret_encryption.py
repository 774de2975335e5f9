"""Encrypts stored secrets with keys from a file that only members have.

The first key in the file encrypts and all keys decrypt, so keys can be rotated without downtime. A
ciphertext carries the ID of its key and is bound to the secret's name. A client with write access
to one secret therefore cannot decrypt another by copying it there.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import secrets
from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore.base.atomic_files import file_stamp
from kvstore.base.parsing.text_files import EncodingError, decode
from kvstore.security.pem_files import BadFileError, key_warning, read_file

_LOG = logging.getLogger(__name__)

FLAG: Final = "secrets-key-file"
_MAGIC: Final = b"kvs1"
"""The prefix of every ciphertext. The digit is the format version."""
_ID_BYTES: Final = 8
_NONCE_BYTES: Final = 12
_KEY_BYTES: Final = 32
_KEYS_MAX: Final = 100
_HEADER_BYTES: Final = len(_MAGIC) + _ID_BYTES + _NONCE_BYTES


class DecryptionError(Exception):
    """A secret cannot be decrypted. The message reveals nothing about its contents."""


def key_id_of(ciphertext: bytes) -> str:
    """Returns the ID of the key that encrypted a value. Raises DecryptionError if it is not
    encrypted."""
    if not ciphertext.startswith(_MAGIC) or len(ciphertext) < _HEADER_BYTES:
        raise DecryptionError("the value is not an encrypted secret")
    return ciphertext[len(_MAGIC) :][:_ID_BYTES].hex()


class SecretCipher:
    """A member's encryption keys. Call `open` at startup and `reload` before each use."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._keys: Mapping[str, AESGCM] = {}
        """By ID, the active one first."""
        self._stamp: tuple[int, ...] = ()
        self._reload_lock = asyncio.Lock()
        """Held during a reload, so that concurrent callers also wait for the new keys."""

    @property
    def active_key_id(self) -> str:
        """The ID of the key used for encryption."""
        return next(iter(self._keys), "")

    async def open(self) -> None:
        """Loads the keys. Raises BadFileError."""
        self._stamp = file_stamp(self._path)
        self._keys = await asyncio.to_thread(self._read)
        warning = key_warning(self._path, FLAG)
        if warning:
            _LOG.warning("%s", warning)

    async def reload(self) -> None:
        """Reloads the key file if it has changed. Keeps the current keys if it is invalid."""
        async with self._reload_lock:
            stamp = file_stamp(self._path)
            if stamp == self._stamp:
                return
            self._stamp = stamp
            try:
                self._keys = await asyncio.to_thread(self._read)
            except BadFileError as error:
                _LOG.error("%s. Continuing to use the previous keys", error)
            else:
                _LOG.info(
                    "reloaded secret encryption keys; now encrypting with key %s",
                    self.active_key_id,
                )

    def encrypt(self, name: bytes, plaintext: bytes) -> bytes:
        """Encrypts a value for storage under `name`."""
        active_key_id = self.active_key_id
        header = _MAGIC + bytes.fromhex(active_key_id) + secrets.token_bytes(_NONCE_BYTES)
        return header + self._keys[active_key_id].encrypt(
            header[-_NONCE_BYTES:], plaintext, header + name
        )

    def decrypt(self, name: bytes, ciphertext: bytes) -> bytes:
        """Decrypts a value that was encrypted for `name`. Raises DecryptionError."""
        key_id = key_id_of(ciphertext)
        key = self._keys.get(key_id)
        if key is None:
            raise DecryptionError(f"encryption key {key_id} is not in this member's --{FLAG}")
        header = ciphertext[:_HEADER_BYTES]
        try:
            return key.decrypt(header[-_NONCE_BYTES:], ciphertext[_HEADER_BYTES:], header + name)
        except InvalidTag:
            raise DecryptionError(
                "the value was modified or encrypted under another name"
            ) from None

    def _read(self) -> dict[str, AESGCM]:
        return {
            sha256(b"kvstore secrets " + key).digest()[:_ID_BYTES].hex(): AESGCM(key)
            for key in read_keys(self._path, FLAG)
        }


def read_keys(path: str, flag: str) -> list[bytes]:
    """Returns the keys in a file with one base64 key per line. Raises BadFileError."""
    keys: list[bytes] = []
    try:
        text = decode(read_file(path, flag))
    except EncodingError as error:
        raise BadFileError(f"--{flag}: {path}: {error}") from None
    for number, line in enumerate(text.encode().splitlines(), 1):
        encoded = line.partition(b"#")[0].strip()
        if not encoded:
            continue
        try:
            key = base64.b64decode(encoded, validate=True)
        except ValueError:
            key = b""
        if len(key) != _KEY_BYTES or len(keys) >= _KEYS_MAX:
            raise BadFileError(
                f"--{flag}: invalid key or too many keys at line {number} of {path}; "
                f"each key is {_KEY_BYTES} random bytes in base64: head -c {_KEY_BYTES} "
                "/dev/urandom | base64"
            )
        if key not in keys:
            keys.append(key)
    if not keys:
        raise BadFileError(
            f"--{flag}: {path} is empty; generate a key with: head -c {_KEY_BYTES} "
            f"/dev/urandom | base64 > {path}"
        )
    return keys
