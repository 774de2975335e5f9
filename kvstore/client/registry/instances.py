"""The types that every lookup of instances needs. `values` and `results` re-export them.

They are separate because each dataclass takes about a millisecond to define, and `kvstore service
get` should not pay for the others.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.base.timestamps import rfc3339
from kvstore.client import lazy
from kvstore.model import fields
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, Status

if TYPE_CHECKING:
    from kvstore.client.registry import details
else:
    details = lazy.LazyModule("kvstore.client.registry.details")

__all__ = (
    "HEALTHY",
    "Health",
    "Instance",
    "InstancesResult",
    "NO_REASON",
    "Reason",
    "RegistryHeader",
    "Selection",
    "check_to_json",
    "to_json",
)


class Health(StrEnum):
    """A filter on the health of instances."""

    HEALTHY = "HEALTHY"
    """Instances that are UP or DEGRADED."""
    ALL = "ALL"
    HEALTHY_OR_ELSE_ALL = "HEALTHY_OR_ELSE_ALL"
    """Healthy instances, or all instances if none is healthy."""


class Reason(NamedTuple):
    """The reason for a change: a machine-readable code and a human-readable message."""

    code: str = ""
    text: str = ""


NO_REASON = Reason()


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """An instance of a service. A registration needs only `service`, `address` and `ports`."""

    service: str
    namespace: str = DEFAULT_NAMESPACE
    id: str = ""
    """The instance ID. If it is empty in a registration, the server generates one."""
    address: str = ""
    """An IP address or a host name."""
    ports: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The ports by name. The first is the main port."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)
    status: Status = Status.UP
    """The effective status: the override if set, DOWN if heartbeats are missing, or `reported`."""
    reported: Status = Status.UP
    """The status that the instance reports for itself."""
    override: Status | None = None
    """The status set by an operator, which takes precedence."""
    silent: bool = False
    """Whether the instance has missed its heartbeats."""
    stale: bool = False
    """Whether self-preservation is retaining its status despite missed heartbeats."""
    routable: bool = True
    """Whether the server considers the instance eligible for new requests."""
    ttl_s: int = 0
    """The heartbeat timeout. In a registration, 0 selects the server's default of 10 s."""
    grace_s: int | None = None
    """The time from a missed heartbeat to removal. None selects the server's default of 30 s."""
    drain_s: int | None = None
    registered_at_ms: int = 0
    changed_at_ms: int = 0
    reason: Reason = NO_REASON
    """The reason for the last change."""
    check_results: tuple[details.CheckResult, ...] = ()
    checks: tuple[details.Check, ...] = ()
    """Health checks that the cluster runs. An instance with checks needs no heartbeats."""
    lease: int = 0
    """The lease of the instance's key. Renewing it counts as a heartbeat."""
    create_revision: int = 0
    mod_revision: int = 0

    @property
    def name(self) -> InstanceName:
        """The namespace, service and ID."""
        return InstanceName(self.namespace, self.service, self.id)

    @property
    def port(self) -> int:
        """The main port, or 0 if there is none."""
        return next(iter(self.ports.values()), 0)

    @property
    def registered_at(self) -> str:
        """The time of registration, in RFC 3339 format."""
        return rfc3339(self.registered_at_ms)

    @property
    def changed_at(self) -> str:
        """The time of the last change, in RFC 3339 format."""
        return rfc3339(self.changed_at_ms)

    @property
    def target(self) -> str:
        """`address:port` for the main port, with an IPv6 address in brackets."""
        return self.target_of()

    def target_of(self, port: str = "") -> str:
        """Returns `address:port` for a named port.

        Args:
            port: Name of the port. Defaults to the main port.

        Raises:
            KeyError: The instance has no port with this name.
        """
        if port and port not in self.ports:
            raise KeyError(
                f"{self.name} has no port {port!r}; available ports: {', '.join(self.ports)}"
            )
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"{host}:{self.ports[port] if port else self.port}"

    def url(self, path: str = "/", *, scheme: str = "http", port: str = "") -> str:
        """Returns a URL that points to this instance.

        Args:
            path: URL path.
            scheme: URL scheme.
            port: Name of the port. Defaults to the main port.

        Raises:
            KeyError: The instance has no port with this name.
        """
        return f"{scheme}://{self.target_of(port)}/{path.removeprefix('/')}"


@dataclass(frozen=True, slots=True)
class Selection:
    """A filter for the instances of a service."""

    health: Health = Health.HEALTHY
    tags: tuple[str, ...] = ()
    """Tags that an instance must all have."""
    version: str = ""
    prefer_zone: str = ""
    """The zone whose instances are listed first."""
    only_preferred: bool = False
    """Whether to return only the preferred zone's instances, as long as one of them matches."""
    unknown_is_healthy: bool = False
    include_standby: bool = False
    """Whether to include healthy instances that receive no traffic: stale, or with weight 0."""


HEALTHY = Selection()
"""The default selection: all healthy instances."""


def to_json(instance: Instance) -> dict[str, Any]:
    """Converts an instance to its standard JSON representation.

    Args:
        instance: The instance.

    Returns:
        The stored fields, plus `revision` and `routable`.
    """
    results = {
        each.name: {
            "name": each.name,
            "status": str(each.status),
            "output": each.output,
            "checked_at": rfc3339(each.checked_at_ms),
        }
        for each in instance.check_results
    }
    return fields.to_json(
        instance,
        {"results": results} if results else None,
        list(map(check_to_json, instance.checks)),
        revision=instance.mod_revision,
        routable=instance.routable,
    )


def check_to_json(check: details.Check) -> dict[str, Any]:
    """Returns a check's stored JSON form, which its protobuf constructor also accepts."""
    interval_ms, timeout_ms = round(check.interval_s * 1000), round(check.timeout_s * 1000)
    return fields.check_to_json(check, check.probe.kind, check.probe, interval_ms, timeout_ms)


@dataclass(frozen=True, slots=True)
class RegistryHeader:
    """The responding member and its store revision."""

    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    no_leader: bool = False
    """Whether the member had no leader, so that the response may be stale."""


@dataclass(frozen=True, slots=True)
class InstancesResult:
    """The instances of a service. Iterating over the result yields them."""

    header: RegistryHeader
    instances: tuple[Instance, ...]
    service_revision: int
    """The revision of the service's last change, from which a watch can start."""
    guard: details.SelfPreservationState | None = None
    strays: tuple[details.InvalidEntry, ...] = ()
    fell_back: bool = False
    """Whether all instances were returned because none was healthy."""

    def __iter__(self) -> Iterator[Instance]:
        return iter(self.instances)

    def __len__(self) -> int:
        return len(self.instances)
