"""Inputs of the xDS translation (configuration, instances and the client), with dependency
tracking."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, Protocol

from kvstore.extensions.mesh.envoy.limits import BASIS_CACHE_NAMES_MAX, BASIS_CACHE_SIZE
from kvstore.extensions.mesh.envoy.names import split_authority
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient
from kvstore.extensions.mesh.envoy.resources import (
    ANY_HOST,
    Basis,
    BuildResult,
    Reference,
    Resource,
    Workload,
)
from kvstore.extensions.mesh.gateway_api.backend_existence import backend_exists
from kvstore.extensions.mesh.gateway_api.merging import restricted_to
from kvstore.extensions.mesh.names import DOMAIN, Host, normalized_host
from kvstore.extensions.mesh.policy.merging import traffic_policy_of
from kvstore.extensions.mesh.policy.policies import Choice, Policies
from kvstore.extensions.mesh.policy.precedence import (
    Routes,
    destination_rule_of,
    mutual_tls_of,
    resolve_host,
    routes_for,
    service_entry_of,
    virtual_service_of,
    workload_entries_of,
)
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import (
    GATEWAY_SERVICE,
    TLS_MODE,
    Labels,
    application_ports,
    matches_labels,
)
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource, Spec
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    ServiceEntry,
)
from kvstore.extensions.mesh.resources.routing import HttpRoute, Retries
from kvstore.extensions.mesh.resources.traffic import DestinationRule, TrafficPolicy
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError

INSTANCE_ORDER: Final = attrgetter("registered_ms", "service", "id")
"""The sort key that puts the oldest instance first.

A catalog lists instances in the order in which its member loaded them, but all members must
generate the same bytes: Envoy drains a listener or cluster that differs after a failover.
"""


class RegisteredService(Protocol):
    """The part of a registered service that the translation needs."""

    def instances(self) -> Iterable[Instance]:
        """Returns all instances, regardless of status."""


def is_in_mesh(instance: Instance) -> bool:
    """Returns whether an instance has a mesh identity."""
    return instance.metadata.get(TLS_MODE[0]) == TLS_MODE[1]


def accepts_mutual_tls(instance: Instance) -> bool:
    """Returns whether an instance accepts inbound mutual TLS.

    A gateway uses its identity only for upstream connections. Its inbound TLS is configured by a
    Gateway resource, which selects it by the `istio` label, even for mesh clients.
    """
    is_ingress_gateway = instance.service == GATEWAY_SERVICE and "istio" in instance.metadata
    return is_in_mesh(instance) and not is_ingress_gateway


@dataclass(frozen=True, slots=True)
class PushContext:
    """A snapshot of the active resources and the registered services."""

    policies: Policies
    services: Mapping[ServiceName, RegisteredService]
    """The services that have at least one instance."""
    domain: str = DOMAIN
    vacant: Container[ServiceName] = ()
    """The services that once had instances and now have none."""

    def host(self, text: str, namespace: str) -> Host:
        """Resolves a host name as a caller in a namespace would. Raises `ValidationError`."""
        return resolve_host(self.policies, text, namespace)

    def authority(self, text: str, namespace: str) -> tuple[Host, int]:
        """Resolves an authority such as `payment:8080` to a host and port. Raises
        `ValidationError`."""
        name, port = split_authority(text)
        host = self.host(name, namespace)
        if host.is_pattern:
            raise ValidationError(f"{text!r:.100} is not a single host")
        return host, port


@lru_cache(BASIS_CACHE_SIZE)
def _interned_basis(*parts: Any) -> Basis:
    """Returns an interned `Basis`, because clients have thousands of resources with the same
    dependencies."""
    return Basis(*parts)


class TranslationContext:
    """The context for building one resource. It records every input that is read, so that the
    result can be invalidated when one changes."""

    def __init__(self, push: PushContext, client: XdsClient) -> None:
        self.push = push
        self.client = client
        self.caller = client.caller
        self._services: set[ServiceName] = set()
        self._namespaces: set[str] = set()
        self._sources: dict[bytes, AnyResource] = {}
        self._names = False
        self._workloads: set[Workload] = set()
        self.has_endpoints = False
        """Whether the addresses and statuses of instances were read."""
        self.routes_of: set[str] = set()
        self.rules_of: set[str] = set()
        """The hosts whose VirtualServices and DestinationRules were looked up. A ServiceEntry
        lookup is recorded in `rules_of`."""

    def result(
        self,
        resource: Resource | None,
        refers_to: Iterable[Reference] = (),
        about: ServiceName | None = None,
    ) -> BuildResult:
        """Returns a resource with its recorded dependencies. `about` is the service whose traffic
        it configures."""
        if self.client.gateway:  # gateways look up resources by more than the host
            self.routes_of = self.rules_of = {ANY_HOST}
        looked_up = len(self._services) + len(self.routes_of) + len(self.rules_of)
        make = _interned_basis if looked_up <= BASIS_CACHE_NAMES_MAX else Basis
        basis = make(
            frozenset(self._services),
            frozenset(self._namespaces),
            self._names,
            frozenset(self.routes_of),
            frozenset(self.rules_of),
            frozenset(self._workloads),
            self.has_endpoints,
        )
        sources = tuple(self._sources.values())
        return BuildResult(resource, basis, tuple(dict.fromkeys(refers_to)), about, sources)

    def depend_on(self, *resources: AnyResource) -> None:
        """Records a dependency on resources, or on those that they were generated from."""
        for resource in resources:
            for each in resource.parts or (resource,):
                self._sources[each.key] = each

    def chosen[SpecT: Spec](self, choice: Choice[SpecT]) -> MeshResource[SpecT] | None:
        """Returns the resource that applies, if there is one, and records the dependency on it."""
        if choice.resource:
            self.depend_on(choice.resource)
        return choice.resource

    # ---- instances -----------------------------------------------------------------------------

    def instances(self, name: ServiceName | None) -> list[Instance]:
        """Returns the instances of a registered service, oldest first."""
        if name is None:
            return []
        self._services.add(name)
        service = self.push.services.get(name)
        return [] if service is None else sorted(service.instances(), key=INSTANCE_ORDER)

    def any_instance(self, name: ServiceName) -> Instance | None:
        """Returns the oldest instance of a service. Instances normally share the same ports."""
        return next(iter(self.instances(name)), None)

    def matching(self, namespace: str, labels: Labels) -> list[Instance]:
        """Returns the instances in a namespace that have all these labels, oldest first."""
        self._namespaces.add(namespace)
        found = [
            instance
            for name, service in self.push.services.items()
            if name.namespace == namespace
            for instance in service.instances()
            if matches_labels(labels, labels_of(instance))
        ]
        return sorted(found, key=INSTANCE_ORDER)

    def service_names(self) -> Iterable[ServiceName]:
        """Returns the names of all services that the client may read."""
        return filter(self.client.may_read or (lambda _: True), self.all_names())

    def all_names(self) -> Iterable[ServiceName]:
        """Returns the names of all services. The caller must check the client's permissions."""
        self._names = True
        return self.push.services

    # ---- resources -----------------------------------------------------------------------------

    def host(self, text: str) -> Host:
        """Resolves a host name as the client would. Raises `ValidationError`."""
        self.rules_of.add(normalized_host(text))
        host = self.push.host(text, self.client.namespace)
        self.rules_of.add(host.name)
        return host

    def authority(self, text: str) -> tuple[Host, int]:
        """Resolves an authority as the client would. Raises `ValidationError`."""
        self.host(split_authority(text)[0])
        return self.push.authority(text, self.client.namespace)

    def depend_on_workload(self, namespace: str, labels: Labels | None) -> None:
        """Records a dependency on the PeerAuthentications that apply to a workload."""
        self._workloads.add(Workload(namespace, frozenset((labels or {}).items())))

    def mutual_tls(self, namespace: str, labels: Labels | None = None, port: int = 0) -> MutualTls:
        """Returns the mutual TLS mode of a workload port or, without labels, of a namespace."""
        self.depend_on_workload(namespace, labels)
        return mutual_tls_of(self.push.policies, namespace, labels, port)

    def may_disable_mutual_tls(self, namespace: str) -> bool:
        """Returns False if no workload in a namespace has the mode DISABLE. After this call, the
        caller may look up which workloads have it without recording each of them."""
        self._workloads.add(Workload(namespace, None))
        return self.push.policies.disables_mutual_tls

    def entry(self, host: Host) -> MeshResource[ServiceEntry] | None:
        """Returns the ServiceEntry that describes a host."""
        self.rules_of.add(host.name)
        return self.chosen(service_entry_of(self.push.policies, host, self.caller))

    def workload_entries(self, namespace: str, labels: Labels) -> list[Endpoint]:
        """Returns the WorkloadEntries in a namespace that have these labels."""
        found = workload_entries_of(self.push.policies, namespace, labels)
        self.depend_on(*found)
        return [each.spec for each in found]

    def endpoint_slices(
        self, service: MeshResource[KubernetesService]
    ) -> list[MeshResource[EndpointSlice]]:
        """Returns the slices of a Service. They are tracked like its DestinationRules."""
        self.rules_of.add(service.spec.host.name)
        found = self.push.policies.endpoint_slices.get(service.name, [])
        self.depend_on(*found)
        return found

    def rule(self, host: Host) -> DestinationRule | None:
        """Returns the DestinationRule that applies to this caller and host."""
        self.rules_of.add(host.name)
        found = self.chosen(destination_rule_of(self.push.policies, host, self.caller))
        return found.spec if found else None

    def subset(self, host: Host, name: str) -> Labels | None:
        """Returns the labels of a host's subset, or None if there is no such subset. An empty name
        selects all instances."""
        if not name:
            return {}
        rule = self.rule(host)
        subsets = rule.subsets if rule else ()
        return next((each.labels for each in subsets if each.name == name), None)

    def policy(self, host: Host, subset: str, port: int) -> TrafficPolicy:
        """Returns this caller's traffic policy for a subset and port."""
        found = traffic_policy_of(self.rule(host), subset, port)
        if found.tls or self.client.dialect is not Dialect.GATEWAY:
            return found
        by_port = self.push.policies.gateway_api.encryption.get(host.name, {})
        resource = by_port.get(self._name_of(host, port)) or by_port.get("") if by_port else None
        if resource is None:
            return found
        self.depend_on(resource)
        return replace(found, tls=resource.spec.tls)

    def _name_of(self, host: Host, port: int) -> str:
        """Returns a port's name, or an empty string."""
        if named := self.push.policies.kubernetes_by_host.get(host.name):
            return next((each.name for each in named.spec.ports if each.number == port), "")
        instance = self.any_instance(host.service) if host.service else None
        ports = application_ports(instance.ports, instance.metadata) if instance else {}
        return next((name for name, number in ports.items() if number == port), "")

    @property
    def retries(self) -> Retries:
        """The retry policy for hosts without a configured route."""
        resource = self.push.policies.settings_resource
        if resource and resource.spec.default_http_retry_policy:
            self.depend_on(resource)
        return self.push.policies.retries

    @property
    def trusted_hops(self) -> int:
        """The number of proxies in front of this gateway that are trusted to report the client
        address."""
        own = self.client.gateway.trusted_hops if self.client.gateway else 0
        resource = self.push.policies.settings_resource
        if own is not None or resource is None:
            return own or 0
        self.depend_on(resource)
        return resource.spec.num_trusted_proxies

    def exists(self, host: Host) -> bool:
        """Returns whether a backend exists. A service that the client may not read is reported as
        existing."""
        name, may_read = host.service, self.client.may_read
        if name and may_read and not may_read(name):
            return True
        self.rules_of.add(host.name)
        registered = (name,) if name and self.any_instance(name) else self.push.vacant
        return backend_exists(self.push.policies, registered, host, self.caller.namespace)

    def resolved(self, route: HttpRoute) -> HttpRoute:
        """Returns a route of the Gateway API without the backends that do not exist; their share
        of the requests fails. Other routes are returned unchanged."""
        if not route.invalid_backend_status:
            return route
        found = tuple(each for each in route.route if self.exists(each.destination.host))
        return route if len(found) == len(route.route) else restricted_to(route, found)

    def routes(self, host: Host, port: int) -> Routes:
        """Returns this caller's routes to a host. `port` is the destination port, or 0 for any."""
        self.routes_of.add(host.name)
        found = self.chosen(virtual_service_of(self.push.policies, host, self.caller))
        return routes_for(found.spec, self.caller, port) if found else Routes()
