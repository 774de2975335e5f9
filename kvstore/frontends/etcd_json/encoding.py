"""Converts protobuf messages to JSON as etcd's gateway does.

Fields use their proto names, 64-bit integers are strings, bytes are base64, and default values are
omitted. `google.protobuf.json_format` produces the same output, but is nearly three times slower
and cannot work incrementally. Both matter for responses with many keys, which this module converts
in chunks taken directly from the encoded message.
"""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Callable, Iterator
from functools import partial
from json.encoder import encode_basestring
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.base.protobuf_wire import read_varint
from kvstore.frontends.etcd_json.decoding import enum_numbers
from kvstore.frontends.etcd_json.limits import CHUNK_BYTES


def write(message: Message) -> str:
    """Returns the message as compact JSON."""
    return _write(_schema(message.DESCRIPTOR), message)


def chunks(kind: type[Message], payload: bytes) -> Iterator[str]:
    """Yields the JSON for an encoded message in chunks, so that no step takes long."""
    return _chunks(_schema(kind.DESCRIPTOR), payload)


class _Field(NamedTuple):
    number: int
    name: str
    key: str
    """The JSON key, including quotes and colon."""
    convert: Callable[[Any], str]
    repeated: bool
    has_presence: bool
    """Whether the field can be present and have its default value."""
    schema: _Schema | None
    """The schema of the field's message type, if it has one."""


class _Schema:
    """The precomputed field information for one message type."""

    __slots__ = ("by_number", "fields", "kind")

    def __init__(self, kind: type[Message]) -> None:
        self.kind = kind
        self.fields: tuple[_Field, ...] = ()
        self.by_number: dict[int, _Field] = {}


_SCHEMAS: dict[str, _Schema] = {}


def _schema(descriptor: Any) -> _Schema:
    schema = _SCHEMAS.get(descriptor.full_name)
    if schema is None:
        # Cache the schema before resolving its fields, because transactions are recursive.
        schema = _SCHEMAS[descriptor.full_name] = _Schema(GetMessageClass(descriptor))
        schema.fields = tuple(_field(each) for each in descriptor.fields)
        schema.by_number = {each.number: each for each in schema.fields}
    return schema


def _field(field: FieldDescriptor) -> _Field:
    inner = None
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        inner = _schema(field.message_type)
        convert: Callable[[Any], str] = partial(_write, inner)
    elif field.type == FieldDescriptor.TYPE_ENUM:
        names = {number: f'"{name}"' for name, number in enum_numbers(field).items()}
        convert = partial(_enum, names)
    else:
        convert = _SCALARS[field.type]
    key = f'"{field.name}":'
    return _Field(
        field.number, field.name, key, convert, field.is_repeated, bool(field.has_presence), inner
    )


def _write(schema: _Schema, message: Message) -> str:
    parts = []
    for _, name, key, convert, repeated, has_presence, _ in schema.fields:
        if has_presence and not message.HasField(name):
            continue
        value = getattr(message, name)
        if repeated:
            if value:
                parts.append(f"{key}[{','.join(map(convert, value))}]")
        elif value or has_presence:
            parts.append(key + convert(value))
    return f"{{{','.join(parts)}}}"


def _bytes(value: bytes) -> str:
    return f'"{b2a_base64(value, newline=False).decode("ascii")}"'


def _long(value: int) -> str:
    return f'"{value}"'


def _boolean(value: bool) -> str:
    return "true" if value else "false"


def _enum(names: dict[int, str], value: int) -> str:
    return names.get(value) or str(value)


_SCALARS: dict[int, Callable[[Any], str]] = {
    FieldDescriptor.TYPE_BOOL: _boolean,
    FieldDescriptor.TYPE_STRING: encode_basestring,
    FieldDescriptor.TYPE_BYTES: _bytes,
    FieldDescriptor.TYPE_INT32: str,
    FieldDescriptor.TYPE_INT64: _long,
    FieldDescriptor.TYPE_UINT32: str,
    FieldDescriptor.TYPE_UINT64: _long,
}
"""etcd's messages use no other scalar types."""


# Large messages


def _chunks(schema: _Schema, payload: bytes) -> Iterator[str]:
    """Yields the JSON for one message. An array may span several chunks."""
    before = "{"
    listed: _Field | None = None
    for number, start, inside, end in _runs(payload):
        field = schema.by_number.get(number)
        if field is None:
            continue
        inner = field.schema if end - inside > CHUNK_BYTES else None
        value: Any = None
        if inner is None:
            value = getattr(schema.kind.FromString(payload[start:end]), field.name)
            if not (value or field.has_presence):
                continue
        if field is listed:
            yield ","
        else:
            yield f"{']' if listed else ''}{before}{field.key}{'[' if field.repeated else ''}"
            before = ","
            listed = field if field.repeated else None
        if inner is not None:
            yield from _chunks(inner, payload[inside:end])
        else:
            yield ",".join(map(field.convert, value)) if field.repeated else field.convert(value)
    yield f"{']' if listed else ''}{'{' if before == '{' else ''}}}"


def _runs(payload: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Groups consecutive entries of the same field, up to the chunk size. A larger entry forms its
    own group.

    Yields (field number, start, start of the last entry's content, end) for each group.
    """
    run, start, content, offset = 0, 0, 0, 0
    while offset < len(payload):
        tag, inside = read_varint(payload, offset, len(payload))
        if tag & 7 == 2:
            length, inside = read_varint(payload, inside, len(payload))
            end = inside + length
        else:
            _, end = read_varint(payload, inside, len(payload))
        if offset > start and (tag >> 3 != run or end - start > CHUNK_BYTES):
            yield run, start, content, offset
            start = offset
        run, content, offset = tag >> 3, inside, end
    if offset > start:
        yield run, start, content, offset
