"""Reads YAML and JSON files that people write, strictly: every mistake has its line and field.

A value stays the text that was written (`1.10`, `007`, `on`), and the code that takes it says
what it has to be. A name may be only once in a mapping. The marks at the beginning of a file tell
its Unicode encoding.
"""

from __future__ import annotations

import codecs
import difflib
import json
import re
from collections import Counter
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any, TypeVar

import yaml

__all__ = (
    "BadDocument",
    "Fields",
    "Place",
    "decoded",
    "parse_json",
    "parse_yaml",
    "parse_yaml_stream",
    "place_of_json",
    "read_yaml",
)

T = TypeVar("T")

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    # This is tried before UTF-16, whose mark is the beginning of this one.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_TAG = "tag:yaml.org,2002:"
_NUMBER_LETTERS_MAX = 100
_BRACKETS_MAX = 100
_PLAIN = ("str", "int", "float", "bool", "timestamp")
"""Where a text is expected, these are taken as texts, even if they look like a number, a
truth value or a date."""


class BadDocument(ValueError):  # noqa: N818 - what it says of a file
    """The file cannot be read, or has a mistake. The text names the file, the
    line and the field."""

    place: Place | None = None
    """Where the mistake is, if the document could be read."""
    problem: str = ""
    """What is wrong there, without the place."""


class _Loader(yaml.SafeLoader):
    """Gives up early if brackets are nested too deeply, because each level makes everything behind
    it more expensive."""

    def fetch_flow_collection_start(self, TokenClass: Any) -> None:  # noqa: N803 - yaml's name
        if self.flow_level >= _BRACKETS_MAX:
            raise BadDocument("it is nested too deeply")
        super().fetch_flow_collection_start(TokenClass)


def decoded(content: bytes) -> str:
    """The text of a file. It is UTF-8, or what the first bytes say. Raises BadDocument."""
    encoding = "utf-8"
    for mark, name in _MARKS:
        if content.startswith(mark):
            content, encoding = content[len(mark) :], name
            break
    else:
        # YAML and JSON begin with an ASCII character. So zeros tell that it is UTF-16,
        # even without a mark.
        if len(content) % 2 == 0 and content[:2].count(0) == 1:
            encoding = "utf-16-be" if content[0] == 0 else "utf-16-le"
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise BadDocument(
            f"line {line} is not {encoding.upper()} (byte 0x{content[error.start]:02x}); save the "
            "file as UTF-8"
        ) from None


def parse_json(text: str) -> Any:
    """The value of a JSON text in which no object has a name twice. Raises ValueError."""
    try:
        return json.loads(text, object_pairs_hook=_object)
    except RecursionError:
        raise BadDocument("it is nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        twice = next(
            name for name, count in Counter(name for name, _ in pairs).items() if count > 1
        )
        raise BadDocument(f"{twice[:60]!r} is given twice")
    return found


def read_yaml(path: Path, bytes_max: int) -> Place | None:
    """Reads the document in a file. None if it is empty. Raises BadDocument or OSError."""
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise BadDocument(f"{path}: larger than {bytes_max} bytes")
    return parse_yaml(content, str(path))


def parse_yaml(content: bytes, source: str) -> Place | None:
    """Reads a YAML document. None if it is empty. `source` names it in errors.
    Raises BadDocument."""
    root = _composed(content, source, lambda text: yaml.compose(text, Loader=_Loader))
    return None if root is None else Place(root, source, "")


def parse_yaml_stream(content: bytes, source: str) -> list[Place]:
    """Reads all documents of a file, between lines of `---`, without empty ones.
    Raises BadDocument."""

    def compose(text: str) -> list[yaml.Node]:
        if "\t" in text and text.lstrip().startswith("{"):
            text = _without_tabs(text)
        return [root for root in yaml.compose_all(text, Loader=_Loader) if root]

    roots = [Place(root, source, "") for root in _composed(content, source, compose)]
    return [place for place in roots if not place.is_empty]


def _without_tabs(text: str) -> str:
    """Replaces tabs, which may indent JSON, but which YAML refuses. The texts in JSON have none."""
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return text
    return text.replace("\t", " ")


def _composed(content: bytes, source: str, compose: Callable[[str], T]) -> T:
    text = ""
    try:
        text = decoded(content)
        return compose(text)
    except BadDocument as error:
        raise BadDocument(f"{source}: {error}") from None
    except yaml.MarkedYAMLError as error:
        number = error.problem_mark.line if error.problem_mark else 0
        # This character looks like any other space, and is none.
        near = "".join(text.split("\n")[max(number - 1, 0) : number + 1])
        hint = "; there is a no-break space near it" if "\xa0" in near else ""
        raise BadDocument(f"{source}:{number + 1}: not YAML: {error.problem}{hint}") from None
    except (yaml.YAMLError, RecursionError) as error:
        raise BadDocument(f"{source}: not YAML: {error}") from None


def place_of_json(value: Any, source: str) -> Place:
    """Makes a place of what `json.loads` returned, so that it can be read like a file. It
    has no line numbers."""
    return Place(_node(value), source, "")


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


def _put_at(root: yaml.Node, mark: yaml.Mark | None) -> None:
    """Says of all parts of a document that they begin there."""
    waiting, seen = [root], set[int]()
    while waiting:
        node = waiting.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        node.start_mark = mark
        if isinstance(node, yaml.MappingNode):
            waiting += (each for pair in node.value for each in pair)
        elif isinstance(node, yaml.SequenceNode):
            waiting += node.value


class Place:
    """A part of a document, with its position and its name."""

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
        """The line where it begins, from 1 on. 0 means that it comes from no file."""
        return self._start.line + 1 if self._start else 0

    def apart(self) -> Place:
        """The same part as a document of its own, in which the names of fields begin anew."""
        return Place(self._node, self._source, "")

    def empty(self, name: str) -> Place:
        """A field that is not written, as if it were there without any fields."""
        return Place(yaml.MappingNode(_TAG + "map", []), self._source, name, self._node)

    def without(self, names: Container[str]) -> Place:
        """The same mapping without these fields."""
        pairs = [
            (yaml.ScalarNode(_TAG + "str", name, each._start), each._node)
            for name, each in self.pairs().items()
            if name not in names
        ]
        return Place(yaml.MappingNode(_TAG + "map", pairs, self._start), self._source, self.field)

    def within(self, field: str, name: str) -> Place:
        """The same part as the field `name` of another one, which is called `field`."""
        key = yaml.ScalarNode(_TAG + "str", name, self._start)
        return Place(yaml.MappingNode(_TAG + "map", [(key, self._node)]), self._source, field, key)

    def document(self) -> Place:
        """The YAML document that stands in a text. Its lines are those of the file, if the text is
        written in lines of its own (`|`)."""
        text = self.text()
        mark = self._node.start_mark
        has_lines = mark is not None and getattr(self._node, "style", None) == "|"
        try:
            # Empty lines before it make up for those of the file.
            before = "\n" * (mark.line + 1) if has_lines else ""
            root = yaml.compose(before + text, Loader=_Loader)
        except (yaml.YAMLError, BadDocument, RecursionError) as error:
            why = getattr(error, "problem", "") or error
            raise self.wrong(f"the text is not YAML: {why}") from None
        if root is None:
            return self.empty(self.field)
        if not has_lines:
            _put_at(root, mark)
        return Place(root, self._source, self.field)

    def wrong(self, problem: object) -> BadDocument:
        """The error for a mistake here, with line and field."""
        error = BadDocument(f"{self}: {problem}")
        error.place, error.problem = self, str(problem)
        return error

    def read(self, read: Callable[[Place], T]) -> T:
        """What `read` makes of this part. If it raises ValueError, line and field are added."""
        try:
            return read(self)
        except BadDocument:
            raise
        except ValueError as error:
            raise self.wrong(error) from None

    @property
    def is_empty(self) -> bool:
        """Whether there is `name:` with nothing behind it."""
        return self._is("null")

    @property
    def is_text(self) -> bool:
        """Whether `text` takes it."""
        return self._is(*_PLAIN)

    @property
    def is_mapping(self) -> bool:
        """Whether it has fields."""
        return isinstance(self._node, yaml.MappingNode)

    @property
    def is_list(self) -> bool:
        """Whether it has items."""
        return isinstance(self._node, yaml.SequenceNode)

    def _is(self, *tags: str) -> bool:
        kinds = [_TAG + tag for tag in tags]
        return isinstance(self._node, yaml.ScalarNode) and self._node.tag in kinds

    def items(self) -> list[Place]:
        """The items of a list."""
        if not self.is_list:
            raise self.wrong("a list is expected")
        return [
            Place(node, self._source, f"{self.field}[{index}]")
            for index, node in enumerate(self._node.value)
        ]

    def pairs(self) -> dict[str, Place]:
        """The fields of a mapping, in the order of the file. Fields of what `<<` refers to count
        where the mapping itself has none."""
        found: dict[str, Place] = {}
        waiting, seen = [self._node], set[int]()
        while waiting:
            node = waiting.pop(0)
            # A mapping may refer to itself. One that was seen has already given its fields.
            if id(node) not in seen:
                seen.add(id(node))
                own, merged = Place(node, self._source, self.field)._own_pairs()
                found = own | found
                waiting = merged + waiting
        return found

    def _own_pairs(self) -> tuple[dict[str, Place], list[yaml.Node]]:
        if not self.is_mapping:
            raise self.wrong("fields are expected (name: value)")
        own: dict[str, Place] = {}
        merged: list[yaml.Node] = []
        for key, value in self._node.value:
            here = Place(key, self._source, self.field)
            if not isinstance(key, yaml.ScalarNode):
                raise here.wrong("the name of a field must be a text")
            if key.tag == _TAG + "merge":
                merged += value.value if isinstance(value, yaml.SequenceNode) else [value]
            elif key.value in own:
                raise here.wrong(f"{key.value} is given twice")
            else:
                inner = f"{self.field}.{key.value}" if self.field else str(key.value)
                own[key.value] = Place(value, self._source, inner, key)
        return own, merged

    def text(self) -> str:
        """A single value as it was written."""
        if not self._is(*_PLAIN):
            raise self.wrong("a text is expected")
        text = str(self._node.value)
        if "\0" in text:
            raise self.wrong("a NUL character stands in the text")
        return text if text.isascii() else self._whole(text)

    def _whole(self, text: str) -> str:
        """Joins characters that JSON writes as two halves (`\\ud83d\\ude00`), which
        YAML leaves apart."""
        try:
            return text.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            raise self.wrong("half a character stands in the text") from None

    def texts(self) -> tuple[str, ...]:
        """A list of single values."""
        return tuple(each.text() for each in self.items())

    @property
    def is_number(self) -> bool:
        """Whether a whole number is written there, not in quotes."""
        return self._is("int")

    def number(self) -> int:
        """A whole number: `80`, `1_000`, `0x50`."""
        text = self._node.value if self.is_number else ""
        if len(text) > _NUMBER_LETTERS_MAX:
            raise self.wrong(f"{text:.20}… is too long for a number")
        if re.fullmatch(r"[+-]?0[0-9_]+", text):
            raise self.wrong(f"{text:.40} may be decimal or octal; write it without leading zeros")
        try:
            return int(text.replace("_", ""), 0)
        except ValueError:
            raise self.wrong("a whole number is expected") from None

    def decimal(self) -> float:
        """A number, perhaps with a fraction: `12.5`, `80`."""
        if not self._is("float"):
            return float(self.number())
        text = self._node.value.replace("_", "")
        if not re.fullmatch(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,3})?", text):
            raise self.wrong("a number is expected")
        return float(text)

    @property
    def is_flag(self) -> bool:
        """Whether a truth value is written there, not in quotes."""
        return self._is("bool")

    def flag(self) -> bool:
        """A truth value: true, yes, on, false, no, off."""
        if not self.is_flag:
            raise self.wrong("true or false is expected")
        return self._node.value.lower() in ("true", "yes", "on")


class Fields:
    """The fields of a mapping, which are taken one by one. Those that are left over in
    the end are mistakes."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._left = place.pairs()
        self._known: list[str] = []

    def __contains__(self, name: str) -> bool:
        return name in self._left

    def wrong(self, problem: object) -> BadDocument:
        """The error for a mistake in the mapping as a whole."""
        return self._place.wrong(problem)

    def take(self, name: str, read: Callable[[Place], T], default: T | None = None) -> T:
        """Takes one field. Without a default it has to be there."""
        self._known.append(name)
        place = self._left.pop(name, None)
        if place is None:
            if default is None:
                raise self.wrong(f"{name} is missing")
            return default
        return place.read(read)

    def finish(self) -> None:
        """Raises if a field was not taken, because there is no such field."""
        for name, place in self._left.items():
            close = difflib.get_close_matches(name, self._known, 1)
            hint = f"; is it {close[0]}?" if close else f"; there are {', '.join(self._known)}"
            raise place.wrong(f"there is no such field{hint}")
