"""The changes to long-lived tokens. None of them increments the auth revision, because that would
invalidate all JWTs. Times are the proposer's wall clock, in Unix milliseconds."""

from __future__ import annotations

import reprlib
from typing import Any, Final

from kvstore import errors
from kvstore.errors import Code, EtcdError
from kvstore.store.statemachine.auth.state import AuthState, Token
from kvstore.store.statemachine.command import CommandError

FORMER_SECRETS_MAX: Final = 16

_ROTATED_CONCURRENTLY: Final = EtcdError(
    Code.ABORTED, "kvstore: the token was replaced by a concurrent request; try again"
)
_TOO_MANY_SECRETS: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    f"kvstore: cannot rotate the token, because {FORMER_SECRETS_MAX} of its former secrets are "
    "still valid; wait until they expire, or rotate it without a grace period",
)


def create(auth: AuthState, request: Any) -> AuthState:
    """Creates a token that does not expire."""
    match request:
        case [str(name), str(owner), bytes(digest)]:
            return _add(auth, Token(name, owner, digest))
    raise _invalid("token, expected a name, a user and a hash", request)


def create_expiring(auth: AuthState, request: Any) -> AuthState:
    """Creates a token with a lifetime."""
    match request:
        case [str(name), str(owner), bytes(digest), int(ttl_s), int(expires_ms)]:
            return _add(auth, Token(name, owner, digest, ttl_s, expires_ms))
    raise _invalid("token, expected a name, a user, a hash, a TTL and a time", request)


def _add(auth: AuthState, token: Token) -> AuthState:
    if token.user not in auth.users:
        raise errors.USER_NOT_FOUND
    if token.name in auth.tokens:
        raise errors.TOKEN_EXISTS
    return auth.changed(tokens={**auth.tokens, token.name: token})


def revoke(auth: AuthState, name: Any) -> AuthState:
    """Deletes a token with all its secrets."""
    if type(name) is not str:
        raise _invalid("token revocation, expected a name", name)
    if name not in auth.tokens:
        raise errors.TOKEN_NOT_FOUND
    return auth.changed(tokens={key: each for key, each in auth.tokens.items() if key != name})


def rotate(auth: AuthState, request: Any) -> AuthState:
    """Replaces a token's secret, and restarts its lifetime."""
    match request:
        case [str(name), bytes(old_digest), bytes(digest), int(now_ms), int(grace_s)]:
            pass
        case _:
            raise _invalid("token rotation, expected a name, two hashes and two times", request)
    token = auth.tokens.get(name)
    if token is None or 0 < token.expires_ms <= now_ms:
        raise errors.TOKEN_NOT_FOUND
    if token.digest != old_digest:
        raise _ROTATED_CONCURRENTLY
    grace_end_ms = now_ms + 1000 * grace_s
    shortened = [
        (secret, min(expires_ms or grace_end_ms, grace_end_ms))
        for secret, expires_ms in token.secrets
    ]
    former = tuple(each for each in shortened if each[1] > now_ms)
    if len(former) > FORMER_SECRETS_MAX:
        raise _TOO_MANY_SECRETS
    expires_ms = now_ms + 1000 * token.ttl_s if token.ttl_s else 0
    rotated = token._replace(digest=digest, expires_ms=expires_ms, former=former)
    return auth.changed(tokens={**auth.tokens, name: rotated})


def expire(auth: AuthState, now_ms: Any) -> AuthState:
    """Deletes the tokens and the former secrets that have expired."""
    if type(now_ms) is not int:
        raise _invalid("token expiry, expected a time", now_ms)
    tokens = {
        name: token._replace(former=tuple(each for each in token.former if each[1] > now_ms))
        for name, token in auth.tokens.items()
        if not 0 < token.expires_ms <= now_ms
    }
    return auth if tokens == auth.tokens else auth.changed(tokens=tokens)


def _invalid(what: str, request: Any) -> CommandError:
    return CommandError(f"invalid {what}: {reprlib.repr(request)}")
