"""Takes RE2 expressions apart, and checks that Envoy accepts those that are made from them."""

from __future__ import annotations

import re


def regex_tokens(regex: str) -> list[str]:
    """Splits an RE2 expression, enclosed in group 0. Every capturing group opens with `(`."""
    plain = re.sub(r"\\Q(.*?)(?:\\E|$)|\\.", lambda it: re.escape(it[1] or "") or it[0], regex)
    token = (
        r"(?s)\(\?P?<\w+>|(\\[pPx]\{[^}]*\}|\\(?:[pP].|x..|[0-7]{1,3}|.)|%[0-7][0-9A-Fa-f]"
        r"|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]])*\]|\(\?[\w-]*[:)]|\{\d+,?\d*\}|.)"
    )
    return [it or "(" for it in re.findall(token, f"({plain})")]


def is_within(regex: str, steps_max: int) -> bool:
    """Returns whether an expression is valid, and has at most this program size. Envoy rejects a
    whole route configuration for one that exceeds its limit."""
    import re2  # imported lazily: most resources need none

    options = re2.Options()
    options.log_errors = False
    try:
        return bool(re2.compile(regex, options).programsize <= steps_max)
    except re2.error:
        return False
