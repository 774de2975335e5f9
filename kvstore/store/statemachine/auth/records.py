"""Stores users, roles and tokens, one record each, in the `meta` table.

Names may exceed the store's key length limit, so record keys contain a hash of the name.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

import msgpack

from kvstore.store.statemachine.auth.acl import NO_ACLS, AclRecord
from kvstore.store.statemachine.auth.state import (
    EMPTY,
    AuthState,
    Logout,
    Permission,
    Role,
    Token,
    User,
)
from kvstore.store.statemachine.tables import META
from kvstore.store.storage.store import ReadTxn, WriteTxn

_FIRST: Final = b"auth"
_END: Final = b"auti"
_USER: Final = b"auth/user/"
_ROLE: Final = b"auth/role/"
_TOKEN: Final = b"auth/token/"
_LOGOUT: Final = b"auth/logout/"
_ACL: Final = b"auth/acl/"
_ACL_REVISION: Final = b"auth/acl-revision"
_PROTECTION: Final = b"auth/protection"
_FIELDS_BEFORE_TEAMS: Final[dict[type, int]] = {Role: 2, Token: 3}


def load_auth(txn: ReadTxn) -> AuthState:
    """Loads the users, roles and tokens from the store."""
    record = txn.get(META, _FIRST)
    if record is None:
        return EMPTY
    enabled, revision, since = msgpack.unpackb(record)
    users: dict[str, User] = {}
    roles: dict[str, Role] = {}
    tokens: dict[str, Token] = {}
    logouts: dict[str, Logout] = {}
    acl_records: list[AclRecord] = []
    acl_revision = NO_ACLS.revision
    check_key = b""
    tree_prefixes: tuple[bytes, ...] = ()
    for key, stored in txn.scan(META, _FIRST + b"/", _END):
        name, *fields = msgpack.unpackb(stored)
        if key.startswith(_USER):
            password, user_roles, *rest = fields
            users[name] = User(name, password, tuple(user_roles), *rest)
        elif key.startswith(_ROLE):
            _, permissions, *rest = msgpack.unpackb(stored, use_list=False)
            roles[name] = Role(name, tuple(Permission(*each) for each in permissions), *rest)
        elif key.startswith(_TOKEN):
            tokens[name] = Token(*msgpack.unpackb(stored, use_list=False))
        elif key.startswith(_LOGOUT):
            logouts[name] = Logout(name, *fields)
        elif key.startswith(_ACL):
            acl_records.append(AclRecord(*msgpack.unpackb(stored, use_list=False)))
        elif key == _ACL_REVISION:
            acl_revision = name
        elif key == _PROTECTION:
            check_key, tree_prefixes = name, tuple(fields)
    return AuthState(
        enabled=enabled,
        revision=revision,
        since=since,
        users=users,
        roles=roles,
        tokens=tokens,
        acl=NO_ACLS.replaced((), acl_records, acl_revision),
        tree_prefixes=tree_prefixes,
        check_key=check_key,
        logouts=logouts,
    )


def save_auth(txn: WriteTxn, before: AuthState, after: AuthState) -> None:
    """Writes the difference between two states."""
    txn.put(META, _FIRST, msgpack.packb([after.enabled, after.revision, after.since]))
    _save(txn, _USER, before.users, after.users)
    _save(txn, _ROLE, before.roles, after.roles)
    _save(txn, _TOKEN, before.tokens, after.tokens)
    _save(txn, _LOGOUT, before.logouts, after.logouts)
    if (after.check_key, after.tree_prefixes) != (before.check_key, before.tree_prefixes):
        txn.put(META, _PROTECTION, msgpack.packb([after.check_key, *after.tree_prefixes]))
    if after.acl.revision != before.acl.revision:
        txn.put(META, _ACL_REVISION, msgpack.packb([after.acl.revision]))
        for old, new in zip(before.acl.shards, after.acl.shards, strict=True):
            if old is not new:
                _save(txn, _ACL, _without_aliases(old), _without_aliases(new))


def _without_aliases(shard: Mapping[str, AclRecord]) -> dict[str, AclRecord]:
    return {key: each for key, each in shard.items() if key == each.key}


def _save(txn: WriteTxn, kind: bytes, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    if before is after:
        return
    for name in before.keys() - after.keys():
        txn.delete(META, _key(kind, name))
    for name, value in after.items():
        if before.get(name) != value:
            txn.put(META, _key(kind, name), _pack(value))


def _pack(value: tuple[object, ...]) -> bytes:
    """Omits the fields of the feature `TEAMS` if they are unused, as older members do."""
    count = _FIELDS_BEFORE_TEAMS.get(type(value), len(value))
    packed: bytes = msgpack.packb(value if any(value[count:]) else value[:count])
    return packed


def _key(kind: bytes, name: str) -> bytes:
    return kind + sha256(name.encode()).digest()


def hashed_auth(txn: ReadTxn) -> bytes:
    """Returns all auth records concatenated, for the state hash."""
    return b"".join(record for _, record in txn.scan(META, _FIRST, _END))


def auth_records(txn: ReadTxn) -> list[tuple[bytes, bytes]]:
    """Returns all auth records with their keys."""
    return list(txn.scan(META, _FIRST, _END))


def put_auth_records(txn: WriteTxn, records: Mapping[bytes, bytes]) -> None:
    """Restores records from `auth_records`, unless the auth revision has changed since.

    Enabling authentication does not change the revision, so the current enabled flag is preserved.
    """
    current = load_auth(txn)
    if _PROTECTION in records:  # it does not depend on the users
        txn.put(META, _PROTECTION, records[_PROTECTION])
    if _FIRST not in records or msgpack.unpackb(records[_FIRST])[1] != current.revision:
        return
    since = msgpack.unpackb(records[_FIRST])[2]
    _delete_records(txn)
    for key, record in records.items():
        if key.startswith(_FIRST):
            txn.put(META, key, record)
    txn.put(META, _FIRST, msgpack.packb([current.enabled, current.revision, since]))


def check_key_in(records: Mapping[bytes, bytes]) -> bytes:
    """Returns the key for the secrets of checks in records from `auth_records`, or b""."""
    return bytes(msgpack.unpackb(records[_PROTECTION])[0]) if _PROTECTION in records else b""


def delete_auth(txn: WriteTxn) -> None:
    """Deletes all users, roles, tokens and ACLs. Keeps the key that the stored checks need."""
    check_key = load_auth(txn).check_key
    _delete_records(txn)
    if check_key:
        save_auth(txn, EMPTY, EMPTY.changed(check_key=check_key))


def _delete_records(txn: WriteTxn) -> None:
    for key in [key for key, _ in txn.scan(META, _FIRST, _END)]:
        txn.delete(META, key)
