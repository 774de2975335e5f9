"""Secrets in the store as operations: `client.call(secrets.get("db-password"))`.

They travel as they are, so use TLS. In the store they are encrypted; see docs/how-to/secrets.md.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import Key, to_bytes
from kvstore.client.operations import delete as delete_key
from kvstore.client.values import DeleteResult
from kvstore.pb import secrets_pb2 as pb

__all__ = ("delete", "get", "put", "reseal", "secrets")

_PREFIX = "/kvstore/secrets/"


def put(name: str, text: Key, *, timeout: float | None = None) -> Unary[None]:
    """Keep a secret, in the place of an earlier one of that name."""
    request = pb.PutSecretRequest(name=name, text=to_bytes(text))
    return Unary.of(request, Effect.REPEATABLE, lambda _answer: None, timeout)


def get(name: str, *, timeout: float | None = None) -> Unary[bytes]:
    """The secret; an error of code NOT_FOUND if there is none."""
    request = pb.GetSecretRequest(name=name)
    return Unary.of(request, Effect.READ, lambda answer: bytes(answer.text), timeout)


def delete(name: str, *, timeout: float | None = None) -> Unary[DeleteResult]:
    """Delete a secret; a missing one is fine."""
    return delete_key(_PREFIX + name, timeout=timeout)


def secrets(*, timeout: float | None = None) -> Unary[Mapping[str, str]]:
    """The id of the key that each secret is encrypted with, by the secret's name."""
    return Unary.of(
        pb.ListSecretsRequest(),
        Effect.READ,
        lambda answer: {each.name: each.key for each in answer.secrets},
        timeout,
    )


def reseal(*, timeout: float | None = None) -> Unary[int]:
    """Encrypt all secrets with the newest key; how many had an older one."""
    return Unary.of(
        pb.ResealRequest(),
        Effect.REPEATABLE,
        lambda answer: int(answer.resealed),
        timeout,
    )
