"""Determines which xDS resources a mesh configuration change can affect. Performs no I/O.

Most changes concern a single host that most clients never call, and rebuilding everything would
take seconds with thousands of clients.

A VirtualService, DestinationRule or ServiceEntry affects the resources for its hosts, gateways and
`http_proxy` routes. A PeerAuthentication affects the inbound configuration of the workloads that it
selects, and their proxyless callers; while any policy has the mode `DISABLE`, also the clusters and
endpoints of its namespace. An authorization policy affects the workloads that it selects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.resources import ANY_ADDRESS, Workload
from kvstore.extensions.mesh.envoy.translation import traits_of
from kvstore.extensions.mesh.names import ROOT_NAMESPACE, host_of_service, normalized_host
from kvstore.extensions.mesh.policy.policies import Policies, SelectorIndex
from kvstore.extensions.mesh.policy.precedence import any_applies
from kvstore.extensions.mesh.resources.access import (
    AuthorizationPolicy,
    PeerAuthentication,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource, group_by_key, of_kind
from kvstore.extensions.mesh.resources.registry_entries import ServiceEntry
from kvstore.extensions.mesh.resources.routing import VirtualService
from kvstore.extensions.mesh.resources.traffic import DestinationRule
from kvstore.extensions.mesh.xds.cache import CacheEntry, ResourceCache
from kvstore.model.fields import ServiceName

_AUTH_POLICIES: Final = (AuthorizationPolicy, RequestAuthentication)


class ChangeScope(NamedTuple):
    """The scope of a configuration change. Hosts may be wildcards."""

    routes: frozenset[str]
    """Hosts whose VirtualServices or ServiceEntries changed."""
    rules: frozenset[str]
    """Hosts whose DestinationRules, EndpointSlices or ServiceEntries changed."""
    regrouped: frozenset[str]
    """Hosts that gained or lost a resource, which may alter how clients share their cache
    entries."""
    access: bool
    """Whether authorization or request authentication policies changed."""
    peer_authentications: Sequence[MeshResource[PeerAuthentication]] = ()
    """The old and new versions of those that changed or are being rolled out."""
    disables_mutual_tls: bool = False
    """Whether any policy disables mutual TLS, before or after the change."""
    aliases: frozenset[str] = frozenset()
    """Addresses and two-label names that may now resolve to a different host."""

    def stale_entries(self, cache: ResourceCache) -> Collection[CacheEntry]:
        """Returns the entries that must be rebuilt."""
        stale = cache.config_dependents(self.routes, self.rules, access=self.access)
        if not self.peer_authentications:
            return stale
        # One index per namespace, because a lookup scans all policies without a selector.
        by_namespace = group_by_key(
            (each.name.namespace, each) for each in self.peer_authentications
        )
        changed = {name: SelectorIndex(found) for name, found in by_namespace.items()}

        def is_affected(workload: Workload) -> bool:
            indexes = [changed[it] for it in (workload.namespace, ROOT_NAMESPACE) if it in changed]
            if not indexes:
                return False
            if workload.labels is None:
                return self.disables_mutual_tls
            labels = dict(workload.labels)
            return any(any_applies(each, workload.namespace, labels) for each in indexes)

        return stale | cache.workload_dependents(is_affected)

    def regrouped_entries(self, cache: ResourceCache) -> Collection[CacheEntry]:
        """Returns the entries that their subscribers may no longer share in the same way."""
        if not self.regrouped:
            return ()
        return [*cache.config_dependents(self.regrouped, self.regrouped), *cache.unbuilt]

    def changes_listeners(self, client: XdsClient) -> bool:
        """Returns whether the set of a client's own listeners may have changed."""
        if client.redirected and ANY_ADDRESS in self.rules:
            return True
        return any(normalized_host(each.host) in self.aliases for each in client.calls)


def scope_of_change(before: Policies, after: Policies) -> ChangeScope | None:
    """Compares two configurations.

    Returns None if anything may be affected, because other kinds of resource changed or clients are
    now distinguished by different attributes.
    """
    old = {each.key: each for each in before.resources}
    new = {each.key: each for each in after.resources}
    touched: dict[type, set[str]] = {VirtualService: set(), DestinationRule: set()}
    regrouped: set[str] = set()
    access = False
    peers = [*_rolled_out(before), *_rolled_out(after)]
    entries: list[MeshResource[ServiceEntry]] = []
    for key in old.keys() | new.keys():
        was, now = old.get(key), new.get(key)
        if was == now:
            continue
        versions = [each for each in (was, now) if each is not None]
        if isinstance(versions[0].spec, _AUTH_POLICIES):
            access = True
        elif isinstance(versions[0].spec, (PeerAuthentication, ServiceEntry)):
            peers += of_kind(versions, PeerAuthentication)
            entries += of_kind(versions, ServiceEntry)
        elif slices := of_kind(versions, EndpointSlice):
            services = (ServiceName(each.name.namespace, each.spec.service) for each in slices)
            touched[DestinationRule].update(
                host_of_service(it, after.domain).name for it in services
            )
        else:
            named = [set(_hosts_of(each)) for each in versions]
            if not all(named):
                return None
            touched[type(versions[0].spec)].update(*named)
            if len(named) == 1 or named[0] != named[1]:
                regrouped.update(*named)
    if traits_of(before) != traits_of(after):
        return None
    aliases, hosts = _names_of(entries, before, after)
    routes, rules = (hosts | each for each in touched.values())
    disables = before.disables_mutual_tls or after.disables_mutual_tls
    return ChangeScope(routes, rules, hosts | regrouped, access, peers, disables, aliases)


def _rolled_out(policies: Policies) -> Iterator[MeshResource[PeerAuthentication]]:
    """Yields the PeerAuthentications that differ between the versions of a mutual TLS rollout."""
    for versions in pairwise(policies.mtls_versions):
        # An unchanged resource is the same object in both.
        old, new = ({id(it): it for it in each.peer_authentications} for each in versions)
        yield from (old.get(key) or new[key] for key in old.keys() ^ new.keys())


def _names_of(
    entries: Iterable[MeshResource[ServiceEntry]], before: Policies, after: Policies
) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the names whose resolution these entries take part in, and all affected hosts.

    The hosts include everything that such a name resolves to with or without the entries.
    """
    aliases: set[str] = set()
    hosts: set[str] = set()
    for entry in entries:
        for host in entry.spec.hosts:
            hosts.add(host.name)
            if host.name.count(".") == 1 and not host.is_pattern:
                aliases.add(host.name)
                service, namespace = host.name.split(".")
                hosts.add(host_of_service(ServiceName(namespace, service), after.domain).name)
        for address in set(entry.spec.addresses) - aliases:
            aliases.add(address)
            hosts.add(ANY_ADDRESS)
            for policies in (before, after):
                rivals = policies.entries_by_address.get(address, ())
                hosts.update(each.spec.hosts[0].name for each in rivals)
    return frozenset(aliases), frozenset(hosts | aliases)


def _hosts_of(resource: AnyResource) -> Iterable[str]:
    """Returns the hosts that a resource applies to. Empty for other kinds and for delegate
    VirtualServices."""
    match resource.spec:
        case VirtualService(hosts=hosts):
            return [host.name for host in hosts]
        case DestinationRule(host=host):
            return [host.name]
    return ()
