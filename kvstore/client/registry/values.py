"""An instance of a service and what belongs to it, as frozen values, and their JSON.

Times are Unix time in milliseconds where a name ends in `_ms`, durations seconds where it ends in
`_s`. Mappings are not to be changed.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, ClassVar, NamedTuple, TypeAlias

from kvstore.model import fields
from kvstore.model.fields import DEFAULT_NAMESPACE, ROUTABLE, InstanceName, ServiceName, Status

__all__ = (
    "DEFAULT_NAMESPACE",
    "HEALTHY",
    "NO_REASON",
    "ROUTABLE",
    "Check",
    "CheckResult",
    "GrpcCheck",
    "Guard",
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
    "Stray",
    "TcpCheck",
    "check_of",
    "check_to_json",
    "rfc3339",
    "to_json",
)


class Health(StrEnum):
    """Which instances are wanted, as to their health."""

    HEALTHY = "HEALTHY"
    """UP and DEGRADED."""
    ALL = "ALL"
    HEALTHY_OR_ELSE_ALL = "HEALTHY_OR_ELSE_ALL"
    """All of them if none is healthy: better a try than nothing."""


class Reason(NamedTuple):
    """Why something is as it is: a word for programs, a sentence for people."""

    code: str = ""
    text: str = ""


NO_REASON = Reason()


@dataclass(frozen=True, slots=True)
class HttpCheck:
    """A GET (or `method`) of `url`; only a path: on the instance's address and main port.

    Without `expected_statuses` 200 to 299 pass, and 429 means degraded.
    """

    kind: ClassVar = "http"
    url: str
    method: str = ""
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    expected_statuses: tuple[int, ...] = ()
    follow_redirects: bool = False
    tls_server_name: str = ""
    """The name in the server's certificate, if it is not the host that is asked."""
    tls_skip_verify: bool = False
    """Any certificate will do."""


@dataclass(frozen=True, slots=True)
class TcpCheck:
    """A connection to `target` (host:port; empty: the instance's address and main port)."""

    kind: ClassVar = "tcp"
    target: str = ""
    use_tls: bool = False
    """A handshake has to succeed, too. What follows is as of HttpCheck."""
    tls_server_name: str = ""
    tls_skip_verify: bool = False


@dataclass(frozen=True, slots=True)
class GrpcCheck:
    """`grpc.health.v1.Health/Check` for `service` at `target` (as of TcpCheck)."""

    kind: ClassVar = "grpc"
    target: str = ""
    service: str = ""
    use_tls: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False


Probe: TypeAlias = HttpCheck | TcpCheck | GrpcCheck


@dataclass(frozen=True, slots=True)
class Check:
    """A probe and when to believe it. Zeros mean the server's defaults: 10 s, 2 s, 1 and 3."""

    probe: Probe
    name: str = ""
    """Names it among the checks of an instance; its kind (http, tcp, grpc) if empty."""
    interval_s: float = 0.0
    timeout_s: float = 0.0
    healthy_after: int = 0
    unhealthy_after: int = 0


@dataclass(frozen=True, slots=True)
class CheckResult:
    """What a check found last."""

    name: str
    status: Status
    output: str = ""
    checked_at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """One instance of a service. To register one: `service`, `address` and `ports` are enough."""

    service: str
    namespace: str = DEFAULT_NAMESPACE
    id: str = ""
    """Empty in a registration: the server chooses one."""
    address: str = ""
    """An IP address or a host name."""
    ports: Mapping[str, int] = field(default_factory=dict, hash=False)
    """By name; the first is the main one."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)
    status: Status = Status.UP
    """What counts for others: the override, else DOWN when silent, else what is reported."""
    reported: Status = Status.UP
    """What the instance says of itself."""
    override: Status | None = None
    """An operator's decision, whatever the instance says."""
    silent: bool = False
    """It has missed its heartbeats."""
    stale: bool = False
    """It is silent, but the mass-expiry guard keeps its status as it was."""
    routable: bool = True
    """New requests may go there, says the server."""
    ttl_s: int = 0
    """A heartbeat is missed after this; 0 in a registration: the server's default, 10 s."""
    grace_s: int | None = None
    """Silent for so long, it is removed; None in a registration: the server's default, 30 s."""
    drain_s: int | None = None
    registered_at_ms: int = 0
    changed_at_ms: int = 0
    reason: Reason = NO_REASON
    """Of the last change."""
    check_results: tuple[CheckResult, ...] = ()
    checks: tuple[Check, ...] = ()
    """Run by the cluster; such an instance sends no heartbeats."""
    lease: int = 0
    """What its key is attached to; a keep-alive of it is a heartbeat."""
    create_revision: int = 0
    mod_revision: int = 0

    @property
    def name(self) -> InstanceName:
        """Which one it is."""
        return InstanceName(self.namespace, self.service, self.id)

    @property
    def port(self) -> int:
        """The main port; 0 if there is none."""
        return next(iter(self.ports.values()), 0)

    @property
    def registered_at(self) -> str:
        """When it was registered, as people read it."""
        return rfc3339(self.registered_at_ms)

    @property
    def changed_at(self) -> str:
        """When it was last changed, as people read it."""
        return rfc3339(self.changed_at_ms)

    @property
    def target(self) -> str:
        """`address:port`, as gRPC and URLs want it (an IPv6 address is in brackets)."""
        return self.target_of()

    def target_of(self, port: str = "") -> str:
        """`address:port` with the port of that name. Raises KeyError with what there is."""
        if port and port not in self.ports:
            raise KeyError(f"{self.name} has no port {port!r}, but {', '.join(self.ports)}")
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"{host}:{self.ports[port] if port else self.port}"

    def url(self, path: str = "/", *, scheme: str = "http", port: str = "") -> str:
        """A URL on this instance."""
        return f"{scheme}://{self.target_of(port)}/{path.removeprefix('/')}"


@dataclass(frozen=True, slots=True)
class Selection:
    """Which instances of a service are wanted."""

    health: Health = Health.HEALTHY
    tags: tuple[str, ...] = ()
    """Those that have all of these."""
    version: str = ""
    prefer_zone: str = ""
    """Those of this zone come first."""
    only_preferred: bool = False
    """Only those of the preferred zone, if there is one that qualifies."""
    unknown_is_healthy: bool = False
    include_standby: bool = False
    """Also healthy instances that receive no traffic: those of weight 0, and stale ones."""


HEALTHY = Selection()
"""All that are healthy."""


@dataclass(frozen=True, slots=True)
class InstanceEvent:
    """A change of one instance, as a watch and the history tell it."""

    event: str
    """registered, updated, unhealthy, recovered, drained, deregistered, expired."""
    reason: Reason
    revision: int
    instance: Instance
    """As it is now; as it was last, if it is gone."""
    left: bool = False
    """It is no longer in the answer: gone, or no longer selected."""
    time_ms: int = 0
    """When it happened, in answers about the past; 0: not told."""


@dataclass(frozen=True, slots=True)
class Guard:
    """The mass-expiry guard holds instances of a service: they are stale, and stay."""

    since_ms: int
    until_ms: int
    held: int
    total: int
    state: str


@dataclass(frozen=True, slots=True)
class Stray:
    """A key among the instances that is none, and why."""

    key: str
    problem: str


@dataclass(frozen=True, slots=True)
class Settings:
    """Of a service; None: the server's default."""

    guard_enabled: bool | None = None
    guard_percent: int | None = None
    """More than this share of the instances …"""
    guard_at_least: int | None = None
    """… and at least so many …"""
    guard_window_s: int | None = None
    """… fell silent within this time: they are held …"""
    guard_hold_s: int | None = None
    """… for so long at most."""


def rfc3339(unix_ms: int) -> str:
    """Such as 2026-03-01T12:00:00.000Z."""
    seconds, ms = divmod(unix_ms, 1000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{ms:03}Z"


@dataclass(frozen=True, slots=True)
class Owner:
    """Identifies the process behind a registration, so that its requests do not affect a successor
    with the same instance ID."""

    token: str
    address: str
    port: int
    lease: int = 0
    """From the last registration. With 0, registering replaces whichever process holds the ID."""

    @classmethod
    def of(cls, instance: Instance) -> Owner:
        """Creates an owner with a random token for an instance that is about to be registered."""
        return cls(os.urandom(8).hex(), instance.address, instance.port)


def to_json(instance: Instance) -> dict[str, Any]:
    """The instance as it is stored and shown everywhere, with `revision` and `routable`."""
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


def check_to_json(check: Check) -> dict[str, Any]:
    """A check as it is stored; protobuf also takes it so."""
    interval_ms, timeout_ms = round(check.interval_s * 1000), round(check.timeout_s * 1000)
    return fields.check_to_json(check, check.probe.kind, check.probe, interval_ms, timeout_ms)


def check_of(check: Any, kind: str, probe: Any, interval_s: float, timeout_s: float) -> Check:
    """The client's form of a check that has the same fields: of a message, or of the server's
    value."""
    asked: Probe
    rare = {name: getattr(probe, name) for name in fields.RARELY_ASKED if hasattr(probe, name)}
    if kind == "http":
        expected = tuple(probe.expected_statuses)
        asked = HttpCheck(probe.url, probe.method, dict(probe.headers), expected, **rare)
    elif kind == "grpc":
        asked = GrpcCheck(probe.target, probe.service, **rare)
    else:
        asked = TcpCheck(probe.target, **rare)
    thresholds = check.healthy_after, check.unhealthy_after
    return Check(asked, check.name, interval_s, timeout_s, *thresholds)
