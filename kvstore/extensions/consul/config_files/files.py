"""Finds and parses Consul configuration files, and extracts their service and check definitions."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.config import ConfigError
from kvstore.base.parsing.text_files import decode
from kvstore.extensions.consul.hcl import parse_hcl

_SUFFIXES: Final = (".json", ".hcl")


class Definition(NamedTuple):
    """A service or a check, and the file that defines it."""

    source: str
    fields: dict[str, Any]


@dataclass(slots=True)
class Definitions:
    """The contents of one or more files, in the order in which Consul loads them."""

    services: list[Definition] = field(default_factory=list)
    checks: list[Definition] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Messages about the files and settings that have no effect."""
    setting_types: Mapping[str, type] = field(default_factory=dict)
    """The agent settings to extract, by dotted name, such as `acl.tokens.agent`."""
    settings: dict[str, Any] = field(default_factory=dict)


def read_definitions(
    paths: Iterable[Path], setting_types: Mapping[str, type] | None = None
) -> Definitions:
    """Reads files and directories. Raises ConfigError, or OSError if one is unreadable."""
    found = Definitions(setting_types=setting_types or {})
    for path in paths:
        for each in _directory_files(path, found) if path.is_dir() else (path,):
            with each.open("rb") as file:
                parse_definitions(file.read(limits.FILE_BYTES_MAX + 1), str(each), found)
    return found


def _directory_files(directory: Path, found: Definitions) -> Iterator[Path]:
    """Yields a directory's configuration files in lexical order. Like Consul, does not recurse."""
    for each in sorted(directory.iterdir()):
        if each.is_dir():
            continue
        if each.suffix in _SUFFIXES:
            yield each
        else:
            found.warnings.append(f"{each}: skipped, because it is not a .json or .hcl file")


def parse_definitions(content: bytes, source: str, found: Definitions) -> None:
    """Adds the definitions in one file to `found`. Raises ConfigError."""
    replaced: list[str] = []
    try:
        document = _parse(content, source, replaced)
        ignored: list[str] = []
        for key, value in document.items():
            kind = key.lower().removesuffix("s")
            if kind in ("service", "check"):
                target = found.services if kind == "service" else found.checks
                target += (Definition(source, each) for each in objects_of(value, key))
            else:
                ignored += _read_setting(key.lower(), value, found)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    if replaced:
        found.warnings.append(
            f"{source}: using the last value of repeated settings: {', '.join(replaced)!r:.500}"
        )
    if ignored:
        found.warnings.append(
            f"{source}: ignoring settings that have no effect on this agent: "
            f"{', '.join(ignored)!r:.500}"
        )


def _read_setting(name: str, value: Any, found: Definitions) -> Iterator[str]:
    """Stores a setting or a block of them, and yields the names of those that are unknown."""
    kind = found.setting_types.get(name)
    if kind is dict:
        for key, each in merged_blocks(value, name).items():
            if isinstance(each, list | dict):
                raise ValueError(f"{name} {key!r:.80} must be text")
            text = json.dumps(each) if isinstance(each, bool) else "" if each is None else str(each)
            found.settings.setdefault(name, {})[key] = text
    elif kind is not None and value is not None:
        if type(value) is not kind or not str(value).isprintable():
            raise ValueError(
                f"{name} must be {'true or false' if kind is bool else 'one line of text'}"
            )
        found.settings[name] = value
    elif any(each.startswith(f"{name}.") for each in found.setting_types):
        for block in objects_of(value, name):
            for key, each in block.items():
                yield from _read_setting(f"{name}.{key.lower()}", each, found)
    else:
        yield name


def merged_blocks(value: Any, key: str) -> dict[str, Any]:
    """Merges a block that is repeated, or written as a list of objects. Raises ValueError."""
    return {name: each for block in objects_of(value, key) for name, each in block.items()}


def _parse(content: bytes, source: str, replaced: list[str]) -> dict[str, Any]:
    def json_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        """Unlike in HCL, the last value also replaces a block or a list."""
        replaced.extend(key for key, count in Counter(key for key, _ in pairs).items() if count > 1)
        return dict(pairs)

    if len(content) > limits.FILE_BYTES_MAX:
        raise ValueError(f"the file is larger than {limits.FILE_BYTES_MAX} bytes")
    text = decode(content)
    if not text.strip():
        return {}
    is_json = source.endswith(".json")
    try:
        document = (
            json.loads(text, object_pairs_hook=json_object)
            if is_json
            else parse_hcl(text, replaced)
        )
    except (ValueError, RecursionError) as error:
        raise ValueError(f"invalid {'JSON' if is_json else 'HCL'}: {error}") from None
    if not isinstance(document, dict | None):
        raise ValueError("expected an object with the key service or services")
    return document or {}


def objects_of(value: Any, key: str) -> list[dict[str, Any]]:
    """Returns one block or a list of blocks as a list. Raises ValueError."""
    objects = [] if value is None else value if isinstance(value, list) else [value]
    if not all(isinstance(each, dict) for each in objects):
        raise ValueError(f"{key} must be an object or a list of objects")
    return objects
