"""Go-compatible formatting of quoted strings, durations, sizes and JSON."""

from __future__ import annotations

import binascii
import math
from collections.abc import Callable
from typing import Any

_ESCAPES = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    "\\": "\\\\",
    '"': '\\"',
}
_HTML = {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"}


def quoted(data: bytes | str) -> str:
    """Quotes a string like Go's `%q`, escaping invalid UTF-8 and non-printable characters."""
    text = data.decode("utf-8", "surrogateescape") if isinstance(data, bytes) else data
    return '"' + "".join(map(_quote_char, text)) + '"'


def _quote_char(char: str) -> str:
    if char in _ESCAPES:
        return _ESCAPES[char]
    code = ord(char)
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"
    if char.isprintable():
        return char
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def escaped_hex(data: bytes) -> bytes:
    """Formats every byte as a hexadecimal escape, for --hex."""
    return "".join(f"\\x{byte:02x}" for byte in data).encode()


def duration(seconds: float) -> str:
    """Formats a duration like Go's time.Duration: 1.5ms, 2m3s.

    Unlike `format_duration`, this must match etcdctl, which prints 1h0m0s and nanoseconds.
    """
    nanoseconds = round(seconds * 1e9)
    if nanoseconds == 0:
        return "0s"
    for unit, size_ns in (("ns", 1), ("µs", 1_000), ("ms", 1_000_000)):
        if nanoseconds < size_ns * 1000:
            return _fraction(nanoseconds, size_ns) + unit
    minutes, rest = divmod(nanoseconds, 60 * 10**9)
    hours, minutes = divmod(minutes, 60)
    text = f"{hours}h" if hours else ""
    text += f"{minutes}m" if hours or minutes else ""
    return text + _fraction(rest, 10**9) + "s"


def _fraction(number: int, unit: int) -> str:
    whole, rest = divmod(number, unit)
    digits = f"{rest:0{len(str(unit)) - 1}d}".rstrip("0") if rest else ""
    return f"{whole}.{digits}" if digits else str(whole)


def size(size_bytes: int) -> str:
    """Formats a size in decimal units: 20 kB, 1.5 MB."""
    if size_bytes < 10:
        return f"{size_bytes} B"
    exponent = min(int(math.log(size_bytes, 1000) + 1e-9), 6)
    value = math.floor(size_bytes / 1000**exponent * 10 + 0.5) / 10
    unit = ("B", "kB", "MB", "GB", "TB", "PB", "EB")[exponent]
    return f"{value:.1f} {unit}" if value < 10 else f"{value:.0f} {unit}"


def to_json(value: Any) -> str:
    """Encodes compact JSON like Go's encoding/json, with bytes in base64 and HTML characters
    escaped."""
    import json

    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, default=_base64)
    return text.translate(_HTML)


def _base64(value: Any) -> str:
    assert isinstance(value, bytes), value
    return binascii.b2a_base64(value, newline=False).decode()


def message_fields(message: Any) -> dict[str, Any]:
    """Converts a protobuf message to the JSON structure of etcd's Go structs.

    Names and order match the .proto file, and zero values are omitted. A oneof becomes {"Response":
    {"ResponseRange": …}}.
    """
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        nested: Callable[[Any], Any] = message_fields if field.message_type else lambda it: it
        if field.containing_oneof is not None:
            if message.WhichOneof(field.containing_oneof.name) == field.name:
                go_name = field.name.title().replace("_", "")
                fields[field.containing_oneof.name.title()] = {go_name: nested(value)}
        elif is_repeated(field):
            if value:
                fields[field.name] = [nested(each) for each in value]
        elif field.message_type:
            if message.HasField(field.name):
                fields[field.name] = nested(value)
        elif value:
            fields[field.name] = value
    return fields


def is_repeated(field: Any) -> bool:
    """Returns whether a protobuf field is repeated."""
    # Newer protobuf versions have only `is_repeated`; older ones have only `label`.
    flag = getattr(field, "is_repeated", None)
    return bool(field.label == field.LABEL_REPEATED if flag is None else flag)
