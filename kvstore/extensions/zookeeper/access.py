"""Maps ZooKeeper connections to kvstore users, and keeps their permissions current.

A connection acts as the user of its login (`addauth digest user:password`), or else of its client
certificate, or else as --zookeeper-user. Permissions must cover the whole key prefix, because one
operation touches several keys. ZooKeeper's ACLs apply in addition.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from kvstore.errors import EtcdError, detach
from kvstore.extensions.audit.rpcs import actor_of
from kvstore.extensions.audit.settings import DENIED
from kvstore.extensions.zookeeper import auditing
from kvstore.extensions.zookeeper.logins import Logins
from kvstore.extensions.zookeeper.messages import Request
from kvstore.extensions.zookeeper.session import MAX_CREDENTIAL_BYTES, MAX_IDENTITIES
from kvstore.extensions.zookeeper.settings import ZooKeeperSettings
from kvstore.frontends.grpc.keys import prefix_end
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.store.node.node import Node
from kvstore.store.node.users import AuthMethod, Principal

__all__ = ("AccessPolicy", "ConnectionAccess")

_LOG = logging.getLogger(__name__)
_WARNING_INTERVAL_S: Final = 10.0


class AccessPolicy:
    """Looks up permissions for all connections of a member."""

    def __init__(self, node: Node, api: GrpcApi, settings: ZooKeeperSettings) -> None:
        self.node = node
        self.authenticator = api.authenticator
        self.prefix = settings.prefix
        self.default = Principal(AuthMethod.CERTIFICATE, settings.user) if settings.user else None
        self._end = prefix_end(settings.prefix)
        self.logins = Logins(api)
        self._warned_at = float("-inf")

    @property
    def enabled(self) -> bool:
        """Whether kvstore's authentication is enabled."""
        return self.authenticator.auth.enabled

    @property
    def stale(self) -> bool:
        """Whether this member is a learner whose users and permissions may be out of date."""
        return self.enabled and self.node.background_tasks.staleness.error is not None

    def permissions(self, principal: Principal | None) -> tuple[bool, bool]:
        """Returns whether a principal may read the tree, and whether it may also change it."""
        if not self.enabled:
            return True, True
        try:
            granted = self.authenticator.auth.permissions(principal)
        except EtcdError as error:
            detach(error)
            return False, False
        if granted is None:
            return True, True
        read = granted.readable.covers(self.prefix, self._end)
        return read, read and granted.writable.covers(self.prefix, self._end)

    def warn(self, address: str, principal: Principal | None) -> None:
        """Logs why a client is denied, which ZooKeeper's error codes cannot express."""
        now = self.node.clock()
        if now - self._warned_at < _WARNING_INTERVAL_S:
            return
        self._warned_at = now
        if principal is None:
            reason = (
                "it has no user, or its password is wrong; log in with `addauth digest "
                "USER:PASSWORD` or a client certificate, or set --zookeeper-user"
            )
        else:
            prefix = self.prefix.decode(errors="replace")
            reason = (
                f"user {principal.user!r} does not exist, must log in again, or lacks permission "
                f"for the whole prefix {prefix}"
            )
        _LOG.warning("denied ZooKeeper client %s: %s", address or "on a local socket", reason)


class ConnectionAccess:
    """The user and permissions of one connection."""

    def __init__(self, policy: AccessPolicy, peer: str, certificate_user: str | None) -> None:
        self._policy = policy
        self._peer = peer
        self._user = policy.default
        if certificate_user is not None:
            self._user = Principal(AuthMethod.CERTIFICATE, certificate_user)
        self._unverified = False
        """Whether credentials were accepted without a check, because authentication was off."""
        self.principal: Principal | None = None
        """None while authentication is disabled, so that no log entry requires that feature."""
        self.may_read = self.may_write = False
        self.pending: dict[bytes, None] = {}
        """The digest credentials that have not been tried as a login yet."""
        self.update()

    def update(self) -> bool:
        """Recomputes the permissions. Returns false if the connection must be closed.

        The client then reconnects, sends its credentials again and restores its watches.
        """
        enabled, could_read = self._policy.enabled, self.may_read
        self.principal = self._user if enabled else None
        if enabled and self._unverified:
            self.may_read = self.may_write = False
        else:
            self.may_read, self.may_write = self._policy.permissions(self.principal)
        return self.may_read or not could_read

    def add_credentials(self, credentials: bytes) -> None:
        """Keeps digest credentials for `log_in`, if authentication is enabled."""
        if not self._policy.enabled:
            self._unverified = True
        elif len(credentials) <= MAX_CREDENTIAL_BYTES and len(self.pending) < MAX_IDENTITIES:
            self.pending[credentials] = None

    async def log_in(self) -> None:
        """Tries the pending credentials as logins. Raises EtcdError if they cannot be verified.

        Clients send them in any order, and those that are no login are still identities for ACLs.
        They are tried as a password only if that could succeed and add a user, so they do not count
        as failed logins while the client has access.
        """
        policy, peer = self._policy, self._peer
        logins = policy.logins
        pairs = [each.decode(errors="replace").partition(":")[::2] for each in self.pending]
        self.pending = {}
        await policy.node.linearize()
        tried = False
        tokens = [logins.by_token(password, peer) for _, password in pairs]
        for (name, password), principal in zip(pairs, tokens, strict=True):
            is_logged_in = any(
                each and each.user == name and each.method != AuthMethod.CERTIFICATE
                for each in (self._user, *tokens)
            )
            if (
                principal is None
                and name in policy.authenticator.auth.users
                and not (is_logged_in or logins.has_failed(name, password, peer))
            ):
                tried = True
                principal = await logins.by_password(name, password, peer)
            if principal is None:
                continue
            if policy.permissions(principal)[0]:
                self._user = principal
                self.update()
            else:
                policy.warn(peer.partition(":")[2], principal)
                logins.audit(principal, peer, DENIED)
        if not tried and not self.may_read:
            # It takes as long as a new wrong password, and so does not reveal which users exist.
            name, password = pairs[0]
            await logins.by_password(name, password, peer)

    def record(
        self, request: Request, code: int, zxid: int, paths: Sequence[str] = (), session_id: int = 0
    ) -> None:
        """Adds a write or a denial to the audit log. `paths` are those of the results."""
        policy = self._policy
        if (log := policy.authenticator.audit_log) is not None:
            actor = actor_of(auditing.API, self._peer, self.principal)
            if self.principal is not None and self.principal is policy.default:
                actor = (*actor[:3], "none")
            auditing.record(log, actor, policy.prefix, request, code, zxid, paths, session_id)
