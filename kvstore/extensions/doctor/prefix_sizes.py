"""Adds up keys by prefix, in bounded memory."""

from __future__ import annotations

import heapq
import re
from typing import Final

_PREFIXES_MAX: Final = 10_000
_TWO_LEVELS: Final = re.compile(rb"(/?[^/]{1,100}/)(?:[^/]{1,100}/)?")


class PrefixSizes:
    """Groups keys by their first two path segments. A key's last segment is never part of a prefix.

    Once there are too many prefixes, further keys are grouped by their first segment. The empty
    prefix collects the rest.
    """

    def __init__(self) -> None:
        self._totals: dict[bytes, list[int]] = {}
        """The live bytes, keys and history bytes of each prefix."""

    def add(self, key: bytes, size_bytes: int, *, is_history: bool = False) -> None:
        totals = self._totals
        match = _TWO_LEVELS.match(key)
        prefix = match[0] if match else b""
        if match and prefix not in totals and len(totals) >= _PREFIXES_MAX:
            prefix = match[1] if match[1] in totals or len(totals) < 2 * _PREFIXES_MAX else b""
        total = totals.setdefault(prefix, [0, 0, 0])
        total[2 if is_history else 0] += size_bytes
        total[1] += not is_history

    def total_bytes(self) -> tuple[int, int]:
        """Returns the sizes of all live data and of all history."""
        return sum(each[0] for each in self._totals.values()), sum(
            each[2] for each in self._totals.values()
        )

    def largest(self, count: int) -> list[tuple[bytes, int, int, int]]:
        """Returns (prefix, keys, live bytes, history bytes), the most bytes and then keys first."""
        top = heapq.nlargest(
            count, self._totals.items(), key=lambda item: (item[1][0] + item[1][2], item[1][1])
        )
        return [(prefix, keys, size, history) for prefix, (size, keys, history) in top]
