"""Logs the slow requests of all APIs (--warning-unary-request-duration).

A front end compares each request's duration with `threshold_s`, and does nothing else for a fast
one. It omits requests that wait by design.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import islice
from time import monotonic
from typing import Final

from kvstore.base.audit_events import Actor

_LOG = logging.getLogger(__name__)

LINES_MAX: Final = 10
"""The lines per API in each period. The next line counts the requests that were omitted."""
PERIOD_S: Final = 10.0
_TARGETS_MAX: Final = 4
_TEXT_CHARS_MAX: Final = 256

Target = Mapping[str, str | bytes]
"""A key range, path or instance that a request names. Never a value or a credential."""


def _shortened(text: str | bytes) -> str:
    """The log's formatters escape what is not printable."""
    if isinstance(text, bytes):
        text = text.decode(errors="backslashreplace")
    return text if len(text) <= _TEXT_CHARS_MAX else text[:_TEXT_CHARS_MAX] + "…"


class SlowRequestLog:
    """The threshold and the rate limit of one member."""

    def __init__(self) -> None:
        self.threshold_s = math.inf
        self._period_end = 0.0
        self._logged = Counter[str]()
        self._omitted = Counter[str]()

    def record(
        self,
        took_s: float,
        actor: Actor,
        operation: str,
        targets: Iterable[Target],
        request_bytes: int | None,
        response_bytes: int | None,
    ) -> None:
        """Logs a slow request. `targets` is read only within the rate limit. A size is None if it
        is unknown, or if there was no response."""
        api, peer, user, _ = actor
        if (now := monotonic()) >= self._period_end:
            self._period_end = now + PERIOD_S
            self._logged.clear()
        if self._logged[api] >= LINES_MAX:
            self._omitted[api] += 1
            return
        self._logged[api] += 1
        fields = {
            "took_ms": round(took_s * 1000),
            "api": api,
            "operation": _shortened(operation),
            "user": _shortened(user),
            "remote": _shortened(peer),
            "targets": [
                {name: _shortened(text) for name, text in each.items()}
                for each in islice(filter(None, targets), _TARGETS_MAX)
            ],
            "request_bytes": request_bytes,
            "response_bytes": response_bytes,
            "omitted": self._omitted.pop(api, 0),
        }
        _LOG.warning("slow request", extra=fields)
