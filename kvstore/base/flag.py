"""The definition of a server flag: its name, type, default and level of support."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from kvstore.base.parsing.go_values import (
    BadValueError,
    parse_bool,
    parse_duration,
    parse_int,
    parse_list,
)

Value = str | bool | int | float | tuple[str, ...]
"""The value of a flag: a string, boolean, integer, duration in seconds, or list."""


class FlagType(Enum):
    """The type of a flag's value."""

    TEXT = "text"
    BOOL = "true|false"
    INT = "number"
    DURATION = "duration"
    LIST = "list"


class FlagSupport(Enum):
    """The level of support for a flag."""

    IMPLEMENTED = "implemented"
    IGNORED = "harmless"
    """Accepted but ignored, because kvstore has no such mechanism. See `reason`."""
    UNSUPPORTED = "refused"
    """Not supported: any non-default value fails with exit code 2. See `reason`."""


@dataclass(frozen=True, slots=True)
class Flag:
    """One flag of `kvstore serve`."""

    name: str
    type: FlagType
    default: str
    help: str
    kind: FlagSupport
    reason: str = ""
    aliases: tuple[str, ...] = ()
    """Alternative names (etcd's `experimental-…` forms), without the leading dashes."""
    is_extension: bool = False
    """Whether the flag is a kvstore extension that etcd does not have."""
    choices: tuple[str, ...] = ()
    """The values that etcd accepts, or empty if it accepts any."""
    is_secret: bool = False
    """Whether /debug/vars must hide the value. Only flags of extensions can be secret."""

    def parse(self, text: str) -> Value:
        """Parses a value of this flag. Raises BadValueError."""
        match self.type:
            case FlagType.BOOL:
                return parse_bool(text)
            case FlagType.INT:
                return parse_int(text)
            case FlagType.DURATION:
                return parse_duration(text)
            case FlagType.LIST:
                return parse_list(text)
            case FlagType.TEXT:
                if self.choices and text not in self.choices:
                    raise BadValueError(f"{text!r} is not one of {', '.join(self.choices)}")
                return text

    @property
    def default_value(self) -> Value:
        return self.parse(self.default)


def implemented(
    name: str,
    type: FlagType,
    default: str,
    help: str,
    *,
    aliases: tuple[str, ...] = (),
    is_extension: bool = False,
    is_secret: bool = False,
) -> Flag:
    kind = FlagSupport.IMPLEMENTED
    return Flag(name, type, default, help, kind, "", aliases, is_extension, is_secret=is_secret)


def ignored(
    name: str,
    type: FlagType,
    default: str,
    help: str,
    reason: str,
    *,
    aliases: tuple[str, ...] = (),
    choices: tuple[str, ...] = (),
) -> Flag:
    return Flag(name, type, default, help, FlagSupport.IGNORED, reason, aliases, choices=choices)


def unsupported(
    name: str,
    type: FlagType,
    default: str,
    help: str,
    reason: str,
    *,
    aliases: tuple[str, ...] = (),
) -> Flag:
    return Flag(name, type, default, help, FlagSupport.UNSUPPORTED, reason, aliases)
