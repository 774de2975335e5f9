"""Renders registry responses as tables and accompanying notes. Performs no I/O.

Ages are relative to the `now_ms` argument.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.cli.services.columns import DIM, Cell
from kvstore.cli.services.times import age, clock, moment
from kvstore.client.registry.answers import (
    Acknowledged,
    Explanation,
    HistoryResult,
    InstancesResult,
    RegistryHeader,
    ServicesResult,
    ServiceSummary,
)
from kvstore.client.registry.values import (
    DEFAULT_NAMESPACE,
    CheckResult,
    Guard,
    Instance,
    InstanceEvent,
    Reason,
    ServiceName,
    Settings,
    Status,
    Stray,
)

__all__ = (
    "EVENT_COLOURS",
    "GONE",
    "STALE",
    "STATUS_COLOURS",
    "View",
    "acknowledged",
    "about_instances",
    "about_services",
    "details",
    "events",
    "explanation",
    "guard_line",
    "guards",
    "instances",
    "past",
    "reason_text",
    "services",
    "settings",
    "status_cell",
)

GREEN, YELLOW, RED, BLUE, MAGENTA, CYAN = "32", "33", "31", "34", "35", "36"
STALE: Final = "30;43"
"""Black on yellow, for data that may be stale."""

STATUS_COLOURS: Final[Mapping[Status, str]] = MappingProxyType(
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
EVENT_COLOURS: Final[Mapping[str, str]] = MappingProxyType(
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


GONE: Final = frozenset(("deregistered", "expired"))
"""Events that remove the instance."""


class View(NamedTuple):
    """A table."""

    headings: Sequence[str]
    rows: list[list[Cell | str]]


def status_cell(instance: Instance) -> Cell:
    """Returns the status, marked `(stale)` under self-preservation and `(set)` for an operator
    override."""
    if instance.stale:
        return Cell(f"{instance.status} (stale)", STALE)
    mark = " (set)" if instance.override is not None else ""
    return Cell(f"{instance.status}{mark}", STATUS_COLOURS[instance.status])


def reason_text(reason: Reason) -> str:
    """Returns the reason's text, falling back to its code."""
    return reason.text or reason.code.replace("_", " ")


def instances(found: Iterable[Instance], now_ms: int, *, of_many: bool = False) -> View:
    """Returns a table of instances. `of_many` qualifies each ID with its namespace and service."""
    headings = ("id", "address", "status", "zone", "version", "weight", "tags", "since", "reason")
    return View(
        headings,
        [
            [
                str(each.name) if of_many else each.id,
                each.target,
                status_cell(each),
                each.zone,
                each.version,
                str(each.weight),
                ",".join(each.tags),
                age(each.changed_at_ms, now_ms),
                reason_text(each.reason),
            ]
            for each in found
        ],
    )


def services(found: Iterable[ServiceSummary]) -> View:
    """Returns a table of services."""
    return View(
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
            for each in found
        ],
    )


def _statuses(summary: ServiceSummary) -> str:
    """Formats counts by status, such as `3 UP, 1 DOWN`."""
    return ", ".join(
        f"{summary.by_status[status]} {status}"
        for status in Status
        if summary.by_status.get(status)
    )


def about_instances(
    name: ServiceName, result: InstancesResult, *, selected: bool = False
) -> Iterator[str]:
    """Yields notes about a list of instances. `selected` indicates that a filter was applied."""
    if not result.instances:
        yield _nobody(name, selected=selected)
    if result.fell_back:
        yield "no instance is healthy; showing all instances"
    if result.guard is not None:
        yield guard_line(name, result.guard)
    yield from _about_strays(result.strays)
    yield from _about_header(result.header)


def _nobody(name: ServiceName, *, selected: bool) -> str:
    """Returns the note for an empty list of instances."""
    option = "" if name.namespace == DEFAULT_NAMESPACE else f" -n {name.namespace}"
    where = f"of {name.service} in namespace {name.namespace}"
    if selected:
        all_ = f"kvstore service get {name.service}{option}"
        return f"no instance {where} matches the filter; list all with `{all_}`"
    return f"no instance {where} is registered; list services with `kvstore service list{option}`"


def about_services(result: ServicesResult) -> Iterator[str]:
    """Yields notes about a list of services."""
    if not result.services:
        yield "no services registered; see `kvstore service register --help`"
    for each in result.services:
        if each.guard is not None:
            yield guard_line(each.name, each.guard)
    yield from _about_strays(result.strays)
    yield from _about_header(result.header)


def guard_line(name: ServiceName, guard: Guard) -> str:
    """Describes a service's self-preservation state and how to end it."""
    option = "" if name.namespace == "default" else f" -n {name.namespace}"
    return (
        f"{name.service}: {guard.held} of {guard.total} instances missed their heartbeats "
        f"together; self-preservation holds their status until {clock(guard.until_ms)} UTC (run "
        f"`kvstore service self-preservation confirm {name.service}{option}` if they are gone, or "
        "`lift` to resume normal expiry)"
    )


def _about_strays(strays: Sequence[Stray]) -> Iterator[str]:
    for stray in strays:
        yield f"key {stray.key} is not a valid instance: {stray.problem}"


def _about_header(header: RegistryHeader) -> Iterator[str]:
    if header.no_leader:
        yield "the member has no leader; this data may be stale"


def guards(held: Iterable[tuple[ServiceName, Guard]]) -> View:
    """Returns a table of the services in self-preservation."""
    return View(
        ("namespace", "service", "state", "held", "total", "since", "until"),
        [
            [
                name.namespace,
                name.service,
                Cell(guard.state, STALE),
                str(guard.held),
                str(guard.total),
                moment(guard.since_ms),
                moment(guard.until_ms),
            ]
            for name, guard in held
        ],
    )


def details(instance: Instance, now_ms: int) -> View:
    """Returns a table of one instance's fields."""
    ports = ", ".join(f"{name} {number}" for name, number in instance.ports.items())
    grace = "" if instance.grace_s is None else f", removed {instance.grace_s}s later"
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
        *_rows("metadata", (f"{name}={text}" for name, text in instance.metadata.items())),
        ["heartbeat", f"at least every {instance.ttl_s}s{grace}" if instance.ttl_s else "none"],
        *(row for each in instance.check_results for row in _check_rows(each)),
        ["registered", moment(instance.registered_at_ms)],
        ["lease", f"{instance.lease:x}" if instance.lease else ""],
        ["revision", str(instance.mod_revision)],
    ]
    return View(("field", "value"), rows)


def _rows(field: str, values: Iterable[str]) -> Iterator[list[Cell | str]]:
    for value in values:
        yield [field, value]


def _check_rows(found: CheckResult) -> Iterator[list[Cell | str]]:
    """Yields a check's status, followed by its output."""
    summary, *printed = found.output.splitlines() or [""]
    yield ["check", f"{found.name}: {found.status} {summary}".rstrip()]
    for line in printed:
        yield [" ", f"  {line.expandtabs()}"]


def events(result: HistoryResult, *, with_service: bool) -> View:
    """Returns a table of events, oldest first."""
    headings = ("time", "revision", "event", "instance", "status", "reason")
    ordered = sorted(result.events, key=lambda each: each.event.revision)
    return View(
        headings,
        [
            [
                moment(each.time_ms),
                str(each.event.revision),
                Cell(each.event.event, EVENT_COLOURS.get(each.event.event, "")),
                _who(each.event.instance, with_service=with_service),
                _status_after(each.event),
                reason_text(each.event.reason),
            ]
            for each in ordered
        ],
    )


def _who(instance: Instance, *, with_service: bool) -> str:
    return f"{instance.service}/{instance.id}" if with_service else instance.id


def _status_after(event: InstanceEvent) -> Cell:
    if event.event in GONE:
        return Cell("gone", DIM)
    return status_cell(event.instance)


def past(result: HistoryResult, asked_ms: int) -> View:
    """Returns a table of past instances, with ages relative to the requested time."""
    view = instances(result.instances, asked_ms or result.as_of_ms)
    lost: list[list[Cell | str]] = [
        [each.id, "", Cell("no longer in history", DIM), *[""] * 6] for each in result.unknown
    ]
    return View(view.headings, [*view.rows, *lost])


def explanation(result: Explanation, now_ms: int) -> Iterator[Cell]:
    """Yields the findings, the recent events and the verdict."""
    instance = result.instance
    if instance is not None:
        yield Cell(f"{instance.service}/{instance.id} at {instance.target}", "1")
    width = max((len(each.rule) for each in result.findings), default=0)
    for each in result.findings:
        mark, colour = ("✓", GREEN) if each.passes else ("✗", RED)
        yield Cell(f"  {mark} {each.rule:<{width}}  {each.text}", colour)
    if result.recent:
        yield Cell("recent events:", "1")
    for event in result.recent:
        time_ms = event.time_ms or event.instance.changed_at_ms
        text = reason_text(event.reason)
        said = "" if text == event.event else f": {text}"
        when = f"{moment(time_ms)} ({age(time_ms, now_ms)} ago)"
        yield Cell(f"  {when}  revision {event.revision}  {event.event}{said}")
    yield Cell(result.verdict, f"1;{GREEN if result.routable else RED}")


def settings(found: Settings, *, stored: bool) -> View:
    """Returns a table of a service's settings. Unset values use the server's default."""
    rows: list[list[Cell | str]] = [
        [
            "self-preservation",
            _setting(found.guard_enabled, on="on", off="off"),
            "whether it is enabled",
        ],
        ["percent", _setting(found.guard_percent), "activates above this percentage of instances"],
        ["min-instances", _setting(found.guard_at_least), "minimum number of instances"],
        ["window", _setting(found.guard_window_s, "s"), "window for counting missed heartbeats"],
        ["hold", _setting(found.guard_hold_s, "s"), "maximum time to hold instances"],
    ]
    return View(("setting", "value" if stored else "default", "meaning"), rows)


def _setting(value: bool | int | None, unit: str = "", *, on: str = "", off: str = "") -> str:
    if value is None:
        return "default"
    if isinstance(value, bool):
        return on if value else off
    return f"{value}{unit}"


def acknowledged(found: Acknowledged | None) -> Iterator[str]:
    """Yields a summary of the acknowledgments, if the command waited for them."""
    if found is None:
        return
    yield f"{found.acknowledged} subscribers acknowledged in {found.waited_s:.3f} s"
    for each in found.laggards:
        where = each.member_name or f"{each.member_id:x}"
        yield (
            f"{each.id} (on {where}) has not acknowledged; it is at revision {each.acked_revision}"
        )
    for member in found.silent_members:
        yield f"member {member:x} did not respond; its subscribers are not included"
    for kind, count in sorted(found.cannot_acknowledge.items()):
        clients = "client" if count == 1 else "clients"
        yield f"{count} {kind} {clients} cannot acknowledge and may not have seen the change"
