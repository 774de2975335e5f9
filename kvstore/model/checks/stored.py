"""Stores an instance's checks in a form that members of older versions handle safely.

Those members preserve top-level fields that they do not know, but drop unknown fields of a check.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvstore.model.checks.spec import (
    Check,
    check_from_json,
    distinct,
    is_extended,
    sets_tls,
    to_json,
)

TLS_CHECKS: Final = "tls_checks"
"""The field in which checks are stored if any of them has TLS settings. Older versions would run
such checks without those settings. Because they do not know this field, they preserve the checks
without running them."""
EXTENDED_CHECKS: Final = "extended_checks"
"""Like `TLS_CHECKS`, for the settings that were added later (see `is_extended`)."""
CHECK_TIMEOUTS: Final = "check_timeouts_ms"
"""The timeouts that exceed their check's interval, by check name. Older versions reject such a
check, so it is stored with the interval as its timeout, and they can still run it."""


def stored_fields(checks: Sequence[Check]) -> dict[str, Any]:
    """Returns the top-level fields that store the checks."""
    stored = [to_json(each) for each in checks]
    if any(map(is_extended, checks)):
        return {EXTENDED_CHECKS: stored}
    data: dict[str, Any] = {TLS_CHECKS if any(map(sets_tls, checks)) else "checks": stored}
    for index, each in enumerate(stored):
        if each["timeout_ms"] > each["interval_ms"]:
            data.setdefault(CHECK_TIMEOUTS, {})[distinct(checks)[index].title] = each["timeout_ms"]
            each["timeout_ms"] = each["interval_ms"]
    return data


def with_timeouts(checks: Sequence[Check], timeouts_ms: Mapping[str, int]) -> tuple[Check, ...]:
    """Restores the timeouts that were stored in `CHECK_TIMEOUTS`. Raises `BadCheckError`."""
    return tuple(
        check_from_json({**to_json(each), "timeout_ms": timeouts_ms[named.title]})
        if named.title in timeouts_ms and each.timeout_s == each.interval_s
        else each
        for each, named in zip(checks, distinct(checks), strict=True)
    )
