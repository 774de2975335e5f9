"""Conversion between Unix time and RFC 3339 timestamps in UTC with millisecond precision."""

from __future__ import annotations

import re
from datetime import date, datetime
from functools import lru_cache
from typing import Final

from kvstore.model.limits import MINUTE_CACHE_SIZE
from kvstore.model.names import ValidationError

_DAY_MINUTES: Final = 1_440
_MINUTE_MS: Final = 60_000
_MINUTE_CHARS: Final = len("2026-03-01T12:00:")
_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
_CYCLE_YEARS: Final = 400
_CYCLE_DAYS: Final = 146_097
"""The Gregorian calendar repeats every 400 years. Dates are shifted by whole cycles because `date`
supports only the years 1 to 9999, while RFC 3339 allows year 0 and an offset can reach 10000."""
_TIME = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)[Tt](\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(?:[Zz]|([+-])(\d\d):(\d\d))",
    re.ASCII,
)


def rfc3339(unix_ms: int) -> str:
    """Formats a Unix time in milliseconds, for example as 2026-03-01T12:00:00.000Z."""
    minutes, of_minute = divmod(unix_ms, _MINUTE_MS)
    digits = str(100_000 + of_minute)
    return f"{_minute(minutes)}{digits[1:3]}.{digits[3:]}Z"


def format_time(unix_ms: int) -> str:
    """Like `rfc3339`, but returns "" for 0, which means unknown."""
    return rfc3339(unix_ms) if unix_ms else ""


@lru_cache(maxsize=MINUTE_CACHE_SIZE)
def _minute(unix_minutes: int) -> str:
    """Formats a timestamp up to its minute. Cached, because most timestamps are in the current
    minute."""
    days, of_day = divmod(unix_minutes, _DAY_MINUTES)
    cycles, days = divmod(days, _CYCLE_DAYS)
    day = date.fromordinal(_EPOCH_ORDINAL + days)
    year = day.year + cycles * _CYCLE_YEARS
    hour, minute = divmod(of_day, 60)
    return f"{year:04}-{day.month:02}-{day.day:02}T{hour:02}:{minute:02}:"


def milliseconds(text: str) -> int:
    """Parses an RFC 3339 timestamp into Unix time, truncated to milliseconds. Raises
    `ValidationError`."""
    if len(text) == _MINUTE_CHARS + 7 and text[-5] == "." and text[-1] == "Z":
        digits = text[-7:-5] + text[-4:-1]
        if digits.isascii() and digits.isdecimal() and digits < "60":
            return _minute_ms(text[:_MINUTE_CHARS]) + int(digits)
    return _read(text)


@lru_cache(maxsize=MINUTE_CACHE_SIZE)
def _minute_ms(start: str) -> int:
    """Parses the output of `_minute` into Unix milliseconds."""
    return _read(f"{start}00Z")


def _read(text: str) -> int:
    """Slow path of `milliseconds` that accepts every RFC 3339 form."""
    found = _TIME.fullmatch(text)
    if found is None:
        raise ValidationError(
            f"invalid timestamp {text[:40]!r}: expected a value such as 2026-03-01T12:00:00.000Z"
        )
    year, month, day, hour, minute, second = map(int, found.groups()[:6])
    cycles = year // _CYCLE_YEARS - 1
    try:
        moment = datetime(year - cycles * _CYCLE_YEARS, month, day, hour, minute, second)
    except ValueError:
        raise ValidationError(f"invalid timestamp {text!r}: no such date or time") from None
    days = moment.toordinal() - _EPOCH_ORDINAL + cycles * _CYCLE_DAYS
    ms = int((found[7] or "").ljust(3, "0")[:3])
    unix_ms = (days * _DAY_MINUTES + hour * 60 + minute) * _MINUTE_MS + second * 1000 + ms
    if found[8]:
        offset_ms = (int(found[9]) * 60 + int(found[10])) * 60_000
        unix_ms += -offset_ms if found[8] == "+" else offset_ms
    return unix_ms
