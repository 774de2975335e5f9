"""A strict reader for handwritten YAML and JSON that reports the line and field of every error.

Scalars keep their source text (`1.10`, `007`, `on`), and the caller chooses their type. Duplicate
keys are errors. Files must be UTF-8.
"""

from __future__ import annotations

import difflib
import json
import re
from collections import Counter
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any

import yaml

from kvstore.base.parsing.text_files import EncodingError, decode

_TAG = "tag:yaml.org,2002:"
_NUMBER_LENGTH_MAX = 100
_BRACKETS_MAX = 100
_SCALAR_TAGS = ("str", "int", "float", "bool", "timestamp")
"""The YAML tags of scalars that are accepted where a string is expected."""


class DocumentError(ValueError):
    """A syntax or validation error. The message includes the file, the line and the field."""

    source_node: SourceNode | None = None
    """The location of the error, or None if the document could not be parsed."""
    problem: str = ""
    """The error message without the location."""


class _Loader(yaml.SafeLoader):
    """A loader that limits bracket nesting, because each level makes further parsing slower."""

    def fetch_flow_collection_start(self, TokenClass: Any) -> None:  # noqa: N803 - yaml's name
        if self.flow_level >= _BRACKETS_MAX:
            raise DocumentError("the document is nested too deeply")
        super().fetch_flow_collection_start(TokenClass)


def parse_json(text: str) -> Any:
    """Parses JSON. Raises ValueError for invalid syntax and duplicate keys."""
    try:
        return json.loads(text, object_pairs_hook=_object)
    except RecursionError:
        raise DocumentError("the document is nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        duplicate = next(
            name for name, count in Counter(name for name, _ in pairs).items() if count > 1
        )
        raise DocumentError(f"duplicate key {duplicate[:60]!r}")
    return fields


def read_yaml(path: Path, bytes_max: int) -> SourceNode | None:
    """Reads a YAML file, or returns None if it is empty. Raises DocumentError or OSError."""
    return parse_yaml(read_limited(path, bytes_max), str(path))


def read_limited(path: Path, bytes_max: int) -> bytes:
    """Returns a file's content. Raises DocumentError if it exceeds `bytes_max`."""
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise DocumentError(f"{path}: file is larger than {bytes_max} bytes")
    return content


def parse_yaml(content: bytes, source: str) -> SourceNode | None:
    """Parses a YAML document, or returns None if it is empty.

    Raises DocumentError, with `source` as the file name.
    """
    root = parse_with(content, source, lambda text: yaml.compose(text, Loader=_Loader))
    return None if root is None else SourceNode(root, source, "")


def parse_yaml_stream(content: bytes, source: str) -> list[SourceNode]:
    """Parses a stream of documents separated by `---`, skipping empty ones. Raises
    DocumentError."""

    def compose(text: str) -> list[yaml.Node]:
        if "\t" in text and text.lstrip().startswith("{"):
            text = _without_tabs(text)
        return [root for root in yaml.compose_all(text, Loader=_Loader) if root]

    roots = [SourceNode(root, source, "") for root in parse_with(content, source, compose)]
    return [node for node in roots if not node.is_empty]


def _without_tabs(text: str) -> str:
    """Replaces tabs with spaces if `text` is JSON.

    YAML rejects tabs as indentation, and JSON strings cannot contain literal tabs.
    """
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return text
    return text.replace("\t", " ")


def parse_with[T](content: bytes, source: str, compose: Callable[[str], T]) -> T:
    """Passes a file's text to a YAML parser, and converts its errors to DocumentError."""
    text = ""
    try:
        text = decode(content)
        return compose(text)
    except (DocumentError, EncodingError) as error:
        raise DocumentError(f"{source}: {error}") from None
    except yaml.MarkedYAMLError as error:
        number = error.problem_mark.line if error.problem_mark else 0
        # A no-break space is hard to spot, because it looks like an ordinary space.
        near = "".join(text.split("\n")[max(number - 1, 0) : number + 1])
        hint = "; there is a no-break space (U+00A0) nearby" if "\xa0" in near else ""
        if "\t" in near and not hint:
            hint = "; there is a tab nearby, and YAML is indented with spaces"
        raise DocumentError(f"{source}:{number + 1}: invalid YAML: {error.problem}{hint}") from None
    except yaml.reader.ReaderError as error:
        line = text.partition(chr(error.character))[0].count("\n") + 1
        raise DocumentError(
            f"{source}:{line}: invalid YAML: remove the character U+{error.character:04X}, or "
            "write it as an escape in double quotes"
        ) from None
    except (yaml.YAMLError, RecursionError) as error:
        raise DocumentError(f"{source}: invalid YAML: {error}") from None


def node_from_json(value: Any, source: str) -> SourceNode:
    """Wraps the result of `json.loads` in a `SourceNode` that has no line numbers."""
    return SourceNode(_node(value), source, "")


def _node(value: Any) -> yaml.Node:
    match value:
        case dict():
            pairs = [
                (yaml.ScalarNode(_TAG + "str", name), _node(each)) for name, each in value.items()
            ]
            return yaml.MappingNode(_TAG + "map", pairs)
        case list():
            return yaml.SequenceNode(_TAG + "seq", [_node(each) for each in value])
        case str():
            return yaml.ScalarNode(_TAG + "str", value)
        case bool():
            return yaml.ScalarNode(_TAG + "bool", "true" if value else "false")
        case None:
            return yaml.ScalarNode(_TAG + "null", "null")
        case _:
            return yaml.ScalarNode(_TAG + type(value).__name__, str(value))


def _set_position(root: yaml.Node, mark: yaml.Mark | None) -> None:
    """Sets the source position of every node under `root` to `mark`."""
    pending, seen = [root], set[int]()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        node.start_mark = mark
        if isinstance(node, yaml.MappingNode):
            pending += (each for pair in node.value for each in pair)
        elif isinstance(node, yaml.SequenceNode):
            pending += node.value


class SourceNode:
    """A node of a parsed document, with its source location and field path."""

    def __init__(
        self, node: yaml.Node, source: str, field: str, name: yaml.Node | None = None
    ) -> None:
        self._node = node
        self._start = (name or node).start_mark
        self._source = source
        self.field = field

    def __str__(self) -> str:
        at = f"{self._source}:{self.line}" if self.line else self._source
        return f"{at}: {self.field}" if self.field else at

    @property
    def line(self) -> int:
        """The 1-based line on which the node starts, or 0 if it was not read from a file."""
        return self._start.line + 1 if self._start else 0

    def as_root(self) -> SourceNode:
        """Returns this node as the root of a document, so that field paths start here."""
        return SourceNode(self._node, self._source, "")

    def empty(self, name: str) -> SourceNode:
        """Returns an empty mapping that stands in for the omitted field `name`."""
        return SourceNode(yaml.MappingNode(_TAG + "map", []), self._source, name, self._node)

    def without(self, names: Container[str]) -> SourceNode:
        """Returns a copy of this mapping without the given fields."""
        pairs = [
            (yaml.ScalarNode(_TAG + "str", name, each._start), each._node)
            for name, each in self.pairs().items()
            if name not in names
        ]
        return SourceNode(
            yaml.MappingNode(_TAG + "map", pairs, self._start), self._source, self.field
        )

    def wrapped_in(self, field: str, name: str) -> SourceNode:
        """Returns a mapping at the path `field` that contains this node under the key `name`."""
        key = yaml.ScalarNode(_TAG + "str", name, self._start)
        return SourceNode(
            yaml.MappingNode(_TAG + "map", [(key, self._node)]), self._source, field, key
        )

    def document(self) -> SourceNode:
        """Parses this string as an embedded YAML document.

        For a literal block scalar (`|`), line numbers refer to the enclosing file.
        """
        text = self.text()
        mark = self._node.start_mark
        has_lines = mark is not None and getattr(self._node, "style", None) == "|"
        try:
            # Pad with empty lines so that line numbers match the enclosing file.
            before = "\n" * (mark.line + 1) if has_lines else ""
            root = yaml.compose(before + text, Loader=_Loader)
        except (yaml.YAMLError, DocumentError, RecursionError) as error:
            reason = getattr(error, "problem", "") or error
            raise self.error(f"the string is not valid YAML: {reason}") from None
        if root is None:
            return self.empty(self.field)
        if not has_lines:
            _set_position(root, mark)
        return SourceNode(root, self._source, self.field)

    def error(self, problem: object) -> DocumentError:
        """Returns a validation error located at this node."""
        error = DocumentError(f"{self}: {problem}")
        error.source_node, error.problem = self, str(problem)
        return error

    def read[T](self, read: Callable[[SourceNode], T]) -> T:
        """Returns `read(self)`, adding the line and field to any ValueError."""
        try:
            return read(self)
        except DocumentError:
            raise
        except ValueError as error:
            raise self.error(error) from None

    @property
    def is_empty(self) -> bool:
        """Whether the value is null, as in `name:` without a value."""
        return self._is("null")

    @property
    def is_text(self) -> bool:
        """Whether the node is a scalar that `text` accepts."""
        return self._is(*_SCALAR_TAGS)

    @property
    def is_mapping(self) -> bool:
        return isinstance(self._node, yaml.MappingNode)

    @property
    def is_list(self) -> bool:
        return isinstance(self._node, yaml.SequenceNode)

    def _is(self, *tags: str) -> bool:
        kinds = [_TAG + tag for tag in tags]
        return isinstance(self._node, yaml.ScalarNode) and self._node.tag in kinds

    def items(self) -> list[SourceNode]:
        """Returns the items of a list."""
        if not self.is_list:
            raise self.error("expected a list")
        return [
            SourceNode(node, self._source, f"{self.field}[{index}]")
            for index, node in enumerate(self._node.value)
        ]

    def pairs(self) -> dict[str, SourceNode]:
        """Returns the fields of a mapping in source order.

        The mapping's own fields take precedence over those merged in with `<<`.
        """
        fields: dict[str, SourceNode] = {}
        pending, seen = [self._node], set[int]()
        while pending:
            node = pending.pop(0)
            # Skip mappings that were already merged, because a mapping may refer to itself.
            if id(node) not in seen:
                seen.add(id(node))
                own, merged = SourceNode(node, self._source, self.field)._own_pairs()
                fields = own | fields
                pending = merged + pending
        return fields

    def _own_pairs(self) -> tuple[dict[str, SourceNode], list[yaml.Node]]:
        if not self.is_mapping:
            raise self.error("expected a mapping (name: value)")
        own: dict[str, SourceNode] = {}
        merged: list[yaml.Node] = []
        for key, value in self._node.value:
            key_node = SourceNode(key, self._source, self.field)
            if not isinstance(key, yaml.ScalarNode):
                raise key_node.error("field names must be strings")
            if key.tag == _TAG + "merge":
                merged += value.value if isinstance(value, yaml.SequenceNode) else [value]
            elif key.value in own:
                raise key_node.error(f"duplicate key {key.value}")
            else:
                inner = f"{self.field}.{key.value}" if self.field else str(key.value)
                own[key.value] = SourceNode(value, self._source, inner, key)
        return own, merged

    def text(self) -> str:
        """Returns a scalar's source text."""
        if not self._is(*_SCALAR_TAGS):
            raise self.error("expected a string")
        text = str(self._node.value)
        if "\0" in text:
            raise self.error("the string contains a NUL character")
        return text if text.isascii() else self._join_surrogates(text)

    def _join_surrogates(self, text: str) -> str:
        """Combines the surrogate pairs of JSON escapes, which the YAML parser leaves separate."""
        try:
            return text.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            raise self.error("the string contains an unpaired surrogate") from None

    def strings(self) -> tuple[str, ...]:
        """Returns a list of scalars as strings."""
        return tuple(each.text() for each in self.items())

    @property
    def is_number(self) -> bool:
        """Whether the node is an unquoted integer."""
        return self._is("int")

    def number(self) -> int:
        """Returns an integer such as `80`, `1_000` or `0x50`."""
        text = self._node.value if self.is_number else ""
        if len(text) > _NUMBER_LENGTH_MAX:
            raise self.error(f"the number {text:.20}… is too long")
        if re.fullmatch(r"[+-]?0[0-9_]+", text):
            raise self.error(f"{text:.40} could be decimal or octal; remove the leading zeros")
        try:
            return int(text.replace("_", ""), 0)
        except ValueError:
            raise self.error("expected an integer") from None

    def decimal(self) -> float:
        """Returns an integer or decimal number, such as `80` or `12.5`, as a float."""
        if not self._is("float"):
            return float(self.number())
        text = self._node.value.replace("_", "")
        if not re.fullmatch(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,3})?", text):
            raise self.error("expected a number")
        return float(text)

    @property
    def is_flag(self) -> bool:
        """Whether the node is an unquoted boolean."""
        return self._is("bool")

    def flag(self) -> bool:
        """Returns a boolean: true, yes, on, false, no or off."""
        if not self.is_flag:
            raise self.error("expected true or false")
        return self._node.value.lower() in ("true", "yes", "on")


class Fields:
    """A reader that consumes the fields of a mapping one by one and rejects any that remain."""

    def __init__(self, node: SourceNode) -> None:
        self._node = node
        self._remaining = node.pairs()
        self._known_names: list[str] = []

    def __contains__(self, name: str) -> bool:
        return name in self._remaining

    def error(self, problem: object) -> DocumentError:
        """Returns a validation error for the mapping as a whole."""
        return self._node.error(problem)

    def take[T](self, name: str, read: Callable[[SourceNode], T], default: T | None = None) -> T:
        """Consumes and parses one field, which is required unless it has a default."""
        self._known_names.append(name)
        node = self._remaining.pop(name, None)
        if node is None:
            if default is None:
                raise self.error(f"{name} is missing")
            return default
        return node.read(read)

    def finish(self) -> None:
        """Raises DocumentError if the mapping has a field that was not consumed."""
        for name, node in self._remaining.items():
            suggestions = difflib.get_close_matches(name, self._known_names, 1)
            hint = (
                f"; did you mean {suggestions[0]}?"
                if suggestions
                else f"; valid fields are {', '.join(self._known_names)}"
            )
            raise node.error(f"unknown field{hint}")
