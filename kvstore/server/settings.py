"""Reads settings from the command line, the environment and a YAML file.

In descending order of precedence, the sources are the configuration file, flags, `KVSTORE_`
variables and `ETCD_` variables. Of a repeated flag, the last value counts. Whenever one value
overrides a different one, a warning names both. etcd ignores all flags and variables if there is a
file; here they still apply to the settings that the file omits.

The command line follows Go's syntax: `-x` or `--x`, and `--x=v` or `--x v`. A boolean flag takes
its value only after `=`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.base.flag import Flag, FlagSupport, FlagType, Value
from kvstore.server import environment
from kvstore.server.flags import FLAGS, FLAGS_BY_NAME

if TYPE_CHECKING:
    from kvstore.base.parsing.strict_yaml import SourceNode


_MAX_CONFIG_BYTES = 1024 * 1024

_SECURITY_SECTIONS: Mapping[str, Mapping[str, str]] = {
    "client-transport-security": {
        "cert-file": "cert-file",
        "key-file": "key-file",
        "client-cert-file": "client-cert-file",
        "client-key-file": "client-key-file",
        "client-cert-auth": "client-cert-auth",
        "trusted-ca-file": "trusted-ca-file",
        "auto-tls": "auto-tls",
        "crl-file": "client-crl-file",
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-cns": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
        "allowed-hostnames": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        "cert-file": "peer-cert-file",
        "key-file": "peer-key-file",
        "client-cert-file": "peer-client-cert-file",
        "client-key-file": "peer-client-key-file",
        "client-cert-auth": "peer-client-cert-auth",
        "trusted-ca-file": "peer-trusted-ca-file",
        "auto-tls": "peer-auto-tls",
        "crl-file": "peer-crl-file",
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-cns": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "allowed-hostnames": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {
        "reuse-port": "socket-reuse-port",
        "reuse-address": "socket-reuse-address",
    },
    "discovery-config": {"token": "discovery-token"},
}
"""The sections of etcd's configuration file, each mapping its keys to flag names."""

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
            raise UsageError(f"unknown flag --{name}{_suggestion(name)}")
        origin = f"--{name}"
        if flag.type is FlagType.BOOL:
            text = text if equals else "true"
        elif not equals:
            reject_if(not rest, f"{origin} requires a value ({flag.type.value})")
            text = rest.pop(0)
        yield flag.name, parse_setting(origin, flag.parse, text), origin


def _suggestion(name: str) -> str:
    suggestions = get_close_matches(name, FLAGS_BY_NAME, n=1)
    return f"; did you mean --{suggestions[0]}?" if suggestions else "; see `kvstore serve --help`"


def _from_environment(environ: Mapping[str, str]) -> Iterator[tuple[str, Value, str]]:
    """Like `_from_arguments`, for the variables in ascending order of precedence."""
    for variable in sorted(environ):  # ETCD_ sorts before KVSTORE_.
        flag = environment.FLAGS_BY_VARIABLE.get(variable)
        if flag is not None and environ[variable]:
            yield flag.name, parse_setting(variable, flag.parse, environ[variable]), variable


def _from_file(path: Path, notes: list[str]) -> _ExplicitSettings:
    # Imported lazily, because most servers have no configuration file and YAML is slow to load.
    from kvstore.base.parsing.strict_yaml import DocumentError, read_yaml

    try:
        document = read_yaml(path, _MAX_CONFIG_BYTES)
        explicit: _ExplicitSettings = {}
        for key, node in document.pairs().items() if document is not None else ():
            section = _SECURITY_SECTIONS.get(key)
            if section is None:
                if not _has_no_effect(key, node, notes):
                    _add_setting(explicit, FLAGS_BY_NAME.get(_FILE_ALIASES.get(key, key)), node)
            elif not node.is_empty:
                for inner, inner_node in node.pairs().items():
                    if not _has_no_effect(f"{key}.{inner}", inner_node, notes):
                        _add_setting(
                            explicit, FLAGS_BY_NAME.get(section.get(inner, "")), inner_node
                        )
    except OSError as error:
        raise UsageError(f"cannot read the file {path}: {error.strerror}") from None
    except DocumentError as error:
        raise UsageError(str(error)) from None
    return explicit


def _has_no_effect(key: str, node: SourceNode, notes: list[str]) -> bool:
    """Returns whether the key is ignored, and adds a warning unless its value is empty or false."""
    reason = _FILE_KEYS_WITHOUT_EFFECT.get(key)
    if reason is None:
        return False
    if not node.is_empty and not (node.is_flag and not node.flag()):
        notes.append(f"{node} has no effect: {reason}")
    return True


def _add_setting(explicit: _ExplicitSettings, flag: Flag | None, node: SourceNode) -> None:
    """Adds one setting from the file. As in etcd's sample file, an empty value means the
    default."""
    if flag is None:
        raise node.error(f"unknown setting{_file_suggestion(node.field)}")
    if flag.name in ("config-file", "version"):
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
        raise node.error(f"expected a single value ({flag.type.value})")
    if flag.type is FlagType.INT and node.is_number:
        return str(node.number())
    if flag.type is FlagType.DURATION and node.is_number:
        # In etcd's file, as in Go's JSON encoding, a duration without a unit is in nanoseconds.
        return f"{node.number()}ns"
    if (flag.type is FlagType.BOOL or flag.name == "feature-gates") and node.is_flag:
        return str(node.flag()).lower()
    return node.text()


def _file_suggestion(key: str) -> str:
    suggestions = get_close_matches(key, [*FLAGS_BY_NAME, *_SECURITY_SECTIONS], n=1)
    return f"; did you mean {suggestions[0]}?" if suggestions else ""
