"""Renders mesh responses as tables and lines. Performs no I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from kvstore.cli.services.columns import BOLD, DIM, Cell
from kvstore.cli.services.views import CYAN, GREEN, MAGENTA, RED, YELLOW, View
from kvstore.mesh.status.summary import summarize
from kvstore.pb import mesh_pb2 as pb

__all__ = (
    "about_explanation",
    "about_lint",
    "applied",
    "deleted",
    "documents",
    "findings",
    "hidden",
    "outcomes",
    "place",
    "problems",
    "status_problems",
    "title",
    "warnings",
    "ways",
)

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


def applied(found: Iterable[Any], *, dry_run: bool = False) -> Iterator[Cell]:
    """Yields each resource's outcome, followed by its changed fields."""
    would = "would be " if dry_run else ""
    for each in found:
        word, colour = _OUTCOMES[each.outcome]
        said = word if each.outcome == pb.UNCHANGED else f"{would}{word}"
        yield Cell(f"{title(each.document)} {said}", colour)
        for change in each.changes:
            yield _change(change)


def _change(change: Any) -> Cell:
    if not change.before:
        return Cell(f"  + {change.field}: {_value(change.after)}", GREEN)
    if not change.after:
        return Cell(f"  - {change.field}: {_value(change.before)}", RED)
    return Cell(f"  ~ {change.field}: {_value(change.before)} → {_value(change.after)}")


def _value(text: str) -> str:
    found = json.loads(text)
    return found if isinstance(found, str) and found else text


def outcomes(found: Iterable[Any]) -> View:
    """Returns a table of outcomes, without the changed fields."""
    return View(
        ("kind", "namespace", "name", "outcome"),
        [
            [
                each.document.kind,
                each.document.namespace,
                each.document.name,
                Cell(*_OUTCOMES[each.outcome]),
            ]
            for each in found
        ],
    )


def deleted(answer: Any) -> Iterator[Cell]:
    """Yields a line for each deleted or missing resource."""
    for each in answer.deleted:
        yield Cell(f"{title(each)} deleted", MAGENTA)
    for each in answer.missing:
        yield Cell(f"{title(each)} not found", DIM)


# ---- problems -----------------------------------------------------------------------------------


def place(problem: Any) -> str:
    """Formats a problem with its location: `canary.yaml:12: spec.http[0].timeout: …`."""
    at = f"{problem.file}:{problem.line}" if problem.line else problem.file
    return ": ".join(part for part in (at, problem.field, _text(problem)) if part)


def _text(problem: Any) -> str:
    whom = _TARGETS.get(problem.target, problem.target)
    return f"not supported by {whom}: {problem.text}" if whom else problem.text


def warnings(found: Sequence[Any]) -> Iterator[str]:
    """Yields the first warnings. The rest are only counted, since they often share one cause."""
    for each in found[:_WARNINGS]:
        yield f"warning: {place(each)}"
    if len(found) > _WARNINGS:
        yield f"… and {len(found) - _WARNINGS} more; run `kvstore mesh lint` to see all"


def problems(found: Sequence[Any]) -> Iterator[Cell]:
    """Yields a line per problem, grouped by resource."""
    last = None
    for each in found:
        about = title(each.document) if each.HasField("document") else each.file
        if about != last:
            yield Cell(about, BOLD)
            last = about
        colour = DIM if each.target else YELLOW if each.is_warning else RED
        yield Cell(f"  {place(each)}", colour)


def about_lint(answer: Any) -> Iterator[str]:
    """Yields a summary of the warnings, hints and resources checked."""
    hints = sum(bool(each.target) for each in answer.problems)
    found = [("warning", len(answer.problems) - hints), ("hint", hints)]
    said = " and ".join(_count(number, what) for what, number in found if number)
    yield f"{said or 'no problems'} in {_count(answer.documents, 'resource')}"
    yield from _about_unread(answer.unread)


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


# ---- resources ----------------------------------------------------------------------------------


def documents(found: Iterable[Any]) -> View:
    """Returns a table of resources, with a status column if any has a status."""
    found = list(found)
    has_status = any(each.status for each in found)
    return View(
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
            for each in found
        ],
    )


def _status(status: bytes) -> Cell:
    if not status:
        return Cell("")
    summary = summarize(json.loads(status))
    return Cell(summary.text, RED if summary.problems else GREEN)


def status_problems(found: Iterable[Any]) -> Iterator[str]:
    """Yields the cause of each failing status condition."""
    for each in found:
        if each.status:
            yield from summarize(json.loads(each.status)).problems


# ---- explanations -------------------------------------------------------------------------------


def findings(answer: Any) -> Iterator[Cell]:
    """Yields a heading for the service, then each finding with a pass or fail mark."""
    port = f" on port {answer.port}" if answer.port else ""
    yield Cell(f"{answer.host}{port}, called by {answer.caller}", BOLD)
    width = max(len(each.topic) for each in answer.findings)
    for each in answer.findings:
        mark, colour = ("✓", GREEN) if each.passes else ("✗", RED)
        yield Cell(f"  {mark} {each.topic:<{width}}  {each.text}", colour)


def hidden(answer: Any) -> Iterator[Cell]:
    """Yields the resources that have no effect, with the reason for each."""
    for each in answer.hidden:
        yield Cell(f"  · {title(each.document)} {each.why}", DIM)


def about_explanation(answer: Any) -> Iterator[str]:
    """Yields notes about anything that could not be checked."""
    for member in answer.silent_members:
        yield f"member {member:x} did not respond; its proxies are not included"
    yield from _about_unread(answer.unread)


def _about_unread(count: int) -> Iterator[str]:
    if count:
        yield f"{count} resources were skipped for lack of read permission"


def ways(answer: Any) -> View:
    """Returns the routing table, with one row per destination that receives traffic."""
    headings = ("match", "weight", "destination", "instances", "timeout", "retries", "other")
    rows: list[list[Cell | str]] = []
    for at, way in enumerate(answer.ways):
        calls = way.calls or ("all others" if at else "all")
        last = [way.timeout or "none", way.retries, "; ".join(way.more)]
        goals = way.goals or (None,)
        rows += [[calls, *_goal(goal, answer.host), *last] for goal in goals]
    if any(way.more for way in answer.ways):
        return View(headings, rows)
    return View(headings[:-1], [row[:-1] for row in rows])


def _goal(goal: Any, called: str) -> list[Cell | str]:
    if goal is None:
        return ["", "", ""]
    names = [name for name in (goal.host, goal.subset) if name and name != called]
    some = ", ".join(goal.instances[:_LISTED])
    more = len(goal.instances) - _LISTED
    instances = Cell(f"{some} and {more} more" if more > 0 else some)
    return [
        f"{goal.share * 100:.4g}%",
        " ".join(names) or "all",
        instances if some else Cell("none", RED),
    ]
