"""Index of instances by address and by Consul node, kept in sync with the catalog.

It is built by searching the stored JSON for `"address":"…"` and `"node":"…"`, which is 40 times
faster than parsing. It can therefore contain false positives, which callers must check against the
catalog. After startup it is briefly incomplete.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence

from kvstore.frontends.dns.limits import INDEX_SLICE
from kvstore.frontends.dns.names import packed_address
from kvstore.model.names import InstanceName
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta, Subscription

_ADDRESS = re.compile(rb'"address"\s*:\s*"([^"\\]{2,45})"')
_NODE = re.compile(rb'"node"\s*:\s*"([^"\\]{1,255})"')
_OF_CONSUL = b'"consul"'

IndexKey = bytes | str
"""A binary address or a lowercase node name."""

Run = Callable[[Iterator[None]], None]
"""Runs a job in the background, a few steps per event loop iteration."""


class ReverseIndex:
    """Maps addresses and node names to instances."""

    def __init__(self, catalog: Catalog, run: Run) -> None:
        self._catalog = catalog
        self._run = run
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
            before = _index_keys(delta.before)
            after = _index_keys(delta.after)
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
                    self._add(entry.name, _index_keys(entry))
                yield
        self.complete = self.complete or generation == self._generation


def _index_keys(entry: CatalogEntry | None) -> set[IndexKey]:
    if entry is None:
        return set()
    value = entry.value
    found = (packed_address(each.decode("latin-1")) for each in _ADDRESS.findall(value))
    keys: set[IndexKey] = {packed for packed in found if packed is not None}
    if _OF_CONSUL in value:
        for each in _NODE.findall(value):
            node = each.decode("utf-8", "replace").lower()
            keys.add(packed_address(node) or node)
    return keys
