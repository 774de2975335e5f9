"""Records logouts, so that every member rejects a login token before it expires.

A logout keeps the auth revision, because a new one would invalidate all JWTs. Times are the
proposer's wall clock, in Unix milliseconds.
"""

from __future__ import annotations

import reprlib
from typing import Any, Final

from kvstore.errors import Code, EtcdError
from kvstore.store.statemachine.auth.state import AuthState, Logout
from kvstore.store.statemachine.command import CommandError

PER_USER_MAX: Final = 1_000

_TOO_MANY: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    f"kvstore: cannot record the logout, because the user has logged out {PER_USER_MAX} times "
    "recently; change the user's password to end all of its sessions",
)


def log_out(auth: AuthState, request: Any) -> AuthState:
    """Adds a logout, and deletes those whose tokens have expired."""
    match request:
        case [str(session), str(user), int(expires_ms), int(now_ms)]:
            pass
        case _:
            raise CommandError(
                f"invalid logout, expected a session, a user and two times: {reprlib.repr(request)}"
            )
    if session in auth.logouts:
        return auth
    logouts = {key: each for key, each in auth.logouts.items() if each.expires_ms > now_ms}
    if sum(each.user == user for each in logouts.values()) >= PER_USER_MAX:
        raise _TOO_MANY
    return auth.changed(logouts={**logouts, session: Logout(session, user, expires_ms)})
