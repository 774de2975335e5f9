"""Reads settings from the command line, the environment and a YAML file.

In descending order of precedence, the sources are the configuration file, flags, `KVSTORE_`
variables and `ETCD_` variables. Of a repeated flag, the last value counts. Whenever one value
overrides a different one, a warning names both. etcd ignores all flags and variables if there is a
file; here they still apply to the settings that the file omits.

The command line follows Go's syntax: `-x` or `--x`, and `--x=v` or `--x v`. A boolean flag takes
its value only after `=`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.base.flag import Flag, FlagSupport, FlagType, Value
from kvstore.server import environment
from kvstore.server.flags import FLAGS, FLAGS_BY_NAME
from kvstore.server.setting_names import COMMAND_LINE_ONLY, SECTIONS, flag_hint, key_hint

if TYPE_CHECKING:
    from kvstore.base.parsing.strict_yaml import SourceNode


_MAX_CONFIG_BYTES = 1024 * 1024
_VARIABLE_LINE = re.compile(rb"^[ \t]*(export +)?(ETCD|KVSTORE)_[A-Z0-9_]+=", re.MULTILINE)

_FILE_ALIASES: Mapping[str, str] = {
    "experimental-snapshot-catch-up-entries": "snapshot-catchup-entries",
    "log-output": "log-outputs",
}
"""Keys that some versions of etcd spell differently from the flag."""

_NO_V2 = "the v2 API is not served, as in etcd 3.6"
_USE_LOG_LEVEL = "use log-level instead"
_FILE_KEYS_WITHOUT_EFFECT: Mapping[str, str] = {
    "enable-v2": _NO_V2,
    "experimental-enable-v2v3": _NO_V2,
    "debug": _USE_LOG_LEVEL,
    "log-package-levels": _USE_LOG_LEVEL,
    "grpc-additional-server-options": "these options are specific to Go's gRPC server",
    "client-transport-security.skip-client-san-verification": (
        "client addresses are never checked against their certificates"
    ),
    "discovery-config.client": "discovery is not supported",
}
"""The keys of etcd's configuration file that are ignored, with the reason to log."""

_FILE_DEFAULTS: frozenset[tuple[str, Value]] = frozenset(
    {
        ("advertise-client-urls", ()),
        ("auto-compaction-mode", ""),
        ("initial-advertise-peer-urls", ()),
        ("initial-cluster-state", ""),
        ("listen-client-urls", ()),
        ("listen-peer-urls", ()),
        ("self-signed-cert-validity", 0),
    }
)
"""Zero values that etcd replaces with the default when it reads a file."""


class UsageError(Exception):
    """A setting is invalid or unsupported. Results in exit code 2."""


def reject_if(condition: object, message: str) -> None:
    """Raises UsageError with the given message if the condition is true."""
    if condition:
        raise UsageError(message)


def parse_setting[U, T](origin: str, read: Callable[[U], T], text: U) -> T:
    """Returns `read(text)`, converting a ValueError into a UsageError that names `origin`."""
    try:
        return read(text)
    except ValueError as problem:
        raise UsageError(f"{origin}: {problem}") from None


@dataclass(frozen=True, slots=True)
class Settings:
    """The value of every flag, and the origin of those that were set explicitly."""

    values: Mapping[str, Value]
    explicit: Mapping[str, str]
    """The origin of each explicit setting: `--name`, `KVSTORE_NAME` or `node.yaml:3: name`."""
    notes: tuple[str, ...] = ()
    """Warnings about settings that have no effect or that others override."""
    from_file: frozenset[str] = frozenset()
    """The flags that the configuration file sets."""
    root_password: str = field(default="", repr=False)
    """Root's initial password, if a variable holds it."""

    def _value[T](self, name: str, kind: type[T]) -> T:
        value = self.values[name]
        assert isinstance(value, kind), name
        return value

    def data_dir(self) -> Path:
        """Returns --data-dir, with the member's name in place of `${name}`."""
        return Path(self.text("data-dir").replace("${name}", self.text("name")))

    def text(self, name: str) -> str:
        return self._value(name, str)

    def flag(self, name: str) -> bool:
        return self._value(name, bool)

    def int(self, name: str) -> int:
        return self._value(name, int)

    def seconds(self, name: str) -> float:
        return self._value(name, float)

    def list(self, name: str) -> tuple[str, ...]:
        return self._value(name, tuple)

    def origin(self, name: str) -> str:
        """Returns the name of a setting for messages: its origin if it was set, otherwise its
        flag."""
        return self.explicit.get(name, f"--{name}")


def read_settings(argv: Sequence[str], environ: Mapping[str, str]) -> Settings:
    """Reads and merges the settings from all sources. Raises UsageError."""
    values: dict[str, Value] = {flag.name: flag.default_value for flag in FLAGS}
    explicit: dict[str, str] = {}
    notes: list[str] = []

    def assign(name: str, value: Value, origin: str) -> None:
        if name in explicit and values[name] != value:
            overridden = "its earlier value" if explicit[name] == origin else explicit[name]
            notes.append(f"{origin} overrides {overridden}")
        values[name], explicit[name] = value, origin

    for setting in (*_from_environment(environ), *_from_arguments(argv)):
        assign(*setting)
    notes += map(environment.warning_about, environment.unknown_variables(environ))
    path = values["config-file"]
    from_file = _from_file(Path(path), notes) if isinstance(path, str) and path else {}
    for name, (value, origin) in from_file.items():
        assign(name, value, origin)
    if "data-dir" not in explicit and values["default-data-dir"]:
        values["data-dir"] = values["default-data-dir"]
    for name, origin in explicit.items():
        _check_support(FLAGS_BY_NAME[name], values[name], origin, notes)
    passwords = environment.root_passwords(environ)
    password = next(iter(passwords.values()), "")
    has_password = bool(password or values["root-password-file"])
    reason = environment.reason_not_to_start(environ, has_root_password=has_password)
    if reason and not values["version"]:
        raise UsageError(reason)
    if passwords and values["root-password-file"]:
        notes.append(f"{explicit['root-password-file']} overrides {' and '.join(passwords)}")
    elif len(set(passwords.values())) > 1:
        notes.append(" overrides ".join(passwords))
    return Settings(values, explicit, tuple(notes), frozenset(from_file), password)


_ExplicitSettings = dict[str, tuple[Value, str]]


def _check_support(flag: Flag, value: Value, origin: str, notes: list[str]) -> None:
    """Adds a warning if a setting has no effect. Raises UsageError if it is unsupported."""
    if flag.kind is FlagSupport.IMPLEMENTED or value == flag.default_value:
        return
    reject_if(flag.kind is FlagSupport.UNSUPPORTED, f"{origin} is not supported: {flag.reason}")
    notes.append(f"{origin} has no effect: {flag.reason}")


def _from_arguments(argv: Sequence[str]) -> Iterator[tuple[str, Value, str]]:
    """Yields the flag name, value and origin of each setting on the command line."""
    rest = list(argv)
    while rest:
        word = rest.pop(0)
        if not word.startswith("-") or word == "-":
            hint = ""
            if word in ("true", "false"):
                hint = " (a boolean flag takes its value after '=', as in --pre-vote=false)"
            raise UsageError(f"unexpected argument {word!r}; serve accepts only flags{hint}")
        name, equals, text = word.removeprefix("-").removeprefix("-").partition("=")
        flag = FLAGS_BY_NAME.get(name)
        if flag is None:
            raise UsageError(f"unknown flag --{name}; {flag_hint(name)}")
        origin = f"--{name}"
        if flag.type is FlagType.BOOL:
            text = text if equals else "true"
        elif not equals:
            reject_if(not rest, f"{origin} requires a value ({flag.type.value})")
            text = rest.pop(0)
        yield flag.name, parse_setting(origin, flag.parse, text), origin


def _from_environment(environ: Mapping[str, str]) -> Iterator[tuple[str, Value, str]]:
    """Like `_from_arguments`, for the variables in ascending order of precedence."""
    for variable in sorted(environ):  # ETCD_ sorts before KVSTORE_.
        flag = environment.FLAGS_BY_VARIABLE.get(variable)
        if flag is not None and environ[variable]:
            yield flag.name, parse_setting(variable, flag.parse, environ[variable]), variable


def _from_file(path: Path, notes: list[str]) -> _ExplicitSettings:
    # Imported lazily, because most servers have no configuration file and YAML is slow to load.
    from kvstore.base.parsing.strict_yaml import DocumentError, parse_yaml, read_limited

    content = b""
    try:
        content = read_limited(path, _MAX_CONFIG_BYTES)
        document = parse_yaml(content, str(path))
        explicit: _ExplicitSettings = {}
        unknown = _add_settings(explicit, document, "", notes) if document is not None else []
    except OSError as error:
        raise UsageError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except DocumentError as error:
        reject_if(
            _VARIABLE_LINE.search(content),
            f"{path} contains environment variables, but a configuration file is YAML; load it "
            "with systemd's EnvironmentFile= or Docker's --env-file instead of --config-file",
        )
        raise UsageError(str(error)) from None
    reject_if(unknown, "\n".join(unknown))
    return explicit


def _add_settings(
    explicit: _ExplicitSettings, mapping: SourceNode, section: str, notes: list[str]
) -> list[str]:
    """Adds the settings of a section, or of the whole file if `section` is "".

    Returns an error message for each unknown key, so that one edit can correct them all.
    """
    unknown: list[str] = []
    nodes = mapping.pairs()
    for key, node in nodes.items():
        name = SECTIONS[section].get(key, "") if section else _FILE_ALIASES.get(key, key)
        if name in SECTIONS:
            unknown += [] if node.is_empty else _add_settings(explicit, node, name, notes)
        elif _has_no_effect(node, notes):
            continue
        elif name in FLAGS_BY_NAME:
            _add_setting(explicit, FLAGS_BY_NAME[name], node)
        else:
            siblings = [each for each, sibling in nodes.items() if not sibling.is_empty]
            hint = key_hint(key, section, siblings, node.pairs() if node.is_mapping else ())
            unknown.append(f"{node}: unknown setting; {hint}")
    return unknown


def _has_no_effect(node: SourceNode, notes: list[str]) -> bool:
    """Returns whether the key is ignored, and adds a warning unless its value is empty or false."""
    reason = _FILE_KEYS_WITHOUT_EFFECT.get(node.field)
    if reason is None:
        return False
    if not node.is_empty and not (node.is_flag and not node.flag()):
        notes.append(f"{node} has no effect: {reason}")
    return True


def _add_setting(explicit: _ExplicitSettings, flag: Flag, node: SourceNode) -> None:
    """Adds one setting from the file. As in etcd's sample file, an empty value means the
    default."""
    if flag.name in COMMAND_LINE_ONLY:
        raise node.error("this setting is only valid on the command line")
    if node.is_empty:
        return
    origin = str(node)
    if flag.name == "feature-gates" and node.is_mapping:
        states = node.pairs().items()
        value: Value = tuple(f"{name}={_text(state, flag)}" for name, state in states)
    elif flag.type is FlagType.LIST and node.is_list:
        value = tuple(_text(item, flag) for item in node.items())
    else:
        value = parse_setting(origin, flag.parse, _text(node, flag))
    if (flag.name, value) in _FILE_DEFAULTS:
        return
    before = explicit.setdefault(flag.name, (value, origin))
    # The flag was also set under an alias, or both inside and outside a section.
    if before[0] != value:
        raise node.error(
            f"conflicts with {before[1]}, which also sets --{flag.name}; remove one of them"
        )


def _text(node: SourceNode, flag: Flag) -> str:
    """Returns a scalar in command-line syntax."""
    if node.is_mapping or node.is_list:
        example = f", such as '{flag.default}'" if flag.default else ""
        raise node.error(
            f"expected a single value ({flag.type.value}); write it as on the command line{example}"
        )
    if flag.type is FlagType.INT and node.is_number:
        return str(node.number())
    if flag.type is FlagType.DURATION and node.is_number:
        # In etcd's file, as in Go's JSON encoding, a duration without a unit is in nanoseconds.
        return f"{node.number()}ns"
    if (flag.type is FlagType.BOOL or flag.name == "feature-gates") and node.is_flag:
        return str(node.flag()).lower()
    return node.text()
