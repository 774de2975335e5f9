"""Table of the fields of an instance and its health checks.

The table drives the flags of `kvstore service register`, JSON input of commands, the schemas of the
web UI's API, and the client's registration requests. This module also builds the JSON of instances
and checks for both server and client.

A new field needs a row here and an attribute in both the server's and the client's `Instance`
class. For speed, the functions on the registration path list the fields explicitly and must be
updated too: `to_json` below, `_stored_json` and `_instance` in `instances.py`, and the
protobuf converters.

Clients import this module, so it has no server dependencies and is not compiled: all compiled
modules share one library, which takes 10 ms to load.
"""

from __future__ import annotations

from enum import Enum, StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

from kvstore.model.limits import (
    ADDRESS_CHARS_MAX,
    DURATION_MAX_S,
    SERVICE_NAME_CACHE_SIZE,
    TEXT_CHARS_MAX,
    WEIGHT_MAX,
)

DEFAULT_NAMESPACE: Final = "default"


class ServiceName(NamedTuple):
    """A service name with its namespace."""

    namespace: str
    service: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.service}"


class InstanceName(NamedTuple):
    """An instance ID with its service and namespace."""

    namespace: str
    service: str
    id: str

    @property
    def of(self) -> ServiceName:
        """The name of the instance's service."""
        return service_name(self.namespace, self.service)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.service}/{self.id}"


@lru_cache(maxsize=SERVICE_NAME_CACHE_SIZE)
def service_name(namespace: str, service: str) -> ServiceName:
    """Returns a cached `ServiceName`. Each change needs it about ten times."""
    return ServiceName(namespace, service)


class Status(StrEnum):
    """The status of an instance."""

    STARTING = "STARTING"
    UP = "UP"
    DEGRADED = "DEGRADED"
    DRAINING = "DRAINING"
    """Finishing in-flight requests; receives no new ones."""
    OUT_OF_SERVICE = "OUT_OF_SERVICE"
    DOWN = "DOWN"
    """Missed its heartbeats or failed a check."""
    UNKNOWN = "UNKNOWN"

    __hash__ = str.__hash__  # Enum.__hash__ is implemented in Python and is slower


ROUTABLE: Final = frozenset((Status.UP, Status.DEGRADED))
"""Statuses that receive new requests. A policy can also include UNKNOWN."""


class Kind(Enum):
    """The type of a field."""

    NAME = "a component of the instance's name"
    HOST = "an IP address or a host name"
    TEXT = "a string"
    STRING_LIST = "a list of strings"
    TEXT_MAP = "a map of strings"
    NUMBER = "an integer"
    SECONDS = "a duration"
    FLAG = "true or false"
    TIME = "a time"
    PORTS = "port numbers by name, the main port first"
    STATUS = "a status"
    OVERRIDE = "the status override set by an operator, if any"
    REASON = "a reason code and a message"
    LEASE = "a lease ID in etcdctl's format"
    RESULTS = "the latest health check results"
    CHECKS = "health checks that the cluster runs"


class Field(NamedTuple):
    """A row of the field table."""

    name: str
    """The JSON name. Python and protobuf use the same name unless they need another
    representation."""
    kind: Kind
    limit: int = 0
    """Maximum length of a string, or maximum value of a number."""
    flag: str = ""
    """The flag of `kvstore service register`, or "" if only the registry sets this field."""
    help: str = ""
    """Help text of the flag."""
    is_rare: bool = False
    """Whether the field is omitted from JSON when it is unset."""


# fmt: off
FIELDS: Final = (
    Field("id", Kind.NAME, 0, "id", "Instance ID (default: derived from the address and port)."),
    Field("namespace", Kind.NAME),
    Field("service", Kind.NAME),
    Field("address", Kind.HOST, ADDRESS_CHARS_MAX, "address",
          "Instance address (default: this host's address as seen by the server)."),
    Field("port", Kind.NUMBER),
    Field("ports", Kind.PORTS, 0, "port", "Port; repeatable. The first is the main port."),
    Field("zone", Kind.TEXT, TEXT_CHARS_MAX, "zone", "Availability zone, such as eu-1a."),
    Field("region", Kind.TEXT, TEXT_CHARS_MAX, "region", "Region, such as eu-1."),
    Field("version", Kind.TEXT, TEXT_CHARS_MAX, "version", "Application version."),
    Field("weight", Kind.NUMBER, WEIGHT_MAX, "weight", "Load-balancing weight (default 1)."),
    Field("tags", Kind.STRING_LIST, 0, "tag", "Tag; repeatable."),
    Field("metadata", Kind.TEXT_MAP, 0, "meta", "Metadata entry; repeatable."),
    Field("status", Kind.STATUS),
    Field("reported", Kind.STATUS, 0, "status", "Status that the instance reports (default UP)."),
    Field("override", Kind.OVERRIDE),
    Field("silent", Kind.FLAG),
    Field("stale", Kind.FLAG),
    Field("ttl_s", Kind.SECONDS, DURATION_MAX_S, "ttl",
          "Time without a heartbeat before the instance is DOWN (default 10s with "
          "--heartbeat or --check, otherwise 24h)."),
    Field("grace_s", Kind.SECONDS, DURATION_MAX_S, "grace",
          "Time after the TTL expires before the instance is removed (default 30s)."),
    Field("registered_at", Kind.TIME),
    Field("changed_at", Kind.TIME),
    Field("reason", Kind.REASON),
    Field("drain_s", Kind.SECONDS, DURATION_MAX_S, "drain",
          "Time that the instance needs to finish in-flight requests.", is_rare=True),
    Field("lease", Kind.LEASE, is_rare=True),
    Field("check", Kind.RESULTS, is_rare=True),
    Field("checks", Kind.CHECKS, 0, "check",
          "Health check run by the cluster: http://…, /path, tcp://HOST:PORT or "
          "grpc://HOST:PORT/SERVICE; repeatable. A bare path, tcp or grpc targets the "
          "instance's address and main port.", is_rare=True),
)
# fmt: on
"""The stored fields of an instance, in display order."""


def to_json(instance: Any, check: Any, checks: list[Any], **extra: Any) -> dict[str, Any]:
    """Returns the JSON object for a server or client instance.

    `check`, `checks` and the extra fields in `extra` are already JSON. The fields are listed
    explicitly because a loop over the table takes 50% longer.
    """
    override = instance.override
    data: dict[str, Any] = {
        "id": instance.id,
        "namespace": instance.namespace,
        "service": instance.service,
        "address": instance.address,
        "port": instance.port,
        # Sorting the keys loses the order, so `port` identifies the main port.
        "ports": dict(instance.ports),
        "zone": instance.zone,
        "region": instance.region,
        "version": instance.version,
        "weight": instance.weight,
        "tags": list(instance.tags),
        "metadata": dict(instance.metadata),
        "status": str(instance.status),
        "reported": str(instance.reported),
        "override": None if override is None else str(override),
        "silent": instance.silent,
        "stale": instance.stale,
        "ttl_s": instance.ttl_s,
        "grace_s": instance.grace_s or 0,
        "registered_at": instance.registered_at,
        "changed_at": instance.changed_at,
        "reason": {"code": instance.reason.code, "text": instance.reason.text},
        **extra,
    }
    if instance.drain_s is not None:
        data["drain_s"] = instance.drain_s
    if instance.lease:
        # Hexadecimal, as `etcdctl lease keep-alive` expects. The ID is too large for a JSON number.
        data["lease"] = f"{instance.lease:x}"
    if check is not None:
        data["check"] = check
    if checks:
        data["checks"] = checks
    return data


# ---- health checks -------------------------------------------------------------------------

PROBES: Final = ("http", "tcp", "grpc")
"""Check types that the cluster can run. Other types run only in an agent."""
OPTIONAL_PROBE_FIELDS: Final = (
    "follow_redirects",
    "use_tls",
    "tls_server_name",
    "tls_skip_verify",
    "body",
)
"""Probe fields that are omitted from JSON unless set. Each probe type has a subset of them."""


def check_to_json(
    check: Any, kind: str, probe: Any, interval_ms: int, timeout_ms: int
) -> dict[str, Any]:
    """Returns the JSON form of a client or protobuf health check. Protobuf accepts the same
    form."""
    probe_fields: dict[str, Any]
    if kind == "http":
        probe_fields = {
            "url": probe.url,
            "method": probe.method,
            "headers": dict(probe.headers),
            "expected_statuses": list(probe.expected_statuses),
        }
    else:
        probe_fields = {"target": probe.target}
        if kind == "grpc":
            probe_fields["service"] = probe.service
    for name in OPTIONAL_PROBE_FIELDS:
        if value := getattr(probe, name, None):
            probe_fields[name] = value
    return {
        "name": check.name,
        kind: probe_fields,
        "interval_ms": interval_ms,
        "timeout_ms": timeout_ms,
        "healthy_after": check.healthy_after,
        "unhealthy_after": check.unhealthy_after,
        **({"degraded_after": check.degraded_after} if check.degraded_after else {}),
    }
