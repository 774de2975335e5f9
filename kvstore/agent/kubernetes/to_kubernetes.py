"""Converts instances to a Service with EndpointSlices, so that pods can reach them by name.
Performs no I/O.

The Service has no selector, so Kubernetes does not manage its endpoints. A slice has one address
family and one set of ports, so instances that differ in either go into separate slices.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Final, NamedTuple

from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.from_kubernetes import MANAGED_BY, MANAGER, SERVICE_NAME
from kvstore.agent.kubernetes.objects import Name, Object
from kvstore.model.instances import ROUTABLE, Instance, Status
from kvstore.model.routability import standby_rule

__all__ = ("DesiredObjects", "is_managed", "desired_objects", "with_fields")

_MANAGED_BY_LABEL: Final = "app.kubernetes.io/managed-by"
_LABELS: Final = {_MANAGED_BY_LABEL: MANAGER}


class DesiredObjects(NamedTuple):
    """The desired Kubernetes objects for one registry service."""

    service: Object
    slices: tuple[Object, ...]
    skipped: Mapping[str, str]
    """Instances that cannot be published, with the reason for each."""


def is_managed(obj: Object) -> bool:
    """Returns whether this agent created the object and may therefore change or delete it."""
    labels = obj["metadata"].get("labels") or {}
    return labels.get(_MANAGED_BY_LABEL) == MANAGER


def desired_objects(name: Name, instances: Sequence[Instance]) -> DesiredObjects | None:
    """Returns the desired objects for a service, or None if it has no publishable instance."""
    skipped: dict[str, str] = {}
    endpoints: dict[tuple[str, tuple[tuple[str, int], ...]], list[Object]] = defaultdict(list)
    standby = standby_rule(
        [each for each in instances if each.routable and each.port and _family(each.address)]
    )
    for instance in sorted(instances, key=lambda each: each.id):
        conditions = _conditions(instance.status)
        if conditions is None or not instance.port:
            continue
        if instance.routable and standby.excludes(instance):
            conditions = {"ready": False, "serving": False, "terminating": False}
        family = _family(instance.address)
        if not family:
            skipped[instance.id] = (
                "EndpointSlices require an IP address reachable from other hosts, not "
                f"{instance.address}"
            )
            continue
        endpoint: Object = {"addresses": [instance.address], "conditions": conditions}
        if instance.zone:
            endpoint["zone"] = instance.zone
        endpoints[family, tuple(sorted(instance.ports.items()))].append(endpoint)
    if not endpoints:
        return None
    slices = []
    for number, (family, ports, group) in enumerate(_divided(endpoints)):
        metadata = {
            "namespace": name.namespace,
            "name": f"{name.name}-kvstore-{family.lower()}-{number}",
            "labels": {**_LABELS, MANAGED_BY: MANAGER, SERVICE_NAME: name.name},
        }
        slices.append(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": metadata,
                "addressType": family,
                "ports": [_port(each, number) for each, number in ports],
                "endpoints": group,
            }
        )
    return DesiredObjects(_service(name, endpoints), tuple(slices), skipped)


def _divided(
    endpoints: Mapping[tuple[str, tuple[tuple[str, int], ...]], list[Object]],
) -> Iterable[tuple[str, tuple[tuple[str, int], ...], list[Object]]]:
    for (family, ports), group in sorted(endpoints.items(), key=lambda each: each[0]):
        for start in range(0, len(group), limits.ENDPOINTS):
            yield family, ports, group[start : start + limits.ENDPOINTS]


def _service(name: Name, endpoints: Mapping[tuple[str, Any], list[Object]]) -> Object:
    """Returns the Service. Each named port gets the number that most instances use."""
    numbers: dict[str, Counter[int]] = defaultdict(Counter)
    for (_, ports), group in endpoints.items():
        for each, number in ports:
            numbers[each][number] += len(group)
    ports = []
    taken = set[int]()
    for each, counts in sorted(numbers.items()):
        number = counts.most_common(1)[0][0]
        if number not in taken:  # Kubernetes rejects duplicate port numbers
            taken.add(number)
            ports.append({**_port(each, number), "targetPort": number})
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": name.namespace, "name": name.name, "labels": dict(_LABELS)},
        "spec": {"ports": ports},
    }


def _port(name: str, number: int) -> Object:
    return {"name": name, "port": number, "protocol": "TCP"}


def _conditions(status: Status) -> dict[str, bool] | None:
    """Returns the endpoint conditions for a status, or None if the instance must get no traffic."""
    if status in ROUTABLE:
        return {"ready": True, "serving": True, "terminating": False}
    if status is Status.DRAINING:
        return {"ready": False, "serving": True, "terminating": True}
    return None


def _family(address: str) -> str:
    """Returns the EndpointSlice address type, or an empty string if the address is not allowed."""
    try:
        ip = ip_address(address)
    except ValueError:
        return ""
    if ip.is_loopback or ip.is_link_local or ip.is_unspecified or ip.is_multicast:
        return ""
    return f"IPv{ip.version}"


def with_fields(before: Object, desired: Object) -> Object | None:
    """Merges the desired fields into an object. Returns None if nothing changes.

    Fields set only by Kubernetes, such as the Service's cluster IP, are preserved.
    """
    after = _merged(before, desired)
    return None if after == before else after


def _merged(before: Any, desired: Any) -> Any:
    if isinstance(before, dict) and isinstance(desired, dict):
        return before | {name: _merged(before.get(name), each) for name, each in desired.items()}
    if isinstance(before, list) and isinstance(desired, list) and len(before) == len(desired):
        return [_merged(old, new) for old, new in zip(before, desired, strict=True)]
    return desired
