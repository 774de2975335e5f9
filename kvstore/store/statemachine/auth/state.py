"""An immutable snapshot of the users, roles and tokens at one auth revision."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvstore.base.bounded_cache import BoundedCache
from kvstore.errors import INVALID_AUTH_TOKEN, EtcdError
from kvstore.store.statemachine import namespaces
from kvstore.store.statemachine.auth.acl import ANONYMOUS_ALIAS, NO_ACLS, AclTable
from kvstore.store.statemachine.auth.denials import TREE_KEYS, Grantee
from kvstore.store.statemachine.auth.permissions import (
    ANONYMOUS,
    NAMELESS,
    REVOKED,
    UNKNOWN,
    UNSIGNED,
    KeyRanges,
    UserPermissions,
)
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal, delegation, unpack

ROOT: Final = "root"
"""The name of the required administrator user, and of the role with full access."""

READ: Final = 0
WRITE: Final = 1
READ_WRITE: Final = 2
"""The permission types. Other values are stored but grant nothing."""

_CACHE_MAX: Final = 10_000
"""The maximum number of principals whose permissions are cached."""
_CACHED_PRINCIPAL_BYTES_MAX: Final = 1024
_key_ranges: Final = lru_cache(KeyRanges)


class Permission(NamedTuple):
    """A role's access to a key range."""

    key: bytes
    range_end: bytes
    kind: int


class Role(NamedTuple):
    """A named set of permissions, sorted by key."""

    name: str
    permissions: tuple[Permission, ...] = ()
    namespaces: tuple[tuple[str, bool], ...] = ()
    """The sorted namespaces that it may read, each with whether it may write too."""


def key_permissions(role: Role) -> list[Permission]:
    """Returns a role's permissions with those of its namespaces, except for mesh resources."""
    permissions = list(role.permissions)
    for namespace, writable in role.namespaces:
        name, kind = namespace.encode(), READ_WRITE if writable else READ
        permissions.append(Permission(namespaces.DECLARATIONS_ROOT + name, b"", READ))
        permissions += [
            Permission(prefix, namespaces.end_of(prefix), kind)
            for prefix in namespaces.prefixes_of(name)
        ]
    return permissions


def listed_permissions(role: Role) -> list[Permission]:
    """Like `key_permissions`, for display: an asterisk stands for every kind of mesh resource."""
    permissions = key_permissions(role)
    for namespace, writable in role.namespaces:
        prefix = namespaces.MESH_ROOT + f"*/{namespace}/".encode()
        kind = READ_WRITE if writable else READ
        permissions.append(Permission(prefix, namespaces.end_of(prefix), kind))
    return sorted(permissions)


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
    """A long-lived secret that authenticates a user until it expires or is revoked."""

    name: str
    user: str
    digest: bytes
    """The SHA-256 of the secret."""
    ttl_s: int = 0
    """The lifetime of each secret, or 0 if it is unlimited."""
    expires_ms: int = 0
    """When the secret expires, in Unix time, or 0 for never."""
    former: tuple[tuple[bytes, int], ...] = ()
    """The digest and the expiry of each secret that a rotation has left valid for a while."""

    @property
    def secrets(self) -> list[tuple[bytes, int]]:
        """The digest and the expiry of the current secret and the former ones."""
        return [(self.digest, self.expires_ms), *self.former]


class TokenSecret(NamedTuple):
    """One secret of a token."""

    token: Token
    fingerprint: int
    """Distinguishes it from the other secrets of its user, without revealing it."""
    expires_ms: int
    is_former: bool
    """Whether a rotation has replaced it."""


class Logout(NamedTuple):
    """A login token that is rejected, although it has not expired."""

    session: str
    """Identifies the token (see `kvstore.security.tokens.session_of`)."""
    user: str
    expires_ms: int
    """When the record may be deleted, in Unix time."""


class _TokenSecrets:
    """An index of the secrets of all tokens."""

    def __init__(self, tokens: Iterable[Token]) -> None:
        self.by_digest = {
            digest: TokenSecret(
                token, int.from_bytes(digest[:8]), expires_ms, digest != token.digest
            )
            for token in tokens
            for digest, expires_ms in token.secrets
        }
        secrets = self.by_digest.values()
        self.by_holder = {(each.token.user, each.fingerprint): each for each in secrets}
        self.next_expiry_ms = min([each.expires_ms for each in secrets if each.expires_ms] or [0])


_FIELDS: Final = (
    *("enabled", "revision", "since", "users", "roles", "tokens", "acl"),
    *("tree_prefixes", "check_key", "logouts"),
)


class AuthState:
    """All users, roles and tokens. The mappings are never modified in place."""

    def __init__(
        self,
        *,
        enabled: bool = False,
        revision: int = 1,
        since: int = 0,
        users: Mapping[str, User] = MappingProxyType({}),
        roles: Mapping[str, Role] = MappingProxyType({}),
        tokens: Mapping[str, Token] = MappingProxyType({}),
        acl: AclTable = NO_ACLS,
        tree_prefixes: tuple[bytes, ...] = (),
        check_key: bytes = b"",
        logouts: Mapping[str, Logout] = MappingProxyType({}),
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
        self.acl = acl
        self.tree_prefixes = tree_prefixes
        """The sorted prefixes under which members have served ZooKeeper's tree."""
        self.check_key = check_key
        """The key that encrypts the secrets of health checks, or b"" if there is none yet."""
        self.logouts = logouts
        """The sessions that have been ended."""
        self._by_user: dict[str, UserPermissions | None] = {}
        self._by_roles: dict[tuple[str, ...], UserPermissions] = {}
        self._by_principal: dict[bytes, UserPermissions | EtcdError | None] = {}
        self._by_token: BoundedCache[object, UserPermissions] = BoundedCache(_CACHE_MAX)
        self._secrets: _TokenSecrets | None = None
        self._users_by_role: dict[str, list[str]] | None = None

    def changed(self, **fields: Any) -> AuthState:
        """Returns a copy with some fields replaced."""
        current = {name: getattr(self, name) for name in _FIELDS}
        after = AuthState(**{**current, **fields})
        if after.roles is self.roles and after.tree_prefixes == self.tree_prefixes:
            # Reuse the object for users whose roles are unchanged, so that callers can detect
            # changes by identity.
            for name, permissions in self._by_user.items():
                user = after.users.get(name)
                if user is not None and user.roles == self.users[name].roles:
                    after._by_user[name] = permissions
        return after

    # Principals and their permissions

    def secret_of(self, digest: bytes) -> TokenSecret | None:
        """Returns the secret with this SHA-256, or None. The caller must check its expiry."""
        return self._token_secrets().by_digest.get(digest)

    def secret_used_by(self, principal: Principal) -> TokenSecret | None:
        """Returns the secret of a principal's long-lived token, or None if it has none."""
        if principal.method is not AuthMethod.TOKEN:
            return None
        return self._token_secrets().by_holder.get((principal.user, principal.at))

    @property
    def next_token_expiry_ms(self) -> int:
        """When the first secret expires, in Unix time, or 0 if none does."""
        return self._token_secrets().next_expiry_ms

    def _token_secrets(self) -> _TokenSecrets:
        if self._secrets is None:
            self._secrets = _TokenSecrets(self.tokens.values())
        return self._secrets

    def is_anonymous(self, principal: Principal | None) -> bool:
        """Returns whether authentication is enabled and a client has sent no credentials."""
        if principal is None or principal.method is not AuthMethod.ACL:
            return self.enabled and principal is None
        token = self.acl.get(principal.user)
        return self.enabled and token is not None and token.alias == ANONYMOUS_ALIAS

    def is_admin(self, name: str) -> bool:
        """Returns whether a user has the root role."""
        user = self.users.get(name)
        return user is not None and ROOT in user.roles

    def users_with_role(self, role: str) -> list[str]:
        """Returns the names of the users that have a role."""
        if self._users_by_role is None:
            self._users_by_role = {}
            for user in self.users.values():
                for name in user.roles:
                    self._users_by_role.setdefault(name, []).append(user.name)
        return self._users_by_role.get(role, [])

    def shares_leases(self, owner: str, user: Grantee) -> bool:
        """Returns whether a user may use an owner's lease while it has no keys that decide that.

        That is so if they have a role in common, or if the owner is an administrator or no user.
        """
        other = self.users.get(owner)
        if other is None or owner == user.name or ROOT in other.roles:
            return True
        return any(role in user.roles for role in other.roles)

    def permissions(self, principal: Principal | None) -> UserPermissions | None:
        """Returns a principal's permissions, or None for full access.

        If `principal` is None, the request is anonymous. Raises INVALID_AUTH_TOKEN if the login is
        no longer valid.
        """
        return ANONYMOUS if principal is None else self.permissions_of(principal.packed)

    def watch_permissions(self, principal: Principal | None) -> UserPermissions | None:
        """Returns the permissions for an established watch, whose credential was already verified.

        Only the user's current permissions apply. A later user with the same name grants none, and
        neither does a revoked long-lived token or a session that has been ended.
        """
        if principal is None or principal.method in (AuthMethod.MEMBER, AuthMethod.ACL):
            return self.permissions(principal)
        user = self.users.get(principal.user)
        if user is None:
            return UNKNOWN
        if principal.method is AuthMethod.TOKEN and self._is_revoked(principal):
            return REVOKED
        if principal.session and principal.session.hex() in self.logouts:
            return REVOKED
        by_revision = principal.method in (AuthMethod.LOGIN, AuthMethod.SIGNED)
        return (
            UNKNOWN
            if by_revision and principal.at < user.created
            else self._user_permissions(principal.user)
        )

    def permissions_of(self, packed: bytes) -> UserPermissions | None:
        """Like `permissions`, for a principal serialized as in a log entry.

        The result is cached, because every authenticated request needs it.
        """
        if packed in self._by_principal:
            found = self._by_principal[packed]
        else:
            found = self._resolve(unpack(packed))
            if len(self._by_principal) >= _CACHE_MAX:
                self._by_principal.clear()
            if len(packed) <= _CACHED_PRINCIPAL_BYTES_MAX:
                self._by_principal[packed] = found
        if isinstance(found, EtcdError):
            raise found
        return found

    def _resolve(self, principal: Principal) -> UserPermissions | EtcdError | None:
        user = self.users.get(principal.user)
        match principal.method:
            case AuthMethod.MEMBER:
                return None
            case AuthMethod.ACL:
                return self._acl_permissions(principal)
            case AuthMethod.DELEGATE:
                self._permit_delegate(principal)
                return None
            case AuthMethod.LOGIN:
                if user is None or principal.at < max(user.since, self.since):
                    return INVALID_AUTH_TOKEN
            case AuthMethod.TOKEN:
                if self._is_revoked(principal):
                    return INVALID_AUTH_TOKEN
            case AuthMethod.SIGNED if not principal.at:
                return UNSIGNED
        if not principal.user:
            return NAMELESS
        permissions = self._user_permissions(principal.user)
        if principal.method is AuthMethod.SIGNED and principal.at < self.revision:
            return (permissions or UNKNOWN).outdated(admin=permissions is None)
        return permissions

    def _permit_delegate(self, delegate: Principal) -> None:
        """Raises unless the client for which a member writes may read and write its ranges."""
        client, ranges = delegation(delegate)
        if (permissions := self.permissions(client)) is not None:
            for key, range_end in ranges:
                permissions.write(key, range_end)
                permissions.read(key, range_end)

    def token_permissions(self, principal: Principal) -> UserPermissions | None:
        """Returns an ACL token's permissions without any needs, or None if it has been deleted."""
        found = self._by_token.get(key := (principal.user, principal.at))
        if found is None and (token := self.acl.get(key[0])) and token.created == principal.at:
            rules = self.acl.rules_of(token)
            known = token.alias != ANONYMOUS_ALIAS or rules.can_write
            self._by_token.put(key, found := UserPermissions(authenticated=known, rules=rules))
        return found

    def _acl_permissions(self, principal: Principal) -> UserPermissions | EtcdError:
        if (token := self.token_permissions(principal)) is None or token.rules is None:
            return INVALID_AUTH_TOKEN
        if not (principal.needs and all(token.rules.allows(*each) for each in principal.needs)):
            return token
        keys = _key_ranges(principal.scope)
        if self.tree_prefixes:
            keys = KeyRanges(keys.without(self.tree_prefixes))
        return UserPermissions(keys, keys, authenticated=token.authenticated, rules=token.rules)

    def _is_revoked(self, principal: Principal) -> bool:
        """Returns whether a principal's long-lived token no longer exists."""
        return self.secret_used_by(principal) is None

    def _user_permissions(self, name: str) -> UserPermissions | None:
        """Returns a user's permissions."""
        user = self.users.get(name)
        if user is None:
            return UNKNOWN
        if name not in self._by_user:
            self._by_user[name] = None if ROOT in user.roles else self._granted(user)
        return self._by_user[name]

    def _granted(self, user: User) -> UserPermissions:
        """Returns the permissions of a user. Users with the same roles share their ranges."""
        shared = self._by_roles.get(user.roles)
        if shared is None:
            shared = self._by_roles[user.roles] = self._granted_to_roles(user.roles)
        grantee = Grantee(user.name, user.roles)
        if not self.tree_prefixes:
            return UserPermissions(shared.readable, shared.writable, user=grantee)
        return UserPermissions(
            shared.readable,
            shared.writable,
            in_tree=UserPermissions(shared.in_tree.readable, shared.in_tree.writable, user=grantee),
            user=Grantee(user.name, user.roles, self.tree_prefixes),
        )

    def _granted_to_roles(self, roles: tuple[str, ...]) -> UserPermissions:
        """Returns the permissions of some roles, without the keys of ZooKeeper's tree."""
        readable, writable = self._merged(roles)
        merged = UserPermissions(readable, writable)
        prefixes = self.tree_prefixes
        if not prefixes:
            return merged
        tree_readable, tree_writable = self._merged([TREE_KEYS] if TREE_KEYS in roles else [])
        return UserPermissions(
            KeyRanges(
                readable.without(prefixes) + tree_readable.without(()), readable.mesh_namespaces
            ),
            KeyRanges(
                writable.without(prefixes) + tree_writable.without(()),
                writable.mesh_namespaces,
                namespaces.ADMIN_KINDS,
            ),
            in_tree=merged,
        )

    def _merged(self, names: Iterable[str]) -> tuple[KeyRanges, KeyRanges]:
        """Returns the keys that some roles may read, and those that they may write."""
        roles = [self.roles[name] for name in names if name in self.roles]
        permissions = [each for role in roles for each in key_permissions(role)]
        grants = [each for role in roles for each in role.namespaces]
        readable = KeyRanges(
            [(each.key, each.range_end) for each in permissions if each.kind in (READ, READ_WRITE)],
            frozenset([name.encode() for name, _ in grants]),
        )
        writable = KeyRanges(
            [(it.key, it.range_end) for it in permissions if it.kind in (WRITE, READ_WRITE)],
            frozenset([name.encode() for name, may_write in grants if may_write]),
            namespaces.ADMIN_KINDS,
        )
        return readable, writable


EMPTY: Final = AuthState()
"""The state of a cluster that never had users."""
