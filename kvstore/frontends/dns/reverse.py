"""Index of instances by address and by an extension's keys, kept in sync with the catalog.

It is built by searching the stored JSON, which is 40 times faster than parsing. It can therefore
contain false positives, which callers must check against the catalog. After startup it is briefly
incomplete.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence

from kvstore.frontends.dns.limits import INDEX_SLICE
from kvstore.frontends.dns.names import packed_address
from kvstore.model.names import InstanceName
from kvstore.registry.catalog import Catalog, Delta, Subscription

_ADDRESS = re.compile(rb'"address"\s*:\s*"([^"\\]{2,45})"')

IndexKey = bytes | str
"""A binary address, or a name that an extension looks up."""

Run = Callable[[Iterator[None]], None]
"""Runs a job in the background, a few steps per event loop iteration."""


class ReverseIndex:
    """Finds instances by the keys that `keys_of` returns for their stored values."""

    def __init__(
        self, catalog: Catalog, run: Run, keys_of: Callable[[bytes], set[IndexKey]]
    ) -> None:
        self._catalog = catalog
        self._run = run
        self._keys_of = keys_of
        self._names: dict[IndexKey, set[InstanceName]] = {}
        self._subscription: Subscription | None = None
        self._generation = 0
        self.complete = False

    def start(self) -> None:
        """Subscribes to the catalog."""
        self._subscription = self._catalog.subscribe(self._on_catalog_change)
        if self._catalog.ready:
            self._rebuild()

    def stop(self) -> None:
        """Unsubscribes from the catalog. Idempotent."""
        self._generation += 1
        if self._subscription is not None:
            self._subscription.close()

    def find(self, key: IndexKey) -> Iterable[InstanceName]:
        """Returns candidate instances, which the caller must verify against the catalog."""
        return self._names.get(key, ())

    def _on_catalog_change(self, deltas: Sequence[Delta] | None) -> None:
        if deltas is None:
            self._rebuild()
            return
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

    def _rebuild(self) -> None:
        self._generation += 1
        self._names = {}
        self.complete = False
        self._run(self._steps(self._generation))

    def _steps(self, generation: int) -> Iterator[None]:
        for service in list(self._catalog.services):
            entries = self._catalog.entries(service)
            for begin in range(0, len(entries), INDEX_SLICE):
                if generation != self._generation:
                    return  # superseded by another rebuild, or stopped
                for entry in entries[begin : begin + INDEX_SLICE]:
                    self._add(entry.name, self._keys_of(entry.value))
                yield
        self.complete = self.complete or generation == self._generation


def address_keys(value: bytes) -> set[IndexKey]:
    """Returns the binary form of every IP address that a stored instance may have."""
    keys: set[IndexKey] = set()
    for address in _ADDRESS.findall(value):
        packed = packed_address(address.decode("latin-1"))
        if packed is not None:
            keys.add(packed)
    return keys
