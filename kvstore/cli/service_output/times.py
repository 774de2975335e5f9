"""Parses and formats timestamps (RFC 3339, UTC), ages and durations."""

from __future__ import annotations

from kvstore.base.parsing.go_values import BadValueError, format_duration, parse_timestamp
from kvstore.base.timestamps import format_time
from kvstore.cli.exits import bad_args

_HOUR_S, _DAY_S = 3_600, 86_400


def age(then_ms: int, now_ms: int) -> str:
    """Formats an age in at most two units. Clock skew never makes it negative."""
    if not then_ms:
        return ""
    seconds = max(0, (now_ms - then_ms) // 1000)
    units = ("d", "h") if seconds >= _DAY_S else ("h", "m") if seconds >= _HOUR_S else ("m", "s")
    return format_duration(seconds, *units)


def clock(unix_ms: int) -> str:
    """Formats the UTC time of day, such as 12:00:00."""
    return format_time(unix_ms)[11:19]


def parse_moment(text: str, now_ms: int) -> int:
    """Wraps `kvstore.base.parsing.go_values.parse_timestamp` to raise CliError."""
    try:
        return parse_timestamp(text, now_ms)
    except BadValueError as error:
        raise bad_args(str(error)) from None


def whole_seconds(flag: str, seconds: float, *, minimum: int = 0) -> int:
    """Converts a duration to whole seconds. Raises CliError if it is fractional or below
    `minimum`."""
    if seconds != int(seconds):
        raise bad_args(f"--{flag} must be a whole number of seconds, got {seconds:g}s")
    if seconds < minimum:
        raise bad_args(f"--{flag} must be at least {minimum}s, got {seconds:g}s")
    return int(seconds)
