"""Decides whose traffic the resources of a namespace may change.

A resource acts for its own namespace: it applies to that namespace's callers and gateways, and to
all callers of that namespace's services. Resources in the root namespace act for every namespace.

A ReferenceGrant allows more. With the target `Service`, the resources that it names apply to all
callers of that service. With the target `Namespace`, they act for the grant's namespace.

These rules depend on no user's permissions, so they hold however a resource was written.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Final

from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.schema import SCHEMA, title_of
from kvstore.extensions.mesh.gateway_api.values import GROUP, Grantee, ReferenceGrant, Referent
from kvstore.extensions.mesh.names import DOMAIN, ROOT_NAMESPACE, Host
from kvstore.extensions.mesh.resources.common_types import ALL_NAMESPACES, is_visible
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    group_by_key,
    of_kind,
)
from kvstore.model.fields import ServiceName

_ISTIO_GROUP: Final = "networking.istio.io"


class Origin(IntEnum):
    """The reason that a resource applies to a request, in order of precedence."""

    CALLER = 0
    """It is in the caller's namespace."""
    SERVICE = 1
    """It is in the service's namespace."""
    GRANT = 2
    ROOT = 3


class Ownership:
    """The reach of each namespace's resources, given all ReferenceGrants."""

    def __init__(self, resources: Sequence[AnyResource], domain: str = DOMAIN) -> None:
        self._suffix = f".svc.{domain}"
        grants = of_kind(resources, ReferenceGrant)
        self._grants = Grants(grants)
        pairs = [
            (grantee, each.name.namespace)
            for each in grants
            if any(("", "Namespace", name) in each.spec.to for name in ("", each.name.namespace))
            for grantee in each.spec.grantees
        ]
        self._granters = group_by_key(pairs)
        self._grantees = group_by_key((namespace, grantee) for grantee, namespace in pairs)

    def namespaces_of(self, kind: Kind, author: str) -> tuple[str, ...]:
        """Returns the namespaces for which the resources of a kind in the namespace `author` act,
        in the form of an `exportTo`."""
        granters = self._granters.get(_grantee(kind, author), ()) if self._granters else ()
        found = (author, *granters)
        return ALL_NAMESPACES if ROOT_NAMESPACE in found else found

    def acts_for(self, kind: Kind, author: str, namespace: str) -> bool:
        """Returns whether the resources of a kind in `author` act for a namespace."""
        return author == namespace or is_visible(self.namespaces_of(kind, author), namespace)

    def controls(self, kind: Kind, author: str, service: ServiceName) -> bool:
        """Returns whether the resources of a kind in `author` may direct a service's traffic."""
        return self.acts_for(kind, author, service.namespace) or self._grants.allow(
            _grantee(kind, author), Referent("", "Service", *service)
        )

    def service_of(self, host: Host) -> ServiceName | None:
        """Returns the service that a host names. Unlike `Host.service`, this includes the full name
        in a ServiceEntry, and a pattern within one namespace."""
        if host.service or not host.name.endswith(self._suffix):
            return host.service
        service, _, namespace = host.name.removesuffix(self._suffix).partition(".")
        return ServiceName(namespace, service) if namespace and "." not in namespace else None

    def origin_of(self, resource: AnyResource, host: Host, namespace: str) -> Origin | None:
        """Returns why a resource may change the requests from a namespace to a host, or None if it
        may not."""
        kind, author = resource.kind, resource.name.namespace
        if author == namespace:
            return Origin.CALLER
        service = self.service_of(host)
        if service and author == service.namespace:
            return Origin.SERVICE
        if author == ROOT_NAMESPACE:
            return Origin.ROOT
        if self.acts_for(kind, author, namespace) or (
            service and self.controls(kind, author, service)
        ):
            return Origin.GRANT
        return None

    def confined(self, gateway: MeshResource[Gateway]) -> MeshResource[Gateway]:
        """Returns a Gateway with the namespaces whose processes may serve it, and with those that
        may bind to its unqualified hosts."""
        own, kind = gateway.name.namespace, Kind.VIRTUAL_SERVICE
        granted = (
            each.namespace
            for namespace in (own, ROOT_NAMESPACE)
            for each in self._grantees.get(namespace, ())
            if each == _grantee(kind, each.namespace)
        )
        authors = (own, ROOT_NAMESPACE, *granted)
        servers = tuple(
            replace(
                server,
                hosts=tuple(
                    it._replace(namespaces=it.namespaces or authors) for it in server.hosts
                ),
            )
            for server in gateway.spec.servers
        )
        namespaces = self.namespaces_of(gateway.kind, own)
        return replace(gateway, spec=replace(gateway.spec, servers=servers, namespaces=namespaces))


def _grantee(kind: Kind, namespace: str) -> Grantee:
    """Returns the entry of a ReferenceGrant's `from` that names these resources."""
    return Grantee(GROUP if kind in SCHEMA else _ISTIO_GROUP, title_of(kind), namespace)
