"""Restricts DNS to the services that one user may read when authentication is enabled.

DNS has no authentication, so a flag selects the user. Permissions are recomputed when users change,
not per query. A service that the user may not read appears not to exist.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    InstanceName,
    ServiceName,
    namespace_key,
)
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog import Catalog, CatalogEntry, Service
from kvstore.store.member.users import AuthMethod, AuthState, Principal, UserPermissions

_LOG = logging.getLogger(__name__)


class UserSource(Protocol):
    """The subset of `kvstore.frontends.grpc.authentication.Authenticator` that DNS uses."""

    auth: AuthState
    subscribers: list[Callable[[], None]]


class AuthorizedCatalog:
    """A view of the catalog filtered by the DNS user's permissions."""

    def __init__(self, catalog: Catalog, user: str) -> None:
        """If `user` is empty, all queries are rejected while authentication is enabled."""
        self._catalog = catalog
        self._user = user
        self._permissions: UserPermissions | None = None
        """The user's permissions; None means unrestricted."""
        self.closed = False
        """Whether all queries are rejected because the user is not set or does not exist."""

    def update_permissions(self, auth: AuthState) -> bool:
        """Recomputes the permissions from `auth`. Returns whether answers may have changed."""
        before = self.closed, self._permissions
        self._permissions, closed = None, False
        if auth.enabled:
            closed = self._user not in auth.users
            self._permissions = auth.permissions(Principal(AuthMethod.CERTIFICATE, self._user))
        if closed and not self.closed:
            _LOG.warning(
                "DNS rejects all queries: %s; set the flag to a user that can read the services "
                "that DNS may expose",
                f"--dns-user {self._user!r} does not exist"
                if self._user
                else "authentication is enabled, and --dns-user is not set",
            )
        self.closed = closed
        return before != (closed, self._permissions)

    def may_read(self, name: ServiceName) -> bool:
        """Returns whether DNS may expose the service."""
        return may_read(self._permissions, name)

    # ---- catalog interface ---------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The catalog's revision."""
        return self._catalog.revision

    def service(self, name: ServiceName) -> Service | None:
        return self._catalog.service(name) if self.may_read(name) else None

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        return self._catalog.entry(name) if self.may_read(name.of) else None

    def records(self, prefix: bytes) -> Mapping[Any, tuple[bytes, bytes]]:
        """Returns the keys and values of a table by name, unfiltered."""
        return self._catalog.table(prefix).by_name

    def may_read_key(self, key: bytes) -> bool:
        return self._permissions is None or self._permissions.readable.covers(key, b"")

    def knows_namespace(self, namespace: str) -> bool:
        """Returns whether a namespace is declared or contains a service."""
        catalog = self._catalog
        if self._permissions is None or namespace == DEFAULT_NAMESPACE:
            return catalog.knows_namespace(namespace)
        if catalog.has_namespace(namespace) and self.may_read_key(namespace_key(namespace)):
            return True
        return any(map(self.may_read, catalog.service_names(namespace)))
