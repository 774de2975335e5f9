"""Computes the status of resources, and adds the generation and time to each condition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, TypeAlias

from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED
from kvstore.extensions.mesh.gateway_api.merging import BackendValidator
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
    Parent,
    Route,
)
from kvstore.extensions.mesh.names import Host, ResourceName, resource_key
from kvstore.extensions.mesh.policy.policies import Caller
from kvstore.extensions.mesh.policy.precedence import virtual_service_of
from kvstore.extensions.mesh.resources.model import AnyResource, Kind, MeshResource, of_kind
from kvstore.extensions.mesh.status.backend_tls import gateways_by_backend, policy_status
from kvstore.extensions.mesh.status.context import (
    Status,
    StatusCondition,
    StatusContext,
    failed,
    worst,
)
from kvstore.extensions.mesh.status.gateways import (
    class_status,
    gateway_status,
    listener_set_status,
)
from kvstore.extensions.mesh.status.summary import sections

_MESSAGE_CHARS_MAX: Final = 2_000

_Transitions: TypeAlias = dict[tuple[str, str], tuple[str, str]]
"""Each condition's status and last transition time, by section and type."""


class StatusReporter:
    """Status builder that tracks the transition time of each condition. Not thread-safe."""

    def __init__(self) -> None:
        self._transitions: dict[tuple[bytes, int], _Transitions] = {}
        """By key and create revision. Each report drops those of deleted resources."""

    def report(
        self, generations: Mapping[bytes, int], context: StatusContext, now: str
    ) -> dict[bytes, dict[str, Any]]:
        """Returns the status of the resources whose keys are in `generations`, as JSON. Kinds
        without a status are omitted. `now` is the time in RFC 3339."""
        resources = context.policies.resources
        for deleted in self._transitions.keys() - {(it.key, it.created) for it in resources}:
            del self._transitions[deleted]
        requested = [each for each in resources if each.key in generations]
        found = {}
        for resource, status in _statuses(requested, context):
            identity = resource.key, resource.created
            before, after = self._transitions.get(identity, {}), _Transitions()
            for name, section in sections(status):
                conditions = []
                for each in section["conditions"]:
                    previous, since = before.get((name, each.type), ("", now))
                    since = since if previous == each.status else now
                    after[name, each.type] = each.status, since
                    conditions.append(_rendered(each, generations[resource.key], since))
                section["conditions"] = conditions
            self._transitions[identity] = after
            found[resource.key] = status
        return found


def _statuses(
    resources: Sequence[AnyResource], context: StatusContext
) -> Iterator[tuple[AnyResource, Status]]:
    by_backend = cache(lambda: gateways_by_backend(context))
    yield from ((it, class_status(it, context)) for it in of_kind(resources, GatewayClass))
    yield from ((it, gateway_status(it, context)) for it in of_kind(resources, KubernetesGateway))
    yield from ((it, listener_set_status(it, context)) for it in of_kind(resources, ListenerSet))
    yield from ((it, route_status(it, context)) for it in of_kind(resources, Route))
    for policy in of_kind(resources, BackendTlsPolicy):
        yield policy, policy_status(policy, context, by_backend())


def _rendered(condition: StatusCondition, generation: int, since: str) -> dict[str, Any]:
    # Messages quote Envoy and users' text, and end up in terminals.
    text = condition.message[:_MESSAGE_CHARS_MAX]
    return {
        **condition._asdict(),
        "message": "".join(each if each.isprintable() else " " for each in text),
        "observedGeneration": generation,
        "lastTransitionTime": since,
    }


# ---- routes --------------------------------------------------------------------------------------
# The status of routes of all kinds: one entry for each parent.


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
