"""Models of plans and clients, with their stored and human-readable JSON forms.

    plan:    {"per_minute": 1000, "services": ["default/payment"]}
             {"per_minute": 1000, "per_service": {"default/payment": {"per_hour": 5}}}
    client:  {"plan": "gold", "keys": [{"sha256": "9f86…", "created": 1767225600000, "until": 0}]}

Unknown fields from newer versions are ignored, except those that start with `per_`: a plan with an
unknown limit is invalid. An invalid plan or client admits no requests.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.base.timestamps import format_time, rfc3339
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.model.names import ValidationError, check_label

KEYS_MAX: Final = 8
"""Maximum number of valid keys per client."""
CALLS_MAX: Final = 10**12
"""Maximum number of requests in a limit of any window."""
PLAN_SERVICES_MAX: Final = 1_000
USAGE_DAYS: Final = 90
"""Retention period of usage data."""

SECOND_MS: Final = 1_000
MINUTE_MS: Final = 60_000
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 86_400_000
MONTH_MS: Final = 30 * DAY_MS
"""The window length that represents a calendar month of 28 to 31 days."""
UNITS: Final[dict[str, int]] = {
    "second": SECOND_MS,
    "minute": MINUTE_MS,
    "hour": HOUR_MS,
    "day": DAY_MS,
    "month": MONTH_MS,
}
UNIT_NAMES: Final = {length_ms: unit for unit, length_ms in UNITS.items()}
_NONE: Final[Mapping[str, Mapping[str, int]]] = {}
_LATEST_MS: Final = 253_402_300_799_999
"""The end of the year 9999."""


class Limit(NamedTuple):
    """A maximum number of requests per window."""

    length_ms: int
    most: int


class Plan(NamedTuple):
    """A usage plan, which limits the requests of its clients."""

    name: str
    limits: tuple[Limit, ...] = ()
    """Sorted by window length. Empty means unlimited."""
    services: tuple[str, ...] = ()
    """The allowed services, such as `default/payment`. Empty allows all."""
    quotas: tuple[tuple[str, tuple[Limit, ...]], ...] = ()
    """Services with their own limits. Requests to them do not count toward the plan's limits."""

    def at(self, service: str) -> Plan:
        """Returns the effective plan for a service: its own limits if it has any, otherwise this
        plan."""
        for name, limits in self.quotas:
            if name == service:
                return Plan(self.name, limits, (service,))
        return self


class ApiKey(NamedTuple):
    """An API key of a client."""

    digest: bytes
    """The key's SHA-256 digest."""
    created_ms: int
    until_ms: int = 0
    """The expiry time, or 0 for never."""

    def is_valid(self, now_ms: int) -> bool:
        """Returns whether the key is still valid."""
        return not self.until_ms or now_ms < self.until_ms


class Client(NamedTuple):
    """An external API client."""

    name: str
    plan: str
    keys: tuple[ApiKey, ...]
    """Sorted oldest first."""


def read_service(text: str) -> str:
    """Converts `payment`, `default/payment` or `payment.default` to `default/payment`. Raises
    Invalid."""
    name = text.strip().lower()
    if "/" in name:
        namespace, _, service = name.partition("/")
    else:
        service, _, namespace = name.partition(".")
    check_label(service, "service")
    return f"{check_label(namespace or DEFAULT_NAMESPACE, 'namespace')}/{service}"


def make_plan(
    name: str,
    calls: Mapping[str, int],
    services: Sequence[str] = (),
    quotas: Mapping[str, Mapping[str, int]] = _NONE,
) -> Plan:
    """Builds a plan from request limits by time unit, where 0 means unlimited. `quotas` contains
    per-service limits. Raises `ValidationError`."""
    for names in (services, quotas):
        if len(names) > PLAN_SERVICES_MAX:
            raise ValidationError(
                f"too many services in the plan: {len(names)} (maximum {PLAN_SERVICES_MAX})"
            )
    allowed = {read_service(each) for each in services}
    own: dict[str, tuple[Limit, ...]] = {}
    for typed, counts in quotas.items():
        service = read_service(typed)
        if service in own:
            raise ValidationError(f"duplicate quota for {service}")
        if allowed and service not in allowed:
            raise ValidationError(
                f"{service} has a quota, but the plan does not allow this service"
            )
        own[service] = _limits(counts)
        if not own[service]:
            raise ValidationError(f"the quota for {service} has no limit")
    return Plan(name, _limits(calls), tuple(sorted(allowed)), tuple(sorted(own.items())))


def _limits(calls: Mapping[str, int]) -> tuple[Limit, ...]:
    limits = []
    for unit, length_ms in UNITS.items():
        most = calls.get(unit, 0)
        if type(most) is not int or not 0 <= most <= CALLS_MAX:
            raise ValidationError(
                f"invalid limit {most!r:.50}: must be 1 to {CALLS_MAX} requests per {unit}"
            )
        if most:
            limits.append(Limit(length_ms, most))
    return tuple(limits)


def counts_of(limits: Sequence[Limit]) -> dict[str, int]:
    """Returns the limits by field name, such as `per_minute`."""
    return {f"per_{UNIT_NAMES[each.length_ms]}": each.most for each in limits}


def encode_plan(plan: Plan) -> bytes:
    """Serializes a plan for the store."""
    fields: dict[str, Any] = dict(counts_of(plan.limits))
    if plan.services:
        fields["services"] = list(plan.services)
    if plan.quotas:
        # Older members treat this as an unknown limit and reject the plan. Ignoring it would admit
        # too many requests.
        fields["per_service"] = {name: counts_of(limits) for name, limits in plan.quotas}
    return _json(fields)


def decode_plan(name: str, value: bytes) -> Plan:
    """Parses a stored plan. Raises `ValidationError`."""
    fields = _object(value)
    services = fields.get("services", [])
    if not isinstance(services, list) or not all(isinstance(each, str) for each in services):
        raise ValidationError("`services` must be a list of names")
    quotas = fields.pop("per_service", {})
    if not isinstance(quotas, dict) or not all(isinstance(each, dict) for each in quotas.values()):
        raise ValidationError("`per_service` must map services to limits")
    own = {service: _calls(counts) for service, counts in quotas.items()}
    return make_plan(name, _calls(fields), services, own)


def _calls(fields: Mapping[str, Any]) -> dict[str, int]:
    """Returns the request limit for each time unit."""
    for field in fields:
        if field.startswith("per_") and field.removeprefix("per_") not in UNITS:
            known = ", ".join(f"per_{unit}" for unit in UNITS)
            raise ValidationError(f"unknown limit {field:.50}; valid limits: {known}")
    return {unit: fields.get(f"per_{unit}", 0) for unit in UNITS}


def encode_client(client: Client) -> bytes:
    """Serializes a client for the store."""
    keys = [
        {"sha256": each.digest.hex(), "created": each.created_ms, "until": each.until_ms}
        for each in client.keys
    ]
    return _json({"plan": client.plan, "keys": keys})


def decode_client(name: str, value: bytes) -> Client:
    """Parses a stored client. Raises `ValidationError`."""
    fields = _object(value)
    plan, keys = fields.get("plan"), fields.get("keys")
    if not isinstance(plan, str) or not isinstance(keys, list):
        raise ValidationError("a client requires a `plan` and a list of `keys`")
    return Client(name, plan, tuple(map(_key, keys)))


def _key(fields: Any) -> ApiKey:
    match fields:
        case {"sha256": str(digest), "created": int(created), "until": int(until)}:
            try:
                found = bytes.fromhex(digest)
            except ValueError:
                found = b""
            if len(found) == 32 and 0 <= min(created, until) <= max(created, until) <= _LATEST_MS:
                return ApiKey(found, created, until)
    raise ValidationError("a key requires valid `sha256`, `created` and `until` fields")


def _object(value: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"invalid JSON: {error}") from None
    if not isinstance(fields, dict):
        raise ValidationError("expected a JSON object")
    return fields


def _json(fields: Mapping[str, Any]) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode()


def client_json(client: Any) -> dict[str, Any]:
    """Returns the JSON representation of a `Client` message."""
    keys = [
        {"created": format_time(each.created_ms), "until": format_time(each.until_ms)}
        for each in client.keys
    ]
    return {"client": client.name, "plan": client.plan, "keys": keys}


def plan_json(plan: Any) -> dict[str, Any]:
    """Returns the JSON representation of a `Plan` message, omitting units without a limit."""
    found = {"name": plan.name, **limits_of_message(plan), "services": list(plan.services)}
    if plan.quotas:
        found["quotas"] = {each.service: limits_of_message(each) for each in plan.quotas}
    return found


def limits_of_message(message: Any) -> dict[str, int]:
    """Returns the limits of a `Plan` or `ServiceQuota` message by field name, such as
    `per_minute`."""
    calls = {f"per_{unit}": getattr(message, f"per_{unit}") for unit in UNITS}
    return {unit: count for unit, count in calls.items() if count}


def usage_json(usage: Any, *, by_hour: bool) -> dict[str, Any]:
    """Returns the JSON representation of a `Usage` message, which covers a day or an hour."""
    start = rfc3339(usage.from_ms)
    when = {"hour": start[: len("2026-01-31T12:00")] + "Z"} if by_hour else {"day": start[:10]}
    return {**when, "client": usage.client, "passed": usage.passed, "refused": usage.refused}
