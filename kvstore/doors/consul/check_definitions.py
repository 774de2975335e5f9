"""Parses and validates Consul check definitions. Performs no I/O.

TTL checks are updated by the service itself. HTTP, TCP and gRPC checks are run by the cluster
(`kvstore.registry.checking`). All other types are rejected, because they would require an agent on
the service's host.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final

from kvstore.base.values import format_duration
from kvstore.doors.consul import limits
from kvstore.doors.http.door import Refusal
from kvstore.model.checks.limits import CHECKS_MAX, INTERVAL_MIN_S, NAME_CHARS_MAX
from kvstore.model.checks.spec import (
    BadCheck,
    Check,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    split_url,
    validate,
)
from kvstore.model.limits import DURATION_MAX_S
from kvstore.model.names import Invalid

__all__ = ("STATUSES", "Asked", "Definition", "of_catalog", "of_node", "of_service", "title_of")

_HASH_CHARS: Final = 16
STATUSES: Final = ("passing", "warning", "critical")
_TARGETS: Final = ("HTTP", "TCP", "GRPC", "UDP", "H2PING", "OSService")
"""Fields that specify a probe target. Each of them requires an interval."""
_ELSEWHERE: Final[Mapping[str, str]] = {
    "UDP": "UDP checks",
    "H2PING": "HTTP/2 pings",
    "OSService": "OS service checks",
    "DockerContainerID": "Docker checks",
    "AliasNode": "node alias checks",
    "AliasService": "service alias checks",
}
_NOT_ASKED: Final[Mapping[str, str]] = {
    "Body": "a body",
    "FailuresBeforeWarning": "a separate warning threshold",
}
"""Fields that cluster-run checks do not support."""


@dataclass(frozen=True, slots=True)
class Definition:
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
    more: Mapping[str, Any] = field(default_factory=dict)
    """Returned to clients as the check's `Definition`."""

    def to_json(self) -> dict[str, Any]:
        """Returns the stored JSON representation, omitting empty fields."""
        told = {name: getattr(self, name) for name in self.__slots__}
        return {name: value for name, value in told.items() if value}

    @classmethod
    def of_json(cls, told: Any) -> Definition | None:
        """Parses the output of `to_json`. Returns None for invalid input."""
        if not isinstance(told, dict) or not told.get("id"):
            return None
        fields = {
            name: told[name]
            for name, kind in _FIELD_KINDS.items()
            if type(told.get(name)) is kind  # stored values are untrusted
        }
        return cls(**{"id": "", "name": "", **fields}) if fields.get("id") else None


_FIELD_KINDS: Final = {
    "id": str,
    "name": str,
    "kind": str,
    "notes": str,
    "ttl_s": int,
    "after_s": int,
    "interval": str,
    "timeout": str,
    "more": dict,
}


@dataclass(frozen=True, slots=True)
class Asked:
    """A check that a client requests to register."""

    definition: Definition
    probe: Check | None = None
    """The probe for the cluster to run, if any."""
    status: str = "critical"
    output: str = ""


def of_service(body: Mapping[str, Any], service_id: str, service: str) -> list[Asked]:
    """Parses the checks in an `agent/service/register` body. Raises `Refusal`."""
    told = [each for each in (body.get("Check"), *body.get("Checks", ())) if each]
    if len(told) > CHECKS_MAX:
        raise _invalid(f"too many checks: {len(told)} (limit {CHECKS_MAX})")
    several = len(told) > 1
    found = []
    for number, each in enumerate(told, 1):
        own = f"service:{service_id}:{number}" if several else f"service:{service_id}"
        name = each.get("Name") or f"Service '{service}' check"
        found.append(_asked(each, each.get("CheckID") or own, name))
    _distinct(each.definition.id for each in found)
    return found


def of_node(body: Mapping[str, Any]) -> Asked:
    """Parses an `agent/check/register` body. Raises `Refusal`."""
    name = body.get("Name", "")
    if not name:
        raise Refusal(HTTPStatus.BAD_REQUEST, "Missing check name")
    return _asked(body, body.get("ID") or name, name)


def of_catalog(check: Mapping[str, Any]) -> Asked:
    """Parses an externally run check from a catalog registration. Raises `Invalid`."""
    status = check.get("Status") or "critical"
    if status not in STATUSES:
        raise Invalid(f"Invalid check status: '{status}'")
    name = check.get("Name", "")
    definition = Definition(
        check.get("CheckID") or name,
        name,
        check.get("Type", ""),
        check.get("Notes", ""),
        more=check.get("Definition") or {},
    )
    return Asked(definition, status=status, output=check.get("Output", ""))


def title_of(check_id: str) -> str:
    """Returns the registry's name for a check. Registry names have a lower length limit than Consul
    IDs."""
    if check_id.isprintable() and len(check_id) <= NAME_CHARS_MAX:
        return check_id
    digest = sha256(check_id.encode("utf-8", "replace")).hexdigest()[:_HASH_CHARS]
    start = check_id[: NAME_CHARS_MAX - _HASH_CHARS - 1]
    return f"{start if start.isprintable() else '?'}-{digest}"


def _asked(told: Mapping[str, Any], id_: str, name: str) -> Asked:
    status = told.get("Status", "")
    if status and status not in STATUSES:
        raise Refusal(
            HTTPStatus.BAD_REQUEST, "Status for checks must 'passing', 'warning', 'critical'"
        )
    _check_kind(told)
    after_s = told.get("DeregisterCriticalServiceAfter", 0.0)
    definition = Definition(
        id=id_,
        name=name,
        notes=told.get("Notes", ""),
        after_s=min(math.ceil(max(after_s, limits.REMOVAL_AFTER_MIN_S)), DURATION_MAX_S)
        if after_s > 0
        else 0,
    )
    ttl_s = told.get("TTL", 0.0)
    if ttl_s > 0:
        ttl_s = math.ceil(ttl_s)
        return Asked(
            replace(definition, kind="ttl", ttl_s=ttl_s if ttl_s <= DURATION_MAX_S else 0),
            status=status or "critical",
        )
    probe = _probe(_without_brackets(told), title_of(id_))
    definition = replace(
        definition,
        kind=probe.kind,
        interval=format_duration(probe.interval_s),
        timeout=format_duration(probe.timeout_s),
    )
    return Asked(definition, probe, status or "critical")


def _without_brackets(told: Mapping[str, Any]) -> Mapping[str, Any]:
    """Removes brackets around an IPv4 address in the URL. Fabio sends them and Consul accepts
    them."""
    url = re.sub(r"(?i)^(https?://)\[([0-9.]+)\]", r"\1\2", told.get("HTTP", ""))
    return {**told, "HTTP": url}


def _invalid(text: str) -> Refusal:
    return Refusal(HTTPStatus.BAD_REQUEST, f"Invalid check: {text}")


def _check_kind(told: Mapping[str, Any]) -> None:
    """Raises `Refusal` if the check's type is invalid or unsupported."""
    if told.get("Args") or told.get("ScriptArgs") or told.get("Shell"):
        raise Refusal(
            HTTPStatus.INTERNAL_SERVER_ERROR,
            "Scripts are disabled on this agent from remote calls; the cluster cannot run "
            "commands on the service's host (ScriptArgs, Args, Shell). Use a TTL check, or run "
            "the script with `kvstore agent`",
        )
    for field_, what in _ELSEWHERE.items():
        if told.get(field_):
            raise _invalid(
                f"{what} ({field_}) are not supported; use an HTTP, TCP, GRPC or TTL check"
            )
    asks = any(told.get(target) for target in _TARGETS)
    interval_s, ttl_s = told.get("Interval", 0.0), told.get("TTL", 0.0)
    if interval_s > 0 and ttl_s > 0:
        raise _invalid("Interval and TTL cannot both be specified")
    if asks and interval_s <= 0:
        raise _invalid(
            "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"
        )
    if not asks and ttl_s <= 0:
        raise _invalid("TTL must be > 0 for TTL checks")
    if told.get("FailuresBeforeWarning", 0) > told.get("FailuresBeforeCritical", 0):
        raise _invalid("FailuresBeforeWarning can't be higher than FailuresBeforeCritical")


def _probe(told: Mapping[str, Any], title: str) -> Check:
    """Builds the check that the cluster runs."""
    interval_s = max(told["Interval"], INTERVAL_MIN_S)
    timeout_s = told.get("Timeout", 0.0)
    check = Check(
        _asking(told),
        title,
        interval_s,
        min(timeout_s if timeout_s > 0 else limits.CHECK_TIMEOUT_S, interval_s),
        healthy_after=max(told.get("SuccessBeforePassing", 0), 1),
        unhealthy_after=max(told.get("FailuresBeforeCritical", 0), 1),
    )
    try:
        validate(check)
    except BadCheck as error:
        raise _invalid(str(error)) from None
    for field_ in _in_vain(told):
        raise _invalid(
            f"{_NOT_ASKED[field_]} ({field_}) is not supported by cluster-run checks; omit it or "
            "use a TTL check"
        )
    return check


def _in_vain(told: Mapping[str, Any]) -> Iterator[str]:
    """Yields the unsupported fields that would affect this check."""
    if told.get("HTTP") and told.get("Body"):
        yield "Body"
    if 0 < told.get("FailuresBeforeWarning", 0) < told.get("FailuresBeforeCritical", 0):
        yield "FailuresBeforeWarning"


def _asking(told: Mapping[str, Any]) -> Probe:
    if told.get("HTTP"):
        url, follows = told["HTTP"], not told.get("DisableRedirects", False)
        headers = {name: ", ".join(values) for name, values in told.get("Header", {}).items()}
        # A redirect may lead from http to https.
        tls = _tls(told) if follows or split_url(url).scheme == "https" else {}
        return HttpProbe(url, told.get("Method") or "GET", headers, follow=follows, **tls)
    if told.get("GRPC"):
        target, _, service = told["GRPC"].partition("/")
        if told.get("GRPCUseTLS"):
            return GrpcProbe(target, service, use_tls=True, **_tls(told))
        return GrpcProbe(target, service)
    if told.get("TCPUseTLS"):
        return TcpProbe(told["TCP"], use_tls=True, **_tls(told))
    return TcpProbe(told["TCP"])


def _tls(told: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the probe's TLS settings. They apply only to connections that use TLS."""
    return {
        "tls_server_name": told.get("TLSServerName", ""),
        "tls_skip_verify": told.get("TLSSkipVerify", False),
    }


def _distinct(ids: Iterable[str]) -> None:
    known: set[str] = set()
    for each in ids:
        if each in known:
            raise _invalid(f"duplicate check ID {each!r:.100}")
        known.add(each)
