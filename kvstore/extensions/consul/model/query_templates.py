"""Renders Consul prepared query templates. Performs no I/O.

Strings in a template's `Service` may contain `${name.full}`, `${name.prefix}`, `${name.suffix}`,
`${agent.segment}` and `${match(N)}`, which is a capture group of `Template.Regexp`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

from kvstore.model.names import ValidationError

__all__ = ("render_template",)

_VARIABLE: Final = re.compile(r"\$\{([^{}]*)\}")
_MATCH: Final = re.compile(r"match\s*\(\s*(-?[0-9]{1,9})\s*\)")
_ANYTHING: Final = ("(.*)$", "(.+)$", "(.*?)$", "(.+?)$")
_PATTERN_CHARS_MAX: Final = 256
_PROGRAM_SIZE_MAX: Final = 2_000
_NAME_CHARS_MAX: Final = 255
"""A longer name, which DNS cannot carry, matches no expression. With the limit on the program's
size, this bounds a search to a few milliseconds."""
_MEMORY_BYTES: Final = 256 * 1024
_INSERTED_CHARS_MAX: Final = 64 * 1024
"""Maximum total length of the values that replace a template's variables."""
_DEPTH_MAX: Final = 16


def render_template(query: dict[str, Any], name: str) -> dict[str, Any]:
    """Renders a template for a name that has the template's prefix. Returns other queries
    unchanged. Raises `ValidationError` for an invalid template, whatever the name, or if the name
    makes the result too large."""
    template = query["Template"]
    if not template["Type"]:
        return query
    prefix = query["Name"]
    groups = _groups(template["Regexp"], prefix, name)
    values = {
        "name.full": name,
        "name.prefix": prefix,
        "name.suffix": name[len(prefix) :],
        "agent.segment": "",
    }

    def value_of(variable: re.Match[str]) -> str:
        expression = variable[1].strip()
        if call := _MATCH.fullmatch(expression):
            number = int(call[1])
            return groups[number] if 0 <= number < len(groups) else ""
        value: str | None = values.get(expression)
        if value is None:
            raise ValidationError(
                f"unknown variable {variable[0]:.100}; expected {', '.join(values)} or match(N)"
            )
        return value

    inserted = 0

    def insert(variable: re.Match[str]) -> str:
        nonlocal inserted
        value = value_of(variable)
        inserted += len(value)
        if inserted > _INSERTED_CHARS_MAX:
            raise ValidationError(
                f"the template's variables expand to over {_INSERTED_CHARS_MAX} characters; use "
                "fewer variables or a shorter name"
            )
        return value

    service = _replaced(query["Service"], lambda text: _VARIABLE.sub(insert, text))
    if template["RemoveEmptyTags"]:
        service["Tags"] = [tag for tag in service["Tags"] or () if tag]
    return {**query, "Service": service}


def _groups(regexp: str, prefix: str, name: str) -> Sequence[str]:
    """Returns the match and its capture groups, or nothing if `name` does not match."""
    if not regexp:
        return ()
    if any(
        regexp == f"^{head}{tail}" for head in (prefix, re.escape(prefix)) for tail in _ANYTHING
    ):
        # Stored templates of this form rely on the prefix being literal and case-insensitive.
        return name, name[len(prefix) :]
    pattern = _compile(regexp)
    found = pattern.search(name.encode(errors="replace")) if len(name) <= _NAME_CHARS_MAX else None
    if found is None:
        return ()
    return [(each or b"").decode(errors="replace") for each in (found[0], *found.groups())]


@lru_cache(maxsize=128)
def _compile(regexp: str) -> Any:
    import re2  # imported lazily: most queries have no regular expression

    if len(regexp) > _PATTERN_CHARS_MAX:
        raise ValidationError(
            f"Bad Regexp: {len(regexp)} characters exceed the limit of {_PATTERN_CHARS_MAX}"
        )
    options = re2.Options()
    options.log_errors = False
    options.max_mem = _MEMORY_BYTES
    try:
        pattern = re2.compile(regexp.encode(errors="replace"), options)
    except re2.error as error:
        raise ValidationError(f"Bad Regexp: {error.args[0].decode(errors='replace')}") from None
    if pattern.programsize > _PROGRAM_SIZE_MAX:
        raise ValidationError("Bad Regexp: pattern too large; use smaller repetition counts")
    return pattern


def _replaced(value: Any, change: Callable[[str], str], depth: int = 0) -> Any:
    """Applies `change` to every string in a nested value."""
    if depth > _DEPTH_MAX:
        raise ValidationError(f"the template's Service is nested over {_DEPTH_MAX} levels deep")
    if isinstance(value, str):
        return change(value)
    if isinstance(value, dict):
        return {name: _replaced(each, change, depth + 1) for name, each in value.items()}
    if isinstance(value, list):
        return [_replaced(each, change, depth + 1) for each in value]
    return value
