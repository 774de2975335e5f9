"""Reads YAML and JSON documents, in which nested mappings stand for the slashes of a name.

A scalar is stored as it is typed. A list is stored as one JSON value, so that replacing it with a
shorter one leaves nothing behind.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import yaml
from yaml import MappingNode, Node, ScalarNode, SequenceNode

from kvstore.base.parsing.strict_yaml import DocumentError, parse_with
from kvstore.extensions.config.limits import FILE_BYTES_MAX, KEYS_MAX, NESTING_MAX

TAG: Final = "tag:yaml.org,2002:"
BASE64_FIELD: Final = "$base64"
"""A mapping with only this field is a binary value, for which JSON has no other notation."""
JSON_LITERAL: Final = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
"""The unquoted scalars that stay unquoted in the JSON of a list."""

_STANDARD_TAGS: Final = frozenset(
    TAG + each
    for each in ("str", "int", "float", "bool", "null", "timestamp", "binary", "map", "seq")
)
_JSON_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_TOO_DEEP: Final = f"the document is nested more than {NESTING_MAX} levels deep"
_NODES_MAX: Final = 2_000_000
"""The nodes that are visited at most. Aliases can repeat a node any number of times."""


def compose(content: bytes, source: str, *, is_json: bool) -> Node:
    """Parses a file."""
    try:
        root = parse_with(content, source, _compose_json if is_json else _compose_yaml)
    except json.JSONDecodeError as error:
        raise DocumentError(f"{source}:{error.lineno}: invalid JSON: {error.msg}") from None
    if root is None:
        raise DocumentError(f"{source}: the file has no content; for no keys at all, write {{}}")
    return root


def _compose_yaml(text: str) -> Node | None:
    """Uses libyaml, which is ten times as fast as the parser of `strict_yaml`. The depth is checked
    first, because its composer would overflow the stack."""
    with suppress(json.JSONDecodeError):
        if text.lstrip().startswith(("{", "[")):
            return _compose_json(text)  # YAML reads a few of JSON's strings differently.
    depth = 0
    for event in yaml.parse(text, Loader=yaml.CBaseLoader):
        if isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        elif isinstance(event, yaml.CollectionStartEvent) and (depth := depth + 1) > NESTING_MAX:
            assert event.start_mark is not None
            raise DocumentError(f"line {event.start_mark.line + 1}: {_TOO_DEEP}")
    roots = yaml.compose_all(text, Loader=yaml.CBaseLoader)
    documents: list[Node] = [each for each in roots if each.value != ""]
    if len(documents) > 1:
        problem = "a second document starts here; a file can have only one"
        raise yaml.MarkedYAMLError(problem=problem, problem_mark=documents[1].start_mark)
    return documents[0] if documents else None


def _compose_json(text: str) -> Node:
    def literal(source_text: str) -> Node:
        return ScalarNode(TAG + "str", source_text)

    def mapping(pairs: list[tuple[str, Any]]) -> Node:
        return MappingNode(TAG + "map", [(node(name), node(value)) for name, value in pairs])

    def node(value: Any) -> Node:
        if isinstance(value, str):
            return ScalarNode(TAG + "str", value, style='"')
        if isinstance(value, list):
            return SequenceNode(TAG + "seq", [node(each) for each in value])
        return value if isinstance(value, Node) else literal(json.dumps(value))

    decoder = json.JSONDecoder(
        object_pairs_hook=mapping, parse_int=literal, parse_float=literal, parse_constant=literal
    )
    try:
        root = node(decoder.decode(text))
    except RecursionError:
        raise DocumentError(_TOO_DEEP) from None
    _mark_strings(root, text)
    return root


def _mark_strings(root: Node, text: str) -> None:
    """Gives each string of a JSON document its line, which the `json` module does not report."""
    offsets = (found.start() for found in _JSON_STRING.finditer(text))
    pending, line, position = [root], 0, 0
    while pending:
        node = pending.pop()
        if isinstance(node, MappingNode):
            pending += (each for pair in reversed(node.value) for each in reversed(pair))
        elif isinstance(node, SequenceNode):
            pending += reversed(node.value)
        elif isinstance(node, ScalarNode) and node.style:
            previous, position = position, next(offsets)
            line += text.count("\n", previous, position)
            node.start_mark = yaml.Mark("", position, line, 0, None, 0)


def error_at(source: str, node: Node, problem: str) -> DocumentError:
    """Returns an error that names the line of a node."""
    if isinstance(node, MappingNode) and node.value and not node.start_mark:
        node = node.value[0][0]
    line = f":{node.start_mark.line + 1}" if node.start_mark else ""
    return DocumentError(f"{source}{line}: {problem}")


def name_of(source: str, node: Node, text: str) -> str:
    """Checks a name, in which only the escapes of JSON can have produced a surrogate."""
    try:
        return text.encode(errors="surrogateescape").decode(errors="surrogateescape")
    except UnicodeEncodeError:
        raise error_at(source, node, f"{text!r:.200} has half of a surrogate pair") from None


def decode_base64(text: str) -> bytes:
    """Decodes Base64, which may be wrapped in lines. Raises binascii.Error."""
    return base64.b64decode("".join(text.split()).encode(errors="replace"), validate=True)


def values_of(root: Node, source: str) -> dict[str, bytes]:
    """Returns the values of a document by name."""
    if not isinstance(root, MappingNode):
        problem = "expected a mapping such as `name: value`; for `NAME=value`, pass --format env"
        raise error_at(source, root, problem)
    reader = _Reader(source)
    reader.add_mapping(root, "", 1)
    return reader.values


class _Reader:
    """Collects the values of one document."""

    def __init__(self, source: str) -> None:
        self.values: dict[str, bytes] = {}
        self._source = source
        self._nodes_left = _NODES_MAX
        self._chars_left = FILE_BYTES_MAX

    def add_mapping(self, mapping: MappingNode, path: str, depth: int) -> None:
        """Adds the values under a mapping, whose names start with `path`."""
        for field, (key, node) in self._fields(mapping, depth).items():
            name = path + field
            self._charge(key, len(name))
            encoded = _base64_of(node)
            if encoded is None and isinstance(node, MappingNode) and node.value:
                self.add_mapping(node, name + "/", depth + 1)
            elif name in self.values:
                raise error_at(self._source, key, f"duplicate key {name!r:.200}")
            elif len(self.values) == KEYS_MAX:
                raise error_at(self._source, key, f"the file has more than {KEYS_MAX} keys")
            elif encoded is not None:
                self.values[name] = self._binary(encoded)
            else:
                self.values[name] = self._value(name, node, depth)

    def _value(self, name: str, node: Node, depth: int) -> bytes:
        is_scalar = isinstance(node, ScalarNode)
        text = self._text(node) if is_scalar else "".join(self._json(node, depth + 1))
        try:
            return text.encode()
        except UnicodeEncodeError:
            problem = f"the value of {name!r:.200} has half of a surrogate pair"
            raise error_at(self._source, node, problem) from None

    def _fields(self, mapping: MappingNode, depth: int) -> dict[str, tuple[Node, Node]]:
        """Returns the key and the value of each field, including those merged in with `<<`."""
        self._enter(mapping, depth)
        own: dict[str, tuple[Node, Node]] = {}
        merged: dict[str, tuple[Node, Node]] = {}
        for key, node in mapping.value:
            name = self._name(key)
            if name == "<<" and not key.style:
                for other in node.value if isinstance(node, SequenceNode) else [node]:
                    if not isinstance(other, MappingNode):
                        raise error_at(self._source, key, "only mappings can be merged with <<")
                    for field, pair in self._fields(other, depth + 1).items():
                        merged.setdefault(field, pair)
            elif name in own:
                raise error_at(self._source, key, f"duplicate key {name!r:.200}")
            else:
                own[name] = key, node
        return merged | own

    def _name(self, key: Node) -> str:
        if not isinstance(key, ScalarNode):
            problem = "a name must be text; put a value that starts with { or [ in quotes"
            raise error_at(self._source, key, problem)
        if key.tag == TAG + "binary":
            return self._binary(key).decode(errors="surrogateescape")
        self._charge(key, len(key.value))
        return name_of(self._source, key, key.value)

    def _json(self, node: Node, depth: int) -> Iterator[str]:
        """Yields the parts of a node's compact JSON."""
        if isinstance(node, MappingNode):
            yield "{"
            for position, (name, (_, value)) in enumerate(self._fields(node, depth).items()):
                yield ("," if position else "") + json.dumps(name, ensure_ascii=False) + ":"
                yield from self._json(value, depth + 1)
            yield "}"
        elif isinstance(node, SequenceNode):
            self._enter(node, depth)
            yield "["
            for position, item in enumerate(node.value):
                yield "," if position else ""
                yield from self._json(item, depth + 1)
            yield "]"
        elif node.tag == TAG + "binary":
            raise error_at(self._source, node, "a list cannot hold a binary value")
        else:
            text = self._text(node)
            is_literal = not getattr(node, "style", "") and JSON_LITERAL.fullmatch(text)
            yield text if is_literal else json.dumps(text, ensure_ascii=False)

    def _binary(self, node: Node) -> bytes:
        try:
            return decode_base64(self._text(node))
        except binascii.Error as error:
            raise error_at(self._source, node, f"invalid Base64: {error}") from None

    def _text(self, node: Node) -> str:
        text: str = node.value
        self._charge(node, len(text))
        return text

    def _enter(self, collection: Node, depth: int) -> None:
        if depth > NESTING_MAX:
            raise error_at(self._source, collection, _TOO_DEEP)
        self._charge(collection, 0)

    def _charge(self, node: Node, chars: int) -> None:
        """Checks a node's tag, and counts it toward the limits."""
        if node.tag not in _STANDARD_TAGS:
            problem = f"unknown tag {node.tag!r:.60}; put a value that starts with ! in quotes"
            raise error_at(self._source, node, problem)
        self._nodes_left -= 1
        self._chars_left -= chars
        if self._nodes_left < 0 or self._chars_left < 0:
            raise error_at(
                self._source, node, "the document is too large with its aliases expanded"
            )


def _base64_of(node: Node) -> Node | None:
    """Returns the scalar with the Base64 of a binary value, or None for any other value."""
    if isinstance(node, MappingNode) and len(node.value) == 1:
        key, encoded = node.value[0]
        return encoded if key.value == BASE64_FIELD and isinstance(encoded, ScalarNode) else None
    return node if isinstance(node, ScalarNode) and node.tag == TAG + "binary" else None
