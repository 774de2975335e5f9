"""The inputs from which status is computed, and the conditions that it consists of."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.backend_existence import backend_exists, not_found_message
from kvstore.extensions.mesh.gateway_api.conditions import ResourceCondition
from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.listeners import BoundListener
from kvstore.extensions.mesh.gateway_api.values import GatewayClass, KubernetesGateway
from kvstore.extensions.mesh.gateway_reports import RunningGateway
from kvstore.extensions.mesh.names import ROOT_NAMESPACE, Host, ResourceName
from kvstore.extensions.mesh.policy.gateway_selection import serves
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.proxies import GatewayAcks
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    group_by_key,
    of_kind,
)
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName

CONTROLLER_NAME: Final = "kvstore.local/gateway-controller"
"""The `controllerName` for parents without a stored GatewayClass."""
TRUE: Final = "True"
FALSE: Final = "False"
UNKNOWN: Final = "Unknown"

type Status = dict[str, Any]
"""A `status` in JSON types, except that each `conditions` is a list of `StatusCondition`."""


class StatusCondition(NamedTuple):
    """A Kubernetes condition, without its generation and time."""

    type: str
    status: str
    reason: str
    message: str = ""


def passed(type_: str, message: str = "") -> StatusCondition:
    """Returns a true condition. The specification names its reason after the type."""
    return StatusCondition(type_, TRUE, type_, message)


def failed(type_: str, reason: str, message: str) -> StatusCondition:
    """Returns a false condition."""
    return StatusCondition(type_, FALSE, reason, message)


def pending(type_: str, message: str) -> StatusCondition:
    """Returns a condition that cannot be determined."""
    return StatusCondition(type_, UNKNOWN, "Pending", message)


def worst(type_: str, candidates: Iterable[StatusCondition]) -> StatusCondition:
    """Returns the first false candidate, or the first unknown one, or a true condition."""
    order = (FALSE, UNKNOWN, TRUE)
    return min((passed(type_), *candidates), key=lambda each: order.index(each.status))


@dataclass(frozen=True)
class StatusContext:
    """A snapshot of everything that status depends on."""

    policies: Policies
    revisions: Mapping[bytes, int]
    """The mod revision of each resource, by key."""
    registered: Container[ServiceName]
    """The services that have an instance, or have had one."""
    gateways: Sequence[RunningGateway]
    """The healthy gateway processes."""
    acks: GatewayAcks
    may_read: Callable[[ServiceName], bool] = lambda _service: True
    """Whether the client may learn that a service is registered."""
    may_read_all: bool = True
    """Whether messages may name other resources."""

    @cached_property
    def grants(self) -> Grants:
        """All ReferenceGrants."""
        return Grants(self.policies.resources)

    @cached_property
    def gateway_resources(self) -> Mapping[ResourceName, MeshResource[KubernetesGateway]]:
        """The Gateways by name."""
        return {each.name: each for each in of_kind(self.policies.resources, KubernetesGateway)}

    @cached_property
    def listeners(self) -> Mapping[bytes, Sequence[BoundListener]]:
        """The listeners by the key of their owner. A Gateway's include those of its sets."""
        return group_by_key(
            (key, bound)
            for bound in self.policies.gateway_api.listeners
            for key in {bound.gateway.key, bound.owner.key}
        )

    @cached_property
    def namespace_revisions(self) -> Mapping[str, int]:
        """When the labels or the ReferenceGrants of each namespace were last written."""
        found: dict[str, int] = {}
        for each in self.policies.resources:
            if each.kind in (Kind.NAMESPACE, Kind.REFERENCE_GRANT):
                namespace = each.name.namespace
                found[namespace] = max(found.get(namespace, 0), self.revisions.get(each.key, 0))
        return found

    @cached_property
    def _controllers(self) -> Mapping[ResourceName, str]:
        classes = of_kind(self.policies.resources, GatewayClass)
        return {each.name: each.spec.controller for each in classes}

    @cached_property
    def _failures(self) -> Mapping[bytes, Sequence[ResourceCondition]]:
        return group_by_key(
            (each.key, each) for each in self.policies.gateway_api.conditions if not each.is_good
        )

    def failures(
        self, resource: AnyResource, type_: str, *, about: str | None = None, field: str = ""
    ) -> list[StatusCondition]:
        """Returns the failed conditions of a type that the translation found, optionally only
        those with this subject or field."""
        return [
            StatusCondition(type_, TRUE if each.is_true else FALSE, each.reason, self._text(each))
            for each in self._failures.get(resource.key, ())
            if each.type == type_ and about in (None, each.about) and field in ("", each.field)
        ]

    def _text(self, condition: ResourceCondition) -> str:
        if condition.reason == "Conflicted" and not self.may_read_all:
            return "another resource takes precedence"
        return condition.text

    def controller_of(self, gateway: MeshResource[KubernetesGateway] | None) -> str:
        """Returns the `controllerName` under which status is reported for a Gateway. Manifests give
        a GatewayClass no namespace, so it is usually stored in the default one."""
        if gateway is None:
            return CONTROLLER_NAME
        namespaces = (gateway.name.namespace, ROOT_NAMESPACE, DEFAULT_NAMESPACE)
        names = (ResourceName(each, gateway.spec.class_name) for each in namespaces)
        return next(filter(None, map(self._controllers.get, names)), CONTROLLER_NAME)

    def processes_of(self, gateway: MeshResource[KubernetesGateway]) -> Sequence[RunningGateway]:
        """Returns the gateway processes that serve a Gateway."""
        selector, namespaces = gateway.spec.selector, self.namespaces_of(gateway)
        return [each for each in self.gateways if serves(each, gateway.name, selector, namespaces)]

    def namespaces_of(self, gateway: MeshResource[KubernetesGateway]) -> tuple[str, ...]:
        """Returns the namespaces whose gateway processes may serve a Gateway."""
        return self.policies.ownership.namespaces_of(gateway.kind, gateway.name.namespace)

    def existence(self, type_: str, reason: str, host: Host, namespace: str) -> StatusCondition:
        """Returns a condition that fails with `reason` if a host does not exist."""
        is_hidden = host.service is not None and not self.may_read(host.service)
        if is_hidden and not backend_exists(self.policies, (), host, namespace):
            return pending(type_, f"cannot look up service {host}: permission denied")
        if backend_exists(self.policies, self.registered, host, namespace):
            return passed(type_)
        return failed(type_, reason, not_found_message(host))
