"""Builds individual xDS resources by name.

It also determines which clients can share a resource. Most configuration treats all callers alike,
so a resource is built once for all clients that differ only in attributes that no policy uses.
"""

from __future__ import annotations

from collections.abc import Container, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from kvstore.mesh.access import MutualTls
from kvstore.mesh.entries import Resolution
from kvstore.mesh.envoy import clusters, listeners, redirected, routes
from kvstore.mesh.envoy.askers import Address, Asker, Dialect, Inbound
from kvstore.mesh.envoy.backends import Backend, backend_of, for_gateway, foreign_backend
from kvstore.mesh.envoy.endpoints import assignment_of, subset_of
from kvstore.mesh.envoy.gateway.client_certificates import split_cluster_name
from kvstore.mesh.envoy.gateway.entrances import Entrance, entrances_of
from kvstore.mesh.envoy.gateway.listeners import gateway_listener
from kvstore.mesh.envoy.gateway.tables import closed_table, gateway_table
from kvstore.mesh.envoy.messages import finished
from kvstore.mesh.envoy.names import (
    CALL,
    EDGE,
    GRPC,
    INBOUND,
    INTERNAL_CLUSTERS,
    ORIGINAL,
    OUTBOUND,
    PASSTHROUGH,
    PROXY,
    REDIRECTED,
    ClusterName,
    ListenerName,
    inbound_name,
    listener_name,
    split_authority,
)
from kvstore.mesh.envoy.outside import closing
from kvstore.mesh.envoy.resources import Answer, Reference, ResourceType, resource
from kvstore.mesh.envoy.routes import RouteMaker
from kvstore.mesh.envoy.tokens import KEYS, KeyServer
from kvstore.mesh.envoy.world import Inquiry, Service, World
from kvstore.mesh.grpc.dialect import grpc_cluster, server_listener, target_listener
from kvstore.mesh.grpc.dialect import routes_of as grpc_routes
from kvstore.mesh.grpc.named import Named
from kvstore.mesh.names import DOMAIN, Host
from kvstore.mesh.policies import Policies
from kvstore.mesh.precedence import mutual_tls_of
from kvstore.mesh.routing import HttpMatch, StreamMatch
from kvstore.mesh.traffic import DestinationRule, TrafficPolicy
from kvstore.model.names import DEFAULT_NAMESPACE, Invalid, ServiceName

__all__ = ("Traits", "Translation", "traits_of")

_NOTHING: Final = Answer(None)
_ALIKE: Final = {
    "calls": (),
    "proxy": None,
    "inbound": (),
    "tracing": None,
    "gateway": None,
    "access_log": "",
    "credentials": "",
    "reads_reports": False,
    "redirected": None,
}
"""The client attributes that most resources do not depend on."""


class Translation:
    """A resource builder for one version of the configuration.

    A new one is created when any configuration resource changes. `services` may be a live view: a
    result's `basis` lists the services that it depends on, so that it can be rebuilt when they
    change. Until then, the same request yields the same result.
    """

    def __init__(
        self,
        policies: Policies,
        services: Mapping[ServiceName, Service],
        domain: str = DOMAIN,
        vacant: Container[ServiceName] = (),
    ) -> None:
        self._world = World(policies, services, domain, vacant)
        self._traits = traits_of(policies)
        self._calls: tuple[Asker | None, Mapping[tuple[Host, int], tuple[Address, ...]]]
        self._calls = None, {}
        """The last client's listener addresses by upstream host and port."""
        self._shared: tuple[Asker | None, dict[tuple[ResourceType, bool], Asker]] = None, {}
        """The results of `sharing` for the last client."""
        self._entrances: tuple[Asker | None, Mapping[str, Entrance]] = None, {}
        """The ports of the last gateway."""

    def own(self, asker: Asker) -> tuple[Reference, ...]:
        """Returns the listeners for a proxy's wildcard subscription. With their dependencies they
        are all that it needs; it requests other resources by name on demand."""
        names = [
            listener_name(self._world.host(each.host, asker.namespace), each.port)
            for each in asker.calls
        ]
        names += [inbound_name(each.port) for each in asker.inbound]
        if asker.proxy:
            names.append(PROXY)
        if asker.redirected:
            names.append(REDIRECTED)
            names += redirected.addressed(self._world.policies, asker.namespace)
        names += self._entrances_of(asker)
        return tuple(Reference(ResourceType.LISTENER, name) for name in names)

    def answer(self, kind: ResourceType, name: str, asker: Asker) -> Answer:
        """Builds one resource. The result is empty for an unknown name."""
        if kind is ResourceType.ROUTES and name.startswith(EDGE):
            return _end_of(self.steps(kind, name, asker))
        inquiry = Inquiry(self._world, asker)
        try:
            match kind:
                case ResourceType.CLUSTER:
                    return self._cluster(name, inquiry)
                case ResourceType.ENDPOINTS:
                    return self._endpoints(name, inquiry)
                case ResourceType.LISTENER:
                    return self._listener(name, inquiry)
                case ResourceType.ROUTES:
                    return self._routes(name, inquiry)
        except Invalid:
            return _NOTHING

    def steps(self, kind: ResourceType, name: str, asker: Asker) -> Generator[None, None, Answer]:
        """Like `answer`, but yields periodically so that the event loop can run other work."""
        if kind is not ResourceType.ROUTES or not name.startswith(EDGE):
            return self.answer(kind, name, asker)
        try:
            return (yield from self._gateway_routes(name, Inquiry(self._world, asker)))
        except Invalid:
            return _NOTHING

    def sharing(self, kind: ResourceType, name: str, asker: Asker) -> Asker:
        """Returns the client reduced to the attributes that a resource depends on. Clients that are
        then equal share the result."""
        if kind is ResourceType.ROUTES and name.startswith(EDGE):
            alike = replace(asker, id="", region="", zone="", identity="", authorities="")
            return replace(alike, tracing=None, access_log="", credentials="", reads_reports=False)
        if kind is ResourceType.ROUTES and (inbound := _inbound(name, asker)):
            # All instances of a service have the same rules, regardless of their addresses.
            alike = self._without(kind, asker, is_full=False)
            alike = replace(alike, service=asker.service, labels=asker.labels)
            return replace(alike, inbound=(inbound._replace(listen=inbound.to),))
        is_target = asker.dialect is Dialect.GRPC and not name.startswith(INBOUND)
        if _inbound(name.removesuffix("||"), asker) or (
            kind is ResourceType.LISTENER and not is_target
        ):
            return asker
        is_full = "|" in name and not self._is_told_of(name.rpartition("|")[2])
        if self._shared[0] is not asker:
            self._shared = asker, {}
        known = self._shared[1]
        if (kind, is_full) not in known:
            alike = self._without(kind, asker, is_full=is_full)
            if kind is ResourceType.CLUSTER and self._world.policies.gateway_api.encryption:
                alike = replace(alike, credentials=asker.credentials)
            known[kind, is_full] = alike
        return known[kind, is_full]

    def _without(self, kind: ResourceType, asker: Asker, *, is_full: bool) -> Asker:
        """Returns the client without irrelevant attributes. `is_full` means that the resource name
        resolves identically in every namespace."""
        # Copy only once: thousands of clients reconnect together when a member fails.
        alike: dict[str, Any] = dict(_ALIKE)
        if not self._traits.labels:
            alike["labels"] = ()
        if not self._traits.names:
            alike |= {"service": "", "id": ""}
        if is_full:
            alike["namespace"] = DEFAULT_NAMESPACE
        if kind in (ResourceType.ROUTES, ResourceType.LISTENER):
            alike |= {"region": "", "zone": "", "identity": "", "authorities": ""}
        elif kind is ResourceType.ENDPOINTS:
            usual = Dialect.GRPC if asker.dialect is Dialect.GRPC else Dialect.ENVOY
            alike |= {"identity": "", "authorities": "", "dialect": usual}
        return replace(asker, **alike)

    def _is_told_of(self, host: str) -> bool:
        """Returns whether any resource names a host, even if only for some namespaces."""
        policies = self._world.policies
        about = (policies.routes_by_host, policies.rules_by_host, policies.entries_by_host)
        return host in policies.entries_by_address or any(each.of(host) for each in about)

    def _is_ours(self, host: Host) -> bool:
        """Returns whether a host without instances is certainly a mesh service. Its requests must
        then not go to another host with that name, least of all in plaintext."""
        if host.service is None or self._is_told_of(host.name):
            return True
        accepted = mutual_tls_of(self._world.policies, host.service.namespace)
        return accepted is MutualTls.STRICT

    # ---- clusters and endpoints ----------------------------------------------------------------

    def _backend(self, name: str, inquiry: Inquiry) -> tuple[ClusterName, Backend]:
        """Resolves a full cluster name or an authority to its backend. The resulting port is the
        one that policies refer to."""
        if "|" in name:
            told = ClusterName.of(name)
            host = self._world.host(told.host, inquiry.asker.namespace)
            found = backend_of(inquiry, host, told.port)
            return told._replace(port=found.port.number), found
        host, port = self._world.authority(name, inquiry.asker.namespace)
        found = backend_of(inquiry, host, port)
        if not (found.instances or found.endpoints or found.entry):
            inquiry.routes_of.add(host.name)
            inquiry.rules_of.add(host.name)
            if not self._is_ours(host):
                # Not a mesh service, so it may be a host on the local network.
                found = foreign_backend(Host(split_authority(name)[0]), port)
        return ClusterName(found.host.name, found.port.number), found

    def _cluster(self, name: str, inquiry: Inquiry) -> Answer:
        if name == PASSTHROUGH:
            made = clusters.passthrough_cluster()
            return Answer(finished(ResourceType.CLUSTER, name, made))
        if name == ORIGINAL:
            return Answer(finished(ResourceType.CLUSTER, name, redirected.original_cluster()))
        if name.startswith(CALL):
            return Answer(finished(ResourceType.CLUSTER, name, redirected.call_cluster(name)))
        if inbound := _inbound(name.removesuffix("||"), inquiry.asker):
            made = clusters.inbound_cluster(name, inbound)
            if inquiry.asker.redirected:
                made = redirected.inward(made, inquiry.asker.redirected)
            return Answer(finished(ResourceType.CLUSTER, name, made))
        if name.startswith(f"{KEYS}|"):
            made = clusters.key_cluster(name, KeyServer.of(name), inquiry.asker)
            return Answer(finished(ResourceType.CLUSTER, name, made))
        if name in INTERNAL_CLUSTERS:
            return _NOTHING
        whole, certificate = split_cluster_name(Named.of(name).cluster)
        means, found = self._backend(whole.replace(GRPC, f"{OUTBOUND}|", 1), inquiry)
        if inquiry.asker.dialect is Dialect.GATEWAY or name.startswith(GRPC):
            found = for_gateway(found, calls=name.startswith(GRPC))
        labels = subset_of(means, found, inquiry)
        if labels is None:
            return inquiry.answer(None)
        looked_up = None
        if found.lookup in (Resolution.DNS, Resolution.DNS_ROUND_ROBIN):
            body = assignment_of(name, means, labels, found, inquiry)
            looked_up = ClusterLoadAssignment.FromString(body)
        if inquiry.asker.dialect is Dialect.GRPC:
            made = grpc_cluster(inquiry, name, means, found, looked_up)
        else:
            made = clusters.outbound_cluster(inquiry, name, means, found, looked_up, certificate)
        refers_to = [Reference(ResourceType.ENDPOINTS, str(means))] if made.type == made.EDS else ()
        return inquiry.answer(finished(ResourceType.CLUSTER, name, made), refers_to)

    def _endpoints(self, name: str, inquiry: Inquiry) -> Answer:
        means, found = self._backend(name, inquiry)
        labels = subset_of(means, found, inquiry)
        if labels is None or found.lookup is not Resolution.STATIC:
            return inquiry.answer(None)
        body = assignment_of(name, means, labels, found, inquiry)
        return inquiry.answer(resource(ResourceType.ENDPOINTS, name, body))

    # ---- listeners and routes ------------------------------------------------------------------

    def _listener(self, name: str, inquiry: Inquiry) -> Answer:
        asker = inquiry.asker
        about = None
        refers_to: Iterable[Reference]
        if asker.dialect is Dialect.GRPC:
            return self._target(name, inquiry)
        if name == PROXY and asker.proxy:
            made = listeners.proxy_listener(asker.proxy, asker)
            refers_to = (*_clusters([PASSTHROUGH]), Reference(ResourceType.ROUTES, PROXY))
        elif name == REDIRECTED and asker.redirected:
            made = redirected.redirected_listener(inquiry, asker.redirected)
            refers_to = _clusters([ORIGINAL])
        elif inbound := _inbound(name, asker):
            made, refers_to = listeners.inbound_listener(inquiry, inbound)
        elif entrance := self._entrances_of(asker).get(name):
            listener, refers_to = gateway_listener(inquiry, entrance)
            if listener is None:
                return inquiry.answer(None)
            made = listener
        else:
            told = ListenerName.of(name)
            host, at = self._called(told, asker)
            if not at:
                return _NOTHING
            if asker.redirected and closing(inquiry, host):
                return inquiry.answer(None)
            about = host.service
            made, refers_to = listeners.outbound_listener(inquiry, name, at, host, told.port)
            if asker.redirected:
                made = redirected.unbound(made)
        return inquiry.answer(finished(ResourceType.LISTENER, name, made), refers_to, about)

    def _target(self, name: str, inquiry: Inquiry) -> Answer:
        """Builds a proxyless gRPC client or server listener."""
        if name.startswith(INBOUND):
            server = server_listener(name, inquiry)
            return inquiry.answer(finished(ResourceType.LISTENER, name, server))
        host, port = self._world.authority(name, inquiry.asker.namespace)
        maker = RouteMaker(inquiry, port)
        made = target_listener(name, grpc_routes(maker, host))
        listener = finished(ResourceType.LISTENER, name, made)
        return inquiry.answer(listener, _clusters(maker.clusters), host.service)

    def _called(self, told: ListenerName, asker: Asker) -> tuple[Host, tuple[Address, ...]]:
        """Returns a host and the addresses on which the application reaches it, which are empty if
        it is not an upstream."""
        if self._calls[0] is not asker:
            # A proxy requests all its listeners in sequence.
            places = {
                (self._world.host(each.host, asker.namespace), each.port): each.listen
                for each in asker.calls
            }
            self._calls = asker, places
        host = self._world.host(told.host, asker.namespace)
        if asker.redirected and told.host in self._world.policies.entries_by_address:
            return host, (Address(told.host, told.port),)
        return host, self._calls[1].get((host, told.port), ())

    def _routes(self, name: str, inquiry: Inquiry) -> Answer:
        if name == PROXY:
            made, mirrors = routes.proxy_table(name, inquiry)
            return inquiry.answer(finished(ResourceType.ROUTES, name, made), _clusters(mirrors))
        if inbound := _inbound(name, inquiry.asker):
            made, needed = listeners.inbound_table(inquiry, inbound)
            return inquiry.answer(finished(ResourceType.ROUTES, name, made), _clusters(needed))
        told = ListenerName.of(name)
        host = self._world.host(told.host, inquiry.asker.namespace)
        maker = RouteMaker(inquiry, told.port)
        made = routes.host_table(name, host, told.port, maker)
        leads_to = _clusters([*maker.clusters, *maker.mirrors])
        return inquiry.answer(finished(ResourceType.ROUTES, name, made), leads_to, host.service)

    # ---- gateways ------------------------------------------------------------------------------

    def _entrances_of(self, asker: Asker) -> Mapping[str, Entrance]:
        """Returns a gateway's ports by listener name. A sidecar has none."""
        if self._entrances[0] is not asker:
            self._entrances = asker, entrances_of(self._world.policies, asker)
        return self._entrances[1]

    def _gateway_routes(self, name: str, inquiry: Inquiry) -> Generator[None, None, Answer]:
        places = self._entrances_of(inquiry.asker).values()
        entrance = next((each for each in places if name in each.tables), None)
        if entrance is None:
            # Clients may still be connected to a server that has been removed.
            gone = finished(ResourceType.ROUTES, name, closed_table(name))
            return inquiry.answer(gone if inquiry.asker.gateway else None)
        body, leads_to = yield from gateway_table(inquiry, entrance, name)
        yield
        made = resource(ResourceType.ROUTES, name, body)
        yield
        return inquiry.answer(made, leads_to)


def _end_of(steps: Generator[None, None, Answer]) -> Answer:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            found: Answer = end.value
            return found


def _inbound(name: str, asker: Asker) -> Inbound | None:
    return next((each for each in asker.inbound if inbound_name(each.port) == name), None)


def _clusters(names: Iterable[str]) -> Iterable[Reference]:
    return (Reference(ResourceType.CLUSTER, name) for name in names)


class Traits(NamedTuple):
    """The caller attributes that the configuration depends on."""

    labels: bool
    """Whether any resource uses the caller's labels."""
    names: bool
    """Whether any resource uses the caller's name, as consistent hashing by source does."""


def traits_of(policies: Policies) -> Traits:
    """Returns the caller attributes that any resource uses."""
    return Traits(_look_at_labels(policies), any(map(_look_at_names, _policies(policies))))


def _look_at_labels(policies: Policies) -> bool:
    return (
        any(match.source_labels for match in _matches(policies))
        or any(each.spec.workload_selector for each in policies.destination_rules)
        or any(map(_are_near_by_labels, _policies(policies)))
    )


def _matches(policies: Policies) -> Iterator[HttpMatch | StreamMatch]:
    for each in policies.virtual_services:
        for http in each.spec.http:
            yield from http.match
        for stream in (*each.spec.tls, *each.spec.tcp):
            yield from stream.match


def _policies(policies: Policies) -> Iterator[TrafficPolicy]:
    for document in policies.destination_rules:
        yield from _all_of(document.spec)


def _all_of(rule: DestinationRule) -> Iterator[TrafficPolicy]:
    for policy in (rule.traffic_policy, *(each.traffic_policy for each in rule.subsets)):
        if policy:
            yield policy
            yield from policy.port_level_settings.values()


def _are_near_by_labels(policy: TrafficPolicy) -> bool:
    near = policy.load_balancer and policy.load_balancer.locality_lb_setting
    return bool(near and near.failover_priority)


def _look_at_names(policy: TrafficPolicy) -> bool:
    hashed = policy.load_balancer and policy.load_balancer.consistent_hash
    return bool(hashed and hashed.use_source_ip)
