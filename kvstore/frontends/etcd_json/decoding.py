"""Parses JSON into protobuf messages, following the protobuf JSON mapping as etcd's gateway applies
it.

`google.protobuf.json_format` is not used because it accepts input that etcd rejects (invalid
base64, duplicate fields) and is five times slower.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from functools import cache, partial
from typing import Any, NamedTuple, NoReturn

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvstore.errors import Code, EtcdError
from kvstore.frontends.etcd_json.limits import LEVELS_MAX
from kvstore.frontends.grpc.validation import TXN_TOO_DEEP

_WHITESPACE = " \t\r\n"
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_DIGITS_MAX = 20
"""Number of digits in the largest value that a field can hold."""


def _json_error(text: str) -> EtcdError:
    return EtcdError(Code.INVALID_ARGUMENT, f"json: {text}")


def read[M: Message](kind: type[M], data: bytes) -> M:
    """Parses the first JSON object in `data`. As in etcd, trailing data is ignored.

    Empty input is an empty message. Raises EtcdError.
    """
    message = kind()
    try:
        text = data.decode().lstrip(_WHITESPACE)
        if text:
            value, _ = _DECODER.raw_decode(text)
            _fill(message, value, 1)
    except json.JSONDecodeError as error:
        if error.pos >= len(error.doc.rstrip(_WHITESPACE)) or error.msg.startswith("Unterminated"):
            raise _json_error("unexpected end of input") from None
        raise _json_error(f"{error.msg} (line {error.lineno}, column {error.colno})") from None
    except UnicodeError:
        raise _json_error("the input is not valid UTF-8") from None
    except ValueError:  # a number or its exponent has thousands of digits
        raise _json_error("a number is too long") from None
    except RecursionError:
        raise _json_error("objects or arrays are nested too deeply") from None
    return message


def _pairs(pairs: list[tuple[str, Any]]) -> tuple[tuple[str, Any], ...]:
    """Returns an object's pairs, including duplicates. Written in Python so that a parsing thread
    can release the GIL."""
    return tuple(pairs)


def _reject_constant(name: str) -> NoReturn:
    raise _json_error(f"unexpected {name}")


def _decimal(text: str) -> Decimal:
    """Parses a decimal number. Raises ValueError if the exponent is out of range."""
    try:
        return Decimal(text)
    except InvalidOperation:
        raise ValueError from None


_DECODER = json.JSONDecoder(
    object_pairs_hook=_pairs, parse_float=_decimal, parse_constant=_reject_constant
)


class _Field(NamedTuple):
    name: str
    """The field's name in the message."""
    kind: str
    """The type name used in error messages."""
    convert: Callable[[Any], Any] | None
    """Converts a JSON value, returning None to ignore it or raising ValueError if it is invalid.
    None for message fields."""
    repeated: bool
    group: str
    """The field's `oneof`, or "" if it has none."""


def _fill(message: Message, value: Any, level: int) -> None:
    if type(value) is not tuple:
        raise _json_error(f"{message.DESCRIPTOR.name} must be an object")
    if level > LEVELS_MAX:
        raise TXN_TOO_DEEP
    fields = _fields(message.DESCRIPTOR)
    seen = set()
    for name, content in value:
        field = fields.get(name)
        if field is None:
            continue
        if field.name in seen:
            raise _json_error(f"duplicate field {name}")
        seen.add(field.name)
        if content is None:
            continue
        if field.group:
            if field.group in seen:
                raise _json_error(f"{name} conflicts with another field of the same oneof")
            seen.add(field.group)
        if field.repeated:
            _extend(message, field, content, level)
        elif field.convert is None:
            inner = getattr(message, field.name)
            inner.SetInParent()
            _fill(inner, content, level + 1)
        elif (converted := _converted(field, content)) is not None:
            setattr(message, field.name, converted)


def _extend(message: Message, field: _Field, content: Any, level: int) -> None:
    if type(content) is not list:
        raise _json_error(f"{field.name} must be a list")
    items = getattr(message, field.name)
    for item in content:
        if field.convert is None:
            _fill(items.add(), item, level + 1)
        elif (converted := _converted(field, item)) is not None:
            items.append(converted)


def _converted(field: _Field, value: Any) -> Any:
    assert field.convert is not None
    try:
        return field.convert(value)
    except ValueError:
        raise _json_error(f"invalid value for {field.kind} field {field.name}") from None


@cache
def _fields(descriptor: Descriptor) -> dict[str, _Field]:
    """Returns a message's fields, keyed by both their proto and JSON names."""
    fields = {}
    for each in descriptor.fields:
        kind, convert = _conversion(each)
        group = f"oneof {each.containing_oneof.name}" if each.containing_oneof else ""
        field = _Field(each.name, kind, convert, each.is_repeated, group)
        fields[each.name] = fields[each.json_name] = field
    return fields


def _conversion(field: FieldDescriptor) -> tuple[str, Callable[[Any], Any] | None]:
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        return "message", None
    if field.type == FieldDescriptor.TYPE_ENUM:
        return "enum", partial(_enum, enum_numbers(field))
    return _SCALARS[field.type]


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError
    return value


def _text(value: Any) -> str:
    if type(value) is not str:
        raise ValueError
    value.encode()  # raises for a lone surrogate
    return value


def _bytes(value: Any) -> bytes:
    """Decodes standard or URL-safe base64, with or without padding. Line breaks are ignored."""
    if type(value) is not str:
        raise ValueError
    if "\n" in value or "\r" in value:
        value = value.replace("\n", "").replace("\r", "")
    if len(value) % 4:
        if value.endswith("="):
            raise ValueError
        value += "=" * (-len(value) % 4)
    if "-" in value or "_" in value:
        if "+" in value or "/" in value:
            raise ValueError
        value = value.replace("-", "+").replace("_", "/")
    return base64.b64decode(value, validate=True)


def _integer(lowest: int, highest: int, value: Any) -> int:
    """Parses an integer given as a number or string. A fraction or exponent is allowed if the value
    is integral."""
    if type(value) is str:
        if not _NUMBER.fullmatch(value):
            raise ValueError
        value = int(value) if len(value) <= _DIGITS_MAX and value.isdigit() else _decimal(value)
    if type(value) is Decimal:
        if value and not (0 <= value.adjusted() < _DIGITS_MAX and value == value.to_integral()):
            raise ValueError
        value = int(value) if value else 0
    if type(value) is not int or not lowest <= value <= highest:
        raise ValueError
    return value


def _enum(numbers: dict[str, int], value: Any) -> int | None:
    """Parses an enum name or number. Unknown names are ignored; unknown numbers are left for the
    handler to validate."""
    if type(value) is str:
        return numbers.get(value)
    return _integer(-(2**31), 2**31 - 1, value)


_SCALARS: dict[int, tuple[str, Callable[[Any], Any]]] = {
    FieldDescriptor.TYPE_BOOL: ("bool", _boolean),
    FieldDescriptor.TYPE_STRING: ("string", _text),
    FieldDescriptor.TYPE_BYTES: ("bytes", _bytes),
    FieldDescriptor.TYPE_INT32: ("int32", partial(_integer, -(2**31), 2**31 - 1)),
    FieldDescriptor.TYPE_INT64: ("int64", partial(_integer, -(2**63), 2**63 - 1)),
    FieldDescriptor.TYPE_UINT32: ("uint32", partial(_integer, 0, 2**32 - 1)),
    FieldDescriptor.TYPE_UINT64: ("uint64", partial(_integer, 0, 2**64 - 1)),
}
"""etcd's messages use no other scalar types."""


def enum_numbers(field: Any) -> dict[str, int]:
    """Returns an enum field's numbers, keyed by name."""
    return {each.name: each.number for each in field.enum_type.values}
