"""In-memory copies of key prefixes, which extensions declare and the catalog keeps current.

A table changes in the same apply step as the instances, and is reloaded with them. Its values stay
unparsed, so a corrupt one cannot affect the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from itertools import count
from typing import Any, NamedTuple

_VERSIONS = count()

TableCallback = Callable[[Mapping[bytes, int] | None], None]
"""Receives the revision of each changed key, or None if any key may have changed. It runs in the
apply step, so it must only schedule work that takes long."""


class TableSpec(NamedTuple):
    """The declaration of a table. Tables may overlap."""

    prefix: bytes
    """A prefix under `/kvstore/`, which identifies the table."""
    excluded: bytes = b""
    """A longer prefix, ending in a slash, whose keys are too many to keep or to load."""
    name_of: Callable[[bytes], Hashable] | None = None
    """Parses a key into its name in `KeyTable.by_name`. Raises `ValidationError`."""

    def holds(self, key: bytes) -> bool:
        """Returns whether a key belongs to the table."""
        return key.startswith(self.prefix) and not (self.excluded and key.startswith(self.excluded))


class StoredKey(NamedTuple):
    """The current state of a key."""

    value: bytes
    created: int
    """The key's create revision."""
    revision: int
    """The key's mod revision."""
    version: int = 1
    """The number of writes since the key was created."""
    lease: int = 0


class KeyTable:
    """The keys of one `TableSpec`."""

    def __init__(self, spec: TableSpec) -> None:
        self.spec = spec
        self.by_key: dict[bytes, StoredKey] = {}
        self.by_name: dict[Any, tuple[bytes, bytes]] = {}
        """Keys and values by name. If keys share a name, the last one written."""
        self.revision = 0
        """No key has been changed or deleted after this revision."""
        self.version = next(_VERSIONS)
        """Changes whenever a key does. It never repeats, even after a reload."""

    def put(self, key: bytes, kv: Any, revision: int) -> None:
        """Applies a key's current state. `kv` is None if it was deleted. Raises
        `ValidationError`."""
        if self.spec.name_of is not None:
            name = self.spec.name_of(key)
            if kv is not None:
                self.by_name[name] = key, kv.value
            elif self.by_name.get(name, (b"",))[0] == key:
                del self.by_name[name]
        self.revision = max(self.revision, revision)
        self.version = next(_VERSIONS)
        if kv is None:
            self.by_key.pop(key, None)
        else:
            self.by_key[key] = StoredKey(
                kv.value, kv.create_revision, revision, kv.version, kv.lease
            )
