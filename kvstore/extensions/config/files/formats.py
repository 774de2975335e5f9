"""Selects the format of a file, and reads or writes it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from kvstore.base.parsing.strict_yaml import DocumentError
from kvstore.extensions.config.files import consul, document_reader, document_writer, env

_BY_SUFFIX: Final = {".yaml": "yaml", ".yml": "yaml", ".json": "json", ".env": "env"}
_WRITERS: Final = {
    "yaml": document_writer.to_yaml,
    "json": document_writer.to_json,
    "env": env.to_env,
}


def format_of(path: Path) -> str | None:
    """Returns the format that a path implies, if any. `.env.production` is an env file."""
    if path.is_dir():
        return "dir"
    name = path.name.lower()
    return _BY_SUFFIX.get(path.suffix.lower(), "env" if name.startswith(".env") else None)


def parse(
    content: bytes, source: str, file_format: str, prefix: str, *, drop_flags: bool = False
) -> dict[str, bytes]:
    """Returns the values in a file. `prefix` and `drop_flags` matter only for Consul's exports."""
    if not content.strip():
        # A failed command or download leaves such a file, which with --prune would delete all keys.
        example = "a comment" if file_format == "env" else "{}"
        raise DocumentError(f"{source}: the file is empty; for no keys at all, write {example}")
    if file_format == "env":
        return env.parse_env(content, source)
    root = document_reader.compose(content, source, is_json=file_format == "json")
    if consul.is_export(root):
        return consul.values_of_export(root, source, prefix, drop_flags=drop_flags)
    return document_reader.values_of(root, source)


def render(values: Mapping[str, bytes], file_format: str) -> bytes:
    """Returns the content of a file with these values."""
    return _WRITERS[file_format](values).encode()
