"""Answers about the mesh as JSON and YAML, on which scripts rely."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from kvstore.cli.gotext import is_repeated
from kvstore.mesh.status.summary import with_status

__all__ = ("documents", "shape", "yaml_text")

_VALUES: Final = ("before", "after")
"""These fields contain JSON. They may be empty."""


def shape(message: Any) -> dict[str, Any]:
    """A message of kvstore.mesh.v1 with all of its fields, by their names there."""
    found: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if is_repeated(field):
            found[field.name] = [shape(it) if field.message_type else it for it in value]
        elif field.message_type:
            found[field.name] = shape(value) if message.HasField(field.name) else None
        elif field.enum_type:
            found[field.name] = field.enum_type.values_by_number[value].name.lower()
        elif field.name in _VALUES:
            found[field.name] = json.loads(value) if value else None
        else:
            found[field.name] = value
    return found


def _resources(found: Sequence[Any]) -> list[dict[str, Any]]:
    return [with_status(it.value, it.generation, it.status) for it in found if not it.problem]


def documents(found: Sequence[Any], *, single: bool) -> Any:
    """The documents as they were applied. `single` says that one was asked for, and no list."""
    values = _resources(found)
    if single and len(values) == 1:
        return values[0]
    return {"apiVersion": "v1", "kind": "List", "items": values}


def yaml_text(found: Sequence[Any]) -> str:
    """The same documents in YAML, one after the other."""
    import yaml

    values = _resources(found)
    return yaml.safe_dump_all(values, sort_keys=False, allow_unicode=True, width=100).rstrip("\n")
