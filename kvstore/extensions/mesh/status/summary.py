"""Client-side helpers for a `status` in JSON. This module imports no other mesh module."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

_NEGATIVE: Final = ("Conflicted", "InsecureFrontendValidationMode")
"""Types for which `False` is the normal state."""
CONDITION_TYPES: Final = ("Accepted", "ResolvedRefs", "Programmed", *_NEGATIVE)


def with_status(value: bytes, generation: int, status: bytes) -> dict[str, Any]:
    """Returns a stored resource with its status, as Kubernetes shows it. `apply` ignores the added
    fields."""
    resource: dict[str, Any] = json.loads(value)
    resource.pop("status", None)  # a client that writes keys directly may have stored one
    if status:
        resource["metadata"]["generation"] = generation
        resource["status"] = json.loads(status)
    return resource


def sections(status: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each part of a status that has `conditions`, with its name. The name of the top level
    is empty."""
    if "conditions" in status:
        yield "", status
    for each in status.get("listeners", ()):
        yield f"listener {each['name']}", each
    for each in status.get("parents", ()):
        yield _name(each["parentRef"]), each
    for each in status.get("ancestors", ()):
        yield _name(each["ancestorRef"]), each


def _name(reference: Mapping[str, Any]) -> str:
    name = "/".join(reference[key] for key in ("namespace", "name") if key in reference)
    section = f", {reference['sectionName']}" if "sectionName" in reference else ""
    port = f", port {reference['port']}" if "port" in reference else ""
    return f"{reference['kind']} {name}{section}{port}"


class Summary(NamedTuple):
    """A short summary of a status."""

    text: str
    """`Programmed, 2 routes`, or `Accepted=False (NoMatchingParent)`."""
    problems: tuple[str, ...]
    """A line for each cause of a condition that is not true."""


def summarize(status: dict[str, Any]) -> Summary:
    """Summarizes a status by its first condition that is not true, if there is one."""
    parts = list(sections(status))
    if not parts:
        return Summary("no parents", ("spec.parentRefs names no Gateway, ListenerSet or Service",))
    failures = [
        (name, each)
        for name, section in parts
        for each in section["conditions"]
        if each["status"] != "True" and each["type"] not in _NEGATIVE
    ]
    # A listener's condition is more specific than the Gateway's summary of it, and a false one is
    # more useful than one that is pending.
    failures.sort(
        key=lambda it: (it[1]["reason"] == "Pending", not it[0], it[1]["reason"] == "Invalid")
    )
    problems: dict[str, str] = {}
    for name, each in failures:
        if name or not any(each["message"].endswith(known) for known in problems):
            problems.setdefault(each["message"], _line(name, each))
    is_gateway = "listeners" in status
    text = _state(failures[0][1]) if failures else "Programmed" if is_gateway else "Accepted"
    if is_gateway:
        routes = sum(each["attachedRoutes"] for each in status["listeners"])
        text += f", {routes} route{'' if routes == 1 else 's'}"
    return Summary(text, tuple(problems.values()))


def unmet(status: dict[str, Any], type_: str, expected: str) -> list[str]:
    """Returns a line for each condition of a type that does not have the expected status.

    A condition of the resource itself takes precedence over those of its listeners.
    """
    found = [
        (name, each)
        for name, section in sections(status)
        for each in section["conditions"]
        if each["type"] == type_
    ]
    if not found:
        return [f"no condition of type {type_}"]
    own = [(name, each) for name, each in found if not name]
    return [_line(name, each) for name, each in own or found if each["status"] != expected]


def _line(section: str, condition: Mapping[str, Any]) -> str:
    return ": ".join(filter(None, (section, _state(condition), condition["message"])))


def _state(condition: Mapping[str, Any]) -> str:
    return f"{condition['type']}={condition['status']} ({condition['reason']})"
