"""Resolves a host and port to its backends: registered instances and configured endpoints.

Callers address a service by its service port, but instances may use other numbers. A port is
matched by number, then by name for instances with a different number. If no instance has the
number, the main port is used.

A ServiceEntry lists endpoints or selects WorkloadEntries by label. A WorkloadEntry also backs the
service named by its `app` label. EndpointSlices add endpoints to a Service.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.limits import ENDPOINT_CACHE_SIZE
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, accepts_mutual_tls
from kvstore.extensions.mesh.names import Host, identity_of
from kvstore.extensions.mesh.policy.slice_endpoints import as_endpoints, slice_labels
from kvstore.extensions.mesh.protocols import declares_protocol
from kvstore.extensions.mesh.resources.common_types import (
    Protocol,
    ServicePort,
    application_ports,
    protocol_of,
)
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice, targets_of, usable
from kvstore.extensions.mesh.resources.model import Kind, MeshResource
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    Resolution,
    ServiceEntry,
    lookup_of,
)
from kvstore.model.checks.addresses import is_ip
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance, is_routable

SOCKET_FILE: Final = "unix://"
"""The prefix of a Unix socket address."""


class Port(NamedTuple):
    """A host's port, as callers address it."""

    number: int
    protocol: Protocol = Protocol.HTTP
    is_declared: bool = False
    """Whether the protocol is declared. Otherwise the caller's HTTP version is used."""
    target: int = 0
    """The target port of most instances."""
    name: str = ""
    """The port name, for instances with a different number. Without a target or a name, the main
    port is used."""

    def at(self, instance: Instance) -> int:
        """Returns the instance's registered port, or 0 if it has no matching one."""
        if not (self.target or self.name):
            return instance.port
        ports = instance.ports
        if self.target in ports.values():
            return self.target
        app_ports = application_ports(ports, instance.metadata)
        if app_ports is not ports:
            for name, number in app_ports.items():
                if number == self.target:
                    return ports[name]
        return ports.get(self.name, 0)

    def application_port(self, instance: Instance) -> int:
        """Returns the port on which the application listens, which policies refer to. An instance
        behind a sidecar is registered with a different one."""
        at, ports = self.at(instance), instance.ports
        app_ports = application_ports(ports, instance.metadata)
        return next((app_ports[name] for name, number in ports.items() if number == at), at)


class Backend(NamedTuple):
    """The instances and endpoints behind a host on one port."""

    host: Host
    port: Port
    instances: Sequence[Instance] = ()
    entry: ServiceEntry | None = None
    """The ServiceEntry that describes the host, if there is one."""
    namespace: str = ""
    """The namespace that the host belongs to."""
    endpoints: Sequence[tuple[Endpoint, int]] = ()
    """The endpoints that resources add, each with its port."""

    @property
    def lookup(self) -> Resolution:
        """The resolution method. STATIC means that the addresses are sent through EDS."""
        if self.entry and not self.instances and not self.entry.workload_selector:
            return lookup_of(self.entry, self.host)
        names = [each for each in self.instances if not is_address(each.address)]
        added = (each.address for each, _ in self.endpoints)
        if not names and all(is_address(it) or it.startswith(SOCKET_FILE) for it in added):
            return Resolution.STATIC
        round_robin = Resolution.DNS_ROUND_ROBIN  # Envoy allows only one name for this mode
        is_alone = len(self.instances) + len(self.endpoints) == 1
        resolution = self.entry.resolution if self.entry else Resolution.DNS
        return round_robin if is_alone and resolution is round_robin else Resolution.DNS

    def identities(self, *domains: str) -> list[str]:
        """Returns the identities that current and future endpoints may present, or an empty list if
        there are none."""
        names = {each.name.of for each in self.instances if accepts_mutual_tls(each)}
        if self.host.service and not self.entry:
            names.add(self.host.service)
        accounts = {each.service_account for each, _ in self.endpoints} - {""}
        names |= {ServiceName(self.namespace, each) for each in accounts}
        return sorted(identity_of(each, domain) for domain in domains for each in names)


def backend_of(context: TranslationContext, host: Host, called: int) -> Backend:
    """Returns the backend for callers that use the port `called`."""
    backend = _unconfined_backend(context, host, called)
    if not is_from_other_namespace(context, backend):
        return backend
    # A socket file is on the caller's host, where it may be the proxy's own admin socket.
    remote = [each for each in backend.endpoints if not each[0].address.startswith(SOCKET_FILE)]
    return backend._replace(endpoints=remote)


def is_from_other_namespace(context: TranslationContext, backend: Backend) -> bool:
    """Returns whether a namespace that does not act for the caller's has defined a backend."""
    ownership = context.push.policies.ownership
    return bool(backend.namespace) and not ownership.acts_for(
        Kind.SERVICE_ENTRY, backend.namespace, context.client.namespace
    )


def _unconfined_backend(context: TranslationContext, host: Host, called: int) -> Backend:
    if named := context.push.policies.kubernetes_by_host.get(host.name):
        context.depend_on(named)
        namespace, selector = named.name.namespace, named.spec.selector
        found = (
            context.matching(namespace, selector) if selector else context.instances(host.service)
        )
        added = context.workload_entries(namespace, selector or {"app": named.name.name})
        backend = _declared_backend(host, namespace, named.spec.ports, called, found, added)
        return _with_slices(context, named, backend)
    found = context.instances(host.service)
    if not found and (resource := context.entry(host)):
        return _entry_backend(context, host, called, resource)
    if host.service is None:
        return foreign_backend(host, called)
    namespace, service = host.service
    added = context.workload_entries(namespace, {"app": service})
    port = (
        _workload_entry_port(added, called)
        if added and not found
        else _registered_port(found, called)
    )
    endpoints = [(each, _extra_endpoint_port(found, each, port)) for each in added]
    return Backend(host, port, found, None, namespace, endpoints)


def port_of(context: TranslationContext, host: Host, called: int) -> Port:
    """Returns the number and protocol of a port, which is all that routes need. Unlike
    `backend_of`, it does not evaluate a Service's selector, so routes are not rebuilt whenever an
    instance in the namespace changes."""
    if named := context.push.policies.kubernetes_by_host.get(host.name):
        context.depend_on(named)
        return _declared_backend(host, named.name.namespace, named.spec.ports, called, (), ()).port
    return backend_of(context, host, called).port


def slice_port(
    service: KubernetesService, slices: Iterable[EndpointSlice], number: int
) -> ServicePort | None:
    """Returns the port of a Service with this number, for matching it with the ports of slices."""
    ports = service.ports or [port for each in slices for port in each.own_ports()]
    return next((each for each in ports if each.number == number), None)


def _with_slices(
    context: TranslationContext, service: MeshResource[KubernetesService], backend: Backend
) -> Backend:
    """Adds the endpoints of a Service's EndpointSlices."""
    slices = [each.spec for each in context.endpoint_slices(service)]
    port = slice_port(service.spec, slices, backend.port.number)
    targets = list(targets_of(slices, port)) if port else []
    if not (port and targets):
        return backend
    is_alone = not (backend.instances or backend.endpoints)
    if is_alone and all(each.port.upgrades(port) for each in targets):
        backend = backend._replace(port=backend.port._replace(protocol=Protocol.HTTP2))
    has_others = bool(backend.endpoints) or any(
        is_routable(each.status, unknown=True) for each in backend.instances
    )
    context.depend_on_workload(service.name.namespace, slice_labels(service))
    added = as_endpoints(context.push.policies, service, usable(targets, has_others=has_others))
    return backend._replace(endpoints=[*backend.endpoints, *added])


def foreign_backend(host: Host, port: int) -> Backend:
    """Returns the backend for an unknown host, which is resolved through DNS."""
    own = [] if host.is_pattern else [(Endpoint(host.name), port)]
    return Backend(host, Port(port), (), ServiceEntry((host,), resolution=Resolution.DNS), "", own)


def _entry_backend(
    context: TranslationContext, host: Host, called: int, resource: MeshResource[ServiceEntry]
) -> Backend:
    """Returns the backend that a ServiceEntry describes."""
    entry, namespace = resource.spec, resource.name.namespace
    found: Sequence[Instance] = ()
    added: Sequence[Endpoint] = entry.endpoints
    if entry.workload_selector:
        found = context.matching(namespace, entry.workload_selector)
        added = context.workload_entries(namespace, entry.workload_selector)
    elif not added and not host.is_pattern:
        added = (Endpoint(host.name),)
    backend = _declared_backend(host, namespace, entry.ports, called, found, added)
    return backend._replace(entry=entry)


def _port_of(endpoint: Endpoint, declared: ServicePort) -> int:
    """Returns an endpoint's port for a declared service port."""
    own = endpoint.ports.get(declared.name)
    if isinstance(declared.target, str):
        return own or endpoint.ports.get(declared.target) or declared.number
    return own or declared.target or declared.number


def _extra_endpoint_port(found: Sequence[Instance], endpoint: Endpoint, port: Port) -> int:
    """Returns the port of an endpoint that supplements registered instances. If it shares no port
    name with them, its first port is its main port, as for an instance."""
    if port.name in endpoint.ports:
        return endpoint.ports[port.name]
    names = [*found[0].ports] if found else []
    is_main = not port.name or port.name in names[:1]
    if not is_main or endpoint.ports.keys() & set(names) or port.number in endpoint.ports.values():
        return port.number
    return next(iter(endpoint.ports.values()), port.number)


def for_gateway(found: Backend, *, calls: bool) -> Backend:
    """Returns the backend with the upstream protocol fixed, independent of the gateway's clients.
    `calls` selects gRPC."""
    port = found.port
    if not port.protocol.is_http:
        return found
    protocol = Protocol.GRPC if calls else port.protocol
    return found._replace(port=port._replace(protocol=protocol, is_declared=True))


def _declared_backend(
    host: Host,
    namespace: str,
    ports: Sequence[ServicePort],
    called: int,
    found: Sequence[Instance],
    added: Iterable[Endpoint],
) -> Backend:
    """Returns the backend of a host with declared ports. If there is only one port, any number
    refers to it."""
    declared = next((each for each in ports if each.number == called or len(ports) == 1), None)
    if declared is None:
        port = Port(called, is_declared=True, target=called)
        return Backend(host, port, found, None, namespace, [(each, called) for each in added])
    endpoints = [(each, _port_of(each, declared)) for each in added]
    return Backend(host, _port_at(declared, found), found, None, namespace, endpoints)


def _port_at(declared: ServicePort, found: Sequence[Instance]) -> Port:
    target = declared.target or declared.number
    if isinstance(target, str):
        return Port(declared.number, declared.protocol, True, 0, target)
    name = _name_of(target, found)
    # Instances without this port number are reached on their main port.
    return Port(declared.number, declared.protocol, True, target if name or not found else 0, name)


def _registered_port(found: Sequence[Instance], called: int) -> Port:
    """Resolves a port from the instances' port names."""
    name = _name_of(called, found)
    if name:
        return Port(called, protocol_of(name), declares_protocol(name), called, name)
    numbers = {next(iter(application_ports(each.ports, each.metadata).values())) for each in found}
    main = next(iter(found[0].ports)) if found else ""
    common_port = numbers.pop() if len(numbers) == 1 else called
    return Port(common_port or called, protocol_of(main), declares_protocol(main))


def _workload_entry_port(added: Iterable[Endpoint], called: int) -> Port:
    """Resolves a port from the WorkloadEntries of a service without instances."""
    ports = [pair for each in added for pair in each.ports.items()]
    name, number = next((pair for pair in ports if pair[1] == called), (ports or [("", called)])[0])
    return Port(number, protocol_of(name), declares_protocol(name), name=name)


def _name_of(number: int, found: Sequence[Instance]) -> str:
    names = (
        name
        for each in found
        for name, port in application_ports(each.ports, each.metadata).items()
        if port == number
    )
    return next(names, "")


@lru_cache(maxsize=ENDPOINT_CACHE_SIZE)
def is_address(text: str) -> bool:
    """Returns whether a string is an IP address rather than a host name.

    Cached, because a change to one instance rebuilds all endpoints of its service.
    """
    return is_ip(text)


class Outline(NamedTuple):
    """The properties of an instance that affect clusters, listeners and routes.

    Status, weight and address change often but affect only endpoints. Other resources need no
    rebuild while the outlines of all instances are unchanged.
    """

    ports: tuple[tuple[str, int], ...]
    """The ports as callers address them."""
    in_mesh: bool
    has_address: bool
    """False if it has a host name, which needs DNS resolution."""


def outline_of(instance: Instance) -> Outline:
    """Returns the outline of an instance."""
    ports = tuple(application_ports(instance.ports, instance.metadata).items())
    return Outline(ports, accepts_mutual_tls(instance), is_address(instance.address))
