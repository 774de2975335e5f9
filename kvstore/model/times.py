"""Parses RFC 3339 timestamps into Unix time. `kvstore.base.timestamps` formats them."""

from __future__ import annotations

import re
from datetime import datetime
from functools import lru_cache
from typing import Final

from kvstore.base.timestamps import CYCLE_DAYS, CYCLE_YEARS, DAY_MINUTES, EPOCH_ORDINAL, MINUTE_MS
from kvstore.model.limits import MINUTE_CACHE_SIZE
from kvstore.model.names import ValidationError

_MINUTE_CHARS: Final = len("2026-03-01T12:00:")
_TIME = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)[Tt](\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(?:[Zz]|([+-])(\d\d):(\d\d))",
    re.ASCII,
)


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
    """Parses a timestamp that ends before its seconds into Unix milliseconds."""
    return _read(f"{start}00Z")


def _read(text: str) -> int:
    """Slow path of `milliseconds` that accepts every RFC 3339 form."""
    found = _TIME.fullmatch(text)
    if found is None:
        raise ValidationError(
            f"invalid timestamp {text[:40]!r}: expected a value such as 2026-03-01T12:00:00.000Z"
        )
    year, month, day, hour, minute, second = map(int, found.groups()[:6])
    cycles = year // CYCLE_YEARS - 1
    try:
        moment = datetime(year - cycles * CYCLE_YEARS, month, day, hour, minute, second)
    except ValueError:
        raise ValidationError(f"invalid timestamp {text!r}: no such date or time") from None
    days = moment.toordinal() - EPOCH_ORDINAL + cycles * CYCLE_DAYS
    ms = int((found[7] or "").ljust(3, "0")[:3])
    unix_ms = (days * DAY_MINUTES + hour * 60 + minute) * MINUTE_MS + second * 1000 + ms
    if found[8]:
        offset_ms = (int(found[9]) * 60 + int(found[10])) * 60_000
        unix_ms += -offset_ms if found[8] == "+" else offset_ms
    return unix_ms
