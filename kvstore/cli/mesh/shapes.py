"""JSON and YAML output of the `mesh` commands. Scripts depend on these formats."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from kvstore.cli.gotext import is_repeated
from kvstore.mesh.status.summary import with_status

__all__ = ("documents", "shape", "yaml_text")

_VALUES: Final = ("before", "after")
"""Fields that contain JSON, or are empty."""


def shape(message: Any) -> dict[str, Any]:
    """Converts a kvstore.mesh.v1 message to a dict that includes every field."""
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
    """Returns the resources as applied, in a List unless `single` is set and there is exactly
    one."""
    values = _resources(found)
    if single and len(values) == 1:
        return values[0]
    return {"apiVersion": "v1", "kind": "List", "items": values}


def yaml_text(found: Sequence[Any]) -> str:
    """Returns the resources as a multi-document YAML stream."""
    import yaml

    values = _resources(found)
    return yaml.safe_dump_all(values, sort_keys=False, allow_unicode=True, width=100).rstrip("\n")
