"""Operations on encrypted secrets: `client.call(secrets.get("db-password"))`.

Secrets are encrypted at rest, but only TLS protects them in transit; see docs/how-to/secrets.md.
Every `timeout` is in seconds and defaults to the client's timeout.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import Key, to_bytes
from kvstore.client.operations import delete as delete_key
from kvstore.client.values import DeleteResult
from kvstore.pb import secrets_pb2 as pb

__all__ = ("delete", "get", "put", "reencrypt", "secrets")

_PREFIX = "/kvstore/secrets/"


def put(name: str, text: Key, *, timeout: float | None = None) -> Unary[None]:
    """Creates or replaces a secret.

    Args:
        name: Name of the secret.
        text: The secret value.
        timeout: Timeout in seconds.
    """
    request = pb.PutSecretRequest(name=name, text=to_bytes(text))
    return Unary.of(request, Effect.REPEATABLE, lambda _response: None, timeout)


def get(name: str, *, timeout: float | None = None) -> Unary[bytes]:
    """Reads a secret.

    Args:
        name: Name of the secret.
        timeout: Timeout in seconds.

    Returns:
        An operation whose result is the value. It fails with code NOT_FOUND if there is no such
        secret.
    """
    request = pb.GetSecretRequest(name=name)
    return Unary.of(request, Effect.READ, lambda response: bytes(response.text), timeout)


def delete(name: str, *, timeout: float | None = None) -> Unary[DeleteResult]:
    """Deletes a secret, if it exists.

    Args:
        name: Name of the secret.
        timeout: Timeout in seconds.
    """
    return delete_key(_PREFIX + name, timeout=timeout)


def secrets(*, prefix: str = "", timeout: float | None = None) -> Unary[Mapping[str, str]]:
    """Lists the readable secrets, as a mapping from each name to the ID of its encryption key.

    Args:
        prefix: List only the names that start with this, such as `"shop/"` for a namespace.
        timeout: Timeout in seconds.
    """
    return Unary.of(
        pb.ListSecretsRequest(prefix=prefix),
        Effect.READ,
        # Older members ignore the prefix.
        lambda response: {
            each.name: each.key for each in response.secrets if each.name.startswith(prefix)
        },
        timeout,
    )


def reencrypt(*, timeout: float | None = None) -> Unary[int]:
    """Re-encrypts all secrets with the newest key. The result is the number of changed secrets."""
    return Unary.of(
        pb.ResealRequest(),
        Effect.REPEATABLE,
        lambda response: int(response.resealed),
        timeout,
    )
