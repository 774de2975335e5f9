"""Pure functions that map between an instance's health and Consul check states.

Check definitions are stored in `extra["consul"]["checks"]`. Their results are stored in the
instance's `check` field, like all check results in the registry. The instance's reported status is
the worst result.

How expiry is detected depends on the check:

- If the instance has cluster-run checks, the members that run them renew its lease. The checks
  expire when no member runs them.
- Otherwise, its first TTL check is the instance's heartbeat.
- Every other TTL check has its own lease (`check_expiry`).

The node's checks are folded in as one additional result, so that all APIs report the same health as
the Consul API.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.doors.consul import limits
from kvstore.doors.consul.check_definitions import STATUSES, Asked, Definition, title_of
from kvstore.model.checks.limits import CHECKS_MAX
from kvstore.model.consul import KEY, kept, service_id_of, service_name_of, status_of
from kvstore.model.instances import Instance, Invalid, Reason, Status, consul_status
from kvstore.model.limits import DURATION_MAX_S, REASON_CHARS_MAX
from kvstore.model.times import milliseconds, rfc3339

__all__ = (
    "EXPIRED",
    "NO_REASON",
    "Standing",
    "after_node",
    "after_word",
    "checks_of",
    "critical_since_ms",
    "definitions_of",
    "equipped",
    "heartbeat_check",
    "is_out_with_node",
    "maintained",
    "maintenance_of",
    "with_check",
    "without_check",
)

EXPIRED: Final = "TTL expired"
_OUT: Final = (Status.DRAINING, Status.OUT_OF_SERVICE)
_MAINTENANCE: Final = ("maintenance", "of_node")
"""Keys that are stored while the instance is in maintenance mode."""
_NODE: Final = "_node"
"""Name of the result that holds the node's worst check."""
NO_REASON: Final = "no reason was given"


class Standing(NamedTuple):
    """A check with its current status and output."""

    definition: Definition
    status: str
    output: str = ""


# ---- reading -------------------------------------------------------------------------------


def definitions_of(instance: Instance) -> list[Definition]:
    """Returns the instance's checks that were defined through the Consul API."""
    told = kept(instance).get("checks")
    if not isinstance(told, list):
        return []
    return [each for each in map(Definition.of_json, told) if each is not None]


def heartbeat_check(instance: Instance, definitions: Sequence[Definition]) -> str:
    """Returns the ID of the TTL check that is the instance's heartbeat, or "" if there is none."""
    if instance.checks or not instance.ttl_s:
        return ""
    return next((each.id for each in definitions if each.ttl_s), "")


def checks_of(instance: Instance) -> list[Standing]:
    """Returns the checks visible to Consul clients. The worst of them matches the instance's
    status."""
    if is_out_with_node(instance):
        # The node's maintenance check already reports this.
        instance = instance._replace(override=None)
    definitions = definitions_of(instance)
    found = _found(instance, definitions)
    reason = maintenance_of(instance)
    if reason is not None:
        id_ = f"_service_maintenance:{service_id_of(instance)}"
        name = "Service Maintenance Mode"
        found.append(Standing(Definition(id_, name, "maintenance", reason), "critical"))
        return found
    status = consul_status(instance.status)
    told = [_node_status(instance), *(each.status for each in found)]
    worst = max(told, key=STATUSES.index)
    if status and STATUSES.index(status) < STATUSES.index(worst):
        # A status override takes precedence over the check results.
        return [each._replace(status=status) for each in found]
    if status and (status != worst or not (definitions or "node" in kept(instance))):
        found.append(_whole(instance, definitions, status))
    return found


def _whole(instance: Instance, definitions: Sequence[Definition], status: str) -> Standing:
    """Builds a synthetic check for a status that no other check reflects."""
    id_ = service_id_of(instance)
    check = Definition(
        f"status:{id_}" if definitions else f"service:{id_}",
        f"Service '{service_name_of(instance)}' check",
        "ttl" if instance.ttl_s else "",
    )
    return Standing(check, status, instance.reason.text)


def _node_status(instance: Instance) -> str:
    return _state(_results(instance).get(_NODE)) or "passing"


def _results(instance: Instance) -> Mapping[str, Any]:
    results = (instance.check or {}).get("results")
    return results if isinstance(results, dict) else {}


def _found(instance: Instance, definitions: Sequence[Definition]) -> list[Standing]:
    """Returns the check states based only on the stored results."""
    results = _results(instance)
    heartbeat = heartbeat_check(instance, definitions)
    run = {check.title for check in instance.checks}
    found = []
    for each in definitions:
        title = title_of(each.id)
        told = results.get(title)
        status = _state(told) or "critical"
        output = str(told.get("output", "")) if isinstance(told, dict) else ""
        if instance.silent and (each.id == heartbeat or title in run):
            status = "critical"
            output = EXPIRED if each.id == heartbeat else "no member has run this check recently"
        found.append(Standing(each, status, output))
    return found


def _state(told: Any) -> str:
    """Returns the Consul status of a stored result, or "" if there is no result."""
    if not isinstance(told, dict):
        return ""
    word = told.get("status")
    if not isinstance(word, str) or word not in Status.__members__:
        return "critical"
    return consul_status(Status(word))


def maintenance_of(instance: Instance) -> str | None:
    """Returns the reason if the instance is draining or out of service, otherwise None."""
    if instance.status not in _OUT:
        return None
    told = kept(instance).get("maintenance")
    if instance.override in _OUT and isinstance(told, str):
        return told
    return instance.reason.text or NO_REASON


def critical_since_ms(instance: Instance, definition: Definition) -> int | None:
    """Returns when a check became critical, or None if it is not critical."""
    told = _results(instance).get(title_of(definition.id))
    if told is None or _state(told) != "critical":
        return None
    try:
        return milliseconds(str(told.get("checked_at")))
    except Invalid:
        return None


# ---- updating ------------------------------------------------------------------------------------


def equipped(
    wanted: Instance,
    asked: Sequence[Asked],
    before: Instance | None,
    now_ms: int,
    *,
    replace: bool = False,
) -> Instance:
    """Returns the instance to register, with its checks attached.

    Existing checks are retained unless `replace` is set. Their results remain unchanged until the
    next update. Raises `Invalid`.
    """
    had = definitions_of(before) if before is not None else []
    standing = {each.definition.id: each for each in _found(before, had)} if before else {}
    definitions = {} if replace else {each.id: each for each in had}
    probes = {check.title: check for check in before.checks} if before and not replace else {}
    results: dict[str, Any] = {}
    for each in asked:
        definition = each.definition
        title = title_of(definition.id)
        definitions[definition.id] = definition
        probes.pop(title, None)
        if each.probe is not None:
            probes[title] = each.probe
        if definition.id not in standing and (each.probe is None or each.status != "critical"):
            # A cluster-run check gets no initial result unless the client set its status.
            results[title] = _result(title, each.status, each.output, now_ms)
    if len(definitions) > CHECKS_MAX:
        raise Invalid(f"too many checks: {len(definitions)} (limit {CHECKS_MAX})")
    for id_, known in standing.items():
        if id_ not in definitions:
            continue
        title = title_of(id_)
        told = _results(before).get(title) if before is not None else None
        if _state(told) == known.status:
            results[title] = told
        elif told is not None or title not in probes:
            results[title] = _result(title, known.status, known.output, now_ms)
    if before is not None and _NODE in _results(before):
        results[_NODE] = _results(before)[_NODE]
    extra = {**kept(wanted), "checks": [each.to_json() for each in definitions.values()]}
    if not definitions:
        del extra["checks"]
    if before is not None:
        told = kept(before)
        extra.update((name, told[name]) for name in _MAINTENANCE if name in told)
    return _on_time(
        wanted._replace(
            extra={**wanted.extra, KEY: extra},
            checks=tuple(probes.values()),
            # Empty results clear the stored ones.
            check={"results": results} if results or (before and before.check) else None,
        ),
        list(definitions.values()),
    )


def _on_time(instance: Instance, definitions: Sequence[Definition]) -> Instance:
    """Derives the instance's TTL from its checks and its status from their results."""
    first = next((each for each in definitions if each.ttl_s), None)
    ttl_s = grace_s = 0
    if instance.checks:
        ttl_s, grace_s = limits.CHECKED_TTL_S, DURATION_MAX_S
    elif first is not None:
        ttl_s, grace_s = first.ttl_s, first.after_s or DURATION_MAX_S
    instance = instance._replace(ttl_s=ttl_s, grace_s=grace_s, silent=False)
    return instance._replace(reported=_worst(instance, definitions))


def _worst(instance: Instance, definitions: Sequence[Definition]) -> Status:
    """Returns the worst check status. A missed heartbeat is tracked separately, because the
    instance can recover from it without a check update."""
    heard = instance._replace(silent=False)
    own = [each.status for each in _found(heard, definitions)]
    return status_of((_node_status(instance), *own))


def _result(title: str, status: str, output: str, now_ms: int) -> dict[str, Any]:
    return {
        "name": title,
        "output": output,
        "status": str(status_of((status,))),
        "checked_at": rfc3339(now_ms),
    }


def with_check(instance: Instance, asked: Asked, now_ms: int) -> Instance:
    """Returns the instance with a check added. Raises `Invalid` unless the instance was registered
    through the Consul API."""
    if "node" not in kept(instance):
        raise Invalid(
            f"cannot add a check to service {service_id_of(instance)!r:.100}: it was not "
            "registered through the Consul API, so its own heartbeats or checks determine its "
            "health"
        )
    return equipped(instance, (asked,), instance, now_ms)


def without_check(instance: Instance, check_id: str) -> Instance:
    """Returns the instance with a check removed, ready to be registered again."""
    title = title_of(check_id)
    definitions = [each for each in definitions_of(instance) if each.id != check_id]
    results = {name: told for name, told in _results(instance).items() if name != title}
    extra = {**kept(instance), "checks": [each.to_json() for each in definitions]}
    return _on_time(
        instance._replace(
            extra={**instance.extra, KEY: extra},
            checks=tuple(check for check in instance.checks if check.title != title),
            check={"results": results},
        ),
        definitions,
    )


def after_word(
    instance: Instance, check_id: str, status: str, output: str, now_ms: int, *, heard: bool = True
) -> Instance:
    """Applies a check update. An update with the same status is a no-op, even if the output
    differs.

    If `heard` is set and this is the heartbeat check, the update also counts as a heartbeat.
    """
    definitions = definitions_of(instance)
    revived = (
        heard
        and (instance.silent or instance.stale)
        and check_id == heartbeat_check(instance, definitions)
    )
    title = title_of(check_id)
    told = _results(instance).get(title)
    new = _result(title, status, output, now_ms)
    if isinstance(told, dict) and told.get("status") == new["status"]:
        if not revived:
            return instance
        new = told
    changed = instance._replace(check={"results": {**_results(instance), title: new}})
    if revived:
        changed = changed._replace(silent=False, stale=False)
    return _told(instance, changed, f"{check_id}: {output or status}", now_ms)


def after_node(instance: Instance, status: str, text: str, now_ms: int) -> Instance:
    """Applies the node's worst check. Instances registered through other APIs are unaffected."""
    if "node" not in kept(instance) or _node_status(instance) == status:
        return instance
    results = {name: told for name, told in _results(instance).items() if name != _NODE}
    if status != "passing":
        results[_NODE] = _result(_NODE, status, text, now_ms)
    return _told(instance, instance._replace(check={"results": results}), text, now_ms)


def _told(instance: Instance, changed: Instance, text: str, now_ms: int) -> Instance:
    """Recomputes the instance's status from its current checks."""
    reported = _worst(changed, definitions_of(changed))
    if instance.reported in _OUT:
        reported = instance.reported  # draining and out-of-service take precedence over checks
    code = "updated"
    if reported is not instance.reported or changed.silent is not instance.silent:
        code = "recovered" if reported is Status.UP else "check_failed"
    return changed.changed(Reason(code, text[:REASON_CHARS_MAX]), now_ms, reported=reported)


def maintained(
    instance: Instance, reason: str | None, now_ms: int, *, of_node: bool = False
) -> Instance:
    """Enables maintenance mode with `reason`, or disables it if `reason` is None. `of_node`
    indicates maintenance of the whole node."""
    told = {name: value for name, value in kept(instance).items() if name not in _MAINTENANCE}
    if reason is None:
        if instance.override not in _OUT or (of_node and not is_out_with_node(instance)):
            return instance
        extra = {**instance.extra, KEY: told} if told else _without_key(instance.extra)
        return instance.changed(Reason("released"), now_ms, override=None, extra=extra)
    if of_node and instance.override is not None and not is_out_with_node(instance):
        return instance
    told["maintenance"] = reason
    if of_node:
        told["of_node"] = True
    if instance.override is Status.OUT_OF_SERVICE and kept(instance) == told:
        return instance
    return instance.changed(
        Reason("overridden", reason[:REASON_CHARS_MAX]),
        now_ms,
        override=Status.OUT_OF_SERVICE,
        extra={**instance.extra, KEY: told},
    )


def is_out_with_node(instance: Instance) -> bool:
    """Returns whether the instance is out of service because its node is in maintenance mode."""
    return instance.override in _OUT and kept(instance).get("of_node") is True


def _without_key(extra: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in extra.items() if name != KEY}
