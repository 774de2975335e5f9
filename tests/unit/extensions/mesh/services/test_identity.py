"""Issuance of service identities, and its audit trail in the store and the log."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from cryptography import x509

from kvstore.errors import PERMISSION_DENIED, USER_EMPTY, Code, EtcdError
from kvstore.extensions.mesh.services.identity import IdentityConfig
from kvstore.frontends.grpc.call import Call, UnaryMethod
from kvstore.pb import identity_pb2 as pb
from kvstore.pb import rpc_pb2, secrets_pb2
from kvstore.security.certificates import make_request, new_key, private_pem
from kvstore.security.secret_encryption import SecretCipher
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.local_node import LocalNode

HERE, THERE = "ipv4:127.0.0.1:5000", "ipv4:10.0.0.7:5000"
DAY_S = 86_400.0
RECORD = b"/kvstore/identity/authorities"


class FakeCall(Call):
    """A call with an optional certificate user."""

    def __init__(self, request: Any, peer: str, user: str | None) -> None:
        super().__init__(request.SerializeToString(), {}, peer, None)
        self._user = user
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    @property
    def certificate_user(self) -> str | None:
        return self._user

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        if error is None:
            self.answer.set_result(body)
        else:
            self.answer.set_exception(error)


class Member:
    """A single-member cluster with helpers to call it."""

    def __init__(self, keys: Path | None, node: LocalNode | None = None, **config: Any) -> None:
        self.member: Any = node or LocalNode()
        self.keys = keys
        self.vault = None if keys is None else SecretCipher(str(keys))
        self.config = IdentityConfig(**config)

    async def open(self) -> Member:
        if self.vault is not None:
            await self.vault.open()
        self.table = build_api(self.member, vault=self.vault, identity_config=self.config).table
        return self

    async def call(self, path: str, request: Any, answer: Any, peer: str, user: str | None) -> Any:
        method = self.table.get(path)
        assert isinstance(method, UnaryMethod)
        call = FakeCall(request, peer, user)
        answered = method.handler(call)
        if not isinstance(answered, bytes):
            answered = await (call.answer if answered is None else answered)
        return answer.FromString(answered)

    async def sign(
        self, service: str = "order", peer: str = HERE, user: str | None = None, **fields: Any
    ) -> Any:
        request = pb.SignRequest(
            service=service, **{"request": make_request(new_key()), "namespace": "shop", **fields}
        )
        path = "/kvstore.identity.v1.Identity/Sign"
        return await self.call(path, request, pb.SignResponse, peer, user)

    async def authorities(self) -> Any:
        path = "/kvstore.identity.v1.Identity/Authorities"
        return await self.call(path, pb.AuthoritiesRequest(), pb.AuthoritiesResponse, THERE, None)

    async def rotate(self, peer: str = HERE, user: str | None = None, **fields: Any) -> Any:
        path = "/kvstore.identity.v1.Identity/Rotate"
        request = pb.RotateRequest(**fields)
        return await self.call(path, request, pb.AuthoritiesResponse, peer, user)

    async def value(self, key: bytes) -> tuple[bytes, int]:
        """Returns a key's value and version."""
        request = rpc_pb2.RangeRequest(key=key)
        found = await self.call(
            "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse, HERE, None
        )
        return (found.kvs[0].value, found.kvs[0].version) if found.kvs else (b"", 0)

    def change(self, change: AuthChange, request: Any) -> None:
        """Applies a change to users or roles, which must succeed."""
        outcome: list[Any] = []
        payload = change_payload(change, request.SerializeToString())
        self.member.write(CommandKind.AUTH_CHANGE, payload, lambda _, error: outcome.append(error))
        assert outcome == [None]


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    return write_keys(tmp_path / "secrets.keys", 0)


def write_keys(path: Path, *numbers: int) -> Path:
    """Writes a secrets key file. The first key is used for encryption."""
    path.touch(0o600)
    path.write_text("".join(f"{base64.b64encode(bytes((n,)) * 32).decode()}\n" for n in numbers))
    return path


async def error_of(call: Any) -> EtcdError:
    with pytest.raises(EtcdError) as caught:
        await call
    return caught.value


def names(certificates: str) -> list[str]:
    made = x509.load_pem_x509_certificates(certificates.encode())[0]
    found = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(each.value) for each in found]


@on_loop
async def test_without_auth_only_local_callers_get_certificates(keys: Path) -> None:
    member = await Member(keys).open()
    assert not (await member.authorities()).authorities, "listing must not create a CA"
    error = await error_of(member.sign(peer=THERE))
    assert error.code is Code.FAILED_PRECONDITION
    assert "authentication is disabled" in error.message
    assert "kvstore auth enable" in error.message
    for number, peer in enumerate((HERE, "ipv6:[::1]:5", "ipv6:[::ffff:127.0.0.1]:5", "unix:"), 1):
        signed = await member.sign(peer=peer)
        assert signed.identity == "spiffe://cluster.local/ns/shop/sa/order"
        assert names(signed.certificates) == [signed.identity]
        assert signed.renew_after_ms == pytest.approx(DAY_S * 500, rel=1e-3)
        _, version = await member.value(b"/kvstore/identity/issued/shop/order")
        assert version == number, "the version counts the certificates"
    known = await member.authorities()
    assert (known.signer, known.certificates) == (signed.signer, signed.authorities)
    assert known.domain == "cluster.local"
    assert (await error_of(member.rotate(peer=THERE))).code is Code.FAILED_PRECONDITION
    default = await member.sign(namespace="")
    assert default.identity == "spiffe://cluster.local/ns/default/sa/order"


@on_loop
async def test_identity_requires_write_permission_on_the_service(keys: Path) -> None:
    member = await Member(keys).open()
    await member.member.users._allow("auth")
    order = {"key": b"/kvstore/services/shop/order/", "range_end": b"/kvstore/services/shop/order0"}
    one = {"key": b"/kvstore/services/shop/order/1"}
    for user, perm in (("root", None), ("order", order), ("reader", order), ("one", one)):
        member.change(AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name=user))
        if perm is not None:
            kind = "READ" if user == "reader" else "WRITE"
            member.change(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name=user))
            granted = rpc_pb2.AuthRoleGrantPermissionRequest(
                name=user, perm={"permType": kind, **perm}
            )
            member.change(AuthChange.ROLE_GRANT_PERMISSION, granted)
        role = rpc_pb2.AuthUserGrantRoleRequest(user=user, role=user)
        member.change(AuthChange.USER_GRANT_ROLE, role)
    member.change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())

    assert await error_of(member.sign()) == USER_EMPTY, "loopback no longer suffices"
    for user in ("reader", "one"):
        assert await error_of(member.sign(peer=THERE, user=user)) == PERMISSION_DENIED
    assert await error_of(member.sign("cart", peer=THERE, user="order")) == PERMISSION_DENIED
    assert (await member.sign(peer=THERE, user="order")).signer
    assert (await member.sign("cart", peer=THERE, user="root")).signer
    assert await error_of(member.rotate(user="order")) == PERMISSION_DENIED
    assert len((await member.rotate(peer=THERE, user="root")).authorities) == 2


@on_loop
async def test_errors_name_the_missing_or_invalid_setting(keys: Path, tmp_path: Path) -> None:
    poor = await Member(None).open()
    for call in (poor.sign(), poor.authorities(), poor.rotate()):
        assert "--secrets-key-file" in (await error_of(call)).message
    member = await Member(keys).open()
    for wrong, details in (
        (member.sign("a_b"), "service name 'a_b' is not a DNS label"),
        (member.sign(request=b"junk"), "not a certificate request"),
        (member.rotate(overlap_ms=-1), "invalid overlap -0.001 s"),
        (member.rotate(certificates="junk"), "not valid PEM"),
    ):
        error = await error_of(wrong)
        assert (error.code, details in error.message) == (Code.INVALID_ARGUMENT, True), error
    await member.sign()
    other = await Member(keys, member.member, domain="b.example").open()
    error = await error_of(other.sign())
    assert "--mesh-domain=b.example, but the cluster's trust domain is cluster" in error.message
    await other.rotate()
    assert (await other.sign()).identity == "spiffe://b.example/ns/shop/sa/order"

    strange = write_keys(tmp_path / "strange.keys", 1)
    error = await error_of((await Member(strange, member.member).open()).sign())
    assert "cannot decrypt the mesh CA: encryption key" in error.message


@on_loop
async def test_members_agree_on_the_first_ca(keys: Path) -> None:
    members = [await Member(keys).open()]
    members += [await Member(keys, members[0].member).open() for _ in range(3)]
    signed = await asyncio.gather(*(each.sign() for each in members for _ in range(3)))
    assert len({each.signer for each in signed}) == 1


@on_loop
async def test_old_ca_stays_trusted_during_rotation_overlap(keys: Path) -> None:
    """Simulates two days with a certificate lifetime of one day."""
    member = await Member(keys).open()
    first = await member.sign()
    await member.rotate()
    member.member.later_s = DAY_S - 60
    last_of_old = await member.sign()
    assert last_of_old.signer == first.signer
    member.member.later_s = DAY_S + 60
    of_new = await member.sign()
    assert of_new.signer != first.signer
    assert of_new.authorities == last_of_old.authorities != first.authorities
    member.member.later_s = 2 * DAY_S + 60
    assert (await member.authorities()).signer == of_new.signer
    assert (await member.sign()).authorities != of_new.authorities


@on_loop
async def test_ca_survives_encryption_key_rotation(keys: Path) -> None:
    member = await Member(keys).open()
    before = await member.sign()
    sealed, _ = await member.value(RECORD)
    write_keys(keys, 2, 0)
    path = "/kvstore.secrets.v1.Secrets/Reseal"
    reseal = secrets_pb2.ResealRequest(), secrets_pb2.ResealResponse, HERE, None
    assert (await member.call(path, *reseal)).resealed == 1
    assert (await member.call(path, *reseal)).resealed == 0
    assert (await member.value(RECORD))[0] != sealed
    write_keys(keys, 2)
    assert (await member.sign()).signer == before.signer


@on_loop
async def test_external_ca_can_sign(keys: Path, tmp_path: Path) -> None:
    users = CertificateAuthority(tmp_path / "users", "users")
    member = await Member(keys, users_authorities=(str(users.file),)).open()

    def given(authority: CertificateAuthority) -> dict[str, Any]:
        above = authority.parent.file.read_text() if authority.parent else ""
        return {
            "certificates": authority.file.read_text() + above,
            "key": private_pem(authority._key),
        }

    for wrong in (users, CertificateAuthority(tmp_path / "below", "below", parent=users)):
        error = await error_of(member.rotate(**given(wrong)))
        assert "CN=users already signs user or member certificates" in error.message
    own = CertificateAuthority(
        tmp_path / "own", "services", parent=CertificateAuthority(tmp_path / "root", "company")
    )
    details = await member.rotate(**given(own))
    signed = await member.sign()
    assert signed.signer == details.signer, "the first CA signs immediately"
    assert signed.certificates.endswith(own.file.read_text())
    assert own.parent is not None
    assert signed.authorities == own.parent.file.read_text()
    assert "already" in (await error_of(member.rotate(**given(own)))).message
    record, _ = await member.value(RECORD)
    assert private_pem(own._key)[30:60] not in record


@on_loop
async def test_issuance_is_logged_with_a_rate_limit(
    keys: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    member = await Member(keys).open()
    for _ in range(3):
        signed = await member.sign()
    member.member.later_s += 2
    await member.sign("cart")
    lines = [
        each
        for each in caplog.records
        if each.name.endswith("services.identity") and each.msg.startswith("issued")
    ]
    assert [each.getMessage().partition(" until")[0] for each in lines] == [
        "issued a certificate to 127.0.0.1 for shop/order, valid",
        "issued a certificate to 127.0.0.1 for shop/cart, valid",
    ]
    assert lines[1].suppressed == 2  # type: ignore[attr-defined]
    details = json.loads((await member.value(b"/kvstore/identity/issued/shop/order"))[0])
    made = x509.load_pem_x509_certificates(signed.certificates.encode())[0]
    assert details["to"] == "127.0.0.1"
    assert int(details["serial"], 16) == made.serial_number
    full = rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
    await member.call("/etcdserverpb.Maintenance/Alarm", full, rpc_pb2.AlarmResponse, HERE, None)
    assert (await member.sign()).certificates
    assert json.loads((await member.value(b"/kvstore/identity/issued/shop/order"))[0]) == details
    member.member.later_s += 3_650 * DAY_S - 20 * DAY_S
    await member.sign()
    assert "run `kvstore mesh ca rotate` before" in caplog.text


@pytest.mark.parametrize("ahead_s", [30 * 86_400, -30 * 86_400])
@on_loop
async def test_one_wrong_clock_does_not_misdate_a_certificate(keys: Path, ahead_s: int) -> None:
    member = await Member(keys).open()
    expected = (await member.sign()).certificates
    node, now_ms = member.member, member.member.wall_ms()
    node.cluster.connected_members, node.later_s = [2, 3], ahead_s
    node.peer_rpc = SimpleNamespace(call=AsyncMock(return_value=now_ms))
    right, signed = (
        x509.load_pem_x509_certificate(each.encode()).not_valid_after_utc
        for each in (expected, (await member.sign()).certificates)
    )
    assert abs(signed - right).total_seconds() < 600
