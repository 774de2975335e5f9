"""Finds and parses Consul configuration files, and extracts their service and check definitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.config import ConfigError
from kvstore.base.hcl import parse_hcl
from kvstore.base.strict_yaml import decode_text, parse_json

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


def read_definitions(paths: Iterable[Path]) -> Definitions:
    """Reads files and directories. Raises ConfigError, or OSError if one is unreadable."""
    found = Definitions()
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
    try:
        document = _parse(content, source)
        ignored = []
        for key, value in document.items():
            kind = key.lower().removesuffix("s")
            if kind in ("service", "check"):
                target = found.services if kind == "service" else found.checks
                target += (Definition(source, each) for each in objects_of(value, key))
            else:
                ignored.append(key)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    if ignored:
        found.warnings.append(
            f"{source}: ignoring settings that do not define a service or a check: "
            f"{', '.join(ignored)!r:.500}"
        )


def _parse(content: bytes, source: str) -> dict[str, Any]:
    if len(content) > limits.FILE_BYTES_MAX:
        raise ValueError(f"the file is larger than {limits.FILE_BYTES_MAX} bytes")
    text = decode_text(content)
    if not text.strip():
        return {}
    is_json = source.endswith(".json") or text.lstrip().startswith("{")
    try:
        document = parse_json(text) if is_json else parse_hcl(text)
    except ValueError as error:
        raise ValueError(f"invalid {'JSON' if is_json else 'HCL'}: {error}") from None
    if not isinstance(document, dict):
        raise ValueError("expected an object with the key service or services")
    return document


def objects_of(value: Any, key: str) -> list[dict[str, Any]]:
    """Returns one block or a list of blocks as a list. Raises ValueError."""
    objects = [] if value is None else value if isinstance(value, list) else [value]
    if not all(isinstance(each, dict) for each in objects):
        raise ValueError(f"{key} must be an object or a list of objects")
    return objects
