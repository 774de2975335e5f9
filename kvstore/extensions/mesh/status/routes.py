"""The status of routes of all kinds: one entry for each parent."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED
from kvstore.extensions.mesh.gateway_api.merging import BackendValidator
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    KubernetesGateway,
    Parent,
    Route,
)
from kvstore.extensions.mesh.names import Host, ResourceName, resource_key
from kvstore.extensions.mesh.policy.policies import Caller
from kvstore.extensions.mesh.policy.precedence import virtual_service_of
from kvstore.extensions.mesh.resources.model import Kind, MeshResource
from kvstore.extensions.mesh.status.context import (
    Status,
    StatusCondition,
    StatusContext,
    failed,
    worst,
)


def route_status(route: MeshResource[Route], context: StatusContext) -> Status:
    """Returns the status of a route. Parents of unknown kinds belong to other controllers, and
    get no entry."""
    parents = []
    for at, parent in enumerate(route.spec.parents):
        if parent.host is None and parent.to.group != GROUP:
            continue
        rejections = context.failures(route, ACCEPTED, field=f"spec.parentRefs[{at}]")
        if parent.host:
            rejections += _service_checks(route, parent.host, context)
        validator = BackendValidator(route, None if parent.host else context.grants)
        written = route.written["spec"]["parentRefs"][at]
        parents.append(
            {
                "parentRef": {"group": parent.to.group, "kind": parent.to.kind, **written},
                "controllerName": context.controller_of(_gateway_of(parent, context)),
                "conditions": [
                    worst(ACCEPTED, rejections),
                    worst(RESOLVED, _references(validator, context)),
                ],
            }
        )
    return {"parents": parents}


def _gateway_of(parent: Parent, context: StatusContext) -> MeshResource[KubernetesGateway] | None:
    name = ResourceName(parent.to.namespace, parent.to.name)
    if parent.to.kind == "ListenerSet":
        listeners = context.listeners.get(resource_key(Kind.LISTENER_SET, name))
        return listeners[0].gateway if listeners else None
    return context.gateway_resources.get(name) if parent.to.kind == "Gateway" else None


def _service_checks(
    route: MeshResource[Route], host: Host, context: StatusContext
) -> Iterator[StatusCondition]:
    namespace = route.name.namespace
    winner = virtual_service_of(context.policies, host, Caller(namespace, {})).resource
    if winner and not winner.parts:
        name = str(winner) if context.may_read_all else "a VirtualService"
        yield failed(ACCEPTED, "Conflicted", f"{name} takes precedence for {host}")
    yield context.existence(ACCEPTED, "NoMatchingParent", host, namespace)


def _references(validator: BackendValidator, context: StatusContext) -> Iterator[StatusCondition]:
    route = validator.resource
    for rule in route.spec.rules:
        for backend in (*rule.backends, *(each.backend for each in rule.mirrors)):
            if problem := validator.problem(backend):
                reason = "InvalidKind" if backend.problem else "RefNotPermitted"
                yield failed(RESOLVED, reason, problem)
            else:
                host = backend.target.destination.host
                yield context.existence(RESOLVED, "BackendNotFound", host, route.name.namespace)
