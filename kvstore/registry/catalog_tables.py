"""In-memory copies of key prefixes, which extensions declare and the catalog keeps current.

A table changes in the same apply step as the instances, even after a gap. Its values stay
unparsed, so a corrupt one cannot affect the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from itertools import count
from typing import Any, NamedTuple

from kvstore.store.member.indexes.key_change import StoredKey

_VERSIONS = count()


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
        """Changes whenever a key does. It never repeats."""

    def copy(self) -> KeyTable:
        """Returns a copy that can be changed independently."""
        copy = KeyTable(self.spec)
        copy.by_key, copy.by_name = dict(self.by_key), dict(self.by_name)
        copy.revision, copy.version = self.revision, self.version
        return copy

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
