"""Logs the slow requests of all APIs (--warning-unary-request-duration).

A front end compares each request's duration with `threshold_s`, and does nothing else for a fast
one. It omits requests that wait by design.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from itertools import islice
from time import monotonic
from typing import Final

_LOG = logging.getLogger(__name__)

LINES_MAX: Final = 10
"""The lines per API in each period. The next line counts the requests that were omitted."""
PERIOD_S: Final = 10.0
_TARGETS_MAX: Final = 4
_TEXT_CHARS_MAX: Final = 256


def _shortened(text: str | bytes) -> str:
    """The log's formatters escape what is not printable."""
    text = text.decode(errors="backslashreplace") if isinstance(text, bytes) else text
    return text if len(text) <= _TEXT_CHARS_MAX else text[:_TEXT_CHARS_MAX] + "…"


class SlowRequestLog:
    """The threshold and the rate limit of one member."""

    def __init__(self) -> None:
        self.threshold_s = float("inf")
        self._periods: dict[str, tuple[float, int]] = {}
        """For each API, when its period ends, and the slow requests in that period."""

    def record(
        self,
        took_s: float,
        api: str,
        peer: str,
        user: str,
        operation: str,
        targets: Iterable[Mapping[str, str | bytes]],
        request_bytes: int | None,
        response_bytes: int | None,
    ) -> None:
        """Logs a slow request. `targets` are key ranges, paths or instances, and are read only
        within the rate limit. A size is None if it is unknown, or if there was no response."""
        end, count = self._periods.get(api, (0.0, 0))
        is_new = monotonic() >= end
        self._periods[api] = (monotonic() + PERIOD_S, 1) if is_new else (end, count + 1)
        if is_new or count < LINES_MAX:
            _LOG.warning(
                "slow request",
                extra={
                    "took_ms": round(took_s * 1000),
                    "api": api,
                    "operation": _shortened(operation),
                    "user": _shortened(user),
                    "remote": peer,
                    "targets": [
                        {name: _shortened(text) for name, text in each.items()}
                        for each in islice(filter(None, targets), _TARGETS_MAX)
                    ],
                    "request_bytes": request_bytes,
                    "response_bytes": response_bytes,
                    "omitted": max(count - LINES_MAX, 0),
                },
            )
