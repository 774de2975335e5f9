"""Stores the mesh CAs in a single encrypted record that only members can decrypt.

The record is encrypted like a secret but stored under a separate key, so the Secrets API never
returns it. Only the member itself reads and writes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.api.store import StoreApi
from kvstore.base.async_import import load
from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.keys import put_op, unchanged
from kvstore.frontends.grpc.services.secrets import decrypt_value, key_id
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.store.statemachine.auth.principal import MEMBER

if TYPE_CHECKING:
    from kvstore.extensions.mesh.services.authorities import Authorities
    from kvstore.security.secret_encryption import SecretCipher


RECORD: Final = b"/kvstore/identity/authorities"
_DESCRIPTION: Final = "mesh CA"
_ATTEMPTS: Final = 5
"""Maximum attempts when another member modifies the record concurrently."""

_NO_KEYS: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    "kvstore: this member cannot issue service identities, because the mesh CA's private key is "
    "stored encrypted; start all members with --secrets-key-file",
)
_CONTENDED: Final = EtcdError(
    Code.ABORTED, "kvstore: the mesh CA was modified concurrently; try again"
)


class AuthorityStore:
    """One member's cached access to the mesh CAs."""

    def __init__(self, store: StoreApi, cipher: SecretCipher | None) -> None:
        self._store = store
        self._cipher = cipher
        self._cached: tuple[int, Authorities | None] = 0, None
        """The cached record and its revision."""

    async def read(self) -> Authorities | None:
        """Returns the CAs with a linearizable read, or None if there are none yet.

        The read also brings this member's authentication state up to date.
        """
        return (await self._read(await self._require_vault()))[1]

    async def change(self, change: Callable[[Authorities | None], Authorities]) -> Authorities:
        """Replaces the CAs with the result of `change`, which runs in a thread. Writes nothing if
        it returns its argument."""
        cipher = await self._require_vault()
        for _ in range(_ATTEMPTS):
            revision, before = await self._read(cipher)
            after = await asyncio.to_thread(change, before)
            if after is before or await self._write(revision, cipher.encrypt(RECORD, after.pack())):
                return after
        raise _CONTENDED

    async def reseal(self) -> int:
        """Re-encrypts the record if it uses an older key. Returns the number of records
        re-encrypted (0 or 1)."""
        cipher = await self._require_vault()
        for _ in range(_ATTEMPTS):
            kv = await self._stored()
            if kv is None or key_id(kv.value) in ("", cipher.active_key_id):
                return 0
            record = decrypt_value(cipher, kv, _DESCRIPTION)
            if await self._write(kv.mod_revision, cipher.encrypt(RECORD, record)):
                return 1
        raise _CONTENDED

    async def _require_vault(self) -> SecretCipher:
        if self._cipher is None:
            raise _NO_KEYS
        await load("kvstore.extensions.mesh.services.issuing")
        await self._cipher.reload()
        return self._cipher

    async def _read(self, cipher: SecretCipher) -> tuple[int, Authorities | None]:
        from kvstore.extensions.mesh.services.authorities import unpack

        kv = await self._stored()
        if kv is None:
            self._cached = 0, None
        elif kv.mod_revision != self._cached[0]:
            record = decrypt_value(cipher, kv, _DESCRIPTION)
            self._cached = kv.mod_revision, await asyncio.to_thread(unpack, record)
        return self._cached

    async def _stored(self) -> kv_pb2.KeyValue | None:
        """Reads the encrypted record linearizably."""
        response = await self._store.range(rpc_pb2.RangeRequest(key=RECORD))
        return response.kvs[0] if response.kvs else None

    async def _write(self, revision: int, ciphertext: bytes) -> bool:
        """Writes the record. Returns False if it has been modified since `revision`."""
        write = rpc_pb2.TxnRequest(
            compare=[unchanged(RECORD, revision)], success=[put_op(RECORD, ciphertext)]
        )
        return await self._store.transact(write.SerializeToString(), MEMBER) != 0
