"""Prepares manifests for `mesh apply`: parses them and computes the change to each resource."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from kvstore.base.parsing.go_values import json_object
from kvstore.extensions.mesh.limits import RESOURCES_MAX
from kvstore.extensions.mesh.lint import LintWarning, check
from kvstore.extensions.mesh.lint.access import without_keys
from kvstore.extensions.mesh.lint.gateway import check_decidable
from kvstore.extensions.mesh.manifests.diff import FieldChange, changes
from kvstore.extensions.mesh.manifests.parser import Problem, duplicate_warning, encode, read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import ServiceView
from kvstore.extensions.mesh.resources.model import LATER_KINDS, AnyResource
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError


class Manifest(NamedTuple):
    """A manifest to apply."""

    name: str
    content: bytes


class ParsedResource(NamedTuple):
    """A parsed resource with its source file and serialized value."""

    source: str
    """The file name."""
    resource: AnyResource
    value: bytes
    """The value that will be stored."""


class LoadResult(NamedTuple):
    """The result of parsing several manifests."""

    resources: tuple[ParsedResource, ...]
    problems: tuple[Problem, ...]

    @property
    def errors(self) -> tuple[Problem, ...]:
        """The errors, without warnings. If there are any, nothing is applied."""
        return tuple(each for each in self.problems if not each.is_warning)


def load(files: Iterable[Manifest], scope: Scope, *, are_new: bool = True) -> LoadResult:
    """Parses manifests, in which each resource may appear only once. If `are_new` is set, the
    resources are about to be applied, and JWT rules that can never work are rejected."""
    found: dict[bytes, ParsedResource] = {}
    problems: list[Problem] = []
    for file in files:
        reading = read(file.content, file.name, scope)
        problems += reading.problems
        for resource in reading.resources:
            if are_new and (unverifiable := list(without_keys(resource))):
                problems += (
                    Problem(file.name, each.line, each.field, each.text, resource=str(resource))
                    for each in unverifiable
                )
                continue
            if resource.kind in LATER_KINDS and (earlier := found.pop(resource.key, None)):
                problems += duplicate_warning(earlier.resource, resource, file.name)
            text = _excess(resource, found)
            try:
                value = b"" if text else encode(resource)
            except ValidationError as error:
                text = str(error)
            if text:
                line = resource.lines.get("spec", 0)
                problems.append(Problem(file.name, line, "", text, resource=str(resource)))
            else:
                found[resource.key] = ParsedResource(file.name, resource, value)
    return LoadResult(tuple(found.values()), tuple(problems))


def _excess(resource: AnyResource, found: dict[bytes, ParsedResource]) -> str:
    if other := found.get(resource.key):
        return f"{resource} is also defined in {other.source}; remove one of the definitions"
    if len(found) >= RESOURCES_MAX:
        return f"too many resources (maximum {RESOURCES_MAX}); apply them in batches"
    return ""


class ApplyOutcome(StrEnum):
    """The effect of applying a resource."""

    CREATED = "created"
    CHANGED = "changed"
    UNCHANGED = "unchanged"


class ApplyStep(NamedTuple):
    """The planned change to one resource."""

    parsed: ParsedResource
    outcome: ApplyOutcome
    changes: tuple[FieldChange, ...] = ()
    """The field changes, if the resource already exists."""


def step_of(parsed: ParsedResource, stored: bytes | None) -> ApplyStep:
    """Compares a resource with its stored value, which is None if it does not exist."""
    if stored is None:
        return ApplyStep(parsed, ApplyOutcome.CREATED)
    if stored == parsed.value:
        return ApplyStep(parsed, ApplyOutcome.UNCHANGED)
    found = changes(json_object(stored), parsed.resource.written)
    return ApplyStep(parsed, ApplyOutcome.CHANGED if found else ApplyOutcome.UNCHANGED, found)


def warnings(
    applied: Sequence[ParsedResource],
    active: Sequence[AnyResource],
    services: Iterable[ServiceView],
    domain: str,
    may_read: Callable[[ServiceName], bool] | None = None,
) -> list[LintWarning]:
    """Returns the lint warnings that all resources would have once the applied ones are active."""
    return check(_once_applied(applied, active), services, domain, may_read)


def conflicts(
    applied: Sequence[ParsedResource], active: Sequence[AnyResource], domain: str
) -> list[Problem]:
    """Returns the errors that depend on other resources, in file order."""
    policies = Policies(_once_applied(applied, active), Scope(domain=domain))
    return [*dict.fromkeys(problems_of(applied, check_decidable(policies)))]


def _once_applied(
    applied: Sequence[ParsedResource], active: Sequence[AnyResource]
) -> list[AnyResource]:
    keys = {each.resource.key for each in applied}
    created = {each.key: each.created for each in active if each.key in keys}
    resources = [each for each in active if each.key not in keys]
    resources += (replace(it.resource, created=created.get(it.resource.key, 0)) for it in applied)
    return resources


def problems_of(
    applied: Sequence[ParsedResource], findings: Iterable[LintWarning]
) -> list[Problem]:
    """Returns the findings that concern the applied resources, in file order."""
    sources = {each.resource.key: each.source for each in applied}
    order = {source: at for at, source in enumerate(dict.fromkeys(sources.values()))}
    found = [
        Problem(source, each.line, each.field, each.text, not each.is_error, str(each.resource))
        for each in findings
        if (source := sources.get(each.resource.key)) is not None
    ]
    return sorted(found, key=lambda each: (order[each.source], each.line))
