"""Authentication by client certificate."""

from __future__ import annotations

import pytest

from kvstore.errors import INVALID_AUTH_TOKEN, EtcdError
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.pb import rpc_pb2
from kvstore.security.settings import LoginConfig
from kvstore.security.tokens import digest_of
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.command import login_payload
from tests.unit.frontends.grpc.local_node import LocalNode


class Source:
    """A call on a connection with a client certificate."""

    def __init__(self, name: str | None, token: str = "", *, via_gateway: bool = False) -> None:
        self.metadata = {"token": token} if token else {}
        self.certificate_user = name
        self.via_gateway = via_gateway


@pytest.fixture
def identities() -> Authenticator:
    """An authenticator with authentication enabled and root as an administrator."""
    node = LocalNode()
    made = Authenticator(node, LoginConfig())  # type: ignore[arg-type]
    for change, request in (
        (AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="root")),
        (AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        (AuthChange.ENABLE, rpc_pb2.AuthEnableRequest()),
    ):
        payload = change_payload(change, request.SerializeToString())
        node.write(CommandKind.AUTH_CHANGE, payload, lambda _result, error: _no(error))
    return made


def _no(error: EtcdError | None) -> None:
    assert error is None, error


def outcomes(identities: Authenticator, source: Source) -> tuple[str, str]:
    """Returns the outcomes of a put and of an administrative call."""
    results = []
    for operation in ("write", "require_admin"):
        permissions = identities.auth.permissions(identities.find(source))
        try:
            if permissions is not None:
                getattr(permissions, operation)(*((b"k",) if operation == "write" else ()))
        except EtcdError as error:
            results.append(error.message.removeprefix("etcdserver: "))
        else:
            results.append("OK")
    return results[0], results[1]


def test_certificate_name_is_the_user(identities: Authenticator) -> None:
    empty = "user name is empty"
    assert outcomes(identities, Source("root")) == ("OK", "OK")
    assert outcomes(identities, Source("ghost")) == ("permission denied", "user name not found")
    assert outcomes(identities, Source("")) == ("permission denied", empty)
    assert outcomes(identities, Source(None)) == (empty, empty)


def test_gateway_certificate_does_not_identify_a_user(identities: Authenticator) -> None:
    assert identities.find(Source("root", via_gateway=True)) is None


def test_token_takes_precedence_over_certificate_even_if_invalid(identities: Authenticator) -> None:
    tokens = []
    login = login_payload("root", digest_of("letters"), identities.auth.revision)
    identities._member.write(
        CommandKind.LOGIN,
        login,
        lambda result, _error: tokens.append(f"letters.{int.from_bytes(result.body)}"),
    )
    assert outcomes(identities, Source("ghost", tokens[0])) == ("OK", "OK")
    with pytest.raises(EtcdError) as refused:
        identities.find(Source("root", "junk"))
    assert refused.value == INVALID_AUTH_TOKEN
