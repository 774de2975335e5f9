"""Explains why an instance does or does not receive traffic, rule by rule. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.base.timestamps import rfc3339
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName
from kvstore.model.routability import LIVE_PERCENT_MIN, StandbyRule
from kvstore.registry.catalog import CatalogEntry
from kvstore.registry.errors import no_instance
from kvstore.registry.history import HistoryEvent
from kvstore.registry.selection import HealthFilter, Selection


class RuleResult(NamedTuple):
    """The result of one rule."""

    rule: str
    passes: bool
    text: str


class ExplainContext(NamedTuple):
    """Context that an explanation needs in addition to the instance."""

    has_leader: bool
    lease_left_s: int | None
    """Remaining lease time according to the leader, or None if unknown."""
    self_preservation: Mapping[str, Any] | None
    """The service's self-preservation record, if it is active."""
    standby: StandbyRule = StandbyRule()
    """The rule for the healthy instances that match the selection."""


class Explanation(NamedTuple):
    """The rule results and overall verdict for an instance."""

    entry: CatalogEntry | None
    routable: bool
    findings: list[RuleResult]
    recent: list[HistoryEvent]
    """Recent events, newest first."""
    verdict: str


def explain(
    name: InstanceName,
    entry: CatalogEntry | None,
    recent: Sequence[HistoryEvent],
    context: ExplainContext,
    selection: Selection,
) -> Explanation:
    """Evaluates the rules for an instance. Raises NOT_FOUND if it has neither an entry nor any
    history."""
    if entry is None or entry.instance is None:
        if entry is not None:
            text = f"the stored value is invalid: {entry.problem}"
        elif recent:
            last = recent[0]
            text = f"removed at {rfc3339(last.time_ms)}: {last.event}, {last.reason.line}"
        else:
            raise no_instance(name)
        findings = [RuleResult("registered", False, text)]
        verdict = f"{name} receives no traffic: {text}"
        return Explanation(entry, False, findings, list(recent), verdict)
    instance = entry.instance
    findings = [
        RuleResult("registered", True, f"since {rfc3339(instance.registered_ms)}"),
        _lease(entry, instance, context),
        _heartbeat(instance, context),
        _override(instance),
        _reported(instance),
        _check(instance),
        _self_preservation(instance, context),
        _selection(instance, selection),
    ]
    on_standby = selection.is_healthy(instance) and context.standby.excludes(instance)
    if on_standby and findings[-1].passes:
        findings.append(_standby(instance, context.standby))
    chosen = findings[-1].passes
    if chosen:
        verdict = f"{name} receives traffic: it is {instance.status}"
        if instance.stale:
            verdict += ", although its heartbeats are missing, because self-preservation is active"
    else:
        bad = [each for each in findings if not each.passes]
        first = bad[0]
        if first.rule == "reported" and instance.reported in (Status.STARTING, Status.DOWN):
            # A failing check, if there is one, is the cause of this status.
            first = next((each for each in bad if each.rule == "check"), first)
        verdict = (
            f"{name} receives no traffic: it is {instance.status} ({first.rule}: {first.text})"
        )
    return Explanation(entry, instance.routable and not on_standby, findings, list(recent), verdict)


def _lease(entry: CatalogEntry, instance: Instance, context: ExplainContext) -> RuleResult:
    if not entry.owned:
        held = f"with lease {entry.lease:x}" if entry.lease else "without a lease"
        text = f"written directly by a client {held}; the registry does not track its heartbeats"
        return RuleResult("lease", True, text)
    text = f"{entry.lease:x}, TTL {instance.ttl_s} s, grace period {instance.grace_s} s"
    if context.lease_left_s is not None:
        text += f"; {max(context.lease_left_s, 0)} s until removal"
    elif not context.has_leader:
        text += "; it does not expire while there is no leader"
    return RuleResult("lease", True, text)


def _heartbeat(instance: Instance, context: ExplainContext) -> RuleResult:
    if instance.silent:
        return RuleResult("heartbeat", False, f"none for {instance.ttl_s} s or more")
    if instance.stale:
        return RuleResult("heartbeat", True, "missing, but self-preservation is holding the status")
    text = "not required" if not instance.lease else "on time"
    if instance.lease and not context.has_leader:
        text = "unknown: heartbeats are not processed without a leader"
    return RuleResult("heartbeat", True, text)


def _override(instance: Instance) -> RuleResult:
    if instance.override is None:
        return RuleResult("override", True, "none")
    passes = instance.override in (Status.UP, Status.DEGRADED)
    return RuleResult("override", passes, f"an operator set {instance.override}")


def _reported(instance: Instance) -> RuleResult:
    passes = instance.reported in (Status.UP, Status.DEGRADED)
    text = f"{instance.reported}"
    if instance.override is not None:
        return RuleResult("reported", True, f"{text}, but the override takes precedence")
    return RuleResult("reported", passes, text)


def _check(instance: Instance) -> RuleResult:
    check_data = instance.check
    if check_data is None:
        return RuleResult("check", True, "no results")
    results = check_data.get("results")
    if not isinstance(results, Mapping):
        return RuleResult("check", True, _summary(check_data))
    bad = [
        f"{name}: {result.get('status')} {_summary(result)}".rstrip()
        for name, result in results.items()
        if isinstance(result, Mapping) and result.get("status") not in ("UP", "DEGRADED")
    ]
    return RuleResult("check", not bad, ", ".join(bad) or f"{len(results)} passing")


def _summary(result: Mapping[str, Any]) -> str:
    """Returns the first line of a check result's summary or output."""
    return str(result.get("summary") or result.get("output", "")).partition("\n")[0][:200]


def _self_preservation(instance: Instance, context: ExplainContext) -> RuleResult:
    if (record := context.self_preservation) is None:
        return RuleResult("guard", True, "self-preservation is not active")
    held = "including this one" if instance.stale else "but not this one"
    if instance.silent:
        held = "but this one stays DOWN until it sends a heartbeat"
    text = (
        f"self-preservation is holding {record.get('silent')} of {record.get('of')} "
        f"instances, {held}"
    )
    return RuleResult("guard", True, f"{text}; until {record.get('until')}")


def _standby(instance: Instance, rule: StandbyRule) -> RuleResult:
    if rule.zero_weight and not instance.weight:
        return RuleResult(
            "standby", False, "its weight is 0, and other instances have a positive weight"
        )
    text = f"instances that send heartbeats have at least {LIVE_PERCENT_MIN} % of the weight"
    return RuleResult("standby", False, f"it is stale, and {text}")


def _selection(instance: Instance, selection: Selection) -> RuleResult:
    missing = [tag for tag in selection.tags if tag not in instance.tags]
    if missing:
        return RuleResult("selection", False, f"missing the requested tags {', '.join(missing)}")
    if selection.version and selection.version != instance.version:
        text = (
            f"requested version {selection.version}, but its version is "
            f"{instance.version or 'not set'}"
        )
        return RuleResult("selection", False, text)
    if selection.health is HealthFilter.ALL:
        return RuleResult("selection", True, "all instances were requested, regardless of status")
    if selection.is_healthy(instance):
        return RuleResult("selection", True, f"{instance.status} matches the request")
    if selection.health is HealthFilter.HEALTHY_OR_ELSE_ALL:
        text = f"{instance.status} instances are returned only if none is healthy"
        return RuleResult("selection", False, text)
    return RuleResult(
        "selection", False, f"only healthy instances were requested, but it is {instance.status}"
    )
