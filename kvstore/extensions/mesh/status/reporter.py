"""Computes the status of resources, and adds the generation and time to each condition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final

from kvstore.extensions.mesh.gateway_api.values import (
    BackendTlsPolicy,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
    Route,
)
from kvstore.extensions.mesh.resources.model import AnyResource, of_kind
from kvstore.extensions.mesh.status.backend_tls import gateways_by_backend, policy_status
from kvstore.extensions.mesh.status.context import (
    Status,
    StatusCondition,
    StatusContext,
)
from kvstore.extensions.mesh.status.gateways import (
    class_status,
    gateway_status,
    listener_set_status,
)
from kvstore.extensions.mesh.status.routes import route_status
from kvstore.extensions.mesh.status.summary import sections

_MESSAGE_CHARS_MAX: Final = 2_000

_Transitions = dict[tuple[str, str], tuple[str, str]]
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
