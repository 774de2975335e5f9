"""xDS resources and their dependencies. This module does not import Envoy's messages."""

from __future__ import annotations

from enum import StrEnum
from hashlib import blake2b
from typing import Final, NamedTuple

from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.fields import ServiceName

_VERSION_BYTES: Final = 8


class ResourceType(StrEnum):
    """The resource types by type URL, in the order in which they must be sent."""

    CLUSTER = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
    ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    LISTENER = "type.googleapis.com/envoy.config.listener.v3.Listener"
    ROUTES = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"

    __hash__ = str.__hash__
    """`Enum.__hash__` is implemented in Python and is too slow for values that appear in every
    cache key."""


class Resource(NamedTuple):
    """A serialized xDS resource. Equal resources have equal bytes."""

    type: ResourceType
    name: str
    """The name under which it was requested."""
    body: bytes
    """The `value` of an `Any` whose `type_url` is `type`."""
    version: str
    """A hash of the body."""


def resource(kind: ResourceType, name: str, body: bytes) -> Resource:
    """Creates a resource and computes its version."""
    return Resource(kind, name, body, blake2b(body, digest_size=_VERSION_BYTES).hexdigest())


class Reference(NamedTuple):
    """A reference from one resource to another."""

    type: ResourceType
    name: str


ANY_HOST: Final = "*"
ANY_ADDRESS: Final = "<addresses>"
"""A pseudo host that stands for the addresses of all ServiceEntries."""


class Workload(NamedTuple):
    """A workload whose PeerAuthentications were looked up."""

    namespace: str
    labels: frozenset[tuple[str, str]] | None
    """None means all workloads in the namespace, of which it only matters whether they disable
    mutual TLS."""


class Basis(NamedTuple):
    """The dependencies of a result, other than most policies. The result is valid until one of them
    changes."""

    services: frozenset[ServiceName] = frozenset()
    """The services whose instances it depends on, including services that do not exist yet."""
    namespaces: frozenset[str] = frozenset()
    """The namespaces in which it selects instances by label."""
    names: bool = False
    """Whether it depends on the set of existing services."""
    routes: frozenset[str] = frozenset()
    """The hosts whose VirtualServices it depends on. `ANY_HOST` means all."""
    rules: frozenset[str] = frozenset()
    """The same for DestinationRules. ServiceEntries count as both."""
    workloads: frozenset[Workload] = frozenset()
    """The workloads whose PeerAuthentications it depends on."""
    endpoints: bool = False
    """Whether it depends on more than the outlines of instances."""

    def has(self, service: ServiceName) -> bool:
        """Returns whether the result depends on a service's instances."""
        return service in self.services or service.namespace in self.namespaces


class BuildResult(NamedTuple):
    """The result of building one resource."""

    resource: Resource | None
    """None if the resource does not exist for this client."""
    basis: Basis = Basis()
    refers_to: tuple[Reference, ...] = ()
    """The resources that the proxy also needs. Clusters and endpoints must arrive before the routes
    that use them, or requests fail in between. Endpoints must be resent after their cluster even if
    unchanged, because the cluster stays warming until they arrive."""
    about: ServiceName | None = None
    """The service whose traffic the resource configures. Its routes may contain secrets, so access
    is restricted."""
    sources: tuple[AnyResource, ...] = ()
    """The policies that it was built from. If a proxy rejects it, one of them is the cause."""
