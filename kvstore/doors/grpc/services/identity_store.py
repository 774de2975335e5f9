"""Stores the mesh CAs in a single encrypted record that only members can decrypt.

The record is encrypted like a secret but stored under a separate key, so the Secrets API never
returns it. Only the member itself reads and writes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.base.loading import load
from kvstore.doors.grpc.keys import Keys, putting, unchanged
from kvstore.doors.grpc.services.secrets import key_id, unsealed
from kvstore.errors import Code, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.node import Node
from kvstore.store.node.users import MEMBER

if TYPE_CHECKING:
    from kvstore.security.authorities import Authorities
    from kvstore.security.vault import Vault

__all__ = ("RECORD", "AuthorityStore")

RECORD: Final = b"/kvstore/identity/authorities"
_WHAT: Final = "mesh CA"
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


class _OwnWork:
    """A caller that represents the member itself."""

    asker = MEMBER
    peer = ""
    waits = True


class AuthorityStore:
    """One member's cached access to the mesh CAs."""

    def __init__(self, node: Node, vault: Vault | None) -> None:
        self._keys = Keys(node, _OwnWork())
        self._vault = vault
        self._known: tuple[int, Authorities | None] = 0, None
        """The cached record and its revision."""

    async def read(self) -> Authorities | None:
        """Returns the CAs with a linearizable read, or None if there are none yet.

        The read also brings this member's authentication state up to date.
        """
        return (await self._read(await self._opened()))[1]

    async def change(self, change: Callable[[Authorities | None], Authorities]) -> Authorities:
        """Replaces the CAs with the result of `change`, which runs in a thread. Writes nothing if
        it returns its argument."""
        vault = await self._opened()
        for _ in range(_ATTEMPTS):
            revision, before = await self._read(vault)
            after = await asyncio.to_thread(change, before)
            if after is before or await self._write(revision, vault.seal(RECORD, after.pack())):
                return after
        raise _CONTENDED

    async def reseal(self) -> int:
        """Re-encrypts the record if it uses an older key. Returns the number of records
        re-encrypted (0 or 1)."""
        vault = await self._opened()
        for _ in range(_ATTEMPTS):
            found = await self._keys.get(RECORD)
            if found is None or key_id(found.value) in ("", vault.newest):
                return 0
            record = unsealed(vault, found, _WHAT)
            if await self._write(found.mod_revision, vault.seal(RECORD, record)):
                return 1
        raise _CONTENDED

    async def _opened(self) -> Vault:
        if self._vault is None:
            raise _NO_KEYS
        await load("kvstore.security.issuing")
        await self._vault.renew()
        return self._vault

    async def _read(self, vault: Vault) -> tuple[int, Authorities | None]:
        from kvstore.security.authorities import unpack

        found = await self._keys.get(RECORD)
        known: tuple[int, Authorities | None] = 0, None
        if found is not None:
            if found.mod_revision == self._known[0]:
                return self._known
            record = unsealed(vault, found, _WHAT)
            known = found.mod_revision, await asyncio.to_thread(unpack, record)
        self._known = known
        return known

    async def _write(self, revision: int, sealed: bytes) -> bool:
        """Writes the record. Returns False if it has been modified since `revision`."""
        write = rpc_pb2.TxnRequest(
            compare=[unchanged(RECORD, revision)], success=[putting(RECORD, sealed)]
        )
        return (await self._keys.txn(write)).succeeded
