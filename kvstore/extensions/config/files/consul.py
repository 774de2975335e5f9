"""Reads the output of `consul kv export`: a list of keys with their flags and Base64 values."""

from __future__ import annotations

import binascii

from yaml import MappingNode, Node, ScalarNode, SequenceNode

from kvstore.base.parsing.strict_yaml import DocumentError
from kvstore.extensions.config.files.document_reader import decode_base64, error_at, name_of


def is_export(root: Node) -> bool:
    """Returns whether a document is such a list. No other format has a list at the top."""
    return isinstance(root, SequenceNode)


def values_of_export(root: Node, source: str, prefix: str, *, drop_flags: bool) -> dict[str, bytes]:
    """Returns the values by name. Consul's keys are complete, so `prefix` is removed from keys that
    start with it."""
    if not root.value:
        problem = "the export has no keys; check its prefix, or for no keys at all, write {}"
        raise error_at(source, root, problem)
    values: dict[str, bytes] = {}
    for entry in root.value:
        key, flags, encoded = _fields(entry, source)
        if flags != "0" and not drop_flags:
            problem = (
                f"key {key!r:.200} has the flags {flags:.30}, which an ordinary key cannot store; "
                "pass --drop-flags to apply only the values"
            )
            raise error_at(source, entry, problem)
        if key in values:
            raise error_at(source, entry, f"duplicate key {key!r:.200}")
        try:
            values[key] = decode_base64(encoded)
        except binascii.Error as error:
            problem = f"the value of {key!r:.200} is not valid Base64: {error}"
            raise error_at(source, entry, problem) from None
    return _without_prefix(values, source, prefix.removeprefix("/"))


def _fields(entry: Node, source: str) -> tuple[str, str, str]:
    """Returns the key, the flags and the encoded value of an entry."""
    pairs = entry.value if isinstance(entry, MappingNode) else ()
    fields = {
        name.value.lower(): node.value if node.style or node.value != "null" else ""
        for name, node in pairs
        if isinstance(name, ScalarNode) and isinstance(node, ScalarNode)
    }
    if "key" not in fields or "value" not in fields:
        problem = (
            "expected a mapping such as `name: value`, or the output of `consul kv export`, whose "
            "entries have a key and a value"
        )
        raise error_at(source, entry, problem)
    return name_of(source, entry, fields["key"]), fields.get("flags", "0"), fields["value"]


def _without_prefix(values: dict[str, bytes], source: str, prefix: str) -> dict[str, bytes]:
    outside = [key for key in values if not key.startswith(prefix)]
    if 0 < len(outside) < len(values):
        raise DocumentError(
            f"{source}: some keys are under {prefix!r:.200}, but {outside[0]!r:.200} is not; run "
            f"`consul kv export` with that prefix, or apply the file to another one"
        )
    return {key.removeprefix(prefix): value for key, value in values.items()}
