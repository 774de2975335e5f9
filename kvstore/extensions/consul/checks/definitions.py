"""Parses and validates Consul check definitions. Performs no I/O.

TTL checks are updated by the service itself. HTTP, TCP and gRPC checks are run by the cluster
(`kvstore.registry.health.checker`). All other types are rejected, because they would require an
agent on the service's host.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from kvstore.base.parsing.go_values import format_duration
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.model.checks import check_from_consul
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.checks.limits import NAME_CHARS_MAX, OUTPUT_BYTES_MAX
from kvstore.model.checks.spec import BadCheckError, Check
from kvstore.model.limits import CHECKS_MAX, DURATION_MAX_S
from kvstore.model.names import ValidationError

_HASH_CHARS: Final = 16
STATUSES: Final = ("passing", "warning", "critical")
_TARGETS: Final = ("HTTP", "TCP", "GRPC", "UDP", "H2PING", "OSService")
"""Fields that specify a probe target. Each of them requires an interval."""
_UNSUPPORTED_TYPES: Final[Mapping[str, str]] = {
    "UDP": "UDP checks",
    "H2PING": "HTTP/2 pings",
    "OSService": "OS service checks",
    "DockerContainerID": "Docker checks",
    "AliasNode": "node alias checks",
    "AliasService": "service alias checks",
}


_NOTHING: Final[Mapping[str, Any]] = {}


class CheckDefinition(NamedTuple):
    """A check definition as stored on an instance or a node."""

    id: str
    name: str
    kind: str = ""
    """`ttl`, `http`, `tcp` or `grpc`. An externally reported check can have any type."""
    notes: str = ""
    ttl_s: int = 0
    """Maximum time between updates. With 0, the status remains until the next update."""
    after_s: int = 0
    """Time in the critical state after which the service is deregistered; 0 means never."""
    interval: str = ""
    timeout: str = ""
    more: Mapping[str, Any] = _NOTHING
    """Returned to clients as the check's `CheckDefinition`."""
    output_max: int = 0
    """Maximum size of the output that clients see, in bytes; 0 means the stored size."""

    def to_json(self) -> dict[str, Any]:
        """Returns the stored JSON representation, omitting empty fields."""
        return {name: value for name, value in zip(self._fields, self, strict=True) if value}

    @staticmethod
    def from_json(raw: Any) -> CheckDefinition | None:
        """Parses the output of `to_json`. Returns None for invalid input."""
        if not isinstance(raw, dict):
            return None
        # Stored values are untrusted.
        fields: dict[str, Any] = {
            name: each for name, each in raw.items() if _FIELD_KINDS.get(name) is type(each)
        }
        fields.setdefault("name", "")
        return CheckDefinition(**fields) if fields.get("id") else None


_FIELD_KINDS: Final[dict[str, type]] = {
    "id": str,
    "name": str,
    "kind": str,
    "notes": str,
    "ttl_s": int,
    "after_s": int,
    "interval": str,
    "timeout": str,
    "more": dict,
    "output_max": int,
}


class CheckRequest(NamedTuple):
    """A check that a client requests to register."""

    definition: CheckDefinition
    probe: Check | None = None
    """The probe for the cluster to run, if any."""
    status: str = "critical"
    output: str = ""


def parse_service_checks(
    body: Mapping[str, Any], service_id: str, service: str
) -> list[CheckRequest]:
    """Parses the checks in an `agent/service/register` body. Raises `ApiError`."""
    raw = [each for each in (body.get("Check"), *body.get("Checks", ())) if each]
    if len(raw) > CHECKS_MAX:
        raise _invalid(f"too many checks: {len(raw)} (limit {CHECKS_MAX})")
    found = []
    for number, each in enumerate(raw, 1):
        default_id = f"service:{service_id}:{number}" if len(raw) > 1 else f"service:{service_id}"
        name = each.get("Name") or f"Service '{service}' check"
        found.append(_parse_check(each, each.get("CheckID") or default_id, name))
    ids = [each.definition.id for each in found]
    for position, id_ in enumerate(ids):
        if id_ in ids[:position]:
            raise _invalid(f"duplicate check ID {id_!r:.100}")
    return found


def parse_agent_check(body: Mapping[str, Any]) -> CheckRequest:
    """Parses an `agent/check/register` body. Raises `ApiError`."""
    name = body.get("Name", "")
    if not name:
        raise ApiError(HTTPStatus.BAD_REQUEST, "Missing check name")
    return _parse_check(body, body.get("ID") or name, name)


def parse_catalog_check(check: Mapping[str, Any]) -> CheckRequest:
    """Parses an externally run check from a catalog registration. Raises `ValidationError`."""
    status = check.get("Status") or "critical"
    if status not in STATUSES:
        raise ValidationError(f"Invalid check status: '{status}'")
    name = check.get("Name", "")
    definition = CheckDefinition(
        check.get("CheckID") or name,
        name,
        check.get("Type", ""),
        check.get("Notes", ""),
        more=check.get("Definition") or {},
    )
    return CheckRequest(definition, status=status, output=check.get("Output", ""))


def registry_check_name(check_id: str) -> str:
    """Returns the registry's name for a check. Registry names have a lower length limit than Consul
    IDs."""
    if check_id.isprintable() and len(check_id) <= NAME_CHARS_MAX:
        return check_id
    digest = sha256(check_id.encode("utf-8", "replace")).hexdigest()[:_HASH_CHARS]
    start = check_id[: NAME_CHARS_MAX - _HASH_CHARS - 1]
    return f"{start if start.isprintable() else '?'}-{digest}"


def _parse_check(raw: Mapping[str, Any], id_: str, name: str) -> CheckRequest:
    status = raw.get("Status") or "critical"
    if status not in STATUSES:
        raise ApiError(
            HTTPStatus.BAD_REQUEST, "Status for checks must 'passing', 'warning', 'critical'"
        )
    _check_kind(raw)
    after_s = raw.get("DeregisterCriticalServiceAfter", 0.0)
    output_max = raw.get("OutputMaxSize", 0)
    if output_max < 0:
        raise _invalid("MaxOutputMaxSize must be positive")
    definition = CheckDefinition(
        id=id_,
        name=name,
        notes=raw.get("Notes", ""),
        after_s=min(math.ceil(max(after_s, limits.REMOVAL_AFTER_MIN_S)), DURATION_MAX_S)
        if after_s > 0
        else 0,
        output_max=output_max if output_max < OUTPUT_BYTES_MAX else 0,
    )
    ttl_s = raw.get("TTL", 0.0)
    if ttl_s > 0:
        ttl_s = math.ceil(ttl_s)
        return CheckRequest(
            definition._replace(kind="ttl", ttl_s=ttl_s if ttl_s <= DURATION_MAX_S else 0),
            status=status,
        )
    try:
        probe = check_from_consul(raw, registry_check_name(id_))
    except BadCheckError as error:
        raise _invalid(str(error)) from None
    definition = definition._replace(
        kind=probe.kind,
        interval=format_duration(probe.interval_s),
        timeout=format_duration(probe.timeout_s),
    )
    return CheckRequest(definition, probe, status)


def _invalid(text: str) -> ApiError:
    return ApiError(HTTPStatus.BAD_REQUEST, f"Invalid check: {text}")


def _check_kind(raw: Mapping[str, Any]) -> None:
    """Raises `ApiError` if the check's type is invalid or unsupported."""
    # Consul ignores the settings of a script if the check has another type.
    is_supported = any(raw.get(field_) for field_ in ("HTTP", "TCP", "GRPC", "TTL"))
    if raw.get("Args") or raw.get("ScriptArgs") or (raw.get("Shell") and not is_supported):
        raise ApiError(
            HTTPStatus.INTERNAL_SERVER_ERROR,
            "Scripts are disabled on this agent from remote calls; the cluster cannot run "
            "commands on the service's host (ScriptArgs, Args, Shell). Use a TTL check, or run "
            "the script with `kvstore agent`",
        )
    for field_, what in _UNSUPPORTED_TYPES.items():
        if raw.get(field_) and not (is_supported and field_ == "DockerContainerID"):
            raise _invalid(
                f"{what} ({field_}) are not supported; use an HTTP, TCP, GRPC or TTL check"
            )
    has_target = any(raw.get(target) for target in _TARGETS)
    interval_s, ttl_s = raw.get("Interval", 0.0), raw.get("TTL", 0.0)
    if interval_s > 0 and ttl_s > 0:
        raise _invalid("Interval and TTL cannot both be specified")
    if has_target and interval_s <= 0:
        raise _invalid(
            "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"
        )
    if not has_target and ttl_s <= 0:
        raise _invalid("TTL must be > 0 for TTL checks")
    if raw.get("FailuresBeforeWarning", 0) > raw.get("FailuresBeforeCritical", 0):
        raise _invalid("FailuresBeforeWarning can't be higher than FailuresBeforeCritical")
