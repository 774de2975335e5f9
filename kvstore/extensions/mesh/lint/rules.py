"""Warnings about DestinationRules, such as empty subsets and conflicting TLS modes."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import (
    LintWarning,
    describe_label_values,
    format_list,
    unknown_host,
)
from kvstore.extensions.mesh.names import covers, host_of_service
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import peer_authentication_of
from kvstore.extensions.mesh.policy.workloads import ServiceView, Workload
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import matches_labels
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.traffic import ClientTlsMode, DestinationRule, Distribution


def check_rules(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about DestinationRules."""
    yield from _check_older(policies)
    for resource in policies.destination_rules:
        services = _services(resource.spec, directory, policies.domain)
        known = directory.lookup(resource.spec.host, resource.name.namespace)
        if known is None and not services:
            text = unknown_host(resource.spec.host, directory)
            if resource.spec.host.is_pattern:
                text = f"no host matches {resource.spec.host}"
            yield LintWarning(resource, "spec.host", text)
            continue
        if known is not None and known.workloads is not None:
            yield from _check_subsets(resource, known.workloads)
            yield from _check_localities(resource, known.workloads)
        yield from _check_tls(resource, services, policies)


def _services(rule: DestinationRule, directory: HostDirectory, domain: str) -> list[ServiceView]:
    if not rule.host.is_pattern:
        own = rule.host.service and directory.services.get(rule.host.service)
        return [own] if own else []
    return [
        service
        for name, service in directory.services.items()
        if covers(rule.host.name, host_of_service(name, domain).name)
    ]


def _check_subsets(
    resource: MeshResource[DestinationRule], workloads: tuple[Workload, ...]
) -> Iterator[LintWarning]:
    for at, subset in enumerate(resource.spec.subsets):
        if workloads and not any(matches_labels(subset.labels, each.labels) for each in workloads):
            text = f"subset {subset.name} selects 0 of {len(workloads)} instances"
            seen = describe_label_values(subset.labels, workloads)
            yield LintWarning(resource, f"spec.subsets[{at}].labels", f"{text}; {seen}")


def _check_localities(
    resource: MeshResource[DestinationRule], workloads: tuple[Workload, ...]
) -> Iterator[LintWarning]:
    policy = resource.spec.traffic_policy
    settings = policy and policy.load_balancer and policy.load_balancer.locality_lb_setting
    for at, each in enumerate(settings.distribute if settings else ()):
        excluded = [workload for workload in workloads if not _gets_any(workload, each)]
        if excluded:
            text = (
                f"{len(excluded)} of {len(workloads)} instances get no traffic from "
                f"{each.origin}, even if all others fail: distribute uses only the listed "
                "localities"
            )
            field = f"spec.trafficPolicy.loadBalancer.localityLbSetting.distribute[{at}]"
            yield LintWarning(resource, field, text)


def _gets_any(workload: Workload, distribution: Distribution) -> bool:
    locality = "/".join(workload.locality)
    return any(locality.startswith(each.removesuffix("*")) for each in distribution.to)


def _check_older(policies: Policies) -> Iterator[LintWarning]:
    """Warns if a namespace has two rules for one host. Their subsets are merged, but their traffic
    policies are not."""
    seen: dict[tuple[str, str], MeshResource[DestinationRule]] = {}
    for resource in policies.destination_rules:
        if resource.spec.traffic_policy and not resource.spec.workload_selector:
            key = (resource.spec.host.name, resource.name.namespace)
            older = seen.setdefault(key, resource)
            if older is not resource:
                text = f"trafficPolicy is ignored: the older {older.name} has one for the same host"
                yield LintWarning(resource, "spec.trafficPolicy", text)


def _check_tls(
    resource: MeshResource[DestinationRule], services: list[ServiceView], policies: Policies
) -> Iterator[LintWarning]:
    policy = resource.spec.traffic_policy
    if policy is None or policy.tls is None:
        return
    if policy.tls.mode is ClientTlsMode.ISTIO_MUTUAL:
        workloads = [each for service in services for each in service.workloads]
        without_identity = [each for each in workloads if not each.identity]
        if without_identity:
            named = [each.name for each in services if any(not w.identity for w in each.workloads)]
            text = (
                f"{len(without_identity)} of {len(workloads)} instances have no identity, so "
                f"requests to them fail: {format_list(named)}"
            )
            yield LintWarning(resource, "spec.trafficPolicy.tls.mode", text)
        is_http = any(port.protocol.is_http for service in services for port in service.ports)
        effect = "get a 503" if is_http else "are reset"
        conflicting_mode, accepted = MutualTls.DISABLE, "only plaintext"
    else:
        conflicting_mode, accepted, effect = MutualTls.STRICT, "only mutual TLS", "are reset"
    for service in services:
        for workload in service.workloads:
            found = peer_authentication_of(policies, service.name.namespace, workload.labels)
            if found.resource and found.resource.spec.mtls is conflicting_mode:
                text = (
                    f"{service.name.service}.{service.name.namespace} accepts {accepted} "
                    f"({found.resource.name}), so these requests {effect}; remove tls"
                )
                yield LintWarning(resource, "spec.trafficPolicy.tls.mode", text)
                break
