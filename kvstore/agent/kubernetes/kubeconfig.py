"""Merges kubeconfig files as kubectl does.

The first file that sets `current-context` wins. So does the first file that defines a context,
cluster or user of a given name: entries are never combined field by field.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.base.parsing.strict_yaml import (
    DocumentError,
    SourceNode,
    parse_yaml_stream,
    read_limited,
)

_FILE_BYTES_MAX: Final = 4 * 1024**2
_KINDS: Final = ("context", "cluster", "user")


class Section(NamedTuple):
    """The non-null fields of a mapping in a kubeconfig file."""

    fields: dict[str, SourceNode]
    directory: Path
    """The directory of the file, to which paths are relative."""

    @classmethod
    def of(cls, node: SourceNode | None, directory: Path) -> Section:
        """Reads a mapping, which may be missing or null."""
        pairs = {} if node is None or node.is_empty else node.pairs()
        return cls({name: each for name, each in pairs.items() if not each.is_empty}, directory)

    def section(self, name: str) -> Section:
        """Returns a nested mapping."""
        return Section.of(self.fields.get(name), self.directory)

    def sections(self, name: str) -> list[Section]:
        """Returns a list of mappings."""
        items = self.fields[name].items() if name in self.fields else []
        return [Section.of(each, self.directory) for each in items]

    def text(self, name: str) -> str:
        """Returns a string, which is empty by default."""
        return self.fields[name].text() if name in self.fields else ""

    def strings(self, name: str) -> tuple[str, ...]:
        """Returns a list of strings."""
        return self.fields[name].strings() if name in self.fields else ()

    def flag(self, name: str) -> bool:
        """Returns a boolean, which is false by default."""
        return name in self.fields and self.fields[name].flag()

    def content(self, name: str) -> bytes | Path | None:
        """Returns a field's inline content (`NAME-data`), or the path that it refers to."""
        if data := self.text(f"{name}-data"):
            try:
                return b64decode("".join(data.splitlines()), validate=True)
            except ValueError:
                raise self.fields[f"{name}-data"].error("invalid base64") from None
        return self.directory / file if (file := self.text(name)) else None


class Kubeconfig:
    """The merged content of kubeconfig files."""

    def __init__(self, paths: Iterable[Path]) -> None:
        """Reads the files in order of precedence. Raises DocumentError or OSError."""
        self.current_context = ""
        self._entries: dict[tuple[str, str], Section] = {}
        self._paths = list(paths)
        for path in self._paths:
            self._merge(path)

    @property
    def is_empty(self) -> bool:
        """Whether the files configure nothing."""
        return not self._entries and not self.current_context

    def entry(self, kind: str, name: str) -> Section:
        """Returns a context, cluster or user. Raises DocumentError."""
        if (kind, name) not in self._entries:
            raise self.error(f"{kind}s has no entry {name!r}")
        return self._entries[kind, name]

    def error(self, problem: str) -> DocumentError:
        """Returns an error that names the files."""
        return DocumentError(f"{', '.join(map(str, self._paths))}: {problem}")

    def _merge(self, path: Path) -> None:
        content = read_limited(path, _FILE_BYTES_MAX)
        documents = parse_yaml_stream(content, str(path))
        root = Section.of(documents[0] if documents else None, path.absolute().parent)
        self.current_context = self.current_context or root.text("current-context")
        for kind in _KINDS:
            names = set[str]()
            for entry in root.sections(f"{kind}s"):
                name = entry.text("name")
                if name in names:
                    raise root.fields[f"{kind}s"].error(f"duplicate name {name!r}")
                names.add(name)
                self._entries.setdefault((kind, name), entry.section(kind))
