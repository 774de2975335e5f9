"""The status of BackendTLSPolicies: one entry for each Gateway that routes to a target."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    KubernetesGateway,
    Referent,
)
from kvstore.extensions.mesh.gateway_reports import RunningGateway, credential_error
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.status.context import (
    FALSE,
    Status,
    StatusCondition,
    StatusContext,
    failed,
    worst,
)
from kvstore.extensions.mesh.status.gateways import UNVERIFIED

_ANCESTORS_MAX: Final = 16
"""The specification's limit."""

type GatewaysByBackend = Mapping[str, Mapping[ResourceName, MeshResource[KubernetesGateway]]]


def gateways_by_backend(context: StatusContext) -> GatewaysByBackend:
    """Returns the Gateways whose routes lead to each host."""
    translated = context.policies.gateway_api
    found: dict[str, dict[ResourceName, MeshResource[KubernetesGateway]]] = defaultdict(dict)
    for bound in translated.listeners:
        for route in translated.attached.get(bound.name, ()):
            for rule in route.spec.rules:
                for each in (*rule.backends, *(mirror.backend for mirror in rule.mirrors)):
                    found[each.target.destination.host.name][bound.gateway.name] = bound.gateway
    return found


def policy_status(
    policy: MeshResource[BackendTlsPolicy], context: StatusContext, gateways: GatewaysByBackend
) -> Status:
    """Returns the status of a policy. A target that no Gateway routes to is its own ancestor, so
    that errors are visible before the first route exists."""
    checks: dict[Referent, list[StatusCondition]] = defaultdict(list)
    for at, target in enumerate(policy.spec.targets):
        names = gateways.get(target.host.name if target.host else "", ())
        for ancestor in [Referent(GROUP, "Gateway", *each) for each in names] or [target.to]:
            checks[ancestor] += _target_checks(policy, at, context)
    ancestors = []
    for ancestor, rejections in list(checks.items())[:_ANCESTORS_MAX]:
        name = ResourceName(ancestor.namespace, ancestor.name)
        gateway = context.gateway_resources[name] if ancestor.group == GROUP else None
        processes = context.processes_of(gateway) if gateway else context.gateways
        resolved = worst(RESOLVED, _references(policy, processes, context))
        if resolved.status == FALSE:
            rejections.append(failed(ACCEPTED, "NoValidCACertificate", resolved.message))
        ancestors.append(
            {
                "ancestorRef": ancestor._asdict(),
                "controllerName": context.controller_of(gateway),
                "conditions": [worst(ACCEPTED, rejections), resolved],
            }
        )
    return {"ancestors": ancestors}


def _target_checks(
    policy: MeshResource[BackendTlsPolicy], at: int, context: StatusContext
) -> Iterator[StatusCondition]:
    target = policy.spec.targets[at]
    yield from context.failures(policy, ACCEPTED, field=f"spec.targetRefs[{at}]")
    if target.host is None:
        return
    yield context.existence(ACCEPTED, "TargetNotFound", target.host, policy.name.namespace)
    service = context.policies.kubernetes_by_host.get(target.host.name)
    if service and target.section not in ("", *(each.name for each in service.spec.ports)):
        yield failed(ACCEPTED, "TargetNotFound", f"{target.to} has no port {target.section}")


def _references(
    policy: MeshResource[BackendTlsPolicy],
    processes: Sequence[RunningGateway],
    context: StatusContext,
) -> Iterator[StatusCondition]:
    yield from context.failures(policy, RESOLVED)
    for each in policy.spec.authorities:
        if not processes:
            yield UNVERIFIED
        elif error := credential_error(
            processes, Credential(CredentialUse.CA, each.namespace, each.name)
        ):
            yield failed(RESOLVED, "InvalidCACertificateRef", error)
