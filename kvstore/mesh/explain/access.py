"""Says whether connections to a service's instances are encrypted, and who may call them.

Some of this depends on requests that nobody has made yet. So a condition is True, False or None,
which means that it depends on what is asked for, or on where the call comes from.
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
    """An instance, or an endpoint that a document writes."""

    id: str
    name: str
    """Empty if it is not registered."""
    namespace: str
    labels: Labels
    ports: tuple[int, int]
    """The port where it is reached, and the one where its program listens."""
    proves: bool
    """Whether it shows who it is."""


def _callees(found: Backend) -> Iterator[_Callee]:
    for each in found.instances:
        ports = found.port.at(each), found.port.known_at(each)
        told = each.namespace, labels_of(each), ports, takes_mutual_tls(each)
        yield _Callee(each.id, str(each.name), *told)
    if found.entry and found.entry.is_external:
        return  # nobody guards it
    for endpoint, port in found.endpoints:
        told = found.namespace, endpoint.labels, (port, port), endpoint.proves_identity
        yield _Callee(endpoint.address, "", *told)


class _Connection(NamedTuple):
    """The connection from a caller to one instance."""

    proves: bool
    """Whether the caller shows who it is."""
    passes: bool
    text: str


class Connecting:
    """Explains what happens when a caller connects to the instances of a service."""

    def __init__(
        self, inquiry: Inquiry, found: Backend, tls: ClientTls | None, caller: ServiceName | None
    ) -> None:
        """`tls` is what documents want of the caller. A caller of None means any program in the
        mesh."""
        self._inquiry = inquiry
        self._policies = inquiry.world.policies
        self._found = found
        self._tls = tls
        self._caller = caller
        self._name = f"{caller.service}.{caller.namespace}" if caller else "the caller"
        self._callees = [(each, self._connection(each)) for each in _callees(found)]
        self._by_id = {each.id: connection for each, connection in self._callees}

    def encryption(self) -> list[Finding]:
        """Says how callers connect to each instance."""
        return by_instance(
            "encryption", ((it.id, found.passes, found.text) for it, found in self._callees)
        )

    def access(self) -> list[Finding]:
        """Says who may call or, for a single caller, whether it may."""
        found: list[tuple[str, bool, str]] = []
        for instance, connection in self._callees:
            documents = self._guards(instance)
            if self._caller is None:
                texts = [f"{doc} {text}" for doc in documents for text in _rules(doc)]
                text = "; ".join(texts) or "everybody may call: no AuthorizationPolicy is about it"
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
                why += f"; {self._name} does not prove who it is"
            denied = "may not call (403)" if self._found.port.spoken.is_http else "may not connect"
            may = {True: "may call", None: "may make some calls", False: denied}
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
        """Finds instances whose policies nobody enforces. An instance with an identity has a
        sidecar, or checks its callers itself."""
        open_ = [
            instance.id
            for instance, _ in self._callees
            if not instance.proves and instance.name not in sidecars and self._is_guarded(instance)
        ]
        if open_:
            text = f"no sidecar stands before {listed(open_)}, so that nobody asks there who calls"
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
            return _Connection(False, True, f"TLS as a DestinationRule says ({mode})")
        turned_off = f"{document} turns it off" if accepted is MutualTls.DISABLE else ""
        why_plain = self._why_plain(instance, turned_off)
        if mode is ClientTlsMode.ISTIO_MUTUAL and why_plain:
            return _Connection(False, False, f"a DestinationRule wants {_MUTUAL}, but {why_plain}")
        if accepted is MutualTls.STRICT and why_plain:
            text = f"{document} accepts {_MUTUAL} only, but {why_plain}: connections are closed"
            return _Connection(False, False, text)
        if why_plain:
            return _Connection(False, True, f"none: {why_plain}")
        if turned_off:
            text = f"a DestinationRule wants {_MUTUAL}, which {document} turns off"
            is_http = self._found.port.spoken.is_http
            effect = "calls get a 503" if is_http else "connections are closed"
            return _Connection(False, False, f"{text}: {effect}")
        only = f", and {document} accepts nothing else" if accepted is MutualTls.STRICT else ""
        return _Connection(True, True, f"{_MUTUAL}{only}")

    def _why_plain(self, instance: _Callee, turned_off: str) -> str:
        """Says why there is no mutual TLS. The text is empty if there is. `turned_off` names the
        document by which the instance refuses it, which a DestinationRule may overlook."""
        if self._tls and self._tls.mode is ClientTlsMode.DISABLE:
            return "a DestinationRule turns it off (tls DISABLE)"
        if not self._inquiry.asker.identity:
            return f"{self._name} has no identity"
        if not instance.proves:
            return "the instance has no identity"
        if self._tls:
            return ""
        if self._found.entry and self._found.entry.is_external:
            return "a ServiceEntry says that the host is not part of the mesh"
        return turned_off


def _rules(document: Document[AuthorizationPolicy]) -> Iterator[str]:
    verb = {
        Action.ALLOW: "allows",
        Action.DENY: "denies",
        Action.AUDIT: "marks",
        Action.CUSTOM: f"asks {document.spec.provider} about",
    }[document.spec.action]
    if document.spec.dry_run:
        verb = f"only counts what it {verb}"
    if not document.spec.rules:
        yield "lets nobody in"
    for rule in document.spec.rules:
        yield f"{verb} {rule_words(rule)}"


class Admission(NamedTuple):
    """The decision of all policies about a caller."""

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
    """Says whether a service may call an instance to which these documents apply.

    A caller of None is somebody who does not prove who it is. `ports` are all numbers under which
    the instance is known.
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
        verb = "allows" if allows else f"asks {name} about" if asks else "denies"
        why = f" (nobody can ask {name})" if name and not asks else ""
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
        return Admission(False, f"it fits no rule of {', '.join(allowing)}")
    passes = None if denied or (allowing and not is_open) else True
    return Admission(passes, "; ".join(allowed + denied) or "no AuthorizationPolicy is about it")
