"""Converts the endpoints of Kubernetes Services to instances.

Ready endpoints become UP, and terminating endpoints that are still serving become DRAINING. All
others are omitted, since Kubernetes sends them no traffic either.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from kvstore.agent.importer.source import SourceSnapshot
from kvstore.agent.kubernetes.objects import Name, Object, ObjectCache, wait_current
from kvstore.model.instances import Instance, Status, ValidationError
from kvstore.model.names import check_instance_id

SERVICE_NAME: Final = "kubernetes.io/service-name"
MANAGED_BY: Final = "endpointslice.kubernetes.io/managed-by"
"""The label that identifies an EndpointSlice's controller."""
MANAGER: Final = "kvstore"
REGISTER_LABEL: Final = "kvstore.register"
"""Service label that opts in to registration (true) or out of it (false)."""
_VERSIONS: Final = ("version", "app.kubernetes.io/version")
"""Pod labels that hold the version. Istio uses the first."""
_UNNAMED: Final = "main"


class ServiceSelector(NamedTuple):
    """Selects the Services to register."""

    namespaces: frozenset[str]
    """An empty string means all namespaces."""
    only_labeled: bool = False
    """Whether Services must opt in with the label."""

    def matches(self, name: Name, labels: Mapping[str, str]) -> bool:
        """Returns whether a Service is selected."""
        if not {"", name.namespace} & self.namespaces:
            return False
        choice = labels.get(REGISTER_LABEL, "")
        return choice == "true" if self.only_labeled else choice != "false"


class _Endpoint(NamedTuple):
    """One entry of an EndpointSlice."""

    family: str
    ports: dict[str, int]
    status: Status | None
    fields: Object

    @property
    def address(self) -> str:
        return str(self.fields["addresses"][0])

    @property
    def target(self) -> str:
        """The name of the pod or other object behind the endpoint, if any."""
        return str((self.fields.get("targetRef") or {}).get("name") or "")

    @property
    def unique_name(self) -> str:
        """A name that distinguishes the endpoint from others with the same target or address."""
        ports = sorted(self.ports.items())
        digest = hashlib.sha256(repr((self.address, ports)).encode()).hexdigest()
        return f"{self.target or self.address}-{digest[:8]}"

    def precedence(self) -> tuple[bool, bool, str, list[tuple[str, int]]]:
        """Sorts the most available entry of an endpoint first, and then IPv4 before IPv6."""
        ports = sorted(self.ports.items())
        return self.status is not Status.UP, self.status is None, self.family, ports

    def is_same(self, other: _Endpoint) -> bool:
        """Returns whether two entries with the same target or address are one server.

        A dual-stack Service lists a pod once per family, and the controller may list it twice while
        it moves the pod to another slice.
        """
        if self.family != other.family:
            return self.ports == other.ports
        agree = all(other.ports.get(name, number) == number for name, number in self.ports.items())
        return agree and self.address == other.address


def instances_of(
    services: Mapping[Name, Object],
    slices: Iterable[Object],
    pods: Mapping[Name, Object],
    cluster: str,
    selector: ServiceSelector,
) -> SourceSnapshot:
    """Returns the instances of all selected Services."""
    by_service: dict[Name, list[_Endpoint]] = defaultdict(list)
    for each in slices:
        labels = each["metadata"].get("labels") or {}
        name = Name(each["metadata"]["namespace"], labels.get(SERVICE_NAME, ""))
        service = services.get(name)
        if service is None or labels.get(MANAGED_BY) == MANAGER:
            continue
        if selector.matches(name, service["metadata"].get("labels") or {}):
            ports, family = _tcp_ports(each), each.get("addressType", "")
            by_service[name] += (
                _Endpoint(family, ports, _status(fields.get("conditions") or {}), fields)
                for fields in each.get("endpoints") or ()
            )
    instances: list[Instance] = []
    skipped: dict[str, str] = {}
    for name, endpoints in by_service.items():
        offered = {port for each in endpoints for port in each.ports}
        declared = _tcp_ports(services[name].get("spec") or {})
        # The order of a slice's ports has no meaning, and the Service's order has.
        main = next((port for port in declared if port in offered), "")
        for id_, endpoint in _by_id(endpoints, cluster).items():
            try:
                instances += _instance(name, id_, endpoint, main, pods, cluster)
            except ValidationError as error:
                skipped[f"{name.namespace}/{name.name}/{id_}"] = str(error)
    return SourceSnapshot(tuple(instances), skipped)


def _tcp_ports(owner: Object) -> dict[str, int]:
    """Returns the TCP ports of a slice or of a Service's `spec`, in their order."""
    return {
        each.get("name") or _UNNAMED: each["port"]
        for each in owner.get("ports") or ()
        if each.get("port") and each.get("protocol", "TCP") == "TCP"
    }


def _by_id(endpoints: Iterable[_Endpoint], cluster: str) -> dict[str, _Endpoint]:
    """Returns a Service's distinct endpoints by instance ID.

    An ID includes the cluster, because pod names are unique only within one. Endpoints that are not
    ready count too, so that their health does not change the ID of another.
    """
    by_name: dict[str, list[_Endpoint]] = defaultdict(list)
    for each in sorted(endpoints, key=_Endpoint.precedence):
        known = by_name[each.target or each.address]
        same = next((at for at, other in enumerate(known) if other.is_same(each)), None)
        if same is None:
            known.append(each)
        elif known[same].status is each.status:
            known[same] = known[same]._replace(ports=known[same].ports | each.ports)
    return {
        f"{name if len(known) == 1 else each.unique_name}.{cluster}": each
        for name, known in by_name.items()
        for each in known
    }


def _instance(
    name: Name, id_: str, endpoint: _Endpoint, main: str, pods: Mapping[Name, Object], cluster: str
) -> Iterator[Instance]:
    if endpoint.status is None:
        return
    if not endpoint.ports:
        raise ValidationError("it has no TCP port")
    pod = pods.get(Name(name.namespace, endpoint.target), {})
    labels = pod.get("metadata", {}).get("labels") or {}
    node = endpoint.fields.get("nodeName") or ""
    metadata = {"kubernetes-cluster": cluster, "kubernetes-node": node}
    yield Instance(
        namespace=name.namespace,
        service=name.name,
        id=check_instance_id(id_),
        address=endpoint.address,
        # A pod that lacks the main port must not get that port's traffic on another.
        ports=({main: 0} if main else {}) | endpoint.ports,
        zone=endpoint.fields.get("zone") or "",
        version=next((labels[each] for each in _VERSIONS if labels.get(each)), ""),
        metadata={key: value for key, value in metadata.items() if value},
        reported=endpoint.status,
    )


def _status(conditions: Mapping[str, bool | None]) -> Status | None:
    """Returns the status, or None if the endpoint must get no traffic. Unset `ready` and `serving`
    are true."""
    if conditions.get("ready") is not False:
        return Status.UP
    if conditions.get("terminating") and conditions.get("serving") is not False:
        return Status.DRAINING
    return None


class KubernetesSource:
    """An import source for one Kubernetes cluster."""

    def __init__(
        self,
        services: ObjectCache,
        slices: ObjectCache,
        pods: ObjectCache,
        cluster: str,
        selector: ServiceSelector,
        dirty: asyncio.Event,
        prepare: Callable[[SourceSnapshot], Awaitable[None]],
    ) -> None:
        """`prepare` is called with each snapshot before it is imported."""
        self._services = services
        self._slices = slices
        self._pods = pods
        self._cluster = cluster
        self._selector = selector
        self._prepare = prepare
        self.dirty = dirty
        """Set whenever one of the caches changes."""

    async def read(self) -> SourceSnapshot:
        """Returns the instances from the caches, waiting until all of them are current."""
        await wait_current(self._services, self._slices, self._pods)
        self.dirty.clear()
        snapshot = instances_of(
            self._services.objects(),
            self._slices.objects().values(),
            self._pods.objects(),
            self._cluster,
            self._selector,
        )
        await self._prepare(snapshot)
        return snapshot

    async def changed(self) -> None:
        """Waits for a change."""
        await self.dirty.wait()
