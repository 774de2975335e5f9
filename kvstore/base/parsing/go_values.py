"""Parsers for values such as `5s`, `true` and `a,b`, with the same Go syntax that etcd accepts."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

_TRUE = frozenset(("1", "t", "T", "TRUE", "true", "True"))
_FALSE = frozenset(("0", "f", "F", "FALSE", "false", "False"))
_OPTIONAL_REPETITIONS_MAX = 2_000

_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_UNIT_SECONDS: Mapping[str, float] = {
    "ns": 1e-9,
    "us": 1e-6,
    "µs": 1e-6,
    "μs": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
}
_PART = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h)")
_INT_END = 2**63
_DIGITS_MAX = 40
"""The maximum length of an integer, including leading zeros. Longer input is not converted."""
_DURATION_CHARS_MAX = 256
DURATION_MAX_S = 9.2e9
"""The longest duration that Go can represent in 64-bit nanoseconds."""


class BadValueError(ValueError):
    """A string is not a valid value of the expected type."""


def json_object(text: str | bytes) -> dict[str, Any]:
    """Parses an untrusted JSON object. Returns an empty dict for any other input."""
    import json  # the CLI imports this module on every start

    try:
        return as_object(json.loads(text))
    except ValueError, RecursionError:
        return {}


def as_object(raw: Any) -> dict[str, Any]:
    """Returns a JSON object as it is, and an empty dict for any other value."""
    return raw if isinstance(raw, dict) else {}


def parse_bool(text: str) -> bool:
    """Parses a boolean like Go's flag package."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise BadValueError(f"{text!r:.100} is not a boolean; use true or false")


def parse_int(text: str) -> int:
    """Parses a signed 64-bit decimal integer."""
    if not re.fullmatch(r"[+-]?\d+", text, re.ASCII):
        raise BadValueError(f"{text!r:.100} is not an integer")
    if len(text) > _DIGITS_MAX or not -_INT_END <= (number := int(text)) < _INT_END:
        raise BadValueError(f"{text!r:.100} is out of range for a 64-bit integer")
    return number


def parse_duration(text: str) -> float:
    """Parses a duration such as `1h30m`, `1.5s`, `100ms` or `0` into seconds."""
    body = text[1:] if text.startswith(("+", "-")) else text
    sign = -1.0 if text.startswith("-") else 1.0
    if body == "0":
        return 0.0
    if not 0 < len(body) <= _DURATION_CHARS_MAX or _PART.sub("", body):
        raise BadValueError(
            f"{text!r:.100} is not a duration; use a value such as 100ms, 5s or 1h30m"
        )
    seconds = 0.0
    for number, unit in _PART.findall(body):
        seconds += float(number) * _UNIT_SECONDS[unit]
    if seconds > DURATION_MAX_S:
        raise BadValueError(f"{text!r:.100} exceeds the maximum duration of 292 years")
    return sign * seconds


_SIZE = re.compile(r"([0-9]{1,12})\s*([kmg]?i?)b?", re.IGNORECASE)
_SIZE_UNITS: Mapping[str, int] = {
    "": 1,
    "k": 1000,
    "m": 1000**2,
    "g": 1000**3,
    "ki": 1024,
    "mi": 1024**2,
    "gi": 1024**3,
}


def parse_size(text: str) -> int:
    """Parses a size such as `500kB`, `10MB` or `10MiB` into bytes."""
    match = _SIZE.fullmatch(text.strip())
    if match and (unit := _SIZE_UNITS.get(match[2].lower())):
        return int(match[1]) * unit
    raise BadValueError(f"{text!r:.100} is not a size; use a value such as 500kB, 10MB or 10MiB")


def parse_timestamp(text: str, now_ms: int) -> int:
    """Parses a point in time into Unix milliseconds.

    Accepts an RFC 3339 timestamp (UTC unless it has an offset) or a duration before now (`5m`).
    """
    try:
        return now_ms - round(parse_duration(text.removeprefix("-")) * 1000)
    except BadValueError:
        pass
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        raise BadValueError(
            f"{text[:60]!r} is not a time; use a timestamp such as 2026-01-01T12:00:00Z or a "
            "duration before now such as 5m"
        ) from None
    return math.floor(
        (timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)).timestamp() * 1000
    )


def parse_list(text: str) -> tuple[str, ...]:
    """Splits a comma-separated list, stripping whitespace and dropping empty items."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def format_duration(seconds: float, *units: str) -> str:
    """Formats a duration in the largest unit that loses nothing: `100ms`, `90s`, `2h`.

    With `units`, largest first, it counts each of them instead and drops the rest: `1m30s`.
    """
    if units:
        text, rest_ms = "", round(seconds * 1000)
        for unit in units:
            count, rest_ms = divmod(rest_ms, _UNIT_MS[unit])
            text += f"{count}{unit}" if count else ""
        return text or "0s"
    if seconds and seconds % 3600 == 0:
        return f"{seconds / 3600:.0f}h"
    if seconds and seconds % 60 == 0:
        return f"{seconds / 60:.0f}m"
    number, unit = (seconds * 1000, "ms") if seconds and abs(seconds) < 1 else (seconds, "s")
    return f"{number:.6f}".rstrip("0").rstrip(".") + unit


ESCAPE = r"\\([0-7]{3}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.?)"
"""The pattern of an escape sequence in a string literal, valid or not."""
_SIMPLE_ESCAPES = dict(zip(b"abfnrtv\\\"'", b"\a\b\f\n\r\t\v\\\"'", strict=True))


def unescape(match: re.Match[bytes]) -> bytes:
    """Decodes a match of `ESCAPE`, and returns any other match as it is. Raises BadValueError."""
    escape, text = match[1], match[0].decode(errors="replace")
    if escape is None:
        return match[0]
    try:
        if len(escape) <= 1:
            return bytes([_SIMPLE_ESCAPES[escape[0]]])
        if escape[:1] in b"uU":
            return chr(int(escape[1:], 16)).encode()
        return bytes([int(escape[1:], 16) if escape[:1] == b"x" else int(escape, 8)])
    except LookupError:
        raise BadValueError(f"invalid escape sequence {text}; write a backslash as \\\\") from None
    except ValueError, OverflowError:
        raise BadValueError(f"{text} is out of range") from None


def repetition_error(pattern: str) -> str:
    """Returns why a regular expression would take too long to compile, or "".

    RE2 joins adjacent ranges such as `a{0,1000}`, and takes time quadratic in their total.
    """
    ranges = re.findall(r"\{([0-9]{1,4}),([0-9]{1,4})\}", pattern)
    total = sum(max(int(most) - int(least), 0) for least, most in ranges)
    if total <= _OPTIONAL_REPETITIONS_MAX:
        return ""
    return (
        f"pattern too large: {total} optional repetitions (limit {_OPTIONAL_REPETITIONS_MAX}); "
        "use * or + instead of {n,m}"
    )
