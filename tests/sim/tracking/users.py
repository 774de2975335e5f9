"""Reference model of users, roles, tokens and permissions, derived from the log.

It shares only protobuf messages, errors and the entry encoding with the product.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import auth_pb2, rpc_pb2
from kvstore.store.statemachine.auth.changes import AuthChange
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal
from kvstore.store.statemachine.command import BatchAction, BatchItem, CommandKind
from tests.sim.tracking.command import Command
from tests.sim.workloads.credentials import RequiredAccess
from tests.unit.store.statemachine.model import Model

__all__ = ("AuthState", "User", "AuthHistory", "authorization_error")

_INTERNAL_COMMANDS: Final = frozenset(
    (
        CommandKind.LEASE_EXPIRE,
        CommandKind.LEASE_CHECKPOINT,
        CommandKind.LEADER_CHECKPOINTS,
        CommandKind.MEMBER_ATTRIBUTES,
        CommandKind.CLUSTER_VERSION,
        CommandKind.FEATURES,
        CommandKind.LOGIN,
        CommandKind.SET_CLOCK,
    )
)
_ADMIN_COMMANDS: Final = (CommandKind.COMPACT, CommandKind.ALARM, CommandKind.AUTH_CHANGE)
_LAST: Final = b"\xff" * 600
"""A key that sorts after all others."""


class User(NamedTuple):
    """A user account."""

    roles: frozenset[str]
    created: int
    since: int
    """`created` is the auth revision that created the user, and `since` the one that set the
    password."""
    by_password: bool


class AuthState(NamedTuple):
    """The authentication state after an entry."""

    enabled: bool = False
    revision: int = 1
    since: int = 0
    users: Mapping[str, User] = MappingProxyType({})
    roles: Mapping[str, frozenset[tuple[bytes, bytes, int]]] = MappingProxyType({})
    tokens: Mapping[str, tuple[str, int]] = MappingProxyType({})


# ---- authorization


def _covers(spans: Iterable[tuple[bytes, bytes]], need: RequiredAccess) -> bool:
    """Returns whether the union of `spans` contains the required range."""
    position, last = need.key, _end(need.key, need.range_end)
    for start, end in sorted((key, _end(key, range_end)) for key, range_end in spans):
        if start <= position < end:
            position = end
    return position >= last


def _end(key: bytes, range_end: bytes) -> bytes:
    if not range_end:
        return key + b"\0"
    return _LAST if range_end == b"\0" else range_end


def _is_expired(state: AuthState, principal: Principal) -> bool:
    """Returns whether a login or token is no longer valid."""
    user = state.users.get(principal.user)
    if principal.method is AuthMethod.LOGIN:
        return user is None or principal.at < max(user.since, state.since)
    return (
        principal.method is AuthMethod.TOKEN
        and (principal.user, principal.at) not in state.tokens.values()
    )


def authorization_error(
    state: AuthState,
    principal: Principal | None,
    needs: Iterable[RequiredAccess] = (),
    *,
    administers: bool = False,
    watching: bool = False,
) -> EtcdError | None:
    """Returns the error that denies the access, or None if it is allowed."""
    if not state.enabled or (principal is not None and principal.method is AuthMethod.MEMBER):
        return None
    if principal is None:
        return errors.USER_EMPTY
    user = state.users.get(principal.user)
    if watching:
        if (
            user is not None
            and principal.method is AuthMethod.LOGIN
            and principal.at < user.created
        ):
            user = None  # a different user with the same name
    elif _is_expired(state, principal):
        return errors.INVALID_AUTH_TOKEN
    if user is not None and "root" in user.roles:
        return None
    if administers:
        return errors.USER_NOT_FOUND if user is None else errors.PERMISSION_DENIED
    held = [each for role in (user.roles if user else ()) for each in state.roles.get(role, ())]
    for need in needs:
        kind = auth_pb2.Permission.WRITE if need.writes else auth_pb2.Permission.READ
        kinds = (kind, auth_pb2.Permission.READWRITE)
        if not _covers(((key, end) for key, end, each in held if each in kinds), need):
            return errors.PERMISSION_DENIED
    return None


# ---- permissions that requests require


def _put_needs(put: Any, model: Model) -> Iterator[RequiredAccess]:
    yield RequiredAccess(True, put.key)
    if put.prev_kv:
        yield RequiredAccess(False, put.key)
    if put.lease:
        yield from _lease_needs(put.lease, model)


def _lease_needs(lease: int, model: Model) -> Iterator[RequiredAccess]:
    for key in model.lease_keys(lease):
        yield RequiredAccess(True, key)


def _delete_needs(delete: Any) -> Iterator[RequiredAccess]:
    yield RequiredAccess(True, delete.key, delete.range_end)
    if delete.prev_kv:
        yield RequiredAccess(False, delete.key, delete.range_end)


def _txn_needs(txn: Any, model: Model) -> Iterator[RequiredAccess]:
    for compare in txn.compare:
        yield RequiredAccess(False, compare.key, compare.range_end)
    for op in (*txn.success, *txn.failure):
        if op.HasField("request_put"):
            yield from _put_needs(op.request_put, model)
        elif op.HasField("request_range"):
            yield RequiredAccess(False, op.request_range.key, op.request_range.range_end)
        elif op.HasField("request_delete_range"):
            yield from _delete_needs(op.request_delete_range)
        else:
            yield from _txn_needs(op.request_txn, model)


def _needs(command: Command, model: Model) -> Iterator[RequiredAccess]:
    kind, _, payload = command
    if kind == CommandKind.PUT:
        yield from _put_needs(rpc_pb2.PutRequest.FromString(payload), model)
    elif kind == CommandKind.DELETE_RANGE:
        yield from _delete_needs(rpc_pb2.DeleteRangeRequest.FromString(payload))
    elif kind == CommandKind.TXN:
        yield from _txn_needs(rpc_pb2.TxnRequest.FromString(payload), model)
    elif kind == CommandKind.LEASE_REVOKE:
        yield from _lease_needs(rpc_pb2.LeaseRevokeRequest.FromString(payload).ID, model)


# ---- state changes


def _without(mapping: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if key != name}


def _changed(state: AuthState, payload: bytes) -> AuthState | None:
    """Returns the state after a change, or None if the change is rejected."""
    change, body = AuthChange(payload[0]), payload[1:]
    if change in (AuthChange.ENABLE, AuthChange.DISABLE):
        return _switched(state, change is AuthChange.ENABLE)
    if change in (AuthChange.TOKEN_CREATE, AuthChange.TOKEN_REVOKE):
        return _with_token(state, msgpack.unpackb(body))
    if change.name.startswith("USER_"):
        return _with_user(state, change, body)
    return _with_role(state, change, body)


def _switched(state: AuthState, on: bool) -> AuthState | None:
    if on == state.enabled:
        return state
    if on:
        root = state.users.get("root")
        return state._replace(enabled=True) if root and "root" in root.roles else None
    return state._replace(enabled=False, revision=state.revision + 1, since=state.revision + 1)


def _with_token(state: AuthState, request: Any) -> AuthState | None:
    if isinstance(request, str):
        exists = request in state.tokens
        return state._replace(tokens=_without(state.tokens, request)) if exists else None
    name, owner, digest = request
    if owner not in state.users or name in state.tokens:
        return None
    mark = int.from_bytes(digest[:8])
    return state._replace(tokens={**state.tokens, name: (owner, mark)})


def _with_user(state: AuthState, change: AuthChange, body: bytes) -> AuthState | None:
    revision, users = state.revision + 1, state.users
    if change is AuthChange.USER_ADD:
        added = rpc_pb2.AuthUserAddRequest.FromString(body)
        if not added.name or added.name in users:
            return None
        user = User(frozenset(), revision, revision, not added.options.no_password)
        return state._replace(revision=revision, users={**users, added.name: user})
    request: Any
    if change is AuthChange.USER_DELETE:
        name = rpc_pb2.AuthUserDeleteRequest.FromString(body).name
        if name not in users or (state.enabled and name == "root"):
            return None
        tokens = {key: token for key, token in state.tokens.items() if token[0] != name}
        return state._replace(revision=revision, users=_without(users, name), tokens=tokens)
    if change is AuthChange.USER_CHANGE_PASSWORD:
        name = rpc_pb2.AuthUserChangePasswordRequest.FromString(body).name
        if name not in users:
            return None
        user = users[name]
        user = user._replace(since=revision) if user.by_password else user
    elif change is AuthChange.USER_GRANT_ROLE:
        request = rpc_pb2.AuthUserGrantRoleRequest.FromString(body)
        name = request.user
        if name not in users or (request.role != "root" and request.role not in state.roles):
            return None
        if request.role in users[name].roles:
            return state
        user = users[name]._replace(roles=users[name].roles | {request.role})
    else:
        request = rpc_pb2.AuthUserRevokeRoleRequest.FromString(body)
        name = request.name
        if state.enabled and (name, request.role) == ("root", "root"):
            return None
        if name not in users or request.role not in users[name].roles:
            return None
        user = users[name]._replace(roles=users[name].roles - {request.role})
    return state._replace(revision=revision, users={**users, name: user})


def _with_role(state: AuthState, change: AuthChange, body: bytes) -> AuthState | None:
    revision, roles = state.revision + 1, state.roles
    request: Any
    if change is AuthChange.ROLE_ADD:
        name = rpc_pb2.AuthRoleAddRequest.FromString(body).name
        if not name or name in roles:
            return None
        return state._replace(revision=revision, roles={**roles, name: frozenset()})
    if change is AuthChange.ROLE_DELETE:
        name = rpc_pb2.AuthRoleDeleteRequest.FromString(body).role
        if name not in roles or (state.enabled and name == "root"):
            return None
        users = {key: user._replace(roles=user.roles - {name}) for key, user in state.users.items()}
        return state._replace(revision=revision, roles=_without(roles, name), users=users)
    if change is AuthChange.ROLE_GRANT_PERMISSION:
        request = rpc_pb2.AuthRoleGrantPermissionRequest.FromString(body)
        name, key, range_end = request.name, request.perm.key, request.perm.range_end
    else:
        request = rpc_pb2.AuthRoleRevokePermissionRequest.FromString(body)
        name, key, range_end = request.role, request.key, request.range_end
    if name not in roles:
        return None
    held = frozenset(each for each in roles[name] if each[:2] != (key, range_end))
    if change is AuthChange.ROLE_GRANT_PERMISSION:
        held |= {(key, range_end, int(request.perm.permType))}
    elif len(held) == len(roles[name]):
        return None
    return state._replace(revision=revision, roles={**roles, name: held})


class AuthHistory:
    """The authentication state by log index. The canonical history passes it each entry once, in
    order."""

    def __init__(self) -> None:
        self.verdicts: dict[int, EtcdError | None] = {}
        """The authorization error for each index, or None if the entry was allowed. Includes only
        entries applied with authentication enabled and not rejected by an alarm."""
        self._indexes: list[int] = [0]
        self._states: list[AuthState] = [AuthState()]

    @property
    def now(self) -> AuthState:
        """The state after the last entry."""
        return self._states[-1]

    def at(self, index: int) -> AuthState:
        """Returns the state after the entry at `index`."""
        return self._states[bisect_right(self._indexes, index) - 1]

    def between(self, first: int, last: int) -> list[AuthState]:
        """Returns every state that was current after an entry from `first` through `last`."""
        return self._states[
            bisect_right(self._indexes, first) - 1 : bisect_right(self._indexes, last)
        ]

    def is_expired(self, principal: Principal | None) -> bool:
        """Returns whether the principal's credentials are no longer valid. This check precedes all
        others."""
        return self.now.enabled and principal is not None and _is_expired(self.now, principal)

    def authorize(
        self, index: int, command: Command, principal: Principal | None, model: Model
    ) -> EtcdError | None:
        """Returns the error that denies an entry, if any. Applies allowed authentication
        changes."""
        kind = command.kind
        denial = None
        if self.now.enabled:
            if not (principal is None and kind in _INTERNAL_COMMANDS) and kind not in (
                CommandKind.BATCH,
                CommandKind.RESERVE_BATCH,
            ):
                administers = kind in _ADMIN_COMMANDS
                needs = _needs(command, model)
                denial = authorization_error(self.now, principal, needs, administers=administers)
            elif self.is_expired(principal):
                denial = errors.INVALID_AUTH_TOKEN
            self.verdicts[index] = denial
        if denial is None and kind == CommandKind.AUTH_CHANGE:
            after = _changed(self.now, command.payload)
            if after is not None and after is not self.now:
                self._indexes.append(index)
                self._states.append(after)
        return denial

    def may_change(self, item: BatchItem, principal: Principal | None, model: Model) -> bool:
        """Returns whether a batch item is allowed."""
        needs = [RequiredAccess(True, item.key)]
        if item.action == BatchAction.PUT_LEASE:
            needs += _lease_needs(item.lease, model)
        return authorization_error(self.now, principal, needs) is None
