"""Converts instances to a Service with EndpointSlices, so that pods can reach them by name.
Performs no I/O.

The Service has no selector, so Kubernetes does not manage its endpoints. It depends on all
registered instances, healthy or not, so that a failed health check never changes it, and its ports
keep their numbers, because those are part of the address that pods call. A slice has one address
family and one set of ports, so instances that differ in either go into separate slices.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import count
from typing import Final, NamedTuple

from kvstore.agent.kubernetes.from_kubernetes import MANAGED_BY, MANAGER, SERVICE_NAME
from kvstore.agent.kubernetes.objects import Name, Object
from kvstore.agent.kubernetes.ownership import OWNER_LABEL
from kvstore.model.instances import Instance, Status
from kvstore.model.routability import standby_rule

ENDPOINTS: Final = 1_000
"""The API server's limit on endpoints per EndpointSlice."""


_LABELS: Final = {OWNER_LABEL: MANAGER}
_Ports = tuple[tuple[str, int], ...]


class DesiredObjects(NamedTuple):
    """The desired Kubernetes objects for one registry service."""

    service: Object
    slices: tuple[Object, ...]
    skipped: Mapping[str, str]
    """Instances that pods cannot reach, or not on all ports, with the reason for each."""


def skipped_instances(instances: Iterable[Instance]) -> dict[str, str]:
    """Returns the IDs of the instances that no EndpointSlice can hold, with the reason for each."""
    skipped = {}
    for each in instances:
        if not each.port:
            skipped[each.id] = "it has no port"
        elif _ip(each.address) is None:
            skipped[each.id] = (
                "EndpointSlices require an IP address reachable from other hosts, not "
                f"{each.address}"
            )
    return skipped


def desired_objects(
    name: Name,
    instances: Sequence[Instance],
    service: Object | None = None,
    slices: Sequence[Object] = (),
    is_taken: Callable[[Name], bool] = lambda _: False,
) -> DesiredObjects | None:
    """Returns the desired objects for a service, or None if it has no publishable instance.

    `service` and `slices` are the agent's existing objects, which are reused. `is_taken` returns
    whether a slice with some name exists.
    """
    skipped = skipped_instances(instances)
    usable = sorted((each for each in instances if each.id not in skipped), key=lambda i: i.id)
    if not usable:
        return None
    spec = (service or {}).get("spec") or {}
    numbers, aliases = _service_ports(usable, spec.get("ports") or ())
    standby = standby_rule([each for each in usable if each.routable])
    groups: dict[tuple[str, _Ports], list[Object]] = defaultdict(list)
    families = set[str]()
    for instance in usable:
        ip = _ip(instance.address)
        assert ip is not None
        family = f"IPv{ip.version}"
        families.add(family)
        ports, unreachable = _slice_ports(instance, aliases)
        if unreachable:
            skipped[instance.id] = unreachable
        if _is_dual_stack(spec) and family not in spec.get("ipFamilies", [family]):
            skipped[instance.id] = f"the Kubernetes cluster has no {family} Service addresses"
        draining = instance.status is Status.DRAINING
        if not instance.routable and not draining:
            continue
        ready = instance.routable and not standby.excludes(instance)
        conditions = {"ready": ready, "serving": ready or draining, "terminating": draining}
        endpoint: Object = {"addresses": [str(ip)], "conditions": conditions}
        if instance.zone:
            endpoint["zone"] = instance.zone
        groups[family, ports].append(endpoint)
    desired = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": name.namespace, "name": name.name, "labels": dict(_LABELS)},
        "spec": {
            "ports": [_port(*each) | {"targetPort": each[1]} for each in sorted(numbers.items())],
            **_family_fields(families, spec),
        },
    }
    return DesiredObjects(desired, _slices(name, groups, slices, is_taken), skipped)


def _service_ports(
    instances: Sequence[Instance], existing: Iterable[Object]
) -> tuple[dict[str, int], dict[str, str]]:
    """Returns the Service's port numbers by name, and the Service port for each instance port name.

    An existing port keeps its number, and a new one gets the number that most instances use.
    Kubernetes rejects duplicate numbers, so names with the same number share one Service port,
    which keeps its name while that is in use.
    """
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    for instance in instances:
        for name, number in instance.ports.items():
            if number:
                counts[name][number] += 1
    current = {each.get("name"): each["port"] for each in existing}
    names: dict[int, str] = {}
    aliases = {}
    for name in sorted(counts, key=lambda each: (each not in current, -counts[each].total(), each)):
        _, number = min((-uses, number) for number, uses in counts[name].items())
        aliases[name] = names.setdefault(current.get(name, number), name)
    return {name: number for number, name in names.items()}, aliases


def _slice_ports(instance: Instance, aliases: Mapping[str, str]) -> tuple[_Ports, str]:
    """Returns an instance's ports in its slice, and the reason if one of them is unreachable.

    Kubernetes matches ports by name. The instance's own names are listed as well as the Service's,
    so that renaming a Service port does not interrupt traffic.
    """
    own = {name: number for name, number in instance.ports.items() if number}
    ports, problem = dict(own), ""
    for name, number in own.items():
        if ports.setdefault(aliases[name], number) != number:
            problem = (
                f"its port {name} is unreachable, because the Service's port {aliases[name]} has "
                "the number that most instances use for it; change that number in the Service"
            )
    return tuple(sorted(ports.items())), problem


def _is_dual_stack(spec: Object) -> bool:
    return spec.get("ipFamilyPolicy") in ("PreferDualStack", "RequireDualStack")


def _family_fields(families: set[str], spec: Object) -> Object:
    """Returns the fields that give the Service a cluster IP in each family of its instances.

    A Service never loses a family, because clients may still use that address.
    """
    if not spec and len(families) == 1:
        return {"ipFamilyPolicy": "SingleStack", "ipFamilies": sorted(families)}
    if _is_dual_stack(spec) or families <= set(spec.get("ipFamilies") or ()):
        return {}
    return {"ipFamilyPolicy": "PreferDualStack"}


def _slices(
    name: Name,
    groups: Mapping[tuple[str, _Ports], list[Object]],
    existing: Sequence[Object],
    is_taken: Callable[[Name], bool],
) -> tuple[Object, ...]:
    """Returns the slices. Endpoints stay in their slice, since moving them interrupts traffic."""
    reusable: dict[tuple[str, _Ports], list[str]] = defaultdict(list)
    for each in sorted(existing, key=lambda each: each["metadata"]["name"]):
        ports = tuple(
            (port.get("name") or "", port.get("port") or 0) for port in each.get("ports") or ()
        )
        reusable[each["addressType"], ports].append(each["metadata"]["name"])
    used = {each["metadata"]["name"] for each in existing}
    slices = []
    for (family, ports), endpoints in _chunks(groups):
        candidates = (f"{name.name}-kvstore-{family.lower()}-{number}" for number in count())
        free = (n for n in candidates if n not in used and not is_taken(Name(name.namespace, n)))
        slice_name = reusable[family, ports].pop(0) if reusable[family, ports] else next(free)
        used.add(slice_name)
        labels = {**_LABELS, MANAGED_BY: MANAGER, SERVICE_NAME: name.name}
        slices.append(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"namespace": name.namespace, "name": slice_name, "labels": labels},
                "addressType": family,
                "ports": [_port(*each) for each in ports],
                "endpoints": endpoints,
            }
        )
    return tuple(slices)


def _chunks(
    groups: Mapping[tuple[str, _Ports], list[Object]],
) -> Iterator[tuple[tuple[str, _Ports], list[Object]]]:
    for key in sorted(groups):
        for start in range(0, len(groups[key]), ENDPOINTS):
            yield key, groups[key][start : start + ENDPOINTS]


def _port(name: str, number: int) -> Object:
    return {"name": name, "port": number, "protocol": "TCP"}


def _ip(address: str) -> IPv4Address | IPv6Address | None:
    """Returns the address in canonical form, or None if an EndpointSlice must not contain it."""
    try:
        ip = ip_address(address)
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        if ip.scope_id:
            return None
        ip = ip.ipv4_mapped or ip
    if ip.is_loopback or ip.is_link_local or ip.is_unspecified or ip.is_multicast:
        return None
    return ip
