"""The Secrets service: values that are stored encrypted and that only members can decrypt."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.keys import Keys, putting, unchanged
from kvstore.doors.grpc.service import Service, answers
from kvstore.errors import Code, EtcdError
from kvstore.model.names import Invalid
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.pb import secrets_pb2 as pb
from kvstore.store.node.node import Node

if TYPE_CHECKING:
    from kvstore.security.vault import Vault

__all__ = ("PREFIX", "SecretService", "key_id", "unsealed")

PREFIX: Final = b"/kvstore/secrets/"
_PAGE: Final = 16
"""Page size for reading secrets. It is small because each secret can be as large as any value."""
_ATTEMPTS: Final = 5
"""Maximum attempts to re-encrypt a secret that is being written concurrently."""
_NO_KEYS: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    "kvstore: secrets are not enabled on this member; start all members with --secrets-key-file",
)


class _EncryptedStore(Protocol):
    """Other data that is encrypted with the same keys as the secrets."""

    async def reseal(self) -> int: ...


class SecretService(Service):
    """Implements the Secrets RPCs. Permissions are checked on the underlying key reads and
    writes."""

    path = "/kvstore.secrets.v1.Secrets/"

    def __init__(
        self, node: Node, guard: Guard, vault: Vault | None, others: _EncryptedStore
    ) -> None:
        """`others` holds further records encrypted with the same keys, which Reseal also
        re-encrypts."""
        super().__init__(node, guard)
        self._vault = vault
        self._others = others

    async def _opened(self) -> Vault:
        if self._vault is None:
            raise _NO_KEYS
        await self._vault.renew()
        return self._vault

    @answers("Put")
    async def put(self, request: pb.PutSecretRequest, call: Call) -> bytes:
        """Stores a secret. It is encrypted here, so the plaintext is never replicated."""
        key = _key(request.name)
        vault = await self._opened()
        write = putting(key, vault.seal(key, request.text))
        await Keys(self._node, call).txn(rpc_pb2.TxnRequest(success=[write]))
        return b""

    @answers("Get")
    async def get(self, request: pb.GetSecretRequest, call: Call) -> pb.GetSecretResponse:
        """Returns a secret's plaintext."""
        key = _key(request.name)
        vault = await self._opened()
        found = await Keys(self._node, call).get(key)
        if found is None:
            raise EtcdError(Code.NOT_FOUND, "kvstore: secret not found")
        return pb.GetSecretResponse(text=_text(vault, found))

    @answers("List")
    async def list(self, _request: pb.ListSecretsRequest, call: Call) -> pb.ListSecretsResponse:
        """Lists all secret names, each with the ID of its encryption key."""
        vault = await self._opened()
        response = pb.ListSecretsResponse(newest_key=vault.newest)
        async for found in Keys(self._node, call).below(PREFIX, _PAGE):
            response.secrets.add(name=_name(found), key=key_id(found.value))
        return response

    @answers("Reseal")
    async def reseal(self, _request: pb.ResealRequest, call: Call) -> pb.ResealResponse:
        """Re-encrypts all secrets with the newest key. Older keys are then needed only for past
        revisions and backups."""
        vault = await self._opened()
        keys = Keys(self._node, call)
        response = pb.ResealResponse(newest_key=vault.newest)
        async for found in keys.below(PREFIX, _PAGE):
            if key_id(found.value) not in ("", vault.newest):
                await _reseal(keys, vault, found)
                response.resealed += 1
        response.resealed += await self._others.reseal()
        return response


def _key(name: str) -> bytes:
    if not name:
        raise Invalid("the secret name is required")
    return PREFIX + name.encode()


def _name(found: kv_pb2.KeyValue) -> str:
    return found.key.removeprefix(PREFIX).decode(errors="replace")


def key_id(sealed: bytes) -> str:
    """Returns the ID of the key that decrypts a value, or "" if the value is not encrypted."""
    from kvstore.security.vault import SealError, key_of

    try:
        return key_of(sealed)
    except SealError:
        return ""


def unsealed(vault: Vault, found: kv_pb2.KeyValue, what: str) -> bytes:
    """Decrypts a key's value. `what` describes it in the error if decryption fails."""
    from kvstore.security.vault import SealError

    try:
        return vault.unseal(found.key, found.value)
    except SealError as error:
        text = f"kvstore: cannot decrypt the {what}: {error}"
        raise EtcdError(Code.FAILED_PRECONDITION, text) from None


def _text(vault: Vault, found: kv_pb2.KeyValue) -> bytes:
    return unsealed(vault, found, f"secret {_name(found)!r}")


async def _reseal(keys: Keys, vault: Vault, found: kv_pb2.KeyValue) -> None:
    """Re-encrypts a secret with the newest key, preserving its lease. Retries with the new value
    after a concurrent write."""
    for _ in range(_ATTEMPTS):
        again = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=found.key))
        sealed = vault.seal(found.key, _text(vault, found))
        change = rpc_pb2.TxnRequest(
            compare=[unchanged(found.key, found.mod_revision)],
            success=[putting(found.key, sealed, ignore_lease=True)],
            failure=[again],
        )
        answer = await keys.txn(change)
        newer = [] if answer.succeeded else answer.responses[0].response_range.kvs
        if not newer or key_id(newer[0].value) in ("", vault.newest):
            return
        found = newer[0]
    raise EtcdError(
        Code.ABORTED,
        "kvstore: other members are still encrypting with an older key; put the newest key first "
        "in every member's --secrets-key-file and try again",
    )
