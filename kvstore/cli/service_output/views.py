"""Renders registry responses as tables and accompanying notes. Performs no I/O.

Ages are relative to the `now_ms` argument.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.base.timestamps import format_time
from kvstore.cli.service_output.columns import DIM, Cell
from kvstore.cli.service_output.times import age, clock
from kvstore.client.registry.instances import Instance, InstancesResult, Reason
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName, Status

if TYPE_CHECKING:
    from kvstore.client.registry.results import (
        AckSummary,
        Explanation,
        HistoryResult,
        ServicesResult,
        ServiceSummary,
    )
    from kvstore.client.registry.values import (
        CheckResult,
        InstanceEvent,
        SelfPreservationState,
        Settings,
    )


GREEN, YELLOW, RED, BLUE, MAGENTA, CYAN = "32", "33", "31", "34", "35", "36"
STALE: Final = "30;43"
"""Black on yellow, for data that may be stale."""

STATUS_COLORS: Final[Mapping[Status, str]] = MappingProxyType(
    {
        Status.UP: GREEN,
        Status.DEGRADED: YELLOW,
        Status.STARTING: CYAN,
        Status.DRAINING: BLUE,
        Status.OUT_OF_SERVICE: MAGENTA,
        Status.DOWN: RED,
        Status.UNKNOWN: DIM,
    }
)
EVENT_COLORS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "registered": GREEN,
        "recovered": GREEN,
        "updated": CYAN,
        "drained": BLUE,
        "unhealthy": RED,
        "expired": RED,
        "deregistered": MAGENTA,
    }
)


REMOVAL_EVENTS: Final = frozenset(("deregistered", "expired"))
"""Events that remove the instance."""


class TableView(NamedTuple):
    """A table."""

    headings: Sequence[str]
    rows: list[list[Cell | str]]


def status_cell(instance: Instance) -> Cell:
    """Returns the status, marked `(stale)` under self-preservation and `(set)` for an operator
    override."""
    if instance.stale:
        return Cell(f"{instance.status} (stale)", STALE)
    mark = " (set)" if instance.override is not None else ""
    return Cell(f"{instance.status}{mark}", STATUS_COLORS[instance.status])


def reason_text(reason: Reason) -> str:
    """Returns the reason's text, falling back to its code."""
    return reason.text or reason.code.replace("_", " ")


def instances(items: Iterable[Instance], now_ms: int, *, with_service: bool = False) -> TableView:
    """Returns a table of instances. `with_service` qualifies each ID with its namespace and
    service."""
    headings = ("id", "address", "status", "zone", "version", "weight", "tags", "since", "reason")
    return TableView(
        headings,
        [
            [
                str(each.name) if with_service else each.id,
                each.target,
                status_cell(each),
                each.zone,
                each.version,
                str(each.weight),
                ",".join(each.tags),
                age(each.changed_at_ms, now_ms),
                reason_text(each.reason),
            ]
            for each in items
        ],
    )


def services(summaries: Iterable[ServiceSummary]) -> TableView:
    """Returns a table of services."""
    return TableView(
        (
            "namespace",
            "service",
            "instances",
            "routable",
            "statuses",
            "versions",
            "tags",
            "self-preservation",
        ),
        [
            [
                each.name.namespace,
                each.name.service,
                str(each.instances),
                Cell(str(each.routable), GREEN if each.routable else RED),
                _statuses(each),
                ",".join(each.versions),
                ",".join(each.tags),
                Cell(f"holds {each.guard.held}", STALE) if each.guard else "",
            ]
            for each in summaries
        ],
    )


def _statuses(summary: ServiceSummary) -> str:
    """Formats counts by status, such as `3 UP, 1 DOWN`."""
    return ", ".join(
        f"{summary.by_status[status]} {status}"
        for status in Status
        if summary.by_status.get(status)
    )


def instance_notes(
    name: ServiceName, result: InstancesResult, *, selected: bool = False
) -> Iterator[str]:
    """Yields notes about a list of instances. `selected` indicates that a filter was applied."""
    if not result.instances:
        yield _no_instances_note(name, selected=selected)
    if result.fell_back:
        yield "no instance is healthy; showing all instances"
    if result.guard is not None:
        yield self_preservation_note(name, result.guard)
    yield from _data_warnings(result)


def _no_instances_note(name: ServiceName, *, selected: bool) -> str:
    """Returns the note for an empty list of instances."""
    option = "" if name.namespace == DEFAULT_NAMESPACE else f" -n {name.namespace}"
    where = f"of {name.service} in namespace {name.namespace}"
    if selected:
        all_ = f"kvstore service get {name.service}{option}"
        return f"no instance {where} matches the filter; list all with `{all_}`"
    return f"no instance {where} is registered; list services with `kvstore service list{option}`"


def service_notes(result: ServicesResult) -> Iterator[str]:
    """Yields notes about a list of services."""
    if not result.services:
        yield "no services registered; see `kvstore service register --help`"
    for each in result.services:
        if each.guard is not None:
            yield self_preservation_note(each.name, each.guard)
    yield from _data_warnings(result)


def self_preservation_note(name: ServiceName, state: SelfPreservationState) -> str:
    """Describes a service's self-preservation state and how to end it."""
    option = "" if name.namespace == "default" else f" -n {name.namespace}"
    return (
        f"{name.service}: {state.held} of {state.total} instances missed their heartbeats "
        f"together; self-preservation holds their status until {clock(state.until_ms)} UTC (run "
        f"`kvstore service self-preservation confirm {name.service}{option}` if they are gone, or "
        "`lift` to resume normal expiry)"
    )


def _data_warnings(result: InstancesResult | ServicesResult) -> Iterator[str]:
    for entry in result.strays:
        yield f"key {entry.key} is not a valid instance: {entry.problem}"
    if result.header.no_leader:
        yield "the member has no leader; this data may be stale"


def self_preservation_table(held: Iterable[tuple[ServiceName, SelfPreservationState]]) -> TableView:
    """Returns a table of the services in self-preservation."""
    return TableView(
        ("namespace", "service", "state", "held", "total", "since", "until"),
        [
            [
                name.namespace,
                name.service,
                Cell(preservation.state, STALE),
                str(preservation.held),
                str(preservation.total),
                format_time(preservation.since_ms),
                format_time(preservation.until_ms),
            ]
            for name, preservation in held
        ],
    )


def details(instance: Instance, now_ms: int) -> TableView:
    """Returns a table of one instance's fields."""
    ports = ", ".join(f"{name} {number}" for name, number in instance.ports.items())
    grace = "" if instance.grace_s is None else f", grace period {instance.grace_s}s"
    metadata: list[list[Cell | str]] = [
        ["metadata", f"{name}={text}"] for name, text in instance.metadata.items()
    ]
    rows: list[list[Cell | str]] = [
        ["instance", f"{instance.service}/{instance.id} in namespace {instance.namespace}"],
        ["status", status_cell(instance)],
        ["reported", str(instance.reported)],
        ["reason", f"{reason_text(instance.reason)} ({age(instance.changed_at_ms, now_ms)} ago)"],
        ["address", instance.address],
        ["ports", ports],
        ["zone", instance.zone],
        ["region", instance.region],
        ["version", instance.version],
        ["weight", str(instance.weight)],
        ["tags", ",".join(instance.tags)],
        *metadata,
        ["heartbeat", f"TTL {instance.ttl_s}s{grace}" if instance.ttl_s else "none"],
        *(row for each in instance.check_results for row in _check_rows(each)),
        ["registered", format_time(instance.registered_at_ms)],
        ["lease", f"{instance.lease:x}" if instance.lease else ""],
        ["revision", str(instance.mod_revision)],
    ]
    return TableView(("field", "value"), rows)


def _check_rows(result: CheckResult) -> Iterator[list[Cell | str]]:
    """Yields a check's status, followed by its output."""
    summary, *printed = result.output.splitlines() or [""]
    yield ["check", f"{result.name}: {result.status} {summary}".rstrip()]
    for line in printed:
        yield [" ", f"  {line.expandtabs()}"]


def events(result: HistoryResult, *, with_service: bool) -> TableView:
    """Returns a table of events, oldest first."""
    headings = ("time", "revision", "event", "instance", "status", "reason")
    ordered = sorted(result.events, key=lambda each: each.event.revision)
    return TableView(
        headings,
        [
            [
                format_time(each.time_ms),
                str(each.event.revision),
                Cell(each.event.event, EVENT_COLORS.get(each.event.event, "")),
                _qualified_id(each.event.instance) if with_service else each.event.instance.id,
                _status_after(each.event),
                reason_text(each.event.reason),
            ]
            for each in ordered
        ],
    )


def _qualified_id(instance: Instance) -> str:
    """Returns an instance's ID after its service, and after its namespace unless that is the
    default."""
    return str(instance.name).removeprefix("default/")


def _status_after(event: InstanceEvent) -> Cell:
    if event.event in REMOVAL_EVENTS:
        return Cell("gone", DIM)
    return status_cell(event.instance)


def past(result: HistoryResult, at_ms: int) -> TableView:
    """Returns a table of past instances, with ages relative to the requested time."""
    view = instances(result.instances, at_ms or result.as_of_ms)
    lost: list[list[Cell | str]] = [
        [each.id, "", Cell("no longer in history", DIM), *[""] * 6] for each in result.unknown
    ]
    return TableView(view.headings, [*view.rows, *lost])


def explanation(result: Explanation, now_ms: int) -> Iterator[Cell]:
    """Yields the findings, the recent events and the verdict."""
    instance = result.instance
    if instance is not None:
        yield Cell(f"{instance.service}/{instance.id} at {instance.target}", "1")
    width = max((len(each.rule) for each in result.findings), default=0)
    for each in result.findings:
        mark, color = ("✓", GREEN) if each.passes else ("✗", RED)
        yield Cell(f"  {mark} {each.rule:<{width}}  {each.text}", color)
    if result.recent:
        yield Cell("recent events:", "1")
    for event in result.recent:
        time_ms = event.time_ms or event.instance.changed_at_ms
        text = reason_text(event.reason)
        suffix = "" if text == event.event else f": {text}"
        when = f"{format_time(time_ms)} ({age(time_ms, now_ms)} ago)"
        yield Cell(f"  {when}  revision {event.revision}  {event.event}{suffix}")
    yield Cell(result.verdict, f"1;{GREEN if result.routable else RED}")


def settings(values: Settings, *, stored: bool) -> TableView:
    """Returns a table of a service's settings. Unset values use the server's default."""
    covered = {
        None: "covers only instances registered through Eureka",
        True: "covers all instances",
        False: "covers no instances",
    }
    rows: list[list[Cell | str]] = [
        ["self-preservation", _setting(values.guard_enabled), covered[values.guard_enabled]],
        ["percent", _setting(values.guard_percent), "activates above this percentage of instances"],
        ["min-instances", _setting(values.guard_at_least), "minimum number of instances"],
        ["window", _setting(values.guard_window_s, "s"), "window for counting missed heartbeats"],
        ["hold", _setting(values.guard_hold_s, "s"), "maximum time to hold instances"],
    ]
    return TableView(("setting", "value" if stored else "default", "meaning"), rows)


def _setting(value: bool | int | None, unit: str = "") -> str:
    if value is None:
        return "default"
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value}{unit}"


def acknowledged(summary: AckSummary | None) -> Iterator[str]:
    """Yields a summary of the acknowledgments, if the command waited for them."""
    if summary is None:
        return
    subscribers = "subscriber" if summary.acknowledged == 1 else "subscribers"
    yield f"{summary.acknowledged} {subscribers} acknowledged in {summary.waited_s:.3f} s"
    for each in summary.laggards:
        where = each.member_name or f"{each.member_id:x}"
        yield (
            f"{each.id} (on {where}) has not acknowledged; it is at revision {each.acked_revision}"
        )
    for member in summary.silent_members:
        yield f"member {member:x} did not respond; its subscribers are not included"
    for kind, count in sorted(summary.cannot_acknowledge.items()):
        clients = "client" if count == 1 else "clients"
        yield f"{count} {clients} ({kind}) cannot acknowledge and may not have seen the change"
