"""Declares and parses the fields of resources.

A field is declared once, on the model attribute that holds it, with its parser and its description
in the reference:

    connect_timeout_ms: Annotated[int, DURATION, "default 10s"] = 10_000

The name in manifests is the attribute's in camel case, without `_ms`. The field is required if the
attribute has no default. For another name, an option, or several fields that set one attribute,
use `Field`:

    origin: Annotated[str, Field("from", _REGION, "caller's region")]

A `Message` turns such a class into a field type. It adds the rules that span several fields, and
the fields that the model does not hold, such as unsupported ones. These annotations are evaluated,
so a module that has them does not import `annotations` from `__future__`.

Each field type parses one source node and returns the model value and the stored form, which is
JSON with Istio's field names. Parsing continues after an error so that all errors are reported
together. A resource with an error has no value.
"""

from __future__ import annotations

import difflib
import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, ForwardRef, NamedTuple, Protocol

from kvstore.base.parsing.strict_yaml import DocumentError, SourceNode
from kvstore.extensions.mesh.limits import PROBLEMS_MAX
from kvstore.extensions.mesh.names import Scope

RESOURCE_VALUES_MAX: Final = 50_000
"""Maximum number of values in a resource, after expanding YAML aliases."""

type ReadValue = tuple[Any, Any]
"""The model value and the stored form."""

_WORD_START: Final = re.compile(r"(?<!^)(?=[A-Z])")
_SUGGESTION_CHARS_MAX: Final = 64
"""Maximum length of a name for which a correction is suggested."""


class InvalidFieldsError(Exception):
    """Aborts the parsing of an invalid subtree whose errors are already recorded."""


class ParseLimitError(Exception):
    """Aborts the parsing of a resource that has too many errors or values."""


class FieldError(ValueError):
    """A validation error in one field of a message."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text)
        self.name = name


def check_unique(name: str, values: Sequence[str], template: str) -> None:
    """Raises `FieldError` for the field `name` if a value is repeated. The message is `template`,
    formatted with that value."""
    for value in values:
        if values.count(value) > 1:
            raise FieldError(name, template.format(value))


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
        self.problems: list[FieldProblem] = []
        self.lines: dict[str, int] = {}
        """Line numbers by field path."""
        self.guessed: set[str] = set()
        """See `MeshResource.guessed`."""
        self._values = 0

    def enter(self, node: SourceNode) -> None:
        """Records a field's line and enforces the value limit, because YAML aliases can expand a
        small file."""
        self.lines[node.field] = node.line
        self._values += 1
        if self._values > RESOURCE_VALUES_MAX:
            self.reject(node, f"resource has more than {RESOURCE_VALUES_MAX} values")
            raise ParseLimitError

    def reject(self, node: SourceNode, text: object) -> None:
        """Records a validation error."""
        self.problems.append(FieldProblem(node.line, node.field, str(text), is_warning=False))
        if len(self.problems) >= PROBLEMS_MAX:
            raise ParseLimitError

    def warn(self, node: SourceNode, text: object) -> None:
        """Records a warning about a valid but probably unintended value. Warnings never invalidate
        a resource."""
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(FieldProblem(node.line, node.field, str(text), is_warning=True))

    def read(self, of: FieldType, node: SourceNode) -> ReadValue:
        """Parses a source node. Raises `InvalidFieldsError`."""
        self.enter(node)
        try:
            return of.read(node, self)
        except DocumentError as error:
            self.reject(error.source_node or node, error.problem or error)
        except FieldError as error:
            inner = node.pairs().get(error.name) if node.is_mapping else None
            self.reject(inner or node, error)
        except ValueError as error:
            self.reject(node, error)
        raise InvalidFieldsError


class FieldType(Protocol):
    """The type of a field's value."""

    @property
    def title(self) -> str:
        """The human-readable type name."""

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses a source node. Raises `InvalidFieldsError`, `DocumentError` or `ValueError`."""


@dataclass(frozen=True, slots=True)
class Scalar:
    """A scalar type."""

    title: str
    parse: Callable[[SourceNode, Reader], Any]
    stored_form: Callable[[SourceNode], Any] = SourceNode.text
    """Returns the stored form."""
    suffix: str = ""
    """Unit suffix of the model attribute's name."""
    unsupported: Mapping[str, str] = field(default_factory=dict)
    """Unsupported Istio values, each with a reason and an alternative."""

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses the scalar."""
        return self.parse(node, reader), self.stored_form(node)


@dataclass(frozen=True, slots=True)
class ListOf:
    """A list of values of one type."""

    of: FieldType
    min_items: int = 0
    max_items: int = 0
    """Maximum length, or 0 for no limit."""

    @property
    def title(self) -> str:
        """The human-readable type name."""
        return f"list of {plural(self.of.title)}"

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses the list and its items."""
        nodes = node.items()
        if len(nodes) < self.min_items:
            raise node.error("must not be empty" if not nodes else "too few items")
        if self.max_items and len(nodes) > self.max_items:
            raise node.error(f"too many items: {len(nodes)} (maximum {self.max_items})")
        results = []
        for inner in nodes:
            with suppress(InvalidFieldsError):  # continue, in order to report all errors
                results.append(reader.read(self.of, inner))
        if len(results) < len(nodes):
            raise InvalidFieldsError
        return tuple(value for value, _ in results), [written for _, written in results]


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

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses the map and its entries."""
        values, stored, has_errors = {}, {}, False
        for name, inner in node.pairs().items():
            try:
                name.encode()
                key = self.key(name)
                if key in values:
                    raise ValueError("duplicate key")
                values[key], stored[name] = reader.read(self.of, inner)
            except InvalidFieldsError:
                has_errors = True
            except ValueError as error:
                reader.reject(inner, error)
                has_errors = True
        if has_errors:
            raise InvalidFieldsError
        return values, stored


@dataclass(frozen=True, slots=True)
class Field:
    """The definition of one field of a message."""

    name: str
    """The field name as Istio spells it."""
    type: FieldType
    description: str
    """The description shown in the reference."""
    attribute: str = ""
    """The argument of `Message.build` that receives the value. Defaults to the annotated attribute,
    or else to the name in snake case plus the unit suffix."""
    required: bool = False
    unsupported: str = ""
    """If set, the field is rejected with this reason and alternative."""
    replaced_by: str = ""
    """If set, the field is deprecated in favor of this one. Both are accepted."""
    ignored: str = ""
    """If set, the field is ignored for this reason and is not stored."""
    before: str = ""
    """If set, the reference and error messages list the field before this one."""
    into: str = field(init=False, default="")
    """`attribute` with the default applied."""

    def __post_init__(self) -> None:
        suffix = self.type.suffix if isinstance(self.type, Scalar) else ""
        into = self.attribute or _WORD_START.sub("_", self.name).lower() + suffix
        object.__setattr__(self, "into", into)


def fields_of(model: Any, without: str = "") -> tuple[Field, ...]:
    """Returns the fields that the attributes of a dataclass or a named tuple declare, except for
    the one named `without`."""
    found = []
    for name, parameter in inspect.signature(model).parameters.items():
        hint = parameter.annotation
        if isinstance(hint, str | ForwardRef):
            raise TypeError(f"the annotation of {model.__name__}.{name} must not be a string")
        declared = getattr(hint, "__metadata__", ())
        if declared and not isinstance(declared[0], Field):
            declared = [Field(camel(name.removesuffix("_ms")), *declared)]
        is_required = parameter.default is parameter.empty
        found += [
            replace(each, attribute=each.attribute or name, required=each.required or is_required)
            for each in declared
            if each.name != without
        ]
    return tuple(found)


class PresentFields:
    """The fields that are set in a message, for cross-field validation."""

    def __init__(self, node: SourceNode, nodes: Mapping[str, SourceNode], reader: Reader) -> None:
        self._node = node
        self._nodes = nodes
        self._reader = reader

    def __contains__(self, name: str) -> bool:
        return name in self._nodes

    def warn(self, name: str, text: str) -> None:
        """Warns about a field, or about the message if the field is not set."""
        self._reader.warn(self._nodes.get(name, self._node), text)


def _no_check(_value: Any, _present: PresentFields) -> None:
    """Accepts any value."""


@dataclass(frozen=True, slots=True)
class Message:
    """A structured type with named fields."""

    title: str
    description: str
    """The description shown in the reference."""
    build: Callable[..., Any]
    """Builds the model value. Receives the set fields as keyword arguments, by model attribute
    name."""
    fields: tuple[Field, ...] = ()
    """Defaults to `fields_of(build)`."""
    one_of: tuple[tuple[str, ...], ...] = ()
    """Groups in which exactly one field must be set."""
    some_of: tuple[tuple[str, ...], ...] = ()
    """Groups in which at least one field must be set."""
    exclusive: tuple[tuple[str, ...], ...] = ()
    """Groups in which at most one field may be set."""
    is_scoped: bool = False
    """Whether `build` receives the resource's scope as its first argument."""
    check: Callable[[Any, PresentFields], None] = _no_check
    """Validates the built value. May raise `ValueError` or record warnings."""
    fields_by_name: dict[str, Field] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        fields = list(self.fields or fields_of(self.build))
        for moved in [each for each in fields if each.before]:
            fields.remove(moved)
            fields.insert([each.name for each in fields].index(moved.before), moved)
        object.__setattr__(self, "fields", tuple(fields))
        object.__setattr__(self, "fields_by_name", {each.name: each for each in fields})

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses and validates the message."""
        nodes: dict[str, SourceNode] = {}
        values: dict[str, Any] = {}
        stored: dict[str, Any] = {}
        has_errors = False
        for written, inner in node.pairs().items():
            name = written if written in self.fields_by_name else camel(written)
            row = self.fields_by_name.get(name)
            problem = row.unsupported if row else f"unknown field{self._hint(written, reader)}"
            if name in nodes:
                problem = "duplicate field: set in both camelCase and snake_case"
            if row is None or problem:
                reader.reject(inner, problem)
                has_errors = True
            elif inner.is_empty and isinstance(row.type, ListOf) and row.type.min_items:
                # Ignoring an empty `from` would make an authorization rule match every caller.
                reader.reject(inner, "must not be empty; set a value or remove the field")
                has_errors = True
            elif inner.is_empty:
                reader.warn(inner, "empty field is ignored")
            elif row.ignored:
                reader.warn(inner, f"field is ignored: {row.ignored}")
            else:
                nodes[name] = inner
                if row.replaced_by:
                    reader.warn(inner, f"deprecated field; use {row.replaced_by}")
                try:
                    values[row.into], stored[name] = reader.read(row.type, inner)
                except InvalidFieldsError:
                    has_errors = True
        if has_errors or self._is_incomplete(node, nodes, reader):
            raise InvalidFieldsError
        value = self.build(*[reader.scope][: self.is_scoped], **values)
        self.check(value, PresentFields(node, nodes, reader))
        return value, stored

    def _hint(self, written: str, reader: Reader) -> str:
        """Returns a suggestion to append to an unknown-field error."""
        by_lowercase = {name.lower(): name for name in self.fields_by_name}
        other_path = next(_paths_of(camel(written), reader.root), "") if reader.root else ""
        if other_path and written.lower() not in by_lowercase:
            return f"; it belongs under {other_path}"
        near = difflib.get_close_matches(
            written[:_SUGGESTION_CHARS_MAX].lower(), by_lowercase, 1, 0.7
        )
        if near and len(written) <= _SUGGESTION_CHARS_MAX:
            return f"; did you mean {by_lowercase[near[0]]}?"
        return (
            "; valid fields: "
            f"{', '.join(each.name for each in self.fields if not each.unsupported)}"
        )

    def _is_incomplete(
        self, node: SourceNode, nodes: Mapping[str, SourceNode], reader: Reader
    ) -> bool:
        """Records missing and mutually exclusive fields, and returns whether there were any."""
        errors = [
            f"{each.name} is required"
            for each in self.fields
            if each.required and each.name not in nodes
        ]
        errors += (
            f"{_join_with_or(group)} is required"
            for group in (*self.one_of, *self.some_of)
            if not any(name in nodes for name in group)
        )
        for group in (*self.one_of, *self.exclusive):
            both = [name for name in group if name in nodes]
            if len(both) > 1:
                errors.append(f"{' and '.join(both)} are mutually exclusive; set only one")
        for description in errors:
            reader.reject(node, description)
        return bool(errors)


def _join_with_or(names: tuple[str, ...]) -> str:
    *first, last = names
    return f"{', '.join(first)} or {last}" if first else last


def innermost(of: FieldType) -> FieldType:
    """Returns the type of the values in nested lists and maps."""
    while isinstance(of, ListOf | MapOf):
        of = of.of
    return of


def _paths_of(name: str, message: Message, path: str = "") -> Iterator[str]:
    """Yields the paths under which a resource kind has a field with this name."""
    for each in message.fields:
        inner = innermost(each.type)
        if isinstance(inner, Message) and not each.unsupported:
            field_path = f"{path}.{each.name}".lstrip(".")
            if name in inner.fields_by_name and not inner.fields_by_name[name].unsupported:
                yield field_path
            yield from _paths_of(name, inner, field_path)


def camel(name: str) -> str:
    """Converts a field name to camel case: `per_try_timeout` becomes `perTryTimeout`."""
    first, *others = name[:_SUGGESTION_CHARS_MAX].split("_")
    return first + "".join(each[:1].upper() + each[1:] for each in others)


def plural(title: str) -> str:
    """Returns the plural of a type's title."""
    if title.endswith(("ss", "x")):
        return f"{title}es"
    if title.endswith("ty"):
        return f"{title[:-1]}ies"
    return title if title.endswith(("s", "`")) else f"{title}s"
