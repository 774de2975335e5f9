"""Indexes all active resources for fast lookup.

`precedence` decides which resource applies, and explains why the others do not.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.attachment import translated
from kvstore.extensions.mesh.gateway_api.backend_tls import client_certificates_of
from kvstore.extensions.mesh.gateway_api.targeting import target_gateways
from kvstore.extensions.mesh.manifests.parser import reread
from kvstore.extensions.mesh.names import (
    DEFAULT_SCOPE,
    MESH,
    ROOT_NAMESPACE,
    ResourceName,
    Scope,
    covers,
)
from kvstore.extensions.mesh.policy.merging import with_delegates
from kvstore.extensions.mesh.policy.ownership import Ownership
from kvstore.extensions.mesh.resources.access import (
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    MutualTls,
    PeerAuthentication,
    RequestAuthentication,
    Source,
)
from kvstore.extensions.mesh.resources.common_types import (
    Labels,
    Match,
    StringMatch,
    matchable_labels,
    matches_labels,
)
from kvstore.extensions.mesh.resources.egress_policy import EgressPolicy
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    Remark,
    Spec,
    by_age,
    group_by_key,
    of_kind,
)
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    Resolution,
    ServiceEntry,
)
from kvstore.extensions.mesh.resources.routing import DEFAULT_RETRIES, Retries, VirtualService
from kvstore.extensions.mesh.resources.settings import NO_SETTINGS, MeshSettings
from kvstore.extensions.mesh.resources.traffic import DestinationRule


class Caller(NamedTuple):
    """A mesh workload or gateway that sends requests."""

    namespace: str
    labels: Labels
    gateway: ResourceName = MESH
    """For a gateway, the Gateway resource whose routes are requested."""


class Hidden(NamedTuple):
    """A resource for the same target that does not apply."""

    resource: AnyResource
    why: str
    """The reason, as a predicate: `is hidden by shop/a, which is older`."""


class Choice[SpecT: Spec](NamedTuple):
    """The resource that applies, and those that do not."""

    resource: MeshResource[SpecT] | None
    """None if no resource applies and the defaults are used."""
    hidden: tuple[Hidden, ...] = ()


class HostIndex[SpecT: Spec]:
    """An index of resources by host."""

    def __init__(self, pairs: Iterable[tuple[str, MeshResource[SpecT]]]) -> None:
        self._by_name = group_by_key(pairs)
        self._partial_wildcards = [
            name for name in self._by_name if name[:1] == "*" and name[1:2] not in ("", ".")
        ]
        """Patterns such as `*-eu.example.com`, which cannot be looked up by domain suffix."""

    def of(self, host: str) -> list[tuple[str, MeshResource[SpecT]]]:
        """Returns the resources for a host, each with the name that matched. Exact names come
        first, then the longest patterns, then older resources.
        """
        if not self._by_name:
            return []
        names = {host, "*", *(name for name in self._partial_wildcards if covers(name, host))}
        names.update("*" + host[at:] for at, letter in enumerate(host) if letter == "." and at)
        found = [name for name in names if name in self._by_name]
        found.sort(key=lambda name: (name != host, -len(name)))
        return [(name, resource) for name in found for resource in self._by_name[name]]


class SelectorIndex[
    SelectorT: (PeerAuthentication, AuthorizationPolicy, RequestAuthentication, EgressPolicy)
]:
    """An index of resources by selector label."""

    def __init__(self, resources: Sequence[MeshResource[SelectorT]]) -> None:
        self._resources: Sequence[MeshResource[SelectorT]] = resources
        self._by_label: dict[tuple[str, str] | None, list[int]] = {}
        for at, resource in enumerate(resources):
            # An instance must have every label of a selector, so indexing one is enough.
            selector = resource.spec.selector
            label = (
                ("app", selector["app"])
                if "app" in selector
                else min(selector.items(), default=None)
            )
            self._by_label.setdefault(label, []).append(at)

    def of(self, labels: Labels) -> list[MeshResource[SelectorT]]:
        """Returns the resources in all namespaces whose selectors match these labels, oldest
        first."""
        positions = (
            at for it in (None, *matchable_labels(labels)) for at in self._by_label.get(it, ())
        )
        found = (self._resources[at] for at in sorted(positions))
        return [each for each in found if matches_labels(each.spec.selector, labels)]


class Policies:
    """An immutable index of all active resources. Any change builds a new one."""

    def __init__(
        self,
        resources: Iterable[AnyResource],
        scope: Scope = DEFAULT_SCOPE,
        mtls_versions: Sequence[Policies] = (),
    ) -> None:
        self.mtls_versions: Final = mtls_versions
        """While a change of mutual TLS modes is rolled out, the versions whose callers a sidecar
        must accept. The newest is last."""
        # Resources of different kinds can have the same name and age. All members must still
        # agree on their order.
        by_kind = sorted(resources, key=lambda resource: resource.kind)
        self.ownership: Final = Ownership(by_kind, scope.domain)
        found = _resolve_ambiguous_hosts(by_age(by_kind), scope, self.ownership)
        self.domain: Final = scope.domain
        self.settings_resource: Final = next(
            (it for it in of_kind(found, MeshSettings) if it.name.namespace == ROOT_NAMESPACE), None
        )
        """The resource with the mesh-wide settings, or None if there is none."""
        self.settings: Final = (
            self.settings_resource.spec if self.settings_resource else NO_SETTINGS
        )
        self.retries: Final = self.settings.default_http_retry_policy or DEFAULT_RETRIES
        """The default retry policy."""
        self.domains: Final = tuple(dict.fromkeys((scope.domain, *self.settings.domain_aliases)))
        """The mesh's trust domain, followed by its aliases."""
        self.resources: Final = found
        """All resources as stored."""
        self.gateway_api: Final = translated(found)
        """The Gateway API resources translated into the Istio model."""
        self.client_certificates: Final = client_certificates_of(self.gateway_api.gateways, found)
        """The certificates for backends, by the name of the translated listener."""
        services = of_kind(found, VirtualService)
        by_name = {each.name: each for each in services}
        merged = [(each, *with_delegates(each, by_name)) for each in services]
        written = [replace(each, spec=spec) for each, spec, _ in merged]
        retries = self.settings.default_http_retry_policy
        inside = with_retries(by_age((*written, *self.gateway_api.inside)), retries)
        at_gateways = with_retries([*self.gateway_api.at_gateways], retries)
        self.virtual_services: Final = by_age((*inside, *at_gateways))
        """Sorted oldest first, like all lists here. Delegate routes are inlined."""
        self.notes: Final[list[tuple[AnyResource, Remark]]] = [
            (each, remark) for each, _, remarks in merged for remark in remarks
        ]
        """Warnings about delegation."""
        self.destination_rules: Final = of_kind(found, DestinationRule)
        self.service_entries: Final = of_kind(found, ServiceEntry)
        self.entries_by_address: Final = group_by_key(
            (address, entry)
            for entry in self.service_entries
            if entry.spec.resolution is not Resolution.NONE and not entry.spec.hosts[0].is_pattern
            for address in entry.spec.addresses
        )
        """ServiceEntries by an address that maps to their endpoints. With resolution NONE, the
        address is the endpoint itself and is not indexed."""
        self.workload_entries: Final = of_kind(found, Endpoint)
        self.has_socket_files: Final = any(
            each.spec.address.startswith("unix://") for each in self.workload_entries
        )
        """Whether a WorkloadEntry names a socket file."""
        self.workload_entries_by_app: Final = group_by_key(
            ((each.name.namespace, app), each)
            for each in self.workload_entries
            for app in {"", each.spec.labels.get("app", "")}
        )
        """By namespace and `app` label. An empty label lists all in the namespace."""
        self.kubernetes_services: Final = of_kind(found, KubernetesService)
        self.kubernetes_by_host: Final = {
            each.spec.host.name: each for each in self.kubernetes_services
        }
        self.endpoint_slices: Final = group_by_key(
            (ResourceName(each.name.namespace, each.spec.service), each)
            for each in of_kind(found, EndpointSlice)
        )
        """By the name of their Service."""
        self.peer_authentications: Final = of_kind(found, PeerAuthentication)
        self.disables_mutual_tls: Final = any(
            MutualTls.DISABLE in (each.spec.mtls, *each.spec.port_level_mtls.values())
            for each in self.peer_authentications
        )
        """Whether any policy disables mutual TLS."""
        gateways = (*of_kind(found, Gateway), *self.gateway_api.gateways)
        self.gateways: Final = by_age(map(self.ownership.confined, gateways))
        self.target_gateways: Final = target_gateways(it for it in self.gateways if it.parts)
        """The Gateway API Gateways that security policies can target."""
        self.authorization_policies: Final = with_domains(
            of_kind(found, AuthorizationPolicy), self.domains
        )
        self.request_authentications: Final = of_kind(found, RequestAuthentication)
        self.egress_policies: Final = of_kind(found, EgressPolicy)
        self.peer_authentications_by_label: Final = SelectorIndex(self.peer_authentications)
        self.authorization_policies_by_label: Final = SelectorIndex(self.authorization_policies)
        self.request_authentications_by_label: Final = SelectorIndex(self.request_authentications)
        self.egress_policies_by_label: Final = SelectorIndex(self.egress_policies)
        self.routes_by_host: Final = HostIndex(
            (host.name, each) for each in inside for host in each.spec.hosts
        )
        self.routes_by_gateway: Final = group_by_key(
            (name, each) for each in self.virtual_services for name in each.spec.all_gateways()
        )
        self.rules_by_host: Final = HostIndex(
            (each.spec.host.name, each) for each in self.destination_rules
        )
        self.entries_by_host: Final = HostIndex(
            (host.name, each) for each in self.service_entries for host in each.spec.hosts
        )


def _resolve_ambiguous_hosts(
    resources: list[AnyResource], scope: Scope, ownership: Ownership
) -> list[AnyResource]:
    """Reparses resources in which a host such as `httpbin.org` was read as a service although a
    ServiceEntry declares it for their namespace."""
    authors = group_by_key(
        (host.name, each.name.namespace)
        for each in of_kind(resources, ServiceEntry)
        for host in each.spec.hosts
    )

    def resolved(resource: AnyResource) -> AnyResource:
        foreign = frozenset(
            name
            for name in resource.guessed
            for author in authors.get(name, ())
            if ownership.acts_for(Kind.SERVICE_ENTRY, author, resource.name.namespace)
        )
        return reread(resource, scope._replace(foreign=foreign)) if foreign else resource

    return [resolved(each) if each.guessed else each for each in resources]


# ---- mesh defaults ------------------------------------------------------------------------------
# Applies MeshConfig defaults to other resources.


def with_retries(
    resources: list[MeshResource[VirtualService]], retries: Retries | None
) -> list[MeshResource[VirtualService]]:
    """Sets the default retry policy on all routes that specify none."""
    if retries is None:
        return resources
    return [replace(each, spec=_with_default_retries(each.spec, retries)) for each in resources]


def _with_default_retries(spec: VirtualService, retries: Retries) -> VirtualService:
    # Compare by identity: a route that explicitly sets the default values has an equal but distinct
    # object.
    http = (
        replace(route, retries=retries) if route.retries is DEFAULT_RETRIES else route
        for route in spec.http
    )
    return replace(spec, http=tuple(http))


# ---- trust domain aliases -----------------------------------------------------------------------

_PARTS: Final = 5
"""Number of slash-separated segments in an identity: `cluster.local/ns/shop/sa/order`."""


def with_domains(
    resources: list[MeshResource[AuthorizationPolicy]], domains: tuple[str, ...]
) -> list[MeshResource[AuthorizationPolicy]]:
    """Extends rules that name one of these trust domains to match all of them."""
    if len(domains) == 1:
        return resources
    return [
        replace(
            each,
            spec=replace(
                each.spec, rules=tuple(_with_aliases(rule, domains) for rule in each.spec.rules)
            ),
        )
        for each in resources
    ]


def _with_aliases(rule: AuthorizationRule, domains: tuple[str, ...]) -> AuthorizationRule:
    return replace(
        rule,
        sources=tuple(_source(each, domains) for each in rule.sources),
        conditions=tuple(_condition(each, domains) for each in rule.conditions),
    )


def _source(found: Source, domains: tuple[str, ...]) -> Source:
    return replace(
        found,
        principals=_identities(found.principals, domains),
        not_principals=_identities(found.not_principals, domains),
        trust_domains=_trust_domains(found.trust_domains, domains),
        not_trust_domains=_trust_domains(found.not_trust_domains, domains),
    )


def _condition(found: Condition, domains: tuple[str, ...]) -> Condition:
    expand = {"source.principal": _identities, "source.trustDomain": _trust_domains}.get(found.key)
    if expand is None:
        return found
    return found._replace(
        values=expand(found.values, domains), not_values=expand(found.not_values, domains)
    )


def _identities(found: Iterable[StringMatch], domains: tuple[str, ...]) -> tuple[StringMatch, ...]:
    """Returns the principal matchers, each followed by its equivalents in the other domains."""
    return tuple(dict.fromkeys(it for each in found for it in (each, *_aliases(each, domains))))


def _aliases(found: StringMatch, domains: tuple[str, ...]) -> Iterator[StringMatch]:
    first, slash, rest = found.text.partition("/")
    if found.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_complete = found.text.count("/") == _PARTS - 1 and first != ""
        if is_complete and any(each.endswith(first) for each in domains):
            yield from (StringMatch(Match.EXACT, f"{each}/{rest}") for each in domains)
    elif slash and first in domains:
        yield from (StringMatch(found.how, f"{each}/{rest}") for each in domains)


def _trust_domains(
    found: Iterable[StringMatch], domains: tuple[str, ...]
) -> tuple[StringMatch, ...]:
    """Returns the trust domain matchers with their equivalents for the other domains."""
    matchers = dict.fromkeys(found)
    if any(each.how is Match.EXACT and each.text in domains for each in matchers):
        matchers |= dict.fromkeys(StringMatch(Match.EXACT, each) for each in domains)
    return tuple(matchers)
