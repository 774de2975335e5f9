"""The authenticated principal of an operation, as recorded in a log entry.

A principal is a user name and an authentication method. The credential is validated again when the
entry is applied, against the users that exist then. A lagging member may accept a token that is no
longer valid, but the entry that it proposes is then rejected.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import msgpack

from kvstore.store.statemachine.command import CommandError


class AuthMethod(IntEnum):
    """The authentication method. The values are persisted."""

    MEMBER = 0
    """An internal operation of a member, with full access. Never assigned to a client."""
    CERTIFICATE = 1
    """A client certificate with the user's name. Valid while the user exists."""
    LOGIN = 2
    """A password login at auth revision `at`. Valid until the password changes."""
    SIGNED = 3
    """A JWT issued at auth revision `at`. Grants key access until any user or role changes."""
    TOKEN = 4
    """The long-lived token whose secret has the fingerprint `at`. Valid until it is deleted."""
    ACL = 5
    """The ACL token with the key `user` that was created at `at` (see `acl`)."""
    DELEGATE = 6
    """A member that writes for a client (see `delegate_of`). Requires the feature `TEAMS`."""


_HEAD: Final = struct.Struct(">BBQI")
"""The command kind, the authentication method, `at` and the length of the name."""
_HEAD_BYTES: Final = _HEAD.size
_pack: Final = msgpack.Packer().pack


class Principal:
    """An authenticated identity."""

    __slots__ = ("at", "method", "needs", "packed", "scope", "session", "user")

    def __init__(
        self,
        method: AuthMethod,
        user: str = "",
        at: int = 0,
        needs: tuple[tuple[str, bytes, int], ...] = (),
        scope: tuple[tuple[bytes, bytes], ...] = (),
        packed: bytes = b"",
        session: bytes = b"",
    ) -> None:
        self.method = method
        self.user = user
        self.at = at
        self.needs = needs
        """The resource type, name and access of each permission that an ACL token must have."""
        self.scope = scope
        """The key ranges that the request may use if the token has them."""
        if not packed:
            name = _pack((user, needs, scope)) if method is AuthMethod.ACL else user.encode()
            packed = _HEAD.pack(0, method, at, len(name))[1:] + name
        self.packed = packed
        """The serialized principal, which follows the command kind in a log entry."""
        self.session = session
        """Identifies the login token, if any, so that a logout ends its streams. Not serialized."""

    def __repr__(self) -> str:
        return f"Principal({self.method.name}, {self.user!r}, {self.at})"


MEMBER: Final = Principal(AuthMethod.MEMBER)
MEMBER_FOR_CLIENT: Final = Principal(AuthMethod.MEMBER, at=1)
"""A member that stores a client's data. It has full access too, but all quotas of keys apply."""
_MEMBER_METHODS: Final = frozenset((AuthMethod.MEMBER, AuthMethod.DELEGATE))


def delegate_of(client: Principal | None, ranges: Sequence[tuple[bytes, bytes]]) -> Principal:
    """Returns a principal that acts like `MEMBER_FOR_CLIENT`, provided that the client may still
    read and write the ranges when the entry is applied."""
    name = _pack((client.packed if client else b"", ranges))
    head = _HEAD.pack(0, AuthMethod.DELEGATE, 0, len(name))[1:]
    return Principal(AuthMethod.DELEGATE, packed=head + name)


def delegation(delegate: Principal) -> tuple[Principal | None, tuple[tuple[bytes, bytes], ...]]:
    """Returns the arguments of `delegate_of`. Raises CommandError if they are invalid."""
    try:
        client, ranges = msgpack.unpackb(delegate.packed[_HEAD_BYTES - 1 :], use_list=False)
    except (ValueError, TypeError) as error:
        raise CommandError(f"cannot decode the client of a command: {error}") from error
    return unpack(client) if client else None, ranges


def is_member(principal: Principal | None) -> bool:
    """Returns whether a member writes, for itself or for a client. Its requests have their own
    limits of size."""
    return principal is not None and principal.method in _MEMBER_METHODS


def split(payload: bytes) -> tuple[int, bytes, bytes]:
    """Splits an AS_USER payload into the command kind, `Principal.packed` and the inner payload."""
    if len(payload) < _HEAD_BYTES:
        raise CommandError(f"command has no principal: {payload[:100]!r}")
    payload_start = _HEAD_BYTES + int.from_bytes(payload[_HEAD_BYTES - 4 : _HEAD_BYTES])
    return payload[0], payload[1:payload_start], payload[payload_start:]


def unpack(packed: bytes) -> Principal:
    """Parses `Principal.packed`. Raises CommandError if it is invalid."""
    try:
        _, method, at, length = _HEAD.unpack_from(b"\x00" + packed)
        name = packed[_HEAD_BYTES - 1 :]
        if len(name) != length:
            raise ValueError(f"name has {len(name)} bytes, expected {length}")
        if method == AuthMethod.ACL:
            user, needs, scope = msgpack.unpackb(name, use_list=False)
            return Principal(AuthMethod.ACL, user, at, needs, scope, packed)
        if method == AuthMethod.DELEGATE:
            return Principal(AuthMethod.DELEGATE, packed=packed)
        return Principal(AuthMethod(method), name.decode(), at)
    except (ValueError, TypeError, struct.error) as error:
        raise CommandError(f"cannot decode the principal of a command: {error}") from error


def user_of(packed: bytes) -> str:
    """Returns the user in `Principal.packed`."""
    if packed[0] == AuthMethod.ACL:
        return unpack(packed).user
    return packed[_HEAD_BYTES - 1 :].decode()
