"""JSON and YAML output of the `mesh` commands. Scripts depend on these formats."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from kvstore.cli.go_format import is_repeated
from kvstore.extensions.mesh.status.summary import with_status

_JSON_FIELDS: Final = ("before", "after")
"""Fields that contain JSON, or are empty."""


def message_to_dict(message: Any) -> dict[str, Any]:
    """Converts a kvstore.mesh.v1 message to a dict that includes every field."""
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if is_repeated(field):
            fields[field.name] = [message_to_dict(it) if field.message_type else it for it in value]
        elif field.message_type:
            fields[field.name] = message_to_dict(value) if message.HasField(field.name) else None
        elif field.enum_type:
            fields[field.name] = field.enum_type.values_by_number[value].name.lower()
        elif field.name in _JSON_FIELDS:
            fields[field.name] = json.loads(value) if value else None
        else:
            fields[field.name] = value
    return fields


def _resources(resources: Sequence[Any]) -> list[dict[str, Any]]:
    return [with_status(it.value, it.generation, it.status) for it in resources if not it.problem]


def resources_json(resources: Sequence[Any], *, single: bool) -> Any:
    """Returns the resources as applied, in a List unless `single` is set and there is exactly
    one."""
    values = _resources(resources)
    if single and len(values) == 1:
        return values[0]
    return {"apiVersion": "v1", "kind": "List", "items": values}


def yaml_text(resources: Sequence[Any]) -> str:
    """Returns the resources as a multi-document YAML stream."""
    import yaml

    values = _resources(resources)
    return yaml.safe_dump_all(values, sort_keys=False, allow_unicode=True, width=100).rstrip("\n")
