"""Explains why an instance does or does not receive traffic, rule by rule. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName
from kvstore.model.routability import LIVE_PERCENT_MIN, StandbyRule
from kvstore.model.times import rfc3339
from kvstore.registry.catalog import Entry
from kvstore.registry.errors import no_instance
from kvstore.registry.history import What
from kvstore.registry.selection import Health, Selection

__all__ = ("Explanation", "Facts", "Finding", "explain")


class Finding(NamedTuple):
    """The result of one rule."""

    rule: str
    passes: bool
    text: str


class Facts(NamedTuple):
    """Context that an explanation needs in addition to the instance."""

    has_leader: bool
    lease_left_s: int | None
    """Remaining lease time according to the leader, or None if unknown."""
    guard: Mapping[str, Any] | None
    """The service's self-preservation record, if it is active."""
    standby: StandbyRule = StandbyRule()
    """The rule for the healthy instances that match the selection."""


class Explanation(NamedTuple):
    """The rule results and overall verdict for an instance."""

    entry: Entry | None
    routable: bool
    findings: list[Finding]
    recent: list[What]
    """Recent events, newest first."""
    verdict: str


def explain(
    name: InstanceName,
    entry: Entry | None,
    recent: Sequence[What],
    facts: Facts,
    selection: Selection,
) -> Explanation:
    """Evaluates the rules for an instance. Raises NOT_FOUND if it has neither an entry nor any
    history."""
    if entry is None:
        if not recent:
            raise no_instance(name)
        last = recent[0]
        text = f"removed at {rfc3339(last.time_ms)}: {last.event}, {last.reason.line}"
        findings = [Finding("registered", False, text)]
        return Explanation(
            None, False, findings, list(recent), f"{name} receives no traffic: {text}"
        )
    instance = entry.instance
    if instance is None:
        findings = [Finding("registered", False, f"the stored value is invalid: {entry.problem}")]
        verdict = f"{name} receives no traffic: {findings[0].text}"
        return Explanation(entry, False, findings, list(recent), verdict)
    findings = [
        Finding("registered", True, f"since {rfc3339(instance.registered_ms)}"),
        _lease(entry, instance, facts),
        _heartbeat(instance, facts),
        _override(instance),
        _reported(instance),
        _check(instance),
        _guard(instance, facts),
        _selection(instance, selection),
    ]
    on_standby = selection.is_healthy(instance) and facts.standby.excludes(instance)
    if on_standby and findings[-1].passes:
        findings.append(_standby(instance, facts.standby))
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


def _lease(entry: Entry, instance: Instance, facts: Facts) -> Finding:
    if not entry.owned:
        held = f"with lease {entry.lease:x}" if entry.lease else "without a lease"
        text = f"written directly by a client {held}; the registry does not track its heartbeats"
        return Finding("lease", True, text)
    text = f"{entry.lease:x}, TTL {instance.ttl_s} s, grace period {instance.grace_s} s"
    if facts.lease_left_s is not None:
        text += f"; {max(facts.lease_left_s, 0)} s until removal"
    elif not facts.has_leader:
        text += "; it does not expire while there is no leader"
    return Finding("lease", True, text)


def _heartbeat(instance: Instance, facts: Facts) -> Finding:
    if instance.silent:
        return Finding("heartbeat", False, f"none for {instance.ttl_s} s or more")
    if instance.stale:
        return Finding("heartbeat", True, "missing, but self-preservation is holding the status")
    text = "not required" if not instance.lease else "on time"
    if instance.lease and not facts.has_leader:
        text = "unknown: heartbeats are not processed without a leader"
    return Finding("heartbeat", True, text)


def _override(instance: Instance) -> Finding:
    if instance.override is None:
        return Finding("override", True, "none")
    passes = instance.override in (Status.UP, Status.DEGRADED)
    return Finding("override", passes, f"an operator set {instance.override}")


def _reported(instance: Instance) -> Finding:
    passes = instance.reported in (Status.UP, Status.DEGRADED)
    text = f"{instance.reported}"
    if instance.override is not None:
        return Finding("reported", True, f"{text}, but the override takes precedence")
    return Finding("reported", passes, text)


def _check(instance: Instance) -> Finding:
    told = instance.check
    if told is None:
        return Finding("check", True, "no results")
    results = told.get("results")
    if not isinstance(results, Mapping):
        return Finding("check", True, _summary(told))
    bad = [
        f"{name}: {result.get('status')} {_summary(result)}".rstrip()
        for name, result in results.items()
        if isinstance(result, Mapping) and result.get("status") not in ("UP", "DEGRADED")
    ]
    return Finding("check", not bad, ", ".join(bad) or f"{len(results)} passing")


def _summary(result: Mapping[str, Any]) -> str:
    """Returns the first line of a check result's summary or output."""
    return str(result.get("summary") or result.get("output", "")).partition("\n")[0][:200]


def _guard(instance: Instance, facts: Facts) -> Finding:
    if facts.guard is None:
        return Finding("guard", True, "self-preservation is not active")
    held = "including this one" if instance.stale else "but not this one"
    text = (
        f"self-preservation is holding {facts.guard.get('silent')} of {facts.guard.get('of')} "
        f"instances, {held}"
    )
    return Finding("guard", True, f"{text}; until {facts.guard.get('until')}")


def _standby(instance: Instance, rule: StandbyRule) -> Finding:
    if rule.zero_weight and not instance.weight:
        return Finding(
            "standby", False, "its weight is 0, and other instances have a positive weight"
        )
    text = f"instances that send heartbeats have at least {LIVE_PERCENT_MIN} % of the weight"
    return Finding("standby", False, f"it is stale, and {text}")


def _selection(instance: Instance, selection: Selection) -> Finding:
    missing = [tag for tag in selection.tags if tag not in instance.tags]
    if missing:
        return Finding("selection", False, f"missing the requested tags {', '.join(missing)}")
    if selection.version and selection.version != instance.version:
        text = (
            f"requested version {selection.version}, but its version is "
            f"{instance.version or 'not set'}"
        )
        return Finding("selection", False, text)
    if selection.health is Health.ALL:
        return Finding("selection", True, "all instances were requested, regardless of status")
    if selection.is_healthy(instance):
        return Finding("selection", True, f"{instance.status} matches the request")
    if selection.health is Health.HEALTHY_OR_ELSE_ALL:
        text = f"{instance.status} instances are returned only if none is healthy"
        return Finding("selection", False, text)
    return Finding(
        "selection", False, f"only healthy instances were requested, but it is {instance.status}"
    )
