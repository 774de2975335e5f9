"""Determines the principal and permissions of a log entry when authentication is enabled.

A client's command is wrapped in AS_USER, which identifies the principal. An unwrapped command is
anonymous and almost always rejected, so a member that does not know yet that authentication is
enabled cannot bypass it. A few kinds of command come only from members and need no wrapper.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.errors import AUTH_NOT_ENABLED, AUTH_OLD_REVISION, INVALID_AUTH_TOKEN
from kvstore.store.statemachine.auth.acl import Access
from kvstore.store.statemachine.auth.changes import AuthChange, apply_change
from kvstore.store.statemachine.auth.permissions import ANONYMOUS
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal, split
from kvstore.store.statemachine.command import CommandKind, read_login
from kvstore.store.statemachine.quotas.commands import remove_orphans
from kvstore.store.statemachine.results import Login

if TYPE_CHECKING:
    from kvstore.store.statemachine.write_txn import PendingState


_MEMBER_COMMANDS: Final = frozenset(
    (
        CommandKind.LEASE_EXPIRE,
        CommandKind.LEASE_CHECKPOINT,
        CommandKind.LEADER_CHECKPOINTS,
        CommandKind.MEMBER_ATTRIBUTES,
        CommandKind.CLUSTER_VERSION,
        CommandKind.FEATURES,
        CommandKind.JOIN_INCARNATION,
        CommandKind.ALLOW_SESSIONS,
        CommandKind.NEW_HISTORY,
        CommandKind.LOGIN,
        CommandKind.TOKEN_LOGIN,
        CommandKind.SET_CLOCK,
    )
)


def authorize_entry(pending: PendingState, kind: int, payload: bytes) -> tuple[int, bytes]:
    """Sets the entry's permissions and returns the kind and payload of its inner command.

    Raises INVALID_AUTH_TOKEN if the credential is no longer valid.
    """
    pending.permissions = None
    if kind == CommandKind.AS_USER:
        kind, principal, payload = split(payload)
        pending.principal = principal
        if pending.auth_enabled:
            pending.permissions = pending.state.auth.permissions_of(principal)
    elif kind not in _MEMBER_COMMANDS:
        pending.permissions = ANONYMOUS
    return kind, payload


def change(pending: PendingState, payload: bytes) -> bytes:
    """Changes users, roles or tokens, or enables or disables authentication."""
    if pending.permissions is not None:
        rules = pending.permissions.rules if payload[:1] == bytes((AuthChange.ACL,)) else None
        if rules is None or not rules.allows("acl", b"", Access.WRITE):
            pending.permissions.require_admin()
    auth = apply_change(pending.state.auth, payload)
    if auth is not pending.state.auth:
        pending.state = pending.state._replace(auth=auth)
        pending.auth_enabled = auth.enabled
        pending.permissions = None
        remove_orphans(pending)
    return b""


def login(pending: PendingState, payload: bytes) -> bytes:
    """Records a login whose password was verified. Returns the entry's index as eight bytes.

    Raises AUTH_OLD_REVISION if the password has since changed or the user was deleted, in which
    case the login must be retried.
    """
    name, digest, at = read_login(payload)
    auth = pending.state.auth
    if not auth.enabled:
        raise AUTH_NOT_ENABLED
    user = auth.users.get(name)
    if user is None or at < max(user.since, auth.since):
        raise AUTH_OLD_REVISION
    index = pending.applied[0] + 1
    pending.logins.append(Login(index, digest, name, auth.revision))
    return index.to_bytes(8)


def token_login(pending: PendingState, payload: bytes) -> bytes:
    """Like `login`, with a long-lived token. Raises INVALID_AUTH_TOKEN if it has been revoked."""
    name, digest, fingerprint = read_login(payload)
    if pending.state.auth.secret_used_by(Principal(AuthMethod.TOKEN, name, fingerprint)) is None:
        raise INVALID_AUTH_TOKEN
    index = pending.applied[0] + 1
    pending.logins.append(Login(index, digest, name, fingerprint, is_by_token=True))
    return index.to_bytes(8)
