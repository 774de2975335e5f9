"""Immutable result types of the registry operations."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from kvstore.client.registry.instances import InstancesResult, RegistryHeader
from kvstore.client.registry.values import (
    Instance,
    InstanceEvent,
    InstanceName,
    InvalidEntry,
    SelfPreservationState,
    ServiceName,
    Settings,
)

__all__ = (
    "AckResult",
    "AckSummary",
    "DeregisterResult",
    "DrainResult",
    "Explanation",
    "RuleResult",
    "HeartbeatResult",
    "HistoryResult",
    "InstancesResult",
    "NamespacesResult",
    "PastEvent",
    "RegisterResult",
    "RegistryHeader",
    "ServiceSummary",
    "ServicesResult",
    "SettingsResult",
    "StatusResult",
    "Subscriber",
    "Update",
)


@dataclass(frozen=True, slots=True)
class RegisterResult:
    """The result of a registration. `created` is false if an existing instance was updated."""

    header: RegistryHeader
    instance: Instance
    created: bool


@dataclass(frozen=True, slots=True)
class HeartbeatResult:
    """The TTL in seconds for each heartbeat, leases before names. 0 means: register again."""

    header: RegistryHeader
    ttl_s: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Subscriber:
    """A client that watches a service and acknowledges the updates that it has applied."""

    id: str
    member_id: int
    member_name: str
    acked_revision: int


@dataclass(frozen=True, slots=True)
class AckSummary:
    """The outcome of waiting for subscribers to acknowledge a change."""

    complete: bool
    """False if the wait timed out; see `laggards` and `silent_members`."""
    acknowledged: int
    laggards: tuple[Subscriber, ...] = ()
    silent_members: tuple[int, ...] = ()
    """The members that did not respond, so that the state of their subscribers is unknown."""
    cannot_acknowledge: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The number of consumers per protocol that has no acknowledgments ("dns", "etcd watch")."""
    waited_s: float = 0.0

    @property
    def everyone(self) -> bool:
        """Whether every consumer of the service has acknowledged the change."""
        return self.complete and not any(self.cannot_acknowledge.values())


@dataclass(frozen=True, slots=True)
class DeregisterResult:
    """The result of a deregistration. `existed` is false if the instance was not registered."""

    header: RegistryHeader
    existed: bool
    last: Instance | None
    acknowledged: AckSummary | None
    """The outcome of the wait, or None if no wait was requested."""
    superseded: bool = False
    """Whether another process has registered the same ID, so that nothing was removed."""


@dataclass(frozen=True, slots=True)
class StatusResult:
    """The result of a status change, with the updated instance."""

    header: RegistryHeader
    instance: Instance


@dataclass(frozen=True, slots=True)
class DrainResult:
    """The instances that started or stopped draining."""

    header: RegistryHeader
    instances: tuple[Instance, ...]
    acknowledged: AckSummary | None
    """The outcome of the wait, or None if no wait was requested."""


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """The instance counts, tags and versions of a service."""

    name: ServiceName
    instances: int
    routable: int
    stale: int
    by_status: Mapping[str, int] = field(hash=False)
    """The number of instances by status name."""
    tags: tuple[str, ...]
    versions: tuple[str, ...]
    service_revision: int
    guard: SelfPreservationState | None


@dataclass(frozen=True, slots=True)
class ServicesResult:
    """A list of services. Iterating over the result yields them."""

    header: RegistryHeader
    services: tuple[ServiceSummary, ...]
    strays: tuple[InvalidEntry, ...] = ()

    def __iter__(self) -> Iterator[ServiceSummary]:
        return iter(self.services)

    def __len__(self) -> int:
        return len(self.services)


@dataclass(frozen=True, slots=True)
class Update:
    """One message from a registry watch: a full snapshot or a batch of changes."""

    header: RegistryHeader
    revision: int
    """The revision up to which all changes have been delivered."""
    is_snapshot: bool = False
    snapshot: tuple[Instance, ...] = ()
    events: tuple[InstanceEvent, ...] = ()
    """The changes, oldest first. A snapshot after a gap has the removals that were missed."""
    is_progress: bool = False
    """Whether this is a progress notification, which contains no changes."""
    guard: SelfPreservationState | None = None
    endpoint: str = ""
    """The endpoint that sent the update, to which the acknowledgment must be sent."""
    unselected: tuple[InstanceName, ...] | None = None
    """The registered instances that a snapshot omits. It is set only if the cluster does not know
    all removals that were missed, as after a restore from a backup or a change of permissions."""
    is_filtered: bool = False
    """Whether this is a snapshot for a user who may read only some of the watched services."""


@dataclass(frozen=True, slots=True)
class AckResult:
    """The result of an acknowledgment. `known` is false if the member has no such subscriber."""

    header: RegistryHeader
    known: bool


@dataclass(frozen=True, slots=True)
class RuleResult:
    """The result of evaluating one routing rule in an `Explanation`."""

    rule: str
    passes: bool
    text: str


@dataclass(frozen=True, slots=True)
class Explanation:
    """An explanation of why an instance does or does not receive traffic."""

    header: RegistryHeader
    instance: Instance | None
    routable: bool
    findings: tuple[RuleResult, ...]
    recent: tuple[InstanceEvent, ...]
    """The instance's recent events, newest first."""
    verdict: str


@dataclass(frozen=True, slots=True)
class PastEvent:
    """A historical event with its timestamp."""

    time_ms: int
    event: InstanceEvent


@dataclass(frozen=True, slots=True)
class HistoryResult:
    """The `events` in a range of revisions, or the `instances` at a point in time."""

    header: RegistryHeader
    events: tuple[PastEvent, ...] = ()
    instances: tuple[Instance, ...] = ()
    unknown: tuple[InstanceName, ...] = ()
    """Instances that existed at that time, but whose details are no longer available."""
    as_of_revision: int = 0
    as_of_ms: int = 0
    oldest_revision: int = 0
    """The oldest revision in the history, or 0 if there is no history."""
    oldest_ms: int = 0


@dataclass(frozen=True, slots=True)
class SettingsResult:
    """The settings of a service. `stored` is false if they are the defaults."""

    header: RegistryHeader
    settings: Settings
    stored: bool


@dataclass(frozen=True, slots=True)
class NamespacesResult:
    """A list of namespaces. Iterating over the result yields them."""

    header: RegistryHeader
    namespaces: tuple[str, ...]

    def __iter__(self) -> Iterator[str]:
        return iter(self.namespaces)
