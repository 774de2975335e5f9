"""Index of instances by address and by an extension's keys, kept in sync with the catalog.

It is built by searching the stored JSON, which is 40 times faster than parsing. It can therefore
contain false positives, which callers must check against the catalog. It is briefly incomplete
after startup and after very many changes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from kvstore.frontends.dns.names import packed_address
from kvstore.model.names import InstanceName
from kvstore.registry.catalog import Catalog, Delta
from kvstore.registry.catalog_indexer import Run

_ADDRESS = re.compile(rb'"address"\s*:\s*"([^"\\]{2,45})"')

IndexKey = bytes | str
"""A binary address, or a name that an extension looks up."""


class ReverseIndex:
    """Finds instances by the keys that `keys_of` returns for their stored values."""

    def __init__(
        self, catalog: Catalog, run: Run, keys_of: Callable[[bytes], set[IndexKey]]
    ) -> None:
        self._keys_of = keys_of
        self._names: dict[IndexKey, set[InstanceName]] = {}
        self.indexer = catalog.follow("dns reverse", self._apply, run=run)

    def find(self, key: IndexKey) -> Iterable[InstanceName]:
        """Returns candidate instances, which the caller must verify against the catalog."""
        return self._names.get(key, ())

    def _apply(self, deltas: Sequence[Delta]) -> None:
        for delta in deltas:
            before = set() if delta.before is None else self._keys_of(delta.before.value)
            after = set() if delta.after is None else self._keys_of(delta.after.value)
            if before != after:
                self._discard(delta.name, before)
                self._add(delta.name, after)

    def _add(self, name: InstanceName, keys: Iterable[IndexKey]) -> None:
        for key in keys:
            self._names.setdefault(key, set()).add(name)

    def _discard(self, name: InstanceName, keys: Iterable[IndexKey]) -> None:
        for key in keys:
            names = self._names.get(key, set())
            names.discard(name)
            if not names:
                self._names.pop(key, None)


def address_keys(value: bytes) -> set[IndexKey]:
    """Returns the binary form of every IP address that a stored instance may have."""
    keys: set[IndexKey] = set()
    for address in _ADDRESS.findall(value):
        packed = packed_address(address.decode("latin-1"))
        if packed is not None:
            keys.add(packed)
    return keys
