"""All documents in force, sorted so that the one that counts is found quickly.

`precedence` has the rules for that. It also says why other documents do not count, so that people
can find out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, Generic, NamedTuple, TypeVar

from kvstore.mesh.access import (
    AuthorizationPolicy,
    MutualTls,
    PeerAuthentication,
    RequestAuthentication,
)
from kvstore.mesh.endpoint_slices import EndpointSlice
from kvstore.mesh.entries import Endpoint, KubernetesService, Resolution, ServiceEntry
from kvstore.mesh.everywhere import with_domains, with_retries
from kvstore.mesh.gateway import Gateway
from kvstore.mesh.gateway_api.attaching import translated
from kvstore.mesh.gateway_api.encrypting import client_certificates_of
from kvstore.mesh.gateway_api.targeting import aimed_at
from kvstore.mesh.merging import with_delegates
from kvstore.mesh.model import AnyDocument, Document, Remark, SpecT, by_age, of_kind
from kvstore.mesh.names import DEFAULT_SCOPE, MESH, DocumentName, Scope, covers
from kvstore.mesh.outside import OutsideCalls
from kvstore.mesh.reading import reread
from kvstore.mesh.routing import DEFAULT_RETRIES, VirtualService
from kvstore.mesh.settings import NO_SETTINGS, MeshSettings
from kvstore.mesh.shapes import Labels, fits, fitting_labels
from kvstore.mesh.traffic import DestinationRule

__all__ = ("Caller", "Choice", "Hidden", "Hosts", "Policies", "Selectors")

SelectorT = TypeVar(
    "SelectorT", PeerAuthentication, AuthorizationPolicy, RequestAuthentication, OutsideCalls
)


class Caller(NamedTuple):
    """The caller: a program of the mesh, or a gateway."""

    namespace: str
    labels: Labels
    gateway: DocumentName = MESH
    """For a gateway, this is the Gateway document whose routes are wanted."""


class Hidden(NamedTuple):
    """A document that does not count, although it is about the same thing."""

    document: AnyDocument
    why: str
    """The end of a sentence about it: `is hidden by shop/a, which is older`."""


class Choice(NamedTuple, Generic[SpecT]):
    """The document that counts, and those that do not."""

    document: Document[SpecT] | None
    """None means that there is no document, so the defaults count."""
    hidden: tuple[Hidden, ...] = ()


class Hosts(Generic[SpecT]):
    """Finds documents by the hosts that they are about."""

    def __init__(self, pairs: Iterable[tuple[str, Document[SpecT]]]) -> None:
        by_name: dict[str, list[Document[SpecT]]] = defaultdict(list)
        for host, document in pairs:
            by_name[host].append(document)
        self._by_name = dict(by_name)
        self._odd = [name for name in by_name if name[:1] == "*" and name[1:2] not in ("", ".")]
        """Patterns such as `*-eu.example.com`, which cannot be found by a part of the host."""

    def of(self, host: str) -> list[tuple[str, Document[SpecT]]]:
        """Returns the documents for a host, and how they name it. Exact names come first, then the
        longest patterns. Documents with the same name for it are sorted by age."""
        if not self._by_name:
            return []
        names = {host, "*", *(name for name in self._odd if covers(name, host))}
        names.update("*" + host[at:] for at, letter in enumerate(host) if letter == "." and at)
        found = [name for name in names if name in self._by_name]
        found.sort(key=lambda name: (name != host, -len(name)))
        return [(name, document) for name in found for document in self._by_name[name]]


class Selectors(Generic[SelectorT]):
    """Finds documents by the labels that they select."""

    def __init__(self, documents: Sequence[Document[SelectorT]]) -> None:
        self._documents: Sequence[Document[SelectorT]] = documents
        self._by_label: dict[tuple[str, str] | None, list[int]] = {}
        for at, document in enumerate(documents):
            # An instance needs all labels of a selector, so one is enough to find it.
            wanted = document.spec.selector
            label = ("app", wanted["app"]) if "app" in wanted else min(wanted.items(), default=None)
            self._by_label.setdefault(label, []).append(at)

    def of(self, labels: Labels) -> list[Document[SelectorT]]:
        """Returns the documents of all namespaces whose selectors fit these labels, by age."""
        if not self._documents:
            return []
        near = (at for it in (None, *fitting_labels(labels)) for at in self._by_label.get(it, ()))
        found = (self._documents[at] for at in sorted(near))
        return [each for each in found if fits(each.spec.selector, labels)]


class Policies:
    """All documents in force. They never change: a change of a document makes a new object."""

    def __init__(self, documents: Iterable[AnyDocument], scope: Scope = DEFAULT_SCOPE) -> None:
        found = _settled(by_age(documents), scope)
        self.domain: Final = scope.domain
        self.settings_document: Final = next(iter(of_kind(found, MeshSettings)), None)
        """The document with the settings of the whole mesh. None if nobody has written one."""
        self.settings: Final = (
            self.settings_document.spec if self.settings_document else NO_SETTINGS
        )
        self.retries: Final = self.settings.default_http_retry_policy or DEFAULT_RETRIES
        """The retries where no document says anything about them."""
        self.domains: Final = tuple(dict.fromkeys((scope.domain, *self.settings.other_domains)))
        """Identities of the mesh begin with one of these. The first is its own."""
        self.documents: Final = found
        """All documents as they are stored."""
        self.gateway_api: Final = translated(found)
        """What the documents of the Gateway API mean in Istio's words."""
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
        """Like all lists here, it has the oldest first. Routes of delegates are included."""
        self.notes: Final[list[tuple[AnyDocument, Remark]]] = [
            (each, remark) for each, _, remarks in merged for remark in remarks
        ]
        """Problems between documents that use each other's routes."""
        self.destination_rules: Final = of_kind(found, DestinationRule)
        self.service_entries: Final = of_kind(found, ServiceEntry)
        self.entries_by_address: Final[dict[str, list[Document[ServiceEntry]]]] = {}
        """The ServiceEntries with an address that stands for their endpoints. If they have none
        (resolution NONE), the address is the endpoint itself."""
        for entry in self.service_entries:
            if entry.spec.resolution is not Resolution.NONE and not entry.spec.hosts[0].is_pattern:
                for address in entry.spec.addresses:
                    self.entries_by_address.setdefault(address, []).append(entry)
        self.workload_entries: Final = of_kind(found, Endpoint)
        self.workload_entries_by_app: Final[dict[tuple[str, str], list[Document[Endpoint]]]] = {}
        """By their namespace and their label `app`. An empty label means all in the namespace."""
        for workload in self.workload_entries:
            for app in {"", workload.spec.labels.get("app", "")}:
                key = workload.name.namespace, app
                self.workload_entries_by_app.setdefault(key, []).append(workload)
        self.kubernetes_services: Final = of_kind(found, KubernetesService)
        self.kubernetes_by_host: Final = {
            each.spec.host.name: each for each in self.kubernetes_services
        }
        self.endpoint_slices: Final[dict[DocumentName, list[Document[EndpointSlice]]]] = {}
        """By the name of their Service."""
        for part in of_kind(found, EndpointSlice):
            owner = DocumentName(part.name.namespace, part.spec.service)
            self.endpoint_slices.setdefault(owner, []).append(part)
        self.peer_authentications: Final = of_kind(found, PeerAuthentication)
        self.turn_tls_off: Final = any(
            MutualTls.DISABLE in (each.spec.mtls, *each.spec.port_level_mtls.values())
            for each in self.peer_authentications
        )
        """Whether any instance may refuse mutual TLS."""
        self.aimed: Final = aimed_at(self.gateway_api.gateways)
        """Gateways of the Gateway API that documents about access may name."""
        self.authorization_policies: Final = with_domains(
            of_kind(found, AuthorizationPolicy), self.domains
        )
        self.request_authentications: Final = of_kind(found, RequestAuthentication)
        self.outside_calls: Final = of_kind(found, OutsideCalls)
        self.peer_authentications_by_label: Final = Selectors(self.peer_authentications)
        self.authorization_policies_by_label: Final = Selectors(self.authorization_policies)
        self.request_authentications_by_label: Final = Selectors(self.request_authentications)
        self.outside_calls_by_label: Final = Selectors(self.outside_calls)
        self.gateways: Final = by_age((*of_kind(found, Gateway), *self.gateway_api.gateways))
        self.routes_by_host: Final = Hosts(
            (host.name, each) for each in inside for host in each.spec.hosts
        )
        self.routes_by_gateway: Final[dict[DocumentName, list[Document[VirtualService]]]] = {}
        for each in self.virtual_services:
            for name in each.spec.all_gateways():
                self.routes_by_gateway.setdefault(name, []).append(each)
        self.rules_by_host: Final = Hosts(
            (each.spec.host.name, each) for each in self.destination_rules
        )
        self.entries_by_host: Final = Hosts(
            (host.name, each) for each in self.service_entries for host in each.spec.hosts
        )


def _settled(documents: list[AnyDocument], scope: Scope) -> list[AnyDocument]:
    """Corrects the documents in which `httpbin.org` was taken for a service, although a
    ServiceEntry names that host."""
    foreign = frozenset(
        host.name
        for each in of_kind(documents, ServiceEntry)
        for host in each.spec.hosts
        if host.name.count(".") == 1
    )
    scope = scope._replace(foreign=foreign)
    return [reread(each, scope) if each.guessed & foreign else each for each in documents]
