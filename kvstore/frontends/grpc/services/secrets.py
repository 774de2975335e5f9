"""The Secrets service: values that are stored encrypted and that only members can decrypt."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.keys import AsyncKV, prefix_end, put_op, unchanged
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.pb import secrets_pb2 as pb
from kvstore.store.member.member import Member

if TYPE_CHECKING:
    from kvstore.security.secret_encryption import SecretCipher


PREFIX: Final = b"/kvstore/secrets/"
_PAGE: Final = 16
"""Page size for reading secrets. It is small because each secret can be as large as any value."""
_ATTEMPTS: Final = 5
"""Maximum attempts to re-encrypt a secret that is being written concurrently."""
_NO_KEYS: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    "kvstore: secrets are not enabled on this member; start all members with --secrets-key-file",
)


class EncryptedStore(Protocol):
    """Other data that is encrypted with the same keys as the secrets."""

    async def reseal(self) -> int: ...


class SecretService(GrpcService):
    """Implements the Secrets RPCs. Permissions are checked on the underlying key reads and
    writes."""

    path = "/kvstore.secrets.v1.Secrets/"

    def __init__(
        self, member: Member, interceptors: Interceptors, cipher: SecretCipher | None
    ) -> None:
        super().__init__(member, interceptors)
        self.cipher = cipher
        self.others: list[EncryptedStore] = []
        """Further records encrypted with the same keys, which Reseal also re-encrypts."""

    async def _require_cipher(self) -> SecretCipher:
        if self.cipher is None:
            raise _NO_KEYS
        await self.cipher.reload()
        return self.cipher

    @rpc("Put")
    async def put(self, request: pb.PutSecretRequest, call: Call) -> bytes:
        """Stores a secret. It is encrypted here, so the plaintext is never replicated."""
        key = _key(request.name)
        cipher = await self._require_cipher()
        write = put_op(key, cipher.encrypt(key, request.text))
        await AsyncKV(self._member, call).txn(rpc_pb2.TxnRequest(success=[write]))
        return b""

    @rpc("Get")
    async def get(self, request: pb.GetSecretRequest, call: Call) -> pb.GetSecretResponse:
        """Returns a secret's plaintext."""
        key = _key(request.name)
        cipher = await self._require_cipher()
        kv = await AsyncKV(self._member, call).get(key)
        if kv is None:
            raise EtcdError(Code.NOT_FOUND, "kvstore: secret not found")
        return pb.GetSecretResponse(text=_plaintext(cipher, kv))

    @rpc("List")
    async def list(self, request: pb.ListSecretsRequest, call: Call) -> pb.ListSecretsResponse:
        """Lists the readable secrets' names, each with the ID of its encryption key."""
        cipher = await self._require_cipher()
        response = pb.ListSecretsResponse(newest_key=cipher.active_key_id)
        await self._member.linearize()  # A new grant must not be missing from the list.
        permissions = self._member.users.permissions(call.principal)
        prefix = PREFIX + request.prefix.encode()
        end = prefix_end(prefix)
        readable = [] if permissions is None else permissions.readable.within(prefix, end)
        if not readable:
            self._member.users.permit_range(call.principal, prefix, end)
        for start, stop in readable or [(prefix, end)]:
            async for kv in AsyncKV(self._member, call).scan(start, stop or end, _PAGE):
                response.secrets.add(name=_name(kv), key=key_id(kv.value))
        return response

    @rpc("Reseal")
    async def reseal(self, _request: pb.ResealRequest, call: Call) -> pb.ResealResponse:
        """Re-encrypts all secrets with the newest key. Older keys are then needed only for past
        revisions and backups."""
        cipher = await self._require_cipher()
        store = AsyncKV(self._member, call)
        response = pb.ResealResponse(newest_key=cipher.active_key_id)
        async for kv in store.scan_prefix(PREFIX, _PAGE):
            if key_id(kv.value) not in ("", cipher.active_key_id):
                await _reencrypt(store, cipher, kv)
                response.resealed += 1
        for other in self.others:
            response.resealed += await other.reseal()
        return response


def _key(name: str) -> bytes:
    if not name:
        raise ValidationError("the secret name is required")
    return PREFIX + name.encode()


def _name(kv: kv_pb2.KeyValue) -> str:
    return kv.key.removeprefix(PREFIX).decode(errors="replace")


def key_id(ciphertext: bytes) -> str:
    """Returns the ID of the key that decrypts a value, or "" if the value is not encrypted."""
    from kvstore.security.secret_encryption import DecryptionError, key_id_of

    try:
        return key_id_of(ciphertext)
    except DecryptionError:
        return ""


def decrypt_value(cipher: SecretCipher, kv: kv_pb2.KeyValue, description: str) -> bytes:
    """Decrypts a key's value. `description` describes it in the error if decryption fails."""
    from kvstore.security.secret_encryption import DecryptionError

    try:
        return cipher.decrypt(kv.key, kv.value)
    except DecryptionError as error:
        text = f"kvstore: cannot decrypt the {description}: {error}"
        raise EtcdError(Code.FAILED_PRECONDITION, text) from None


def _plaintext(cipher: SecretCipher, kv: kv_pb2.KeyValue) -> bytes:
    return decrypt_value(cipher, kv, f"secret {_name(kv)!r}")


async def _reencrypt(store: AsyncKV, cipher: SecretCipher, kv: kv_pb2.KeyValue) -> None:
    """Re-encrypts a secret with the newest key, preserving its lease. Retries with the new value
    after a concurrent write."""
    for _ in range(_ATTEMPTS):
        reread = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=kv.key))
        ciphertext = cipher.encrypt(kv.key, _plaintext(cipher, kv))
        change = rpc_pb2.TxnRequest(
            compare=[unchanged(kv.key, kv.mod_revision)],
            success=[put_op(kv.key, ciphertext, ignore_lease=True)],
            failure=[reread],
        )
        response = await store.txn(change)
        newer = [] if response.succeeded else response.responses[0].response_range.kvs
        if not newer or key_id(newer[0].value) in ("", cipher.active_key_id):
            return
        kv = newer[0]
    raise EtcdError(
        Code.ABORTED,
        "kvstore: other members are still encrypting with an older key; put the newest key first "
        "in every member's --secrets-key-file and try again",
    )
