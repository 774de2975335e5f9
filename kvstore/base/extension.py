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
    """The port on which `kvstore local --frontends` serves an extension.

    It applies to the listener that is named after the extension, such as --listen-eureka.
    """

    title: str
    number: int
    """The port that the protocol's clients use by default. The first member listens on it."""
    is_http: bool = True
    is_optional: bool = False
    """Whether the cluster starts without the listener if the port is in use."""


class InstanceRules(NamedTuple):
    """How an extension's data in `Instance.extra` affects an instance, whichever API writes it."""

    merge: Callable[[Any, Any], Any]
    """Takes the requested instance and the stored one, and returns the requested instance with the
    stored data that must survive a new registration."""
    is_portless: bool
    """Whether an instance needs no port."""
    trusts_first_result: Callable[[Any], bool]
    """Returns whether an instance becomes healthy at the first success of its checks, without
    waiting for the configured number of successes."""


class Extension(NamedTuple):
    """The declaration of one extension.

    A field of type `str` that names a class or function holds a "module:attribute" reference to it,
    or is empty if the extension has none.
    """

    package: str

    flags: Mapping[str, tuple[Flag, ...]] = _NONE
    """The flags that the extension adds to `kvstore serve`, grouped by their heading in the
    help."""
    listeners: tuple[str, ...] = ()
    """The names of the flags (listen-NAME) that list addresses to serve clients on. The core
    validates and binds the addresses."""
    local_port: LocalPort | None = None
    component: str = ""
    """The `kvstore.server.component.Configure` function, which validates the flags and returns the
    part of the extension that runs in a member."""
    always_on: bool = False
    """Whether `component` is loaded even if none of its flags is set."""
    rpcs: Mapping[str, Mapping[str, str]] = _NONE
    """The access rules of the extension's gRPC methods. For each service, it maps an `AccessRule`
    to method names, as in {"admin": "Put Delete"}."""
    tables: str = ""
    """The key prefixes that every member's catalog keeps in memory, even if the component is off:
    a tuple of `kvstore.registry.catalog_tables.TableSpec`."""
    instance_rules: str = ""
    """The `InstanceRules` for instances that have `extra[name]`, even if the component is off."""
    health_fields: tuple[str, ...] = ()
    """The fields of `Instance.extra[name]` that change together with an instance's status. Like the
    status, they may be written even if the store is full."""
    self_preservation: bool = False
    """Whether self-preservation applies by default to the instances that have `extra[name]`."""
    audit_rules: str = ""
    """What to record about its RPCs and routes: a `kvstore.base.audit_events.AuditRules`."""
    secret_paths: tuple[str, ...] = ()
    """Regular expressions that match an HTTP path up to a credential in it. The rest of the path is
    hidden in the logs of every port."""

    owned_keys: str = ""
    """The `kvstore.model.key_copies.KeyOwner` that lists the extension's keys, and says how a
    restore or a mirror copies them."""
    prefix_flag: str = ""
    """If the extension keeps keys outside /kvstore/, the flag that sets their prefix. Its name must
    end in "-prefix"."""

    commands: Mapping[str, CommandEntry] = _NONE
    """Its subcommands of `kvstore`."""
    agent: str = ""
    """What it adds to `kvstore agent run`: a `kvstore.agent.addon.AgentAddon`."""
    import_source: str = ""
    """A source for `service import`: a `kvstore.cli.import_sources.SourceKind`."""
    backup_source: str = ""
    """Extends the `snapshot` commands: a `kvstore.cli.backup_files.BackupFile`."""

    contributions: Mapping[str, str] = _NONE
    """References to what this extension adds to other extensions. Each key has the form
    "RECEIVER.POINT", such as "doctor.checks". Only the receiving extension loads a contribution, so
    the contribution's module may import the receiver."""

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
    """Returns an HTTP path with any credential in it hidden, so that it can be logged."""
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
