"""The status of GatewayClasses, Gateways, ListenerSets and their listeners.

`Programmed` is true only after a healthy gateway process has acknowledged a configuration that was
made from the current generation, and no process reports an error for the listener.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.gateway_api.conditions import (
    ACCEPTED,
    CONFLICTED,
    PROGRAMMED,
    RESOLVED,
)
from kvstore.extensions.mesh.gateway_api.features import FEATURES
from kvstore.extensions.mesh.gateway_api.listeners import BoundListener, Unresolved
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
)
from kvstore.extensions.mesh.gateway_reports import (
    RunningGateway,
    credential_error,
)
from kvstore.extensions.mesh.policy.gateway_selection import why_unselected
from kvstore.extensions.mesh.resources.common_types import Protocol
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.status.context import (
    FALSE,
    TRUE,
    Status,
    StatusCondition,
    StatusContext,
    failed,
    passed,
    pending,
    worst,
)
from kvstore.model.checks.addresses import is_ip

UNVERIFIED: Final = pending(RESOLVED, "no gateway is running that could load the certificates")
_ADDRESSES_MAX: Final = 16
"""The specification's limit."""
_NOT_VALID: Final = "ListenersNotValid"
_ROUTE_KINDS: Final = "InvalidRouteKinds"


class _ListenerState(NamedTuple):
    """The conditions of one listener."""

    bound: BoundListener
    accepted: StatusCondition
    resolved: StatusCondition
    programmed: StatusCondition
    conflicted: StatusCondition

    @property
    def is_valid(self) -> bool:
        """Whether its configuration is usable, regardless of running gateways."""
        has_certificates = self.resolved.status != FALSE or self.resolved.reason == _ROUTE_KINDS
        return self.accepted.status == TRUE and has_certificates


def class_status(resource: MeshResource[GatewayClass], context: StatusContext) -> Status:
    """Returns the status of a GatewayClass."""
    features = (each for group, found in FEATURES.items() if group != "Mesh" for each in found)
    names = sorted(each.name for each in features if each.is_supported)
    return {
        "conditions": [worst(ACCEPTED, context.failures(resource, ACCEPTED))],
        "supportedFeatures": [{"name": name} for name in names],
    }


def gateway_status(gateway: MeshResource[KubernetesGateway], context: StatusContext) -> Status:
    """Returns the status of a Gateway."""
    states = [_listener(each, context) for each in context.listeners.get(gateway.key, ())]
    own = [each for each in states if each.bound.owner is gateway]
    processes = context.processes_of(gateway)
    running = list(dict.fromkeys(each.address for each in processes))
    requested = [_canonical(value) for _, value in gateway.spec.addresses if value]
    addresses = [each for each in running if not requested or _canonical(each) in requested]
    missing = [each for each in requested if each not in map(_canonical, running)]

    accepted = _accepted(own, any(each.accepted.status == TRUE for each in states) or not own)
    accepted = next(iter(context.failures(gateway, ACCEPTED, about="")), accepted)
    if accepted.status == FALSE:
        programmed = failed(PROGRAMMED, "Invalid", accepted.message)
    elif missing and processes:
        message = f"no gateway has the address {missing[0]}: start one with --address {missing[0]}"
        programmed = failed(PROGRAMMED, "AddressNotUsable", message)
    elif states:
        programmed = _programmed(states)
    else:
        programmed = _acknowledged(gateway, context.revisions.get(gateway.key, 0), context)

    conditions = [accepted, programmed, worst(RESOLVED, _references(gateway, own, context))]
    validations = (gateway.spec.validation, *gateway.spec.validation_by_port.values())
    if not all(each.are_needed for each in validations):
        message = "AllowInsecureFallback admits clients without a valid certificate"
        conditions.append(
            StatusCondition("InsecureFrontendValidationMode", TRUE, "ConfigurationChanged", message)
        )
    sets = {it.bound.owner.key for it in states if it.is_valid} - {gateway.key}
    return {
        "addresses": [
            {"type": "IPAddress" if is_ip(each) else "Hostname", "value": each}
            for each in addresses[:_ADDRESSES_MAX]
        ],
        "conditions": conditions,
        "listeners": [_listener_status(each, context) for each in own],
        "attachedListenerSets": len(sets),
    }


def listener_set_status(resource: MeshResource[ListenerSet], context: StatusContext) -> Status:
    """Returns the status of a ListenerSet."""
    states = [_listener(each, context) for each in context.listeners.get(resource.key, ())]
    accepted = _accepted(states, any(each.is_valid for each in states))
    accepted = next(iter(context.failures(resource, ACCEPTED, about="")), accepted)
    is_rejected = accepted.status == FALSE
    programmed = accepted._replace(type=PROGRAMMED) if is_rejected else _programmed(states)
    return {
        "conditions": [accepted, programmed],
        "listeners": [_listener_status(each, context) for each in states],
    }


# ---- summaries of listeners ---------------------------------------------------------------------


def _accepted(states: Sequence[_ListenerState], is_accepted: bool) -> StatusCondition:
    invalid = ", ".join(each.bound.listener.name for each in states if not each.is_valid)
    if not invalid:
        return passed(ACCEPTED)
    status = TRUE if is_accepted else FALSE
    return StatusCondition(ACCEPTED, status, _NOT_VALID, f"invalid listeners: {invalid}")


def _programmed(states: Sequence[_ListenerState]) -> StatusCondition:
    """Returns the aggregate `Programmed` condition. As in Kubernetes, one programmed listener is
    enough."""
    if served := next((it.programmed for it in states if it.programmed.status == TRUE), None):
        return served
    if waiting := next((it.programmed for it in states if it.programmed.reason == "Pending"), None):
        return waiting
    first = states[0]
    message = f"listener {first.bound.listener.name}: {first.programmed.message}"
    return failed(PROGRAMMED, "Invalid", message)


def _references(
    gateway: MeshResource[KubernetesGateway],
    states: Iterable[_ListenerState],
    context: StatusContext,
) -> Iterator[StatusCondition]:
    yield from context.failures(gateway, RESOLVED, about="")
    if secret := gateway.spec.client_certificate:
        processes = context.processes_of(gateway)
        credential = Credential(CredentialUse.CLIENT_CERTIFICATE, secret.namespace, secret.name)
        if not processes:
            yield UNVERIFIED
        elif error := credential_error(processes, credential):
            yield failed(RESOLVED, "InvalidClientCertificateRef", error)
    for each in states:
        if each.resolved.status == FALSE:
            message = f"listener {each.bound.listener.name}: {each.resolved.message}"
            yield failed(RESOLVED, "ListenersNotResolved", message)
        else:
            yield each.resolved


def _canonical(address: str) -> str:
    return str(ipaddress.ip_address(address)) if is_ip(address) else address.lower()


# ---- one listener -------------------------------------------------------------------------------


def _listener_status(state: _ListenerState, context: StatusContext) -> Status:
    bound = state.bound
    return {
        "name": bound.listener.name,
        "supportedKinds": [{"group": GROUP, "kind": kind} for kind in bound.listener.kinds],
        "attachedRoutes": len(context.policies.gateway_api.attached.get(bound.name, ())),
        "conditions": [state.accepted, state.programmed, state.resolved, state.conflicted],
    }


def _listener(bound: BoundListener, context: StatusContext) -> _ListenerState:
    owner, about = bound.owner, f"listener {bound.listener.name}"
    processes = context.processes_of(bound.gateway)
    unresolved = bound.unresolved or tuple(_unloadable(bound, processes))
    references = [failed(RESOLVED, each.reason, each.text) for each in unresolved]
    references += context.failures(owner, RESOLVED, about=about)
    if bound.listener.certificates and not processes:
        references.append(UNVERIFIED)
    resolved = worst(RESOLVED, references)

    if conflicts := context.failures(owner, CONFLICTED, about=about):
        _, _, reason, message = conflicts[0]
        accepted, programmed = (failed(it, reason, message) for it in (ACCEPTED, PROGRAMMED))
        return _ListenerState(bound, accepted, resolved, programmed, conflicts[0])

    rejections = context.failures(owner, ACCEPTED, about=about)
    rejections += (
        failed(ACCEPTED, "NoValidCACertificate", it.text) for it in unresolved if it.is_ca
    )
    accepted = worst(ACCEPTED, rejections)
    if rejections or unresolved:
        programmed = failed(PROGRAMMED, "Invalid", accepted.message or resolved.message)
    elif error := next(_port_errors(bound, processes, context), ""):
        accepted = failed(ACCEPTED, "PortUnavailable", error)
        programmed = failed(PROGRAMMED, "Invalid", error)
    else:
        programmed = _listener_programmed(bound, context)
    conflicted = StatusCondition(CONFLICTED, FALSE, "NoConflicts")
    return _ListenerState(bound, accepted, resolved, programmed, conflicted)


def _unloadable(bound: BoundListener, processes: Sequence[RunningGateway]) -> Iterator[Unresolved]:
    """Yields the references that a gateway process cannot load."""
    for each, is_ca in bound.listener.references():
        use = CredentialUse.CA if is_ca else CredentialUse.CERTIFICATE
        if error := credential_error(processes, Credential(use, each.namespace, each.name)):
            yield Unresolved(
                "InvalidCACertificateRef" if is_ca else "InvalidCertificateRef", error, is_ca
            )


def _port_errors(
    bound: BoundListener, processes: Iterable[RunningGateway], context: StatusContext
) -> Iterator[str]:
    listener = bound.listener
    for each in processes:
        ack = context.acks.by_node.get(_node(each))
        if ack:
            error = ack.errors.get(str(bound.name), "")
        else:
            error = each.port_error(listener.port, listener.protocol is Protocol.UDP)
        if error:
            yield f"gateway {each.id} cannot serve port {listener.port}: {error}"


def _listener_programmed(bound: BoundListener, context: StatusContext) -> StatusCondition:
    """Returns a listener's `Programmed` condition.

    A TCP, TLS or UDP port opens with its first route, so that route must be acknowledged too. The
    specification requires a listener without routes to be Programmed.
    """
    revision = _revision(bound, context)
    if bound.listener.protocol in (Protocol.HTTP, Protocol.HTTPS):
        return _acknowledged(bound.gateway, revision, context)
    routes = context.policies.gateway_api.attached.get(bound.name, ())
    first = min((context.revisions.get(each.key, 0) for each in routes), default=0)
    found = _acknowledged(bound.gateway, max(revision, first), context)
    if found.status == TRUE and not routes:
        return found._replace(
            message=f"{found.message}; it accepts no traffic until it has a route"
        )
    return found


def _revision(bound: BoundListener, context: StatusContext) -> int:
    """Returns the last revision that wrote the listener, or a resource that permits it."""
    namespaces = {each.namespace for each in bound.listener.certificates}
    namespaces.add(bound.owner.name.namespace)
    namespaces.discard(bound.gateway.name.namespace)
    return max(
        context.revisions.get(bound.gateway.key, 0),
        context.revisions.get(bound.owner.key, 0),
        *(context.namespace_revisions.get(each, 0) for each in namespaces),
    )


def _acknowledged(
    gateway: MeshResource[KubernetesGateway], revision: int, context: StatusContext
) -> StatusCondition:
    processes = context.processes_of(gateway)
    if not processes:
        message = why_unselected(
            gateway.name.namespace,
            gateway.spec.selector,
            context.namespaces_of(gateway),
            context.gateways,
            is_istio=False,
        )
        return failed(PROGRAMMED, "Pending", message)
    acks = [context.acks.by_node.get(_node(each)) for each in processes]
    if count := sum(ack.revision >= revision for ack in acks if ack):
        return passed(PROGRAMMED, f"served by {count} of {len(processes)} gateways")
    if not context.acks.is_complete and None in acks:
        return pending(PROGRAMMED, "the gateway's member did not respond")
    return failed(PROGRAMMED, "Pending", "no gateway has acknowledged this generation yet")


def _node(process: RunningGateway) -> str:
    return f"{process.namespace}/gateway/{process.id}"
