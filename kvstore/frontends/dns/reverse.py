"""Index of instances by address and by an extension's keys, kept in sync with the catalog.

It is built by searching the stored JSON, which is much faster than parsing. It can therefore
contain false positives, which callers must check against the catalog. It is briefly incomplete
after startup and after very many changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from kvstore.frontends.dns.names import packed_address
from kvstore.model.names import InstanceName
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta
from kvstore.registry.catalog_indexer import Run

_TEXT_BYTES_MAX: Final = 255
"""The maximum length of an indexed string, which is that of a DNS name."""

IndexKey = bytes | str
"""A binary address, or a name that an extension looks up."""


class IndexedField:
    """A string in the stored JSON, at any depth, by which instances are found."""

    def __init__(
        self, name: str, key_of: Callable[[str], IndexKey | None], *, within: str = ""
    ) -> None:
        """`key_of` returns the key for a string, or None. If the field is `within` another one,
        values that lack that one are not indexed."""
        self.key_of = key_of
        self._name = f'"{name}"'.encode()
        self._within = f'"{within}"'.encode() if within else b""

    def texts_in(self, value: bytes) -> list[bytes]:
        """Returns what follows each occurrence of the field, up to the next quotation mark."""
        texts: list[bytes] = []
        at = value.find(self._name)
        if at < 0 or value.find(self._within) < 0:
            return texts
        while at >= 0:
            colon = at + len(self._name)
            start = value.find(b'"', colon) + 1
            end = value.find(b'"', start)
            if 0 < start < end and value[colon : start - 1].strip() == b":":
                texts.append(value[start:end])
            at = value.find(self._name, at + 1)
        return texts


ADDRESS: Final = IndexedField("address", packed_address)


class ReverseIndex:
    """Finds instances by the fields that `fields` returns."""

    def __init__(
        self,
        catalog: Catalog | Any,  # the compiled build would otherwise reject a fake catalog
        run: Run,
        fields: Callable[[], tuple[IndexedField, ...]],
    ) -> None:
        self._fields = fields
        self._names: dict[IndexKey, set[InstanceName]] = {}
        self.indexer = catalog.follow("dns reverse", self._apply, run=run)

    def find(self, key: IndexKey) -> Iterable[InstanceName]:
        """Returns candidate instances, which the caller must verify against the catalog."""
        return self._names.get(key, ())

    def _apply(self, deltas: Sequence[Delta]) -> None:
        fields = self._fields()
        for delta in deltas:
            before, after = _texts_of(delta.before, fields), _texts_of(delta.after, fields)
            if before != after:
                self._discard(delta.name, _keys_of(before, fields))
                self._add(delta.name, _keys_of(after, fields))

    def _add(self, name: InstanceName, keys: list[IndexKey]) -> None:
        for key in keys:
            self._names.setdefault(key, set()).add(name)

    def _discard(self, name: InstanceName, keys: list[IndexKey]) -> None:
        for key in keys:
            names = self._names.get(key, set())
            names.discard(name)
            if not names:
                self._names.pop(key, None)


def _texts_of(entry: CatalogEntry | None, fields: tuple[IndexedField, ...]) -> list[list[bytes]]:
    """Returns the strings of each field."""
    return [] if entry is None else [field.texts_in(entry.value) for field in fields]


def _keys_of(texts: list[list[bytes]], fields: tuple[IndexedField, ...]) -> list[IndexKey]:
    """Converts the result of `_texts_of`. Strings with an escape sequence are not indexed."""
    keys: list[IndexKey] = []
    for position, of_field in enumerate(texts):
        for text in of_field:
            if len(text) <= _TEXT_BYTES_MAX and text.find(b"\\") < 0:
                key = fields[position].key_of(text.decode("utf-8", "replace"))
                if key is not None:
                    keys.append(key)
    return keys
