"""Answers about the mesh as tables and lines. Pure."""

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
    "grpc": "gRPC without a proxy",
    "python": "the Python client",
}
_WARNINGS: Final = 20
_LISTED: Final = 4
"""If there are more instances than this, they are not listed one by one."""


def title(name: Any) -> str:
    """The name of a document, such as `VirtualService shop/payment`. Commands
    accept this form, too."""
    return f"{name.kind} {name.namespace}/{name.name}"


# ---- applying -----------------------------------------------------------------------------------


def applied(found: Iterable[Any], *, dry_run: bool = False) -> Iterator[Cell]:
    """What was done with each document, and which of its fields have changed."""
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
    """The same as a table, without fields."""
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
    """Which documents were deleted, and which did not exist."""
    for each in answer.deleted:
        yield Cell(f"{title(each)} deleted", MAGENTA)
    for each in answer.missing:
        yield Cell(f"{title(each)} was not there", DIM)


# ---- problems -----------------------------------------------------------------------------------


def place(problem: Any) -> str:
    """`canary.yaml:12: spec.http[0].timeout: 3 has no unit`."""
    at = f"{problem.file}:{problem.line}" if problem.line else problem.file
    return ": ".join(part for part in (at, problem.field, _text(problem)) if part)


def _text(problem: Any) -> str:
    whom = _TARGETS.get(problem.target, problem.target)
    return f"not for {whom}: {problem.text}" if whom else problem.text


def warnings(found: Sequence[Any]) -> Iterator[str]:
    """Warnings for a user who applies documents. Many of them usually have one cause."""
    for each in found[:_WARNINGS]:
        yield f"warning: {place(each)}"
    if len(found) > _WARNINGS:
        yield f"… and {len(found) - _WARNINGS} more; `kvstore mesh lint` has all"


def problems(found: Sequence[Any]) -> Iterator[Cell]:
    """A line for each problem, below the document that it is about."""
    last = None
    for each in found:
        about = title(each.document) if each.HasField("document") else each.file
        if about != last:
            yield Cell(about, BOLD)
            last = about
        colour = DIM if each.target else YELLOW if each.is_warning else RED
        yield Cell(f"  {place(each)}", colour)


def about_lint(answer: Any) -> Iterator[str]:
    """How much was checked, and what was found: warnings, and hints for some clients alone."""
    hints = sum(bool(each.target) for each in answer.problems)
    found = [("warning", len(answer.problems) - hints), ("hint", hints)]
    said = " and ".join(_count(number, what) for what, number in found if number)
    yield f"{said or 'nothing wrong'} in {_count(answer.documents, 'document')}"
    yield from _about_unread(answer.unread)


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


# ---- documents ----------------------------------------------------------------------------------


def documents(found: Iterable[Any]) -> View:
    """A table with a line for each document, and a column for the status if any has one."""
    found = list(found)
    has_status = any(each.status for each in found)
    return View(
        ("kind", "namespace", "name", "about", "revision", *(("status",) if has_status else ())),
        [
            [
                each.name.kind,
                each.name.namespace,
                each.name.name,
                Cell("cannot be read", RED) if each.problem else each.subject,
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
    """A line for each cause of a condition that is not true."""
    for each in found:
        if each.status:
            yield from summarize(json.loads(each.status)).problems


# ---- explanations -------------------------------------------------------------------------------


def findings(answer: Any) -> Iterator[Cell]:
    """Which service this is about, and what counts for it. A mark shows what fails."""
    port = f" on port {answer.port}" if answer.port else ""
    yield Cell(f"{answer.host}{port}, called by {answer.caller}", BOLD)
    width = max(len(each.topic) for each in answer.findings)
    for each in answer.findings:
        mark, colour = ("✓", GREEN) if each.passes else ("✗", RED)
        yield Cell(f"  {mark} {each.topic:<{width}}  {each.text}", colour)


def hidden(answer: Any) -> Iterator[Cell]:
    """Documents that have no effect, each with the reason."""
    for each in answer.hidden:
        yield Cell(f"  · {title(each.document)} {each.why}", DIM)


def about_explanation(answer: Any) -> Iterator[str]:
    """Remarks about things that were not checked."""
    for member in answer.silent_members:
        yield f"the member {member:x} did not answer: its proxies are not known"
    yield from _about_unread(answer.unread)


def _about_unread(count: int) -> Iterator[str]:
    if count:
        yield f"{count} documents do not count here, since you may not read them"


def ways(answer: Any) -> View:
    """A table of where calls go, with a line for each target that gets some."""
    headings = ("calls", "share", "to", "instances", "timeout", "retries", "also")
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
        " ".join(names) or "everybody",
        instances if some else Cell("nobody", RED),
    ]
