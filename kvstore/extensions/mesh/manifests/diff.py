"""Field-by-field comparison of two versions of a resource."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from difflib import SequenceMatcher
from typing import Any, NamedTuple

from kvstore.extensions.mesh.resources.model import AnyResource


class FieldChange(NamedTuple):
    """A changed field."""

    field: str
    """A path such as `spec.http[0].timeout`."""
    before: Any
    """The old JSON value, or None if the field was added."""
    after: Any
    """The new JSON value, or None if the field was removed."""


def diff(before: AnyResource | None, after: AnyResource | None) -> tuple[FieldChange, ...]:
    """Returns the changes between two resources, ignoring field order. None means that the resource
    does not exist."""
    return changes(before.written if before else {}, after.written if after else {})


def changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> tuple[FieldChange, ...]:
    """Returns the changes between two resources in stored form."""
    return tuple(_changes("", before, after))


def _changes(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        for name in dict.fromkeys((*before, *after)):
            inner = f"{path}.{name}" if path else str(name)
            yield from _changes(inner, before.get(name), after.get(name))
    elif isinstance(before, list) and isinstance(after, list):
        yield from _list_changes(path, before, after)
    elif before != after:
        yield FieldChange(path, before, after)


def _list_changes(path: str, before: list[Any], after: list[Any]) -> Iterator[FieldChange]:
    """Compares lists, aligning items so that an insertion or removal does not mark later items as
    changed."""
    matcher = SequenceMatcher(None, _serialized(before), _serialized(after), autojunk=False)
    for what, start, end, new_start, new_end in matcher.get_opcodes():
        if what == "equal":
            continue
        both = min(end - start, new_end - new_start)
        for at in range(both):
            inner = f"{path}[{new_start + at}]"
            yield from _changes(inner, before[start + at], after[new_start + at])
        for at in range(start + both, end):
            yield FieldChange(f"{path}[{at}]", before[at], None)
        for at in range(new_start + both, new_end):
            yield FieldChange(f"{path}[{at}]", None, after[at])


def _serialized(items: list[Any]) -> list[str]:
    return [json.dumps(item, sort_keys=True) for item in items]
