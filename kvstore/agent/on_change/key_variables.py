"""Converts the keys under prefixes to environment variables.

A key that cannot become a variable is an error, because a program that lacks one setting may do
more harm than one that keeps its earlier settings.
"""

from __future__ import annotations

import os
import re
from fnmatch import fnmatchcase

from kvstore.agent.on_change.instance_data import VARIABLE_BYTES_MAX, VARIABLES_BYTES_MAX
from kvstore.agent.on_change.key_names import is_directory_marker
from kvstore.agent.on_change.key_snapshot import BadKeyError, KeySnapshot
from kvstore.agent.on_change.protected_variables import is_protected
from kvstore.agent.on_change.settings import EnvironmentSettings
from kvstore.model.user_keys import quoted


def key_variables(snapshot: KeySnapshot, settings: EnvironmentSettings) -> dict[str, str]:
    """Returns the variables. A later prefix overrides an earlier one. Raises BadKeyError."""
    sources: dict[str, tuple[bytes, bytes]] = {}
    for prefix in settings.prefixes:
        # A program that takes a lock under its prefix would otherwise restart itself.
        listing = {
            name: value
            for name, value in snapshot.listing(prefix).items()
            if prefix + name not in snapshot.leased
        }
        sources |= _sources(prefix, listing, settings)
    if settings.prefixes and not sources:
        raise BadKeyError(
            f"no keys for the environment under {', '.join(map(quoted, settings.prefixes))}; "
            "write them, or correct --env-prefix"
        )
    for name, (key, value) in sources.items():
        if problem := _problem(name, value, settings):
            raise BadKeyError(
                f"cannot set {name} from key {quoted(key)}: {problem}, or pass --env-exclude={name}"
            )
    size = sum(len(name) + len(value) + 1 for name, (_, value) in sources.items())
    if size > VARIABLES_BYTES_MAX:
        raise BadKeyError(
            f"the environment is too large: {size} bytes (maximum {VARIABLES_BYTES_MAX}); use a "
            "longer --env-prefix, --env-exclude or a template"
        )
    return {name: os.fsdecode(value) for name, (_, value) in sources.items()}


def _sources(
    prefix: bytes, listing: dict[bytes, bytes], settings: EnvironmentSettings
) -> dict[str, tuple[bytes, bytes]]:
    """Returns the key and the value of each variable of one prefix."""
    sources: dict[str, tuple[bytes, bytes]] = {}
    for relative, value in listing.items():
        if not relative or is_directory_marker(relative, value):
            continue
        name = settings.name_prefix + re.sub(rb"[^A-Z0-9]", b"_", relative.upper()).decode()
        if any(fnmatchcase(name, pattern) for pattern in settings.excluded):
            continue
        if name in sources:
            raise BadKeyError(
                f"cannot set {name}: both {quoted(sources[name][0])} and "
                f"{quoted(prefix + relative)} have that name; rename one of the keys"
            )
        sources[name] = prefix + relative, value
    return sources


def _problem(name: str, value: bytes, settings: EnvironmentSettings) -> str:
    """Returns why the variable cannot be set, with a remedy, or an empty string."""
    if name[0].isdigit():
        return "a name cannot start with a digit; set --env-name-prefix"
    if is_protected(name) and name not in settings.allowed:
        return (
            "that variable can make a program run other code; rename the key, pass "
            f"--env-allow={name} if you trust all writers of the prefix"
        )
    if b"\0" in value:
        return "its value contains a NUL byte; render it with a template"
    if len(value) > (limit := VARIABLE_BYTES_MAX - len(name) - 1):
        return f"its value has {len(value)} bytes (maximum {limit}); render it with a template"
    return ""
