"""Pure functions that map between an instance's health and Consul check states.

Check definitions are stored in `extra["consul"]["checks"]`. Their results are stored in the
instance's `check` field, like all check results in the registry. The instance's reported status is
the worst result.

How expiry is detected depends on the check:

- If the instance has cluster-run checks, the members that run them renew its lease. The checks
  expire when no member runs them.
- Otherwise, its first TTL check is the instance's heartbeat, unless an agent sends heartbeats.
- Every other TTL check has its own lease (`expiry`).

The node's checks are folded in as one additional result, so that all APIs report the same health as
the Consul API.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.base.timestamps import rfc3339
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.checks.definitions import (
    STATUSES,
    CheckDefinition,
    CheckRequest,
    registry_check_name,
)
from kvstore.extensions.consul.model.instance_data import (
    CONSUL_KEY,
    MAINTENANCE_FIELDS,
    consul_data,
    consul_status,
    is_agent_managed,
)
from kvstore.extensions.consul.model.services import service_id_of, service_name_of, status_of
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.fields import Status
from kvstore.model.instances import Instance, Reason, replaced
from kvstore.model.limits import (
    CHECK_OUTPUT_BYTES_MAX,
    CHECKS_MAX,
    DURATION_MAX_S,
    REASON_CHARS_MAX,
)
from kvstore.model.names import ValidationError
from kvstore.model.times import milliseconds

EXPIRED: Final = "TTL expired"
_MAINTENANCE_STATUSES: Final = (Status.DRAINING, Status.OUT_OF_SERVICE)
_NODE: Final = "_node"
"""Name of the result that holds the node's worst check."""
_STATES: Final = {str(each): consul_status(each) for each in Status}
_SEVERITY: Final = {status: rank for rank, status in enumerate(STATUSES)}
NO_REASON: Final = "no reason was given"
OUTPUT_TOO_LARGE: Final = "too large for the catalog"
SERVICE_MAINTENANCE: Final = "_service_maintenance:"
"""Followed by a service ID, the ID of the check that reports the service's maintenance mode."""


class CheckState(NamedTuple):
    """A check with its current status and output."""

    definition: CheckDefinition
    status: str
    output: str = ""


# ---- reading -------------------------------------------------------------------------------


def definitions_of(instance: Instance) -> list[CheckDefinition]:
    """Returns the instance's checks that were defined through the Consul API."""
    stored = consul_data(instance).get("checks")
    if not isinstance(stored, list):
        return []
    return [each for each in map(CheckDefinition.from_json, stored) if each is not None]


def heartbeat_check(instance: Instance, definitions: Sequence[CheckDefinition]) -> str:
    """Returns the ID of the TTL check that is the instance's heartbeat, or "" if there is none."""
    if instance.checks or not instance.ttl_s or is_agent_managed(instance):
        return ""
    return next((each.id for each in definitions if each.ttl_s), "")


def leased_checks(instance: Instance) -> list[CheckDefinition]:
    """Returns the TTL checks that have a lease of their own, which are all but the heartbeat."""
    definitions = definitions_of(instance)
    heartbeat = heartbeat_check(instance, definitions)
    return [each for each in definitions if each.ttl_s and each.id != heartbeat]


def checks_of(
    instance: Instance, definitions: Sequence[CheckDefinition] | None = None
) -> list[CheckState]:
    """Returns the checks visible to Consul clients. The worst of them matches the instance's
    status. A caller that has the result of `definitions_of` can pass it."""
    if in_node_maintenance(instance):
        # The node's maintenance check already reports this.
        instance = instance._replace(override=None)
    if definitions is None:
        definitions = definitions_of(instance)
    found = _check_states(instance, definitions)
    reason = maintenance_of(instance)
    if reason is not None:
        id_ = SERVICE_MAINTENANCE + service_id_of(instance)
        name = "Service Maintenance Mode"
        found.append(CheckState(CheckDefinition(id_, name, "maintenance", reason), "critical"))
        return found
    status = consul_status(instance.status)
    worst = _node_status(instance)
    for state in found:
        if _SEVERITY[state.status] > _SEVERITY[worst]:
            worst = state.status
    if status and _SEVERITY[status] < _SEVERITY[worst]:
        # A status override takes precedence over the check results.
        return [each._replace(status=status) for each in found]
    if status and (status != worst or not (definitions or "node" in consul_data(instance))):
        found.append(_synthetic_check(instance, definitions, status))
    return found


def _synthetic_check(
    instance: Instance, definitions: Sequence[CheckDefinition], status: str
) -> CheckState:
    """Builds a synthetic check for a status that no other check reflects."""
    id_ = service_id_of(instance)
    check = CheckDefinition(
        f"status:{id_}" if definitions else f"service:{id_}",
        f"Service '{service_name_of(instance)}' check",
        "ttl" if instance.ttl_s else "",
    )
    return CheckState(check, status, instance.reason.text)


def _node_status(instance: Instance) -> str:
    return _state(instance.results.get(_NODE)) or "passing"


def _check_states(instance: Instance, definitions: Sequence[CheckDefinition]) -> list[CheckState]:
    """Returns the check states based only on the stored results."""
    if not definitions:
        return []
    results = instance.results
    heartbeat = heartbeat_check(instance, definitions)
    run = {check.title: check for check in instance.checks}
    found = []
    for each in definitions:
        title = registry_check_name(each.id)
        stored = results.get(title)
        status = _state(stored) or "critical"
        output = str(stored.get("output", "")) if isinstance(stored, dict) else ""
        output = consul_output(each, run.get(title), output)
        if instance.silent and (each.id == heartbeat or title in run):
            status = "critical"
            output = EXPIRED if each.id == heartbeat else "no member has run this check recently"
        elif instance.silent and each.kind != "ttl" and is_agent_managed(instance):
            status, output = "critical", "the agent that runs this check missed its heartbeat"
        found.append(CheckState(each, status, output))
    return found


def _state(stored: Any) -> str:
    """Returns the Consul status of a stored result, or "" if there is no result."""
    if not isinstance(stored, dict):
        return ""
    status_name = stored.get("status")
    return _STATES.get(status_name, "critical") if isinstance(status_name, str) else "critical"


def has_result(instance: Instance, request: CheckRequest) -> bool:
    """Returns whether the requested status and output are stored, and need no truncation."""
    stored = instance.results.get(registry_check_name(request.definition.id))
    return (
        isinstance(stored, dict)
        and stored.get("status") == status_of((request.status,))
        and stored.get("output") == request.output
        and len(request.output.encode("utf-8", "replace")) <= CHECK_OUTPUT_BYTES_MAX
    )


def maintenance_of(instance: Instance) -> str | None:
    """Returns the reason if the instance is draining or out of service, otherwise None."""
    if instance.status not in _MAINTENANCE_STATUSES:
        return None
    stored = consul_data(instance).get("maintenance")
    if instance.override in _MAINTENANCE_STATUSES and isinstance(stored, str):
        return stored
    return instance.reason.text or NO_REASON


def critical_since_ms(instance: Instance, definition: CheckDefinition) -> int | None:
    """Returns when a check became critical, or None if it is not critical."""
    stored = instance.results.get(registry_check_name(definition.id))
    if stored is None or _state(stored) != "critical":
        return None
    try:
        return milliseconds(str(stored.get("checked_at")))
    except ValidationError:
        return None


# ---- updating ------------------------------------------------------------------------------------


def with_checks(
    requested: Instance,
    check_requests: Sequence[CheckRequest],
    before: Instance | None,
    now_ms: int,
    *,
    replace: bool = False,
) -> Instance:
    """Returns the instance to register, with its checks attached.

    Existing checks are retained unless `replace` is set. Their results remain unchanged until the
    next update. Raises `ValidationError`.
    """
    if before is not None and is_agent_managed(before):
        replace = True  # its agent can no longer report results, so they would never change
    old_definitions = definitions_of(before) if before is not None else []
    old_states = (
        {each.definition.id: each for each in _check_states(before, old_definitions)}
        if before
        else {}
    )
    definitions = {} if replace else {each.id: each for each in old_definitions}
    probes = {check.title: check for check in before.checks} if before and not replace else {}
    results: dict[str, Any] = {}
    for each in check_requests:
        definition = each.definition
        title = registry_check_name(definition.id)
        definitions[definition.id] = definition
        probes.pop(title, None)
        if each.probe is not None:
            probes[title] = each.probe
        if definition.id not in old_states and (each.probe is None or each.status != "critical"):
            # A cluster-run check gets no initial result unless the client set its status.
            results[title] = _result(title, each.status, each.output, now_ms)
    if len(definitions) > CHECKS_MAX:
        raise ValidationError(f"too many checks: {len(definitions)} (limit {CHECKS_MAX})")
    for id_, state in old_states.items():
        if id_ not in definitions:
            continue
        title = registry_check_name(id_)
        stored = before.results.get(title) if before is not None else None
        if _state(stored) == state.status:
            results[title] = stored
        elif stored is not None or title not in probes:
            results[title] = _result(title, state.status, state.output, now_ms)
    if before is not None and _NODE in before.results:
        results[_NODE] = before.results[_NODE]
    extra = {**consul_data(requested), "checks": [each.to_json() for each in definitions.values()]}
    if not definitions:
        del extra["checks"]
    if before is not None:
        stored = consul_data(before)
        extra.update((name, stored[name]) for name in MAINTENANCE_FIELDS if name in stored)
    return _with_ttl_and_status(
        replaced(
            requested,
            extra={**requested.extra, CONSUL_KEY: extra},
            checks=tuple(probes.values()),
            # Empty results clear the stored ones.
            check={"results": results} if results or (before and before.check) else None,
        ),
        list(definitions.values()),
    )


def with_short_output(instance: Instance) -> Instance:
    """Returns the instance with the long output of its checks replaced."""
    results = {
        title: {**each, "output": min(str(each.get("output", "")), OUTPUT_TOO_LARGE, key=len)}
        for title, each in instance.results.items()
        if isinstance(each, dict)
    }
    return instance._replace(check={"results": results}) if results else instance


def _with_ttl_and_status(instance: Instance, definitions: Sequence[CheckDefinition]) -> Instance:
    """Derives the instance's TTL from its checks and its status from their results."""
    first = next((each for each in definitions if each.ttl_s), None)
    ttl_s = grace_s = 0
    if instance.checks:
        ttl_s, grace_s = limits.CHECKED_TTL_S, DURATION_MAX_S
    elif first is not None:
        ttl_s, grace_s = first.ttl_s, first.after_s or DURATION_MAX_S
    reported = _worst(instance, definitions)
    now = instance.ttl_s, instance.grace_s, instance.silent, instance.reported
    if now == (ttl_s, grace_s, False, reported):
        return instance
    return replaced(instance, ttl_s=ttl_s, grace_s=grace_s, silent=False, reported=reported)


def _worst(instance: Instance, definitions: Sequence[CheckDefinition]) -> Status:
    """Returns the worst check status. A missed heartbeat is tracked separately, because the
    instance can recover from it without a check update."""
    alive = instance._replace(silent=False) if instance.silent else instance
    own = [each.status for each in _check_states(alive, definitions)]
    return status_of((_node_status(instance), *own))


def _result(title: str, status: str, output: str, now_ms: int) -> dict[str, Any]:
    return {
        "name": title,
        "output": output,
        "status": str(status_of((status,))),
        "checked_at": rfc3339(now_ms),
    }


def with_check(instance: Instance, check_request: CheckRequest, now_ms: int) -> Instance:
    """Returns the instance with a check added. Raises `ValidationError` unless the instance was
    registered through the Consul API."""
    _reject_if_agent_managed(instance)
    if "node" not in consul_data(instance):
        raise ValidationError(
            f"cannot add a check to service {service_id_of(instance)!r:.100}: it was not "
            "registered through the Consul API, so its own heartbeats or checks determine its "
            "health"
        )
    return with_checks(instance, (check_request,), instance, now_ms)


def _reject_if_agent_managed(instance: Instance) -> None:
    if is_agent_managed(instance):
        raise ValidationError(
            f"cannot change the checks of service {service_id_of(instance)!r:.100}: it comes from "
            "a definition file; edit the file and reload its agent"
        )


def without_check(instance: Instance, check_id: str) -> Instance:
    """Returns the instance with a check removed, ready to be registered again. Raises
    `ValidationError`."""
    _reject_if_agent_managed(instance)
    title = registry_check_name(check_id)
    definitions = [each for each in definitions_of(instance) if each.id != check_id]
    # Registering again counts as a heartbeat, so checks that have expired need a stored result.
    results = dict(with_checks(instance, (), instance, instance.changed_ms).results)
    results.pop(title, None)
    extra = {**consul_data(instance), "checks": [each.to_json() for each in definitions]}
    return _with_ttl_and_status(
        instance._replace(
            extra={**instance.extra, CONSUL_KEY: extra},
            checks=tuple(check for check in instance.checks if check.title != title),
            check={"results": results},
        ),
        definitions,
    )


def after_check_update(
    instance: Instance,
    check_id: str,
    status: str,
    output: str,
    now_ms: int,
    *,
    is_heartbeat: bool = True,
    store_output: bool = False,
) -> Instance:
    """Applies a check update. An update with the same status is a no-op, unless `store_output` is
    set and the output differs.

    If `is_heartbeat` is set and this is the heartbeat check, the update also counts as a heartbeat.
    """
    definitions = definitions_of(instance)
    revived = (
        is_heartbeat
        and (instance.silent or instance.stale)
        and check_id == heartbeat_check(instance, definitions)
    )
    title = registry_check_name(check_id)
    stored = instance.results.get(title)
    new = _result(title, status, output, now_ms)
    if isinstance(stored, dict) and stored.get("status") == new["status"]:
        new = {**stored, "output": output} if store_output else stored
        if new == stored and not revived:
            return instance
    changed = instance._replace(check={"results": {**instance.results, title: new}})
    if revived:
        changed = changed._replace(silent=False, stale=False)
    return _with_new_status(instance, changed, f"{check_id}: {output or status}", now_ms)


def after_node_check(instance: Instance, status: str, text: str, now_ms: int) -> Instance:
    """Returns the instance updated with `status`, the worst status among its node's checks.

    An instance that was registered through another API is returned unchanged.
    """
    if "node" not in consul_data(instance) or _node_status(instance) == status:
        return instance
    results = {name: stored for name, stored in instance.results.items() if name != _NODE}
    if status != "passing":
        results[_NODE] = _result(_NODE, status, text, now_ms)
    return _with_new_status(instance, instance._replace(check={"results": results}), text, now_ms)


def _with_new_status(instance: Instance, changed: Instance, text: str, now_ms: int) -> Instance:
    """Applies the results and heartbeat state of `changed`, and recomputes the status."""
    reported = _worst(changed, definitions_of(changed))
    if instance.reported in _MAINTENANCE_STATUSES:
        reported = instance.reported  # draining and out-of-service take precedence over checks
    code = "updated"
    if reported is not instance.reported or changed.silent is not instance.silent:
        code = "recovered" if reported is Status.UP else "check_failed"
    return instance.changed(
        Reason(code, text[:REASON_CHARS_MAX]),
        now_ms,
        reported=reported,
        check=changed.check,
        silent=changed.silent,
        stale=changed.stale,
    )


def with_maintenance(
    instance: Instance, reason: str | None, now_ms: int, *, of_node: bool = False
) -> Instance:
    """Enables maintenance mode with `reason`, or disables it if `reason` is None. `of_node`
    indicates maintenance of the whole node."""
    stored = {
        name: value
        for name, value in consul_data(instance).items()
        if name not in MAINTENANCE_FIELDS
    }
    if reason is None:
        if instance.override not in _MAINTENANCE_STATUSES and "of_node" in consul_data(instance):
            # An operator replaced the override. A later one must not be taken for the node's.
            extra = {**instance.extra, CONSUL_KEY: stored}
            return instance.changed(instance.reason, now_ms, extra=extra)
        if instance.override not in _MAINTENANCE_STATUSES or (
            of_node and not in_node_maintenance(instance)
        ):
            return instance
        extra = {**instance.extra, CONSUL_KEY: stored} if stored else _without_key(instance.extra)
        return instance.changed(Reason("released"), now_ms, override=None, extra=extra)
    if of_node and instance.override is not None and not in_node_maintenance(instance):
        return instance
    stored["maintenance"] = reason
    if of_node:
        stored["of_node"] = True
    if instance.override is Status.OUT_OF_SERVICE and consul_data(instance) == stored:
        return instance
    return instance.changed(
        Reason("overridden", reason[:REASON_CHARS_MAX]),
        now_ms,
        override=Status.OUT_OF_SERVICE,
        extra={**instance.extra, CONSUL_KEY: stored},
    )


def in_service_maintenance(instance: Instance) -> bool:
    """Returns whether a Consul client has put this service, not its node, into maintenance mode."""
    return (
        instance.override in _MAINTENANCE_STATUSES
        and "maintenance" in consul_data(instance)
        and not in_node_maintenance(instance)
    )


def in_node_maintenance(instance: Instance) -> bool:
    """Returns whether the instance is out of service because its node is in maintenance mode."""
    return (
        instance.override in _MAINTENANCE_STATUSES and consul_data(instance).get("of_node") is True
    )


def _without_key(extra: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in extra.items() if name != CONSUL_KEY}


# ---- check output -------------------------------------------------------------------------------
# Formats stored check output as Consul does.
#
# Members store a summary line, followed by any details such as the response body.


def consul_output(definition: CheckDefinition, check: Check | None, stored: str) -> str:
    """Returns the output that Consul clients see. `check` is set if the cluster runs the check."""
    summary, _, details = stored.partition("\n")
    if check is None:
        if definition.kind == "http" and summary.startswith("HTTP "):
            return f"{summary} Output: {_truncate(details, definition.output_max)}"
        if definition.kind == "script" and summary.startswith("exit code "):
            stored = details
        captured = _truncate(stored, definition.output_max)
        if captured == stored:
            return stored
        return f"{captured} ... (captured {definition.output_max} of {len(stored.encode())} bytes)"
    match check.probe:
        case HttpProbe(url, method) if summary.startswith("HTTP "):
            body = _truncate(details, definition.output_max)
            return f"HTTP {method} {url}: {summary.removeprefix('HTTP ')} Output: {body}"
        case TcpProbe(target, use_tls) if summary.endswith(" connections"):
            return f"{'TCP+TLS' if use_tls else 'TCP'} connect {target}: Success"
        case GrpcProbe(target, service) if summary == "gRPC health: SERVING":
            return f"gRPC check {target}{'/' if service else ''}{service}: success"
    return stored


def _truncate(text: str, max_bytes: int) -> str:
    if max_bytes <= 0:
        return text
    return text.encode(errors="replace")[:max_bytes].decode(errors="ignore")
