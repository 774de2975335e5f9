"""An immutable snapshot of the users, roles and tokens at one auth revision."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvstore.errors import INVALID_AUTH_TOKEN, EtcdError
from kvstore.store.machine.auth.asker import Asker, Proof, unpack
from kvstore.store.machine.auth.rights import ANONYMOUS, NAMELESS, UNKNOWN, UNSIGNED, Ranges, Rights

__all__ = ("EMPTY", "ROOT", "AuthState", "Permission", "Role", "Token", "User")

ROOT: Final = "root"
"""The name of the required administrator user, and of the role with full access."""

READ: Final = 0
WRITE: Final = 1
READ_WRITE: Final = 2
"""The permission types. Other values are stored but grant nothing."""

_KNOWN_MAX: Final = 10_000
"""The maximum number of principals whose permissions are cached."""


class Permission(NamedTuple):
    """A role's access to a key range."""

    key: bytes
    range_end: bytes
    kind: int


class Role(NamedTuple):
    """A named set of permissions, sorted by key."""

    name: str
    permissions: tuple[Permission, ...] = ()


class User(NamedTuple):
    """A user account."""

    name: str
    password: bytes
    """The bcrypt hash; empty if password login is impossible."""
    roles: tuple[str, ...]
    """The sorted role names."""
    no_password: bool
    """Whether the user authenticates only with certificates."""
    created: int
    """The auth revision that created the user. Distinguishes it from a later user of the same
    name."""
    since: int
    """The auth revision that set the password. Earlier logins are invalid."""


class Token(NamedTuple):
    """A long-lived secret that authenticates a user until it is revoked."""

    name: str
    user: str
    digest: bytes
    """The SHA-256 of the secret."""

    @property
    def mark(self) -> int:
        """A fingerprint that distinguishes tokens of the same name without revealing the secret."""
        return int.from_bytes(self.digest[:8])


_FIELDS: Final = ("enabled", "revision", "since", "users", "roles", "tokens")


class AuthState:
    """All users, roles and tokens. The mappings are never modified in place."""

    __slots__ = (*_FIELDS, "_known", "_rights", "_tokens_by_digest")

    def __init__(
        self,
        *,
        enabled: bool = False,
        revision: int = 1,
        since: int = 0,
        users: Mapping[str, User] = MappingProxyType({}),
        roles: Mapping[str, Role] = MappingProxyType({}),
        tokens: Mapping[str, Token] = MappingProxyType({}),
    ) -> None:
        self.enabled = enabled
        self.revision = revision
        """Incremented by every change to users or roles."""
        self.since = since
        """The auth revision at which authentication was last disabled, which invalidated all
        logins."""
        self.users = users
        self.roles = roles
        self.tokens = tokens
        self._rights: dict[str, Rights | None] = {}
        self._known: dict[bytes, Rights | EtcdError | None] = {}
        self._tokens_by_digest: dict[bytes, Token] | None = None

    def changed(self, **fields: Any) -> AuthState:
        """Returns a copy with some fields replaced."""
        kept = {name: getattr(self, name) for name in _FIELDS}
        after = AuthState(**{**kept, **fields})
        if after.roles is self.roles:
            # Reuse the object for users whose roles are unchanged, so that callers can detect
            # changes by identity.
            for name, rights in self._rights.items():
                user = after.users.get(name)
                if user is not None and user.roles == self.users[name].roles:
                    after._rights[name] = rights
        return after

    # Principals and their permissions

    def token_of(self, digest: bytes) -> Token | None:
        """Returns the token whose secret has this SHA-256, or None."""
        if self._tokens_by_digest is None:
            self._tokens_by_digest = {token.digest: token for token in self.tokens.values()}
        return self._tokens_by_digest.get(digest)

    def is_admin(self, name: str) -> bool:
        """Returns whether a user has the root role."""
        user = self.users.get(name)
        return user is not None and ROOT in user.roles

    def rights(self, asker: Asker | None) -> Rights | None:
        """Returns a principal's permissions, or None for full access.

        If `asker` is None, the request is anonymous. Raises INVALID_AUTH_TOKEN if the login is no
        longer valid.
        """
        return ANONYMOUS if asker is None else self.rights_of(asker.packed)

    def rights_to_watch(self, asker: Asker | None) -> Rights | None:
        """Returns the permissions for an established watch, whose credential was already verified.

        Only the user's current permissions apply. A later user with the same name grants none.
        """
        if asker is None or asker.proof is Proof.MEMBER:
            return self.rights(asker)
        user = self.users.get(asker.user)
        if user is None:
            return UNKNOWN
        by_revision = asker.proof in (Proof.LOGIN, Proof.SIGNED)
        return UNKNOWN if by_revision and asker.at < user.created else self._of(asker.user)

    def rights_of(self, packed: bytes) -> Rights | None:
        """Like `rights`, for a principal serialized as in a log entry."""
        if packed in self._known:
            found = self._known[packed]
        else:
            found = self._judge(unpack(packed))
            if len(self._known) >= _KNOWN_MAX:
                self._known.clear()
            self._known[packed] = found
        if isinstance(found, EtcdError):
            raise found
        return found

    def _judge(self, asker: Asker) -> Rights | EtcdError | None:
        user = self.users.get(asker.user)
        match asker.proof:
            case Proof.MEMBER:
                return None
            case Proof.LOGIN:
                if user is None or asker.at < max(user.since, self.since):
                    return INVALID_AUTH_TOKEN
            case Proof.TOKEN:
                tokens = self.tokens.values()
                if all((each.user, each.mark) != (asker.user, asker.at) for each in tokens):
                    return INVALID_AUTH_TOKEN
            case Proof.SIGNED if not asker.at:
                return UNSIGNED
        if not asker.user:
            return NAMELESS
        rights = self._of(asker.user)
        if asker.proof is Proof.SIGNED and asker.at < self.revision:
            return (rights or UNKNOWN).outdated(admin=rights is None)
        return rights

    def _of(self, name: str) -> Rights | None:
        """Returns a user's permissions."""
        user = self.users.get(name)
        if user is None:
            return UNKNOWN
        if name not in self._rights:
            self._rights[name] = None if ROOT in user.roles else self._merged(user.roles)
        return self._rights[name]

    def _merged(self, roles: Iterable[str]) -> Rights:
        permissions = [
            permission
            for name in roles
            if name in self.roles
            for permission in self.roles[name].permissions
        ]
        reading, writing = (
            Ranges((each.key, each.range_end) for each in permissions if each.kind in kinds)
            for kinds in ((READ, READ_WRITE), (WRITE, READ_WRITE))
        )
        return Rights(reading, writing)


EMPTY: Final = AuthState()
"""The state of a cluster that never had users."""
