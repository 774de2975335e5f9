"""The optional parts of a lookup's result, such as health checks. `values` re-exports them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from kvstore.model import fields
from kvstore.model.fields import Status

__all__ = (
    "Check",
    "CheckResult",
    "GrpcCheck",
    "HttpCheck",
    "InvalidEntry",
    "Probe",
    "SelfPreservationState",
    "TcpCheck",
    "check_of",
)


@dataclass(frozen=True, slots=True)
class HttpCheck:
    """An HTTP health check, which sends a GET request unless `method` is set.

    If `url` is only a path, the instance's address and main port are used. Without
    `expected_statuses`, 200 to 299 is healthy and 429 is degraded.
    """

    kind: ClassVar = "http"
    url: str
    method: str = ""
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    expected_statuses: tuple[int, ...] = ()
    follow_redirects: bool = False
    tls_server_name: str = ""
    """The name to verify in the server certificate. Defaults to the host in the URL."""
    tls_skip_verify: bool = False
    """Whether to skip verification of the server certificate."""
    body: str = ""
    """The request body."""


@dataclass(frozen=True, slots=True)
class TcpCheck:
    """A TCP connect check. `target` is host:port, or empty for the instance's main port."""

    kind: ClassVar = "tcp"
    target: str = ""
    use_tls: bool = False
    """Whether a TLS handshake must also succeed. The other TLS fields are as in `HttpCheck`."""
    tls_server_name: str = ""
    tls_skip_verify: bool = False


@dataclass(frozen=True, slots=True)
class GrpcCheck:
    """A `grpc.health.v1.Health/Check` of `service`. The other fields are as in `TcpCheck`."""

    kind: ClassVar = "grpc"
    target: str = ""
    service: str = ""
    use_tls: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False


Probe = HttpCheck | TcpCheck | GrpcCheck


@dataclass(frozen=True, slots=True)
class Check:
    """A health check: a probe with its schedule and thresholds.

    A value of 0 selects the server's default: an interval of 10 s, a timeout of 2 s, healthy after
    1 success, and unhealthy after 3 failures.
    """

    probe: Probe
    name: str = ""
    """A name that is unique within the instance. Defaults to the probe type (http, tcp, grpc)."""
    interval_s: float = 0.0
    timeout_s: float = 0.0
    healthy_after: int = 0
    unhealthy_after: int = 0
    degraded_after: int = 0
    """Consecutive failures after which a healthy check is degraded. 0 means never."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The latest result of a health check."""

    name: str
    status: Status
    output: str = ""
    checked_at_ms: int = 0


@dataclass(frozen=True, slots=True)
class SelfPreservationState:
    """The state of a service's self-preservation, which keeps stale instances from expiring."""

    since_ms: int
    until_ms: int
    held: int
    total: int
    state: str


@dataclass(frozen=True, slots=True)
class InvalidEntry:
    """A key in the registry's key space that is not a valid instance, and the reason."""

    key: str
    problem: str


def check_of(check: Any, kind: str, probe: Any, interval_s: float, timeout_s: float) -> Check:
    """Builds a `Check` from a protobuf message or a server-side check with the same fields."""
    client_probe: Probe
    optional_fields = {
        name: getattr(probe, name) for name in fields.OPTIONAL_PROBE_FIELDS if hasattr(probe, name)
    }
    if kind == "http":
        expected = tuple(probe.expected_statuses)
        client_probe = HttpCheck(
            probe.url, probe.method, dict(probe.headers), expected, **optional_fields
        )
    elif kind == "grpc":
        client_probe = GrpcCheck(probe.target, probe.service, **optional_fields)
    else:
        client_probe = TcpCheck(probe.target, **optional_fields)
    thresholds = check.healthy_after, check.unhealthy_after, check.degraded_after
    return Check(client_probe, check.name, interval_s, timeout_s, *thresholds)
