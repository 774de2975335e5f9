"""Table-driven parser for resource fields.

Each field type parses one source node and returns the model value and the stored form, which is
JSON with Istio's field names. Parsing continues after an error so that all errors are reported
together. A resource with an error has no value.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from kvstore.base.documents import BadDocument, Place
from kvstore.mesh.limits import DOCUMENT_VALUES_MAX, PROBLEMS_MAX
from kvstore.mesh.names import Scope

__all__ = (
    "Field",
    "FieldError",
    "FieldProblem",
    "FieldType",
    "HasMistakes",
    "Leaf",
    "ListOf",
    "MapOf",
    "Message",
    "ReadValue",
    "Reader",
    "TooMuch",
    "WrittenFields",
    "camel",
    "plural",
)

ReadValue: TypeAlias = tuple[Any, Any]
"""The model value and the stored form."""

_NEAR_CHARS: Final = 64
"""Maximum length of a name for which a correction is suggested."""


class HasMistakes(Exception):  # noqa: N818 - an outcome, not a failure
    """Aborts the parsing of an invalid subtree whose errors are already recorded."""


class TooMuch(Exception):  # noqa: N818 - an outcome, not a failure
    """Aborts the parsing of a resource that has too many errors or values."""


class FieldError(ValueError):
    """A validation error in one field of a message."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text)
        self.name = name


class FieldProblem(NamedTuple):
    """A validation error or warning."""

    line: int
    field: str
    text: str
    is_warning: bool


class Reader:
    """Parser state and diagnostics for one resource."""

    def __init__(self, scope: Scope, root: Message | None = None) -> None:
        self.scope = scope
        self.root = root
        """The schema in which misplaced fields are looked up."""
        self.findings: list[FieldProblem] = []
        self.lines: dict[str, int] = {}
        """Line numbers by field path."""
        self.guessed: set[str] = set()
        """See `Document.guessed`."""
        self._values = 0

    def enter(self, place: Place) -> None:
        """Records a field's line and enforces the value limit, because YAML aliases can expand a
        small file."""
        self.lines[place.field] = place.line
        self._values += 1
        if self._values > DOCUMENT_VALUES_MAX:
            self.refuse(place, f"resource has more than {DOCUMENT_VALUES_MAX} values")
            raise TooMuch

    def refuse(self, place: Place, text: object) -> None:
        """Records a validation error."""
        self.findings.append(FieldProblem(place.line, place.field, str(text), is_warning=False))
        if len(self.findings) >= PROBLEMS_MAX:
            raise TooMuch

    def warn(self, place: Place, text: object) -> None:
        """Records a warning about a valid but probably unintended value. Warnings never invalidate
        a resource."""
        if len(self.findings) < PROBLEMS_MAX:
            self.findings.append(FieldProblem(place.line, place.field, str(text), is_warning=True))

    def read(self, of: FieldType, place: Place) -> ReadValue:
        """Parses a source node. Raises `HasMistakes`."""
        self.enter(place)
        try:
            return of.read(place, self)
        except BadDocument as error:
            self.refuse(error.place or place, error.problem or error)
        except FieldError as error:
            inner = place.pairs().get(error.name) if place.is_mapping else None
            self.refuse(inner or place, error)
        except ValueError as error:
            self.refuse(place, error)
        raise HasMistakes


class FieldType(Protocol):
    """The type of a field's value."""

    @property
    def title(self) -> str:
        """The human-readable type name."""

    def read(self, place: Place, reader: Reader) -> ReadValue:
        """Parses a source node. Raises `HasMistakes`, `BadDocument` or `ValueError`."""


@dataclass(frozen=True, slots=True)
class Leaf:
    """A scalar type."""

    title: str
    parse: Callable[[Place, Reader], Any]
    plain: Callable[[Place], Any] = Place.text
    """Returns the stored form."""
    suffix: str = ""
    """Unit suffix of the model attribute's name."""
    refused: Mapping[str, str] = field(default_factory=dict)
    """Unsupported Istio values, each with a reason and an alternative."""

    def read(self, place: Place, reader: Reader) -> ReadValue:
        """Parses the scalar."""
        return self.parse(place, reader), self.plain(place)


@dataclass(frozen=True, slots=True)
class ListOf:
    """A list of values of one type."""

    of: FieldType
    least: int = 0
    most: int = 0
    """Maximum length, or 0 for no limit."""

    @property
    def title(self) -> str:
        """The human-readable type name."""
        return f"list of {plural(self.of.title)}"

    def read(self, place: Place, reader: Reader) -> ReadValue:
        """Parses the list and its items."""
        places = place.items()
        if len(places) < self.least:
            raise place.wrong("must not be empty" if not places else "too few items")
        if self.most and len(places) > self.most:
            raise place.wrong(f"too many items: {len(places)} (maximum {self.most})")
        values, plain, told = [], [], False
        for inner in places:
            try:
                value, written = reader.read(self.of, inner)
            except HasMistakes:
                told = True
            else:
                values.append(value)
                plain.append(written)
        if told:
            raise HasMistakes
        return tuple(values), plain


@dataclass(frozen=True, slots=True)
class MapOf:
    """A map from user-defined keys to values of one type."""

    of: FieldType
    key: Callable[[str], Any]
    """Validates a key and returns its model form. Raises `ValueError`."""
    keys: str = "name"
    """The noun that describes the keys in the reference."""

    @property
    def title(self) -> str:
        """The human-readable type name."""
        return f"map of {self.keys} to {self.of.title}"

    def read(self, place: Place, reader: Reader) -> ReadValue:
        """Parses the map and its entries."""
        values, plain, told = {}, {}, False
        for name, inner in place.pairs().items():
            try:
                name.encode()
                key = self.key(name)
                if key in values:
                    raise ValueError("duplicate key")
                values[key], plain[name] = reader.read(self.of, inner)
            except HasMistakes:
                told = True
            except ValueError as error:
                reader.refuse(inner, error)
                told = True
        if told:
            raise HasMistakes
        return values, plain


@dataclass(frozen=True, slots=True)
class Field:
    """The definition of one field of a message."""

    name: str
    """The field name as Istio spells it."""
    type: FieldType
    text: str
    """The description shown in the reference."""
    attribute: str = ""
    """The model attribute. Defaults to the name in snake case plus the unit suffix."""
    needed: bool = False
    refused: str = ""
    """If set, the field is rejected with this reason and alternative."""
    old: str = ""
    """If set, the field is deprecated in favor of this one. Both are accepted."""
    idle: str = ""
    """If set, the field is ignored for this reason and is not stored."""
    into: str = field(init=False, default="")
    """`attribute` with the default applied."""

    def __post_init__(self) -> None:
        suffix = self.type.suffix if isinstance(self.type, Leaf) else ""
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", self.name).lower() + suffix
        object.__setattr__(self, "into", self.attribute or name)


class WrittenFields:
    """The fields that are set in a message, for cross-field validation."""

    def __init__(self, place: Place, places: Mapping[str, Place], reader: Reader) -> None:
        self._place = place
        self._places = places
        self.reader = reader

    def __contains__(self, name: str) -> bool:
        return name in self._places

    def warn(self, name: str, text: str) -> None:
        """Warns about a field, or about the message if the field is not set."""
        self.reader.warn(self._places.get(name, self._place), text)

    def refuse(self, name: str, text: str) -> None:
        """Records an error and continues. To stop at an error, raise `FieldError` instead."""
        self.reader.refuse(self._places.get(name, self._place), text)


def _nothing(_value: Any, _given: WrittenFields) -> None:
    """Accepts any value."""


@dataclass(frozen=True, slots=True)
class Message:
    """A structured type with named fields."""

    title: str
    text: str
    """The description shown in the reference."""
    make: Callable[..., Any]
    """Builds the model value. Receives the set fields as keyword arguments, by model attribute
    name."""
    fields: tuple[Field, ...]
    one_of: tuple[tuple[str, ...], ...] = ()
    """Groups in which exactly one field must be set."""
    some_of: tuple[tuple[str, ...], ...] = ()
    """Groups in which at least one field must be set."""
    apart: tuple[tuple[str, ...], ...] = ()
    """Groups in which at most one field may be set."""
    is_scoped: bool = False
    """Whether `make` receives the resource's scope as its first argument."""
    check: Callable[[Any, WrittenFields], None] = _nothing
    """Validates the built value. May raise `ValueError` or record warnings."""
    known: dict[str, Field] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "known", {each.name: each for each in self.fields})

    def read(self, place: Place, reader: Reader) -> ReadValue:
        """Parses and validates the message."""
        places: dict[str, Place] = {}
        values: dict[str, Any] = {}
        plain: dict[str, Any] = {}
        told = False
        for written, inner in place.pairs().items():
            name = written if written in self.known else camel(written)
            row = self.known.get(name)
            problem = self._problem(row, written, reader)
            if name in places:
                problem = "duplicate field: set in both camelCase and snake_case"
            if row is None or problem:
                reader.refuse(inner, problem)
                told = True
            elif inner.is_empty and isinstance(row.type, ListOf) and row.type.least:
                # Ignoring an empty `from` would make an authorization rule match every caller.
                reader.refuse(inner, "must not be empty; set a value or remove the field")
                told = True
            elif inner.is_empty:
                reader.warn(inner, "empty field is ignored")
            elif row.idle:
                reader.warn(inner, f"field is ignored: {row.idle}")
            else:
                places[name] = inner
                if row.old:
                    reader.warn(inner, f"deprecated field; use {row.old}")
                try:
                    values[row.into], plain[name] = reader.read(row.type, inner)
                except HasMistakes:
                    told = True
        if told or self._is_incomplete(place, places, reader):
            raise HasMistakes
        return self._made(values, WrittenFields(place, places, reader)), plain

    def _made(self, values: dict[str, Any], given: WrittenFields) -> Any:
        before = sum(not each.is_warning for each in given.reader.findings)
        made = self.make(*[given.reader.scope][: self.is_scoped], **values)
        self.check(made, given)
        if sum(not each.is_warning for each in given.reader.findings) > before:
            raise HasMistakes
        return made

    def _problem(self, row: Field | None, written: str, reader: Reader) -> str:
        if row is None:
            return f"unknown field{self._hint(written, reader)}"
        return row.refused

    def _hint(self, written: str, reader: Reader) -> str:
        """Returns a suggestion to append to an unknown-field error."""
        alike = {name.lower(): name for name in self.known}
        elsewhere = next(_places_of(camel(written), reader.root), "") if reader.root else ""
        if elsewhere and written.lower() not in alike:
            return f"; it belongs under {elsewhere}"
        near = difflib.get_close_matches(written[:_NEAR_CHARS].lower(), alike, 1, 0.7)
        if near and len(written) <= _NEAR_CHARS:
            return f"; did you mean {alike[near[0]]}?"
        return f"; valid fields: {', '.join(each.name for each in self.fields if not each.refused)}"

    def _is_incomplete(self, place: Place, places: Mapping[str, Place], reader: Reader) -> bool:
        """Records missing and mutually exclusive fields, and returns whether there were any."""
        texts = [f"{each.name} is required" for each in self.fields if each.needed]
        texts = [text for text in texts if text.split()[0] not in places]
        for group in (*self.one_of, *self.some_of):
            if not any(name in places for name in group):
                texts.append(f"{_either(group)} is required")
        for group in (*self.one_of, *self.apart):
            both = [name for name in group if name in places]
            if len(both) > 1:
                texts.append(f"{' and '.join(both)} are mutually exclusive; set only one")
        for text in texts:
            reader.refuse(place, text)
        return bool(texts)


def _either(names: tuple[str, ...]) -> str:
    *first, last = names
    return f"{', '.join(first)} or {last}" if first else last


def _places_of(name: str, message: Message, path: str = "") -> Iterator[str]:
    """Yields the paths under which a resource kind has a field with this name."""
    for each in message.fields:
        inner = each.type
        while isinstance(inner, ListOf | MapOf):
            inner = inner.of
        if isinstance(inner, Message) and not each.refused:
            place = f"{path}.{each.name}".lstrip(".")
            if name in inner.known and not inner.known[name].refused:
                yield place
            yield from _places_of(name, inner, place)


def camel(name: str) -> str:
    """Converts a field name to camel case: `per_try_timeout` becomes `perTryTimeout`."""
    first, *others = name[:_NEAR_CHARS].split("_")
    return first + "".join(each[:1].upper() + each[1:] for each in others)


def plural(title: str) -> str:
    """Returns the plural of a type's title."""
    if title.endswith(("ss", "x")):
        return f"{title}es"
    if title.endswith("ty"):
        return f"{title[:-1]}ies"
    return title if title.endswith(("s", "`")) else f"{title}s"
