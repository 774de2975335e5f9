"""Usage counters: one small JSON object per client and day, with counts by hour (UTC).

{"11": [523, 4], "12": [87, 0]}    # from 11:00 to 12:00, 523 requests passed and 4 were denied
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.base.parsing.go_values import json_object
from kvstore.base.timestamps import rfc3339
from kvstore.extensions.mesh.quotas.names import USAGE_PREFIX
from kvstore.extensions.mesh.quotas.records import DAY_MS, HOUR_MS
from kvstore.model.times import milliseconds

_COUNT_MAX: Final = 10**15
"""Hourly counts above this are treated as corrupt."""


class UsageCount(NamedTuple):
    """A client's request counts for an hour or a day."""

    client: str
    from_ms: int
    passed: int
    refused: int


def day_of(unix_ms: int) -> str:
    """Returns the UTC date, such as 2026-01-31."""
    return rfc3339(unix_ms)[:10]


def add(value: bytes, hour: int, passed: int, refused: int) -> bytes:
    """Adds request counts to one hour of a day. An invalid value is reset."""
    hours = _read(value)
    before = hours.get(hour, (0, 0))
    hours[hour] = before[0] + passed, before[1] + refused
    by_hour = {str(each): hours[each] for each in sorted(hours)}
    return json.dumps(by_hour, separators=(",", ":")).encode()


def read_usage_key(key: bytes) -> tuple[int, str] | None:
    """Returns the start of the day and the client in a usage key, or None for any other key."""
    day, mark, client = key.removeprefix(USAGE_PREFIX).decode("utf-8", "replace").partition("/")
    if not mark or not client:
        return None
    try:
        return milliseconds(f"{day}T00:00:00Z"), client
    except ValueError:
        return None


def counted(key: bytes, value: bytes, *, by_hour: bool) -> Iterator[UsageCount]:
    """Yields the counts in a stored value, newest first."""
    found = read_usage_key(key)
    hours = _read(value)
    if found is None or not hours:
        return
    day_ms, client = found
    if by_hour:
        for hour in sorted(hours, reverse=True):
            yield UsageCount(client, day_ms + hour * HOUR_MS, *hours[hour])
    else:
        passed, refused = (sum(column) for column in zip(*hours.values(), strict=True))
        yield UsageCount(client, day_ms, passed, refused)


def _read(value: bytes) -> dict[int, tuple[int, int]]:
    found: dict[int, tuple[int, int]] = {}
    for hour, calls in json_object(value).items():
        match calls:
            case [int(passed), int(refused)] if hour.isascii() and hour.isdigit():
                if int(hour) < DAY_MS // HOUR_MS and 0 <= min(calls) <= max(calls) <= _COUNT_MAX:
                    found[int(hour)] = passed, refused
    return found
