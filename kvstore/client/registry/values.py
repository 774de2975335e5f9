"""Immutable types for service instances, health checks and settings, and their JSON form.

Timestamps ending in `_ms` are Unix times in milliseconds, and durations ending in `_s` are in
seconds. Treat the mappings as read-only.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from kvstore.client.registry.details import (
    Check,
    CheckResult,
    GrpcCheck,
    HttpCheck,
    InvalidEntry,
    Probe,
    SelfPreservationState,
    TcpCheck,
    check_of,
)
from kvstore.client.registry.instances import (
    HEALTHY,
    NO_REASON,
    Health,
    Instance,
    Reason,
    Selection,
    check_to_json,
    to_json,
)
from kvstore.model.fields import DEFAULT_NAMESPACE, ROUTABLE, InstanceName, ServiceName, Status

__all__ = (
    "DEFAULT_NAMESPACE",
    "HEALTHY",
    "NO_REASON",
    "ROUTABLE",
    "Check",
    "CheckResult",
    "GrpcCheck",
    "SelfPreservationState",
    "Health",
    "HttpCheck",
    "Instance",
    "InstanceEvent",
    "InstanceName",
    "Owner",
    "Probe",
    "Reason",
    "Selection",
    "ServiceName",
    "Settings",
    "Status",
    "InvalidEntry",
    "TcpCheck",
    "check_of",
    "check_to_json",
    "to_json",
)


@dataclass(frozen=True, slots=True)
class InstanceEvent:
    """A change to an instance, from a watch or from the history."""

    event: str
    """One of registered, updated, unhealthy, recovered, drained, deregistered or expired."""
    reason: Reason
    revision: int
    instance: Instance
    """The instance after the change, or its last state if it was removed."""
    left: bool = False
    """Whether the instance was removed or no longer matches the selection."""
    time_ms: int = 0
    """The time of the event in history results, or 0 if the server did not report it."""

    @property
    def is_final(self) -> bool:
        """Whether the instance was removed: the event is `deregistered` or `expired`."""
        return self.event in ("deregistered", "expired")


@dataclass(frozen=True, slots=True)
class Settings:
    """The self-preservation settings of a service. None selects the server's default."""

    guard_enabled: bool | None = None
    """Whether self-preservation covers all instances or none. By default, it covers only those
    registered through Eureka."""
    guard_percent: int | None = None
    """The percentage of instances that missed heartbeats must exceed to trigger
    self-preservation."""
    guard_at_least: int | None = None
    """The minimum number of instances that must miss their heartbeats."""
    guard_window_s: int | None = None
    """The time window in which the missed heartbeats are counted."""
    guard_hold_s: int | None = None
    """The maximum time for which the instances are retained."""


@dataclass(frozen=True, slots=True)
class Owner:
    """Identifies the process behind a registration, so that its requests do not affect a successor
    with the same instance ID."""

    token: str
    address: str
    port: int
    lease: int = 0
    """The lease of the last registration. If 0, registering replaces any process with this ID."""

    @classmethod
    def of(cls, instance: Instance) -> Owner:
        """Creates an owner with a random token for an instance that is about to be registered."""
        return cls(os.urandom(8).hex(), instance.address, instance.port)
