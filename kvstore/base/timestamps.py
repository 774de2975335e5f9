"""Formats Unix times as timestamps in UTC."""

from __future__ import annotations

from datetime import date
from functools import lru_cache
from typing import Final

_CACHED_MINUTES: Final = 256
DAY_MINUTES: Final = 1_440
MINUTE_MS: Final = 60_000
EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
CYCLE_YEARS: Final = 400
CYCLE_DAYS: Final = 146_097
"""The Gregorian calendar repeats every 400 years. Dates are shifted by whole cycles because `date`
supports only the years 1 to 9999, while RFC 3339 allows year 0 and an offset can reach 10000."""


def rfc3339(unix_ms: int) -> str:
    """Formats a Unix time in milliseconds, for example as 2026-03-01T12:00:00.000Z."""
    minutes, of_minute = divmod(unix_ms, MINUTE_MS)
    digits = str(100_000 + of_minute)
    return f"{_minute(minutes)}{digits[1:3]}.{digits[3:]}Z"


def format_time(unix_ms: int) -> str:
    """Like `rfc3339`, but returns "" for 0, which means unknown."""
    return rfc3339(unix_ms) if unix_ms else ""


def format_second(unix_s: float) -> str:
    """Formats a Unix time in seconds without their fraction: 2026-03-01T12:00:00Z."""
    return f"{rfc3339(int(unix_s * 1000))[:-5]}Z"


def format_minute(unix_ms: int) -> str:
    """Formats a Unix time in milliseconds for people to read: 2026-03-01 12:00 UTC."""
    return f"{_minute(unix_ms // MINUTE_MS)[:-1].replace('T', ' ')} UTC"


@lru_cache(maxsize=_CACHED_MINUTES)
def _minute(unix_minutes: int) -> str:
    """Formats a timestamp up to its minute. Cached, because most timestamps are in the current
    minute."""
    days, of_day = divmod(unix_minutes, DAY_MINUTES)
    cycles, days = divmod(days, CYCLE_DAYS)
    day = date.fromordinal(EPOCH_ORDINAL + days)
    year = day.year + cycles * CYCLE_YEARS
    hour, minute = divmod(of_day, 60)
    return f"{year:04}-{day.month:02}-{day.day:02}T{hour:02}:{minute:02}:"
