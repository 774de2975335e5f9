"""Restricts DNS to the services that one user may read when authentication is enabled.

DNS has no authentication, so a flag selects the user. Permissions are recomputed when users change,
not per query. A service that the user may not read appears not to exist.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from typing import Any, Protocol

from kvstore.base.go_values import json_object
from kvstore.model.gateway_hostnames import definition_key, fixed_port_key, ports_in
from kvstore.model.names import (
    ADDRESSES_PREFIX,
    DEFAULT_NAMESPACE,
    MESH_PREFIX,
    NODES_PREFIX,
    InstanceName,
    ServiceName,
    namespace_key,
)
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog import Catalog, CatalogEntry, Service
from kvstore.store.node.users import AuthMethod, AuthState, Principal, UserPermissions

_LOG = logging.getLogger(__name__)


class UserSource(Protocol):
    """The subset of `kvstore.frontends.grpc.authentication.Authenticator` that DNS uses."""

    auth: AuthState
    subscribers: list[Callable[[], None]]


class AuthorizedCatalog:
    """A view of the catalog filtered by the DNS user's permissions."""

    def __init__(self, catalog: Catalog, user: str) -> None:
        """If `user` is empty, nothing is filtered."""
        self._catalog = catalog
        self._user = user
        self._enabled = False
        self._permissions: UserPermissions | None = None
        """The user's permissions; None means unrestricted."""
        self.closed = False
        """Whether all queries are rejected because the user does not exist."""

    def update_permissions(self, auth: AuthState) -> bool:
        """Recomputes the permissions from `auth`. Returns whether answers may have changed."""
        before = self.closed, self._permissions
        if auth.enabled and not self._enabled and not self._user:
            _LOG.warning(
                "authentication is enabled, but DNS exposes all services to every client; set "
                "--dns-user to restrict it to one user's permissions"
            )
        self._enabled = auth.enabled
        self._permissions, closed = None, False
        if auth.enabled and self._user:
            closed = self._user not in auth.users
            self._permissions = auth.permissions(Principal(AuthMethod.CERTIFICATE, self._user))
        if closed and not self.closed:
            _LOG.warning("DNS rejects all queries: --dns-user %r does not exist", self._user)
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

    def sidecar_address(self, name: ServiceName) -> str:
        """Returns the address at which sidecars accept traffic for a service, or "" if it has none
        yet."""
        _, address = self._catalog.table(ADDRESSES_PREFIX).by_name.get(name, (b"", b""))
        return address.decode("ascii", "replace") if self.may_read(name) else ""

    def is_defined(self, name: ServiceName) -> bool:
        """Returns whether a service is registered or is defined by a mesh resource."""
        catalog = self._catalog
        return self.may_read(name) and (
            catalog.service(name) is not None
            or definition_key(name) in catalog.table(MESH_PREFIX).by_key
        )

    def fixed_port(self, name: ServiceName) -> int:
        """Returns the gateway port of a non-HTTP service, or 0."""
        found = self._catalog.table(MESH_PREFIX).by_key.get(fixed_port_key(name))
        return next(ports_in(found.value), 0) if found else 0

    def node(self, name: str) -> Mapping[str, Any]:
        """Returns the Consul record of a node, given its lowercase name."""
        key, value = self._catalog.table(NODES_PREFIX).by_name.get(name, (b"", b"{}"))
        if self._permissions is not None and not self._permissions.readable.covers(key, b""):
            return {}
        return json_object(value)

    def nodes_at(self, address: bytes) -> list[str]:
        """Returns the lowercase names of the Consul nodes that have this binary address."""
        text = str(ip_address(address))
        # Searching the stored JSON is much faster than parsing every node.
        quoted = f'"{text}"'.encode()
        names = [
            name
            for name, (_, value) in self._catalog.table(NODES_PREFIX).by_name.items()
            if quoted in value
        ]
        return sorted(name for name in names if self.node(name).get("address") == text)

    def knows_namespace(self, namespace: str) -> bool:
        """Returns whether a namespace is declared or contains a service."""
        catalog, permissions = self._catalog, self._permissions
        if permissions is None or namespace == DEFAULT_NAMESPACE:
            return catalog.knows_namespace(namespace)
        if catalog.has_namespace(namespace) and permissions.readable.covers(
            namespace_key(namespace), b""
        ):
            return True
        return any(map(self.may_read, catalog.service_names(namespace)))
