"""The interface between the core and its extensions.

An extension is a package in `kvstore.extensions` whose `EXTENSION` declares what it adds. The core
reads these declarations and imports no extension by name. A declaration is cheap to import, because
it refers to its code as "module:attribute", relative to its package, and the core imports that code
only when it needs it. The interface is internal.

ARCHITECTURE.md lists what an extension may import, and what the core knows about single extensions.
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
    """Everything that one extension adds to the core."""

    package: str
    requires: tuple[str, ...] = ()
    """The other extensions that it may import. They start first."""

    flags: Mapping[str, tuple[Flag, ...]] = _NONE
    """Its flags of `kvstore serve`, by heading."""
    listeners: tuple[str, ...] = ()
    """Those flags, listen-NAME, that list client addresses. The core validates and binds them."""
    local_port: LocalPort | None = None
    component: str = ""
    """Its part of a running member: a `kvstore.server.component.Configure` function."""
    always_on: bool = False
    """Whether `component` is loaded even if none of its flags is set."""
    background: str = ""
    """Its work on every member, even if the component is off: a cheap-to-import
    `kvstore.server.component.Component`."""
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
    routes: str = ""
    """Its routes on the member's own HTTP port: a `kvstore.server.http.Routes` class."""
    api_handlers: str = ""
    """Its part of the HTTP API that the web UI uses: handler classes that list their `routes`."""
    dns_names: str = ""
    """Its DNS names, even if the component is off: a `kvstore.server.dns.Names`."""
    audit_rules: str = ""
    """What to record about its RPCs and routes: a `kvstore.base.audit_events.AuditRules`."""
    secret_paths: tuple[str, ...] = ()
    """Patterns for the part of an HTTP path after which a credential follows, on any port."""

    owned_keys: str = ""
    """Its keys, and how they are restored and mirrored: a `kvstore.model.key_copies.KeyOwner`."""
    key_edits: str = ""
    """Extends or rejects the web UI's change to a key, so that the extension's data stays intact:
    an async function of a `ServerContext`, the current `KeyValue` and the `TxnRequest`."""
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
    checks: str = ""
    """A mapping from names to the `Check`s of the doctor extension, which it must require. One with
    an existing name adds to that check."""

    @property
    def name(self) -> str:
        return self.package.rpartition(".")[2]

    def load(self, reference: str) -> Any:
        """Imports and returns the object that "module:attribute" refers to."""
        module, _, attribute = reference.partition(":")
        return getattr(import_module(f"{self.package}.{module}"), attribute)


@cache
def installed() -> tuple[Extension, ...]:
    """Returns the extensions in startup order. The core also runs without any."""
    if find_spec(_PACKAGE) is None:
        return ()
    names = getattr(import_module(_PACKAGE), "NAMES", ())
    return tuple(import_module(f"{_PACKAGE}.{name}").EXTENSION for name in names)


def declared(field: str) -> list[Any]:
    """Imports and returns what the extensions refer to in one field of their declarations."""
    return [each.load(getattr(each, field)) for each in installed() if getattr(each, field)]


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
