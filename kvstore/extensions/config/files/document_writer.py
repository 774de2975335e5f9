"""Writes values as a YAML or JSON document that `document_reader` reads back exactly.

Names are sorted and lines are never folded, so that a change to one key changes one line.
"""

from __future__ import annotations

import base64
import json
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

import yaml
from yaml import MappingNode, Node, ScalarNode, SequenceNode

from kvstore.extensions.config.files.document_reader import BASE64_FIELD, JSON_LITERAL, TAG
from kvstore.extensions.config.limits import NESTING_MAX

type _Tree = dict[str, _Tree | list[Any] | str | bytes]
"""A value is bytes only if it is binary."""

_LEVELS_MAX: Final = NESTING_MAX // 4
"""The levels of a name that become mappings, and the levels of a list that is written as one."""
_NEVER_FOLD: Final = 2**30
_LITERAL_TAGS: Final = {bool: "bool", int: "int", type(None): "null"}


def to_yaml(values: Mapping[str, bytes]) -> str:
    """Returns a YAML document."""
    root = _node(_nest(values, 1), is_in_list=False)
    text: str = yaml.serialize(root, Dumper=yaml.CSafeDumper, allow_unicode=True, width=_NEVER_FOLD)
    return text


def to_json(values: Mapping[str, bytes]) -> str:
    """Returns a JSON document."""
    text = json.dumps(_nest(values, 1), indent=2, ensure_ascii=False, default=binary_json)
    # The surrogates of a name that is not UTF-8 become JSON escapes.
    return text.encode(errors="backslashreplace").decode() + "\n"


def binary_json(value: bytes) -> dict[str, str]:
    """Returns the JSON notation of a binary value."""
    return {BASE64_FIELD: base64.b64encode(value).decode()}


def text_of(value: bytes) -> str | None:
    """Returns a value as text, or None if it is binary."""
    try:
        return None if b"\0" in value else value.decode()
    except UnicodeDecodeError:
        return None


def _nest(values: Mapping[str, bytes], level: int) -> _Tree:
    """Groups names by their first segment. If that is a name too, the others keep their slash."""
    tree: _Tree = {}
    folders: defaultdict[str, dict[str, bytes]] = defaultdict(dict)
    for name, value in values.items():
        folder, slash, rest = name.partition("/")
        if slash and level < _LEVELS_MAX:
            folders[folder][rest] = value
        else:
            tree[name] = _readable(value)
    for folder, inner in folders.items():
        nested = _nest(inner, level + 1)
        if folder in tree or list(nested) == [BASE64_FIELD]:
            tree.update((f"{folder}/{name}", each) for name, each in nested.items())
        else:
            tree[folder] = nested
    return dict(sorted(tree.items()))


def _readable(value: bytes) -> list[Any] | str | bytes:
    """Returns a value as a list if that would be stored as the same bytes, or else as text."""
    text = text_of(value)
    if text is None or not text.startswith("["):
        return value if text is None else text
    try:
        items: list[Any] = json.loads(text)
    except ValueError, RecursionError:
        return text
    if _is_exact(items, 1) and json.dumps(items, ensure_ascii=False, separators=(",", ":")) == text:
        return items
    return text


def _is_exact(item: Any, level: int) -> bool:
    """Returns whether an item is neither too deep nor has a float, whose digits could change."""
    if isinstance(item, list | dict):
        inner = item.values() if isinstance(item, dict) else item
        return level < _LEVELS_MAX and all(_is_exact(each, level + 1) for each in inner)
    return not isinstance(item, float)


def _node(item: Any, *, is_in_list: bool) -> Node:
    """The emitter quotes every string that other YAML readers would take for another type."""
    if isinstance(item, str):
        must_quote = is_in_list and JSON_LITERAL.fullmatch(item)
        return ScalarNode(TAG + "str", item, style="'" if must_quote else _style_of(item))
    if isinstance(item, dict):
        pairs = [(_name(name), _node(each, is_in_list=is_in_list)) for name, each in item.items()]
        return MappingNode(TAG + "map", pairs, flow_style=False)
    if isinstance(item, list):
        nodes = [_node(each, is_in_list=True) for each in item]
        return SequenceNode(TAG + "seq", nodes, flow_style=False)
    if isinstance(item, bytes):
        return ScalarNode(TAG + "binary", base64.encodebytes(item).decode(), style="|")
    return ScalarNode(TAG + _LITERAL_TAGS[type(item)], json.dumps(item))


def _style_of(text: str) -> str | None:
    return "|" if "\n" in text else None


def _name(name: str) -> Node:
    encoded = name.encode(errors="surrogateescape")
    if encoded.decode(errors="replace") == name:
        return ScalarNode(TAG + "str", name)
    return ScalarNode(TAG + "binary", base64.b64encode(encoded).decode())
