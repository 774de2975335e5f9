"""Explains whether connections to a service's instances are encrypted and which callers are
authorized.

Conditions evaluate to True, False or None. None means that the result depends on the request or on
its source.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.gateway.transport import REMEDY, is_uncertified_gateway
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, accepts_mutual_tls
from kvstore.extensions.mesh.explain.descriptions import describe_rule
from kvstore.extensions.mesh.explain.findings import ExplainFinding, by_instance
from kvstore.extensions.mesh.explain.rules import Attributes, evaluate
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.names import DOMAIN, identity_of
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    mode_of,
    mutual_tls_of,
    peer_authentication_of,
)
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.access import Action, AuthorizationPolicy, MutualTls
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE, Labels, Truth
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.settings import NO_SETTINGS, MeshSettings
from kvstore.extensions.mesh.resources.traffic import ClientTls, ClientTlsMode
from kvstore.model.fields import ServiceName

_MUTUAL: Final = "mutual TLS"


class _Callee(NamedTuple):
    """A registered instance or a statically configured endpoint."""

    id: str
    name: str
    """Empty if it is not registered."""
    namespace: str
    labels: Labels
    ports: tuple[int, int]
    """The port that callers connect to, and the application's port."""
    has_identity: bool
    """Whether it has a mesh identity."""


def _callees(backend: Backend) -> Iterator[_Callee]:
    for each in backend.instances:
        ports = backend.port.at(each), backend.port.application_port(each)
        attributes = each.namespace, labels_of(each), ports, accepts_mutual_tls(each)
        yield _Callee(each.id, str(each.name), *attributes)
    if backend.entry and backend.entry.is_external:
        return  # no policy is enforced at external hosts
    for endpoint, port in backend.endpoints:
        attributes = backend.namespace, endpoint.labels, (port, port), endpoint.has_identity
        yield _Callee(endpoint.address, "", *attributes)


class _Connection(NamedTuple):
    """The connection from a caller to one instance."""

    has_identity: bool
    """Whether the caller presents its identity."""
    passes: bool
    text: str


class ConnectionAnalysis:
    """Analysis of a caller's connections to the instances of a service."""

    def __init__(
        self,
        context: TranslationContext,
        backend: Backend,
        tls: ClientTls | None,
        caller: ServiceName | None,
    ) -> None:
        """Initializes the analysis. `tls` is the caller's configured TLS policy. A `caller` of None
        means any mesh workload."""
        self._context = context
        self._policies = context.push.policies
        self._backend = backend
        self._tls = tls
        self._caller = caller
        self._name = f"{caller.service}.{caller.namespace}" if caller else "the caller"
        self._callees = [(each, self._connection(each)) for each in _callees(backend)]
        self._by_id = {each.id: connection for each, connection in self._callees}

    def encryption(self) -> list[ExplainFinding]:
        """Describes the encryption of the connection to each instance."""
        return by_instance(
            "encryption", ((it.id, found.passes, found.text) for it, found in self._callees)
        )

    def access(self) -> list[ExplainFinding]:
        """Describes which callers are authorized or, for a specific caller, whether it is."""
        found: list[tuple[str, bool, str]] = []
        for instance, connection in self._callees:
            resources = self._policies_of(instance)
            if self._caller is None:
                descriptions = [f"{doc} {text}" for doc in resources for text in _rules(doc)]
                text = (
                    "; ".join(descriptions)
                    or "all callers are allowed: no AuthorizationPolicy applies"
                )
                found.append((instance.id, True, text))
                continue
            if not connection.has_identity and instance.labels.get("app") != GATEWAY_SERVICE:
                resources = workload_policies_of(
                    self._policies, instance.namespace, instance.labels, instance.ports[1]
                )
            passes, why = admission(
                resources,
                self._caller if connection.has_identity else None,
                (self._backend.port.number, instance.ports[0]),
                domain=self._context.push.domain,
                sees_requests=self._backend.port.protocol.is_http,
                settings=self._policies.settings,
            )
            if resources and not connection.has_identity:
                why += f"; {self._name} presents no identity"
            denied = "is denied (403)" if self._backend.port.protocol.is_http else "cannot connect"
            may = {True: "is allowed", None: "is allowed for some requests", False: denied}
            found.append((instance.id, passes is not False, f"{self._name} {may[passes]}: {why}"))
        return by_instance("access", found)

    def client_principal(self, instance_id: str) -> tuple[str | None, str]:
        """Returns the principal that the caller presents to an instance, and why the connection
        fails, if it does. The principal is empty for plaintext, and None for an unnamed caller."""
        connection = self._by_id[instance_id]
        problem = "" if connection.passes else connection.text
        if not connection.has_identity:
            return "", problem
        caller = self._caller
        return _principal(caller, self._context.push.domain) if caller else None, problem

    def unenforced(self, sidecars: Container[str]) -> Iterator[ExplainFinding]:
        """Reports instances whose policies are not enforced. An instance with an identity has a
        sidecar or enforces policies itself."""
        unprotected = [
            instance.id
            for instance, _ in self._callees
            if not instance.has_identity
            and instance.name not in sidecars
            and self._has_policy(instance)
        ]
        if unprotected:
            text = (
                f"policies are not enforced at {format_list(unprotected)}: no sidecar is connected"
            )
            yield ExplainFinding("guards", False, text)

    def _policies_of(self, instance: _Callee) -> list[MeshResource[AuthorizationPolicy]]:
        found = authorization_policies_of(self._policies, instance.namespace, instance.labels)
        self._context.depend_on(*found)
        return found

    def _has_policy(self, instance: _Callee) -> bool:
        accepted = mutual_tls_of(self._policies, instance.namespace, instance.labels)
        return accepted is MutualTls.STRICT or bool(self._policies_of(instance))

    # ---- encryption ----------------------------------------------------------------------------

    def _connection(self, instance: _Callee) -> _Connection:
        port = instance.ports[1]
        resource = self._context.chosen(
            peer_authentication_of(self._policies, instance.namespace, instance.labels, port)
        )
        accepted = mode_of(resource.spec, port) if resource else MutualTls.PERMISSIVE
        mode = self._tls.mode if self._tls else None
        if mode in (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL):
            return _Connection(False, True, f"TLS configured by a DestinationRule ({mode})")
        disabled_by = f"{resource} disables mutual TLS" if accepted is MutualTls.DISABLE else ""
        plaintext_reason = self._plaintext_reason(instance, disabled_by)
        if mode is ClientTlsMode.ISTIO_MUTUAL and plaintext_reason:
            return _Connection(
                False, False, f"a DestinationRule requires {_MUTUAL}, but {plaintext_reason}"
            )
        if accepted is MutualTls.STRICT and plaintext_reason:
            text = f"{resource} requires {_MUTUAL}, but {plaintext_reason}: connections are closed"
            return _Connection(False, False, text)
        is_automatic = not (self._tls or resource) and instance.has_identity
        if is_automatic and is_uncertified_gateway(self._context.client):
            text = f"{self._name} has no certificate, so it sends nothing in plaintext; {REMEDY}"
            return _Connection(False, False, text)
        if plaintext_reason:
            return _Connection(False, True, f"plaintext: {plaintext_reason}")
        if disabled_by:
            text = f"a DestinationRule requires {_MUTUAL}, but {resource} disables it"
            is_http = self._backend.port.protocol.is_http
            effect = "requests get a 503" if is_http else "connections are closed"
            return _Connection(False, False, f"{text}: {effect}")
        only = f", required by {resource}" if accepted is MutualTls.STRICT else ""
        return _Connection(True, True, f"{_MUTUAL}{only}")

    def _plaintext_reason(self, instance: _Callee, disabled_by: str) -> str:
        """Returns why mutual TLS is not used, or an empty string if it is. `disabled_by` names the
        policy that disables it at the instance, which a DestinationRule may contradict."""
        if self._tls and self._tls.mode is ClientTlsMode.DISABLE:
            return "a DestinationRule sets tls mode DISABLE"
        if not self._context.client.identity:
            return f"{self._name} has no identity"
        if not instance.has_identity:
            return "the instance has no identity"
        if self._tls:
            return ""
        if self._backend.entry and self._backend.entry.is_external:
            return "a ServiceEntry declares the host as external"
        return disabled_by


def _rules(resource: MeshResource[AuthorizationPolicy]) -> Iterator[str]:
    verb = {
        Action.ALLOW: "allows",
        Action.DENY: "denies",
        Action.AUDIT: "marks",
        Action.CUSTOM: f"calls {resource.spec.provider} for",
    }[resource.spec.action]
    if resource.spec.dry_run:
        verb = f"(dry run) {verb}"
    if not resource.spec.rules:
        yield "denies all requests"
    for rule in resource.spec.rules:
        yield f"{verb} {describe_rule(rule)}"


class Admission(NamedTuple):
    """The combined decision of all policies for one caller."""

    passes: Truth
    why: str


def _principal(service: ServiceName, domain: str) -> str:
    return identity_of(service, domain).removeprefix("spiffe://")


def admission(
    resources: Iterable[MeshResource[AuthorizationPolicy]],
    caller: ServiceName | None,
    ports: Iterable[int],
    *,
    domain: str = DOMAIN,
    sees_requests: bool = True,
    settings: MeshSettings = NO_SETTINGS,
) -> Admission:
    """Evaluates whether a service may call an instance to which these policies apply.

    A `caller` of None is an unauthenticated client. `ports` are all port numbers by which policies
    may refer to the instance.
    """
    seen = Attributes(frozenset(ports), sees_requests, _principal(caller, domain) if caller else "")
    return admission_of(resources, seen, settings)


def admission_of(
    resources: Iterable[MeshResource[AuthorizationPolicy]],
    seen: Attributes,
    settings: MeshSettings = NO_SETTINGS,
) -> Admission:
    """Like `admission`, for whatever is known about a connection."""
    denied: list[str] = []
    allowed: list[str] = []
    allowing: list[str] = []
    is_open = False
    for each in resources:
        if each.spec.dry_run or each.spec.action is Action.AUDIT:
            continue
        allows, name = each.spec.action is Action.ALLOW, each.spec.provider
        is_delegated = bool(name and settings.authorizer(name, is_http=seen.is_http))
        verb = "allows" if allows else f"calls {name} for" if is_delegated else "denies"
        why = f" (provider {name} is unavailable)" if name and not is_delegated else ""
        if allows:
            allowing.append(str(each))
        for rule in each.spec.rules:
            truth = evaluate(each, rule, seen)
            text = f"{each} {verb} {describe_rule(rule)}{why}"
            if truth and not (allows or is_delegated):
                return Admission(False, text)
            if truth is not False:
                (allowed if allows else denied).append(text)
                is_open = is_open or (allows and truth is True)
    if allowing and not allowed:
        return Admission(False, f"it matches no rule of {', '.join(allowing)}")
    passes = None if denied or (allowing and not is_open) else True
    return Admission(passes, "; ".join(allowed + denied) or "no AuthorizationPolicy applies")
