"""Renders mesh responses as tables and lines. Performs no I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from kvstore.cli.service_output.columns import BOLD, DIM, Cell
from kvstore.cli.service_output.views import CYAN, GREEN, MAGENTA, RED, YELLOW, TableView
from kvstore.extensions.mesh.status.summary import summarize
from kvstore.pb import mesh_pb2 as pb

_OUTCOMES: Final = {
    pb.CREATED: ("created", GREEN),
    pb.CHANGED: ("changed", CYAN),
    pb.UNCHANGED: ("unchanged", DIM),
}
_TARGETS: Final = {
    "envoy": "sidecars",
    "grpc": "proxyless gRPC",
    "python": "the Python client",
}
_WARNINGS: Final = 20
_LISTED: Final = 4
"""Maximum number of instances listed by name."""


def title(name: Any) -> str:
    """Returns a resource's display name, such as `VirtualService shop/payment`. Commands also
    accept this form."""
    return f"{name.kind} {name.namespace}/{name.name}"


# ---- applying -----------------------------------------------------------------------------------


def applied(outcomes: Iterable[Any], *, dry_run: bool = False) -> Iterator[Cell]:
    """Yields each resource's outcome, followed by its changed fields."""
    verb_prefix = "would be " if dry_run else ""
    for each in outcomes:
        word, color = _OUTCOMES[each.outcome]
        summary = word if each.outcome == pb.UNCHANGED else f"{verb_prefix}{word}"
        yield Cell(f"{title(each.document)} {summary}", color)
        yield from map(_change, each.changes)


def _change(change: Any) -> Cell:
    if not change.before:
        return Cell(f"  + {change.field}: {_value(change.after)}", GREEN)
    if not change.after:
        return Cell(f"  - {change.field}: {_value(change.before)}", RED)
    return Cell(f"  ~ {change.field}: {_value(change.before)} → {_value(change.after)}")


def _value(text: str) -> str:
    value = json.loads(text)
    return value if isinstance(value, str) and value else text


def outcomes(results: Iterable[Any]) -> TableView:
    """Returns a table of outcomes, without the changed fields."""
    return TableView(
        ("kind", "namespace", "name", "outcome"),
        [
            [
                each.document.kind,
                each.document.namespace,
                each.document.name,
                Cell(*_OUTCOMES[each.outcome]),
            ]
            for each in results
        ],
    )


def deleted(response: Any) -> Iterator[Cell]:
    """Yields a line for each deleted or missing resource."""
    for each in response.deleted:
        yield Cell(f"{title(each)} deleted", MAGENTA)
    for each in response.missing:
        yield Cell(f"{title(each)} not found", DIM)


# ---- problems -----------------------------------------------------------------------------------


def format_problem(problem: Any) -> str:
    """Formats a problem with its location: `canary.yaml:12: spec.http[0].timeout: …`."""
    at = f"{problem.file}:{problem.line}" if problem.line else problem.file
    return ": ".join(part for part in (at, problem.field, _text(problem)) if part)


def _text(problem: Any) -> str:
    client_type = _TARGETS.get(problem.target, problem.target)
    return f"not supported by {client_type}: {problem.text}" if client_type else problem.text


def warnings(problems: Sequence[Any]) -> Iterator[str]:
    """Yields the first warnings. The rest are only counted, since they often share one cause."""
    for each in problems[:_WARNINGS]:
        yield f"warning: {format_problem(each)}"
    if len(problems) > _WARNINGS:
        yield f"… and {len(problems) - _WARNINGS} more; run `kvstore mesh lint` to see all"


def problems(items: Sequence[Any]) -> Iterator[Cell]:
    """Yields a line per problem, grouped by resource."""
    last = None
    for each in items:
        heading = title(each.document) if each.HasField("document") else each.file
        if heading != last:
            yield Cell(heading, BOLD)
            last = heading
        color = DIM if each.target else YELLOW if each.is_warning else RED
        yield Cell(f"  {format_problem(each)}", color)


def lint_summary(response: Any) -> Iterator[str]:
    """Yields a summary of the warnings, hints and resources checked."""
    hints = sum(bool(each.target) for each in response.problems)
    counts = [("warning", len(response.problems) - hints), ("hint", hints)]
    summary = " and ".join(_count(number, what) for what, number in counts if number)
    yield f"{summary or 'no problems'} in {_count(response.documents, 'resource')}"
    yield from _unread_note(response.unread)


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


# ---- resources ----------------------------------------------------------------------------------


def resource_table(resources: Sequence[Any]) -> TableView:
    """Returns a table of resources, with a status column if any has a status."""
    has_status = any(each.status for each in resources)
    return TableView(
        ("kind", "namespace", "name", "target", "revision", *(("status",) if has_status else ())),
        [
            [
                each.name.kind,
                each.name.namespace,
                each.name.name,
                Cell("invalid", RED) if each.problem else each.subject,
                str(each.mod_revision),
                *((_status(each.status),) if has_status else ()),
            ]
            for each in resources
        ],
    )


def _status(status: bytes) -> Cell:
    if not status:
        return Cell("")
    summary = summarize(json.loads(status))
    return Cell(summary.text, RED if summary.problems else GREEN)


def status_problems(resources: Iterable[Any]) -> Iterator[str]:
    """Yields the cause of each failing status condition."""
    for each in resources:
        if each.status:
            yield from summarize(json.loads(each.status)).problems


# ---- explanations -------------------------------------------------------------------------------


def findings(response: Any) -> Iterator[Cell]:
    """Yields a heading for the service, then each finding with a pass or fail mark."""
    port = f" on port {response.port}" if response.port else ""
    yield Cell(f"{response.host}{port}, called by {response.caller}", BOLD)
    width = max(len(each.topic) for each in response.findings)
    for each in response.findings:
        mark, color = ("✓", GREEN) if each.passes else ("✗", RED)
        yield Cell(f"  {mark} {each.topic:<{width}}  {each.text}", color)


def shadowed(response: Any) -> Iterator[Cell]:
    """Yields the resources that have no effect, with the reason for each."""
    for each in response.hidden:
        yield Cell(f"  · {title(each.document)} {each.why}", DIM)


def explanation_notes(response: Any) -> Iterator[str]:
    """Yields notes about anything that could not be checked."""
    for member in response.silent_members:
        yield f"member {member:x} did not respond; its proxies are not included"
    yield from _unread_note(response.unread)


def _unread_note(count: int) -> Iterator[str]:
    if count:
        yield f"{_count(count, 'resource')} not shown for lack of read permission"


def routes(response: Any) -> TableView:
    """Returns the routing table, with one row per destination that receives traffic."""
    headings = ("match", "weight", "destination", "instances", "timeout", "retries", "other")
    rows: list[list[Cell | str]] = []
    for at, route in enumerate(response.ways):
        condition = route.calls or ("all others" if at else "all")
        last = [route.timeout or "none", route.retries, "; ".join(route.more)]
        destinations = route.goals or (None,)
        rows += [
            [condition, *_destination_cells(destination, response.host), *last]
            for destination in destinations
        ]
    if any(route.more for route in response.ways):
        return TableView(headings, rows)
    return TableView(headings[:-1], [row[:-1] for row in rows])


def _destination_cells(destination: Any, service_host: str) -> list[Cell | str]:
    if destination is None:
        return ["", "", ""]
    names = [
        name for name in (destination.host, destination.subset) if name and name != service_host
    ]
    listed = ", ".join(destination.instances[:_LISTED])
    more = len(destination.instances) - _LISTED
    instances = Cell(f"{listed} and {more} more" if more > 0 else listed)
    return [
        f"{destination.share * 100:.4g}%",
        " ".join(names) or "all",
        instances if listed else Cell("none", RED),
    ]
