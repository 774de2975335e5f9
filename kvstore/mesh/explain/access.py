"""Explains whether connections to a service's instances are encrypted and which callers are
authorized.

Conditions evaluate to True, False or None. None means that the result depends on the request or on
its source.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from kvstore.mesh.access import Action, AuthorizationPolicy, MutualTls
from kvstore.mesh.envoy.backends import Backend
from kvstore.mesh.envoy.world import Inquiry, takes_mutual_tls
from kvstore.mesh.explain.findings import Finding, by_instance
from kvstore.mesh.explain.rules import Attributes, Truth, evaluate
from kvstore.mesh.explain.wording import rule_words
from kvstore.mesh.lint.advice import listed
from kvstore.mesh.model import Document
from kvstore.mesh.names import DOMAIN, identity_of
from kvstore.mesh.precedence import (
    authorization_policies_of,
    mode_of,
    mutual_tls_of,
    peer_authentication_of,
)
from kvstore.mesh.settings import NO_SETTINGS, MeshSettings
from kvstore.mesh.shapes import Labels
from kvstore.mesh.traffic import ClientTls, ClientTlsMode
from kvstore.mesh.workloads import labels_of
from kvstore.model.names import ServiceName

__all__ = ("Admission", "Connecting", "admission")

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
    proves: bool
    """Whether it has a mesh identity."""


def _callees(found: Backend) -> Iterator[_Callee]:
    for each in found.instances:
        ports = found.port.at(each), found.port.known_at(each)
        told = each.namespace, labels_of(each), ports, takes_mutual_tls(each)
        yield _Callee(each.id, str(each.name), *told)
    if found.entry and found.entry.is_external:
        return  # no policy is enforced at external hosts
    for endpoint, port in found.endpoints:
        told = found.namespace, endpoint.labels, (port, port), endpoint.proves_identity
        yield _Callee(endpoint.address, "", *told)


class _Connection(NamedTuple):
    """The connection from a caller to one instance."""

    proves: bool
    """Whether the caller presents its identity."""
    passes: bool
    text: str


class Connecting:
    """Analysis of a caller's connections to the instances of a service."""

    def __init__(
        self, inquiry: Inquiry, found: Backend, tls: ClientTls | None, caller: ServiceName | None
    ) -> None:
        """Initializes the analysis. `tls` is the caller's configured TLS policy. A `caller` of None
        means any mesh workload."""
        self._inquiry = inquiry
        self._policies = inquiry.world.policies
        self._found = found
        self._tls = tls
        self._caller = caller
        self._name = f"{caller.service}.{caller.namespace}" if caller else "the caller"
        self._callees = [(each, self._connection(each)) for each in _callees(found)]
        self._by_id = {each.id: connection for each, connection in self._callees}

    def encryption(self) -> list[Finding]:
        """Describes the encryption of the connection to each instance."""
        return by_instance(
            "encryption", ((it.id, found.passes, found.text) for it, found in self._callees)
        )

    def access(self) -> list[Finding]:
        """Describes which callers are authorized or, for a specific caller, whether it is."""
        found: list[tuple[str, bool, str]] = []
        for instance, connection in self._callees:
            documents = self._guards(instance)
            if self._caller is None:
                texts = [f"{doc} {text}" for doc in documents for text in _rules(doc)]
                text = "; ".join(texts) or "all callers are allowed: no AuthorizationPolicy applies"
                found.append((instance.id, True, text))
                continue
            passes, why = admission(
                documents,
                self._caller if connection.proves else None,
                (self._found.port.number, instance.ports[0]),
                domain=self._inquiry.world.domain,
                sees_requests=self._found.port.spoken.is_http,
                settings=self._policies.settings,
            )
            if documents and not connection.proves:
                why += f"; {self._name} presents no identity"
            denied = "is denied (403)" if self._found.port.spoken.is_http else "cannot connect"
            may = {True: "is allowed", None: "is allowed for some requests", False: denied}
            found.append((instance.id, passes is not False, f"{self._name} {may[passes]}: {why}"))
        return by_instance("access", found)

    def client_principal(self, instance_id: str) -> tuple[str | None, str]:
        """Returns the principal that the caller presents to an instance, and why the connection
        fails, if it does. The principal is empty for plaintext, and None for an unnamed caller."""
        connection = self._by_id[instance_id]
        problem = "" if connection.passes else connection.text
        if not connection.proves:
            return "", problem
        caller = self._caller
        return _principal(caller, self._inquiry.world.domain) if caller else None, problem

    def guards(self, sidecars: Container[str]) -> Iterator[Finding]:
        """Reports instances whose policies are not enforced. An instance with an identity has a
        sidecar or enforces policies itself."""
        open_ = [
            instance.id
            for instance, _ in self._callees
            if not instance.proves and instance.name not in sidecars and self._is_guarded(instance)
        ]
        if open_:
            text = f"policies are not enforced at {listed(open_)}: no sidecar is connected"
            yield Finding("guards", False, text)

    def _guards(self, instance: _Callee) -> list[Document[AuthorizationPolicy]]:
        found = authorization_policies_of(self._policies, instance.namespace, instance.labels)
        for each in found:
            self._inquiry.note(each)
        return found

    def _is_guarded(self, instance: _Callee) -> bool:
        accepted = mutual_tls_of(self._policies, instance.namespace, instance.labels)
        return accepted is MutualTls.STRICT or bool(self._guards(instance))

    # ---- encryption ----------------------------------------------------------------------------

    def _connection(self, instance: _Callee) -> _Connection:
        port = instance.ports[1]
        document = peer_authentication_of(
            self._policies, instance.namespace, instance.labels, port
        ).document
        accepted = mode_of(document.spec, port) if document else MutualTls.PERMISSIVE
        if document:
            self._inquiry.note(document)
        mode = self._tls.mode if self._tls else None
        if mode in (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL):
            return _Connection(False, True, f"TLS configured by a DestinationRule ({mode})")
        turned_off = f"{document} disables mutual TLS" if accepted is MutualTls.DISABLE else ""
        why_plain = self._why_plain(instance, turned_off)
        if mode is ClientTlsMode.ISTIO_MUTUAL and why_plain:
            return _Connection(
                False, False, f"a DestinationRule requires {_MUTUAL}, but {why_plain}"
            )
        if accepted is MutualTls.STRICT and why_plain:
            text = f"{document} requires {_MUTUAL}, but {why_plain}: connections are closed"
            return _Connection(False, False, text)
        if why_plain:
            return _Connection(False, True, f"plaintext: {why_plain}")
        if turned_off:
            text = f"a DestinationRule requires {_MUTUAL}, but {document} disables it"
            is_http = self._found.port.spoken.is_http
            effect = "requests get a 503" if is_http else "connections are closed"
            return _Connection(False, False, f"{text}: {effect}")
        only = f", required by {document}" if accepted is MutualTls.STRICT else ""
        return _Connection(True, True, f"{_MUTUAL}{only}")

    def _why_plain(self, instance: _Callee, turned_off: str) -> str:
        """Returns why mutual TLS is not used, or an empty string if it is. `turned_off` names the
        policy that disables it at the instance, which a DestinationRule may contradict."""
        if self._tls and self._tls.mode is ClientTlsMode.DISABLE:
            return "a DestinationRule sets tls mode DISABLE"
        if not self._inquiry.asker.identity:
            return f"{self._name} has no identity"
        if not instance.proves:
            return "the instance has no identity"
        if self._tls:
            return ""
        if self._found.entry and self._found.entry.is_external:
            return "a ServiceEntry declares the host as external"
        return turned_off


def _rules(document: Document[AuthorizationPolicy]) -> Iterator[str]:
    verb = {
        Action.ALLOW: "allows",
        Action.DENY: "denies",
        Action.AUDIT: "marks",
        Action.CUSTOM: f"calls {document.spec.provider} for",
    }[document.spec.action]
    if document.spec.dry_run:
        verb = f"(dry run) {verb}"
    if not document.spec.rules:
        yield "denies all requests"
    for rule in document.spec.rules:
        yield f"{verb} {rule_words(rule)}"


class Admission(NamedTuple):
    """The combined decision of all policies for one caller."""

    passes: Truth
    why: str


def _principal(service: ServiceName, domain: str) -> str:
    return identity_of(service, domain).removeprefix("spiffe://")


def admission(
    documents: Iterable[Document[AuthorizationPolicy]],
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
    denied: list[str] = []
    allowed: list[str] = []
    allowing: list[str] = []
    is_open = False
    for each in documents:
        if each.spec.dry_run or each.spec.action is Action.AUDIT:
            continue
        allows, name = each.spec.action is Action.ALLOW, each.spec.provider
        asks = bool(name and settings.authorizer(name, sees_requests=sees_requests))
        verb = "allows" if allows else f"calls {name} for" if asks else "denies"
        why = f" (provider {name} is unavailable)" if name and not asks else ""
        if allows:
            allowing.append(str(each))
        for rule in each.spec.rules:
            truth = evaluate(each, rule, seen)
            text = f"{each} {verb} {rule_words(rule)}{why}"
            if truth and not (allows or asks):
                return Admission(False, text)
            if truth is not False:
                (allowed if allows else denied).append(text)
                is_open = is_open or (allows and truth is True)
    if allowing and not allowed:
        return Admission(False, f"it matches no rule of {', '.join(allowing)}")
    passes = None if denied or (allowing and not is_open) else True
    return Admission(passes, "; ".join(allowed + denied) or "no AuthorizationPolicy applies")
