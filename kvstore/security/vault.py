"""Encrypts stored secrets with keys from a file that only members have.

The first key in the file encrypts and all keys decrypt, so keys can be rotated without downtime. A
ciphertext carries the ID of its key and is bound to the secret's name. A client with write access
to one secret therefore cannot decrypt another by copying it there.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import logging
import secrets
from collections.abc import Mapping
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore.security.files import BadFileError, key_warning, mark_of, read_file

__all__ = ("FLAG", "SealError", "Vault", "key_of")

_LOG = logging.getLogger(__name__)

FLAG: Final = "secrets-key-file"
_MARK: Final = b"kvs1"
"""The prefix of every ciphertext. The digit is the format version."""
_ID_BYTES: Final = 8
_NONCE_BYTES: Final = 12
_KEY_BYTES: Final = 32
_KEYS_MAX: Final = 100
_TEXT_BEGINS: Final = len(_MARK) + _ID_BYTES + _NONCE_BYTES


class SealError(Exception):
    """A secret cannot be decrypted. The message reveals nothing about its contents."""


class _Keys(NamedTuple):
    newest: str
    by_id: Mapping[str, AESGCM]


def key_of(sealed: bytes) -> str:
    """Returns the ID of the key that encrypted a value. Raises SealError if it is not encrypted."""
    if not sealed.startswith(_MARK) or len(sealed) < _TEXT_BEGINS:
        raise SealError("the value is not an encrypted secret")
    return sealed[len(_MARK) :][:_ID_BYTES].hex()


class Vault:
    """A member's encryption keys. Call `open` at startup and `renew` before each use."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._keys = _Keys("", {})
        self._mark: tuple[int, ...] = ()
        self._reading = asyncio.Lock()
        """Held during a reload, so that concurrent callers also wait for the new keys."""

    @property
    def newest(self) -> str:
        """The ID of the key used for encryption."""
        return self._keys.newest

    async def open(self) -> None:
        """Loads the keys. Raises BadFileError."""
        self._mark = mark_of(self._path)
        self._keys = await asyncio.to_thread(self._read)
        warning = key_warning(self._path, FLAG)
        if warning:
            _LOG.warning("%s", warning)

    async def renew(self) -> None:
        """Reloads the key file if it has changed. Keeps the current keys if it is invalid."""
        async with self._reading:
            await self._renew()

    async def _renew(self) -> None:
        mark = mark_of(self._path)
        if mark == self._mark:
            return
        self._mark = mark
        try:
            self._keys = await asyncio.to_thread(self._read)
        except BadFileError as error:
            _LOG.error("%s. Continuing to use the previous keys", error)
        else:
            _LOG.info("reloaded secret encryption keys; now encrypting with key %s", self.newest)

    def seal(self, name: bytes, text: bytes) -> bytes:
        """Encrypts a value for storage under `name`."""
        newest = self._keys.newest
        head = _MARK + bytes.fromhex(newest) + secrets.token_bytes(_NONCE_BYTES)
        return head + self._keys.by_id[newest].encrypt(head[-_NONCE_BYTES:], text, head + name)

    def unseal(self, name: bytes, sealed: bytes) -> bytes:
        """Decrypts a value that was encrypted for `name`. Raises SealError."""
        key_id = key_of(sealed)
        key = self._keys.by_id.get(key_id)
        if key is None:
            raise SealError(f"encryption key {key_id} is not in this member's --{FLAG}")
        head = sealed[:_TEXT_BEGINS]
        try:
            return key.decrypt(head[-_NONCE_BYTES:], sealed[_TEXT_BEGINS:], head + name)
        except InvalidTag:
            raise SealError("the value was modified or encrypted under another name") from None

    def _read(self) -> _Keys:
        keys: dict[str, AESGCM] = {}
        for number, line in enumerate(read_file(self._path, FLAG).splitlines(), 1):
            word = line.partition(b"#")[0].strip()
            if not word:
                continue
            try:
                key = base64.b64decode(word, validate=True)
            except binascii.Error:
                key = b""
            if len(key) != _KEY_BYTES or len(keys) >= _KEYS_MAX:
                raise BadFileError(
                    f"--{FLAG}: invalid key or too many keys at line {number} of {self._path}; "
                    f"each key is {_KEY_BYTES} random bytes in base64: head -c {_KEY_BYTES} "
                    "/dev/urandom | base64"
                )
            keys[sha256(b"kvstore secrets " + key).digest()[:_ID_BYTES].hex()] = AESGCM(key)
        if not keys:
            raise BadFileError(
                f"--{FLAG}: {self._path} is empty; generate a key with: head -c {_KEY_BYTES} "
                f"/dev/urandom | base64 > {self._path}"
            )
        return _Keys(next(iter(keys)), keys)
