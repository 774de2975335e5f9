"""Takes RE2 expressions apart, and checks that Envoy accepts those that are made from them."""

from __future__ import annotations

import re
from typing import Final

LITERAL_CHARS_MAX: Final = 60
"""Limit on the characters of a pattern that are analyzed together, so that Envoy accepts the
resulting expression. What follows them counts as a wildcard."""

_LITERAL: Final = re.compile(
    rf"\^?((?:[^\\.\[\](){{}}*+?^$|]|\\[^\w?]){{0,{LITERAL_CHARS_MAX}}})(?![?*{{])"
)


def split_literal(regex: str) -> tuple[str, str]:
    """Splits a regular expression into the text that all matches start with, and the rest."""
    found = _LITERAL.match(regex)
    if not found or "|" in re.sub(r"\([^()]*\)", "", re.sub(r"\\.|\[[^]]*\]", "", regex)):
        return "", regex
    return re.sub(r"\\(.)", r"\1", found[1]), regex[found.end() :].removesuffix("$")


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
