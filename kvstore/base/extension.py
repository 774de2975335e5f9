"""The declaration of an extension, and the list of those that are installed.

An extension is a package in `kvstore.extensions` whose `EXTENSION` declares what every process must
know about it, such as its flags and commands. What it does in a running member goes through
`kvstore.api` instead. The core imports no extension by name.

A declaration is cheap to import, because it refers to its code as "module:attribute", relative to
its package, and that code is imported only when it is needed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from kvstore.base.flag import Flag


_PACKAGE: Final = "kvstore.extensions"
_NONE: Final[Mapping[str, Any]] = MappingProxyType({})


class CommandEntry(NamedTuple):
    """A subcommand's location and summary."""

    module: str
    attribute: str
    """Name of the click command in `module`."""
    help: str
    section: str


class LocalPort(NamedTuple):
    """How `kvstore local --frontends` serves the listener --listen-NAME of the extension NAME."""

    title: str
    number: int
    """The port that its clients expect, which the first member gets."""
    is_http: bool = True
    is_optional: bool = False
    """Whether the cluster starts without the listener if the port is in use."""


class InstanceRules(NamedTuple):
    """How an extension's data in `Instance.extra` affects an instance, whichever API writes it."""

    merge: Callable[[Any, Any], Any]
    """Returns a requested instance with what it retains of the stored one."""
    is_portless: bool
    """Whether an instance needs no port."""
    trusts_first_result: Callable[[Any], bool]
    """Returns whether the first success of an instance's checks bypasses their threshold."""


class Extension(NamedTuple):
    """What one extension declares."""

    package: str

    flags: Mapping[str, tuple[Flag, ...]] = _NONE
    """Its flags of `kvstore serve`, by heading."""
    listeners: tuple[str, ...] = ()
    """Those flags, listen-NAME, that list client addresses. The core validates and binds them."""
    local_port: LocalPort | None = None
    component: str = ""
    """Its part of a running member: a `kvstore.server.component.Configure` function."""
    always_on: bool = False
    """Whether `component` is loaded even if none of its flags is set."""
    rpcs: Mapping[str, Mapping[str, str]] = _NONE
    """For each gRPC service, its methods by `AccessRule`, such as {"admin": "Put Delete"}."""
    tables: str = ""
    """The key prefixes that every member's catalog keeps in memory, even if the component is off:
    a tuple of `kvstore.registry.catalog_tables.TableSpec`."""
    instance_rules: str = ""
    """The `InstanceRules` for instances that have `extra[name]`, even if the component is off."""
    health_fields: tuple[str, ...] = ()
    """The fields of `Instance.extra[name]` that change with the status, even in a full store."""
    self_preservation: bool = False
    """Whether self-preservation applies by default to the instances that have `extra[name]`."""
    audit_rules: str = ""
    """What to record about its RPCs and routes: a `kvstore.base.audit_events.AuditRules`."""
    secret_paths: tuple[str, ...] = ()
    """Patterns for the part of an HTTP path after which a credential follows, on any port."""

    owned_keys: str = ""
    """Its keys, and how they are restored and mirrored: a `kvstore.model.key_copies.KeyOwner`."""
    prefix_flag: str = ""
    """The flag that sets the prefix of its keys outside /kvstore/. It must end in "-prefix"."""

    commands: Mapping[str, CommandEntry] = _NONE
    """Its subcommands of `kvstore`."""
    agent: str = ""
    """What it adds to `kvstore agent run`: a `kvstore.agent.addon.AgentAddon`."""
    import_source: str = ""
    """A source for `service import`: a `kvstore.cli.import_sources.SourceKind`."""
    backup_source: str = ""
    """Extends the `snapshot` commands: a `kvstore.cli.backup_files.BackupFile`."""

    contributions: Mapping[str, str] = _NONE
    """What it adds to other extensions, by "RECEIVER.POINT", such as "doctor.checks". Only the
    receiver loads a contribution, so its module may import the receiver."""

    @property
    def name(self) -> str:
        return self.package.rpartition(".")[2]

    def load(self, reference: str) -> Any:
        """Imports and returns the object that "module:attribute" refers to."""
        module, _, attribute = reference.partition(":")
        return getattr(import_module(f"{self.package}.{module}"), attribute)


@cache
def installed() -> tuple[Extension, ...]:
    """Returns the extensions in startup order. Any of their packages may be missing."""
    if find_spec(_PACKAGE) is None:
        return ()
    packages = (f"{_PACKAGE}.{name}" for name in getattr(import_module(_PACKAGE), "NAMES", ()))
    return tuple(import_module(each).EXTENSION for each in packages if _exists(each))


def _exists(package: str) -> bool:
    spec = find_spec(package)
    # A deleted package can leave its `__pycache__` behind, which has no origin.
    return spec is not None and spec.origin is not None


def declared(field: str) -> list[Any]:
    """Imports and returns what the extensions refer to in one field of their declarations."""
    return [each.load(getattr(each, field)) for each in installed() if getattr(each, field)]


def contributed(point: str) -> list[Any]:
    """Imports and returns the extensions' contributions to a point, such as "doctor.checks"."""
    contributors = (each for each in installed() if point in each.contributions)
    return [each.load(each.contributions[point]) for each in contributors]


def instance_rules(extra: Mapping[str, Any]) -> list[InstanceRules]:
    """Returns the rules of the extensions that have data in an instance's `extra`."""
    return [_load_rules(name) for name in _rule_owners() if name in extra] if extra else []


@cache
def _rule_owners() -> dict[str, Extension]:
    return {each.name: each for each in installed() if each.instance_rules}


@cache
def _load_rules(name: str) -> InstanceRules:
    owner = _rule_owners()[name]
    rules: InstanceRules = owner.load(owner.instance_rules)
    return rules


def without_secret_path(path: str) -> str:
    """Returns an HTTP path as it may be logged."""
    for pattern in (pattern for each in installed() for pattern in each.secret_paths):
        path = re.sub(f"(?s)({pattern}).+", r"\1…", path)
    return path


def prefix_flags() -> dict[str, str]:
    """Returns the name and the default of each extension's `prefix_flag`."""
    return {
        flag.name: flag.default
        for each in installed()
        for group in each.flags.values()
        for flag in group
        if flag.name == each.prefix_flag
    }
