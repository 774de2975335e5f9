"""Parses the rules of a policy, in HCL or JSON, and derives the rules of identities."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from kvstore.extensions.consul.hcl import parse_hcl
from kvstore.store.statemachine.auth.acl import Access, Rule

NAMED: Final = ("agent", "event", "key", "node", "query", "service", "session")
"""The resource types whose rules have a name or a prefix."""
UNNAMED: Final = ("acl", "keyring", "mesh", "operator", "peering")
_LEVELS: Final = {"read": Access.READ, "write": Access.WRITE, "deny": Access.DENY}


class ParsedRules(NamedTuple):
    """The result of `parse_rules`."""

    rules: list[Rule]
    ignored: list[str]
    """Unknown settings, which Consul accepts and ignores."""


def parse_rules(text: str) -> ParsedRules:
    """Parses a policy. Raises ValueError. Call it in a thread, because a policy can be large."""
    parsed = ParsedRules([], [])
    unnamed: dict[str, Any] = {}
    for key, value in parse_hcl(text.removeprefix("\ufeff")).items():
        setting = key.lower()
        resource = setting.removesuffix("_prefix")
        if setting in UNNAMED:
            unnamed[setting] = value
        elif resource in NAMED:
            for name, blocks in _items(value, setting):
                for block in blocks if isinstance(blocks, list) else [blocks]:
                    access = _block(resource, block, f"{setting} {name!r:.100}", parsed.ignored)
                    parsed.rules.append(Rule(resource, name.encode(), setting != resource, access))
        else:
            parsed.ignored.append(key)
    for setting, value in unnamed.items():
        if value not in ("", None):
            parsed.rules.append(Rule(setting, b"", False, _access(setting, value, setting)))
    return parsed


def _block(resource: str, block: Any, where: str, ignored: list[str]) -> Access:
    """Returns the access that a rule's block grants, and adds its unknown settings to `ignored`."""
    fields = {name.lower(): value for name, value in _items(block, where)}
    access = _access(resource, fields.pop("policy", ""), where)
    if resource == "service" and (intentions := fields.pop("intentions", "")):
        _access(resource, intentions, f"the intentions of {where}")
    ignored += fields
    return access


def _items(value: Any, where: str) -> Iterator[tuple[str, Any]]:
    """Yields the items of a block, or of repeated blocks."""
    for block in value if isinstance(value, list) else [value]:
        if not isinstance(block, dict):
            raise ValueError(f'{where} must be a block, as in key "name" {{ policy = "read" }}')
        yield from block.items()


def _access(resource: str, value: Any, where: str) -> Access:
    levels = {**_LEVELS, "list": Access.LIST} if resource == "key" else _LEVELS
    if not isinstance(value, str) or value.lower() not in levels:
        raise ValueError(f"invalid policy {value!r:.50} for {where}; use {', '.join(levels)}")
    return levels[value.lower()]


def rules_for_everything(access: Access) -> tuple[str, list[Rule]]:
    """Returns the text and the rules of a built-in policy."""
    level = access.name.lower()
    lines = [f'{each} = "{level}"\n' for each in UNNAMED]
    lines += [f'{each}_prefix "" {{\n\tpolicy = "{level}"\n}}\n' for each in NAMED]
    return "".join(lines), [Rule(each, b"", each in NAMED, access) for each in (*UNNAMED, *NAMED)]


def service_identity(name: str) -> list[Rule]:
    """Returns the rules with which a service registers itself and discovers others."""
    return [
        Rule("service", name.encode(), False, Access.WRITE),
        Rule("service", f"{name}-sidecar-proxy".encode(), False, Access.WRITE),
        Rule("service", b"", True, Access.READ),
        Rule("node", b"", True, Access.READ),
    ]


def node_identity(name: str) -> list[Rule]:
    """Returns the rules with which an agent registers its node and reads its services."""
    return [
        Rule("node", name.encode(), False, Access.WRITE),
        Rule("service", b"", True, Access.READ),
    ]
