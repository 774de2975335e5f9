"""Keeps finished answers by question. Their number and their bytes are bounded, and the oldest go
first."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.doors.dns.limits import CACHE_BYTES_MAX, CACHE_NAMES_MAX
from kvstore.doors.dns.wire import Finished
from kvstore.model.names import ServiceName

if TYPE_CHECKING:
    from kvstore.doors.dns.answers import ByQuery
    from kvstore.doors.dns.mirrors import Basis

__all__ = ("Cache", "Kept", "Revision")

OVERHEAD_BYTES = 1_000
"""An answer takes about this much memory beside its bytes."""

Revision = int | tuple[int, ...]
"""The revision of everything on which an answer depends."""


@dataclass(slots=True)
class Kept:
    """A finished answer, and how long it is valid."""

    finished: Finished
    basis: ServiceName | Basis | ByQuery | None
    """The service on which the answer depends, or services elsewhere. None: it depends on the
    store's revision."""
    revision: Revision


class Cache:
    """Keeps answers by what identifies their question. The reader checks whether an answer still
    holds."""

    def __init__(self, names_max: int = CACHE_NAMES_MAX, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._names_max = names_max
        self._bytes_max = bytes_max
        self._kept: dict[bytes, Kept] = {}
        self.bytes = 0
        self.get = self._kept.get
        """Returns one answer, or None."""

    def __len__(self) -> int:
        return len(self._kept)

    def put(self, key: bytes, kept: Kept) -> None:
        """Keeps an answer, and forgets the former one."""
        self.drop(key)
        self._kept[key] = kept
        self.bytes += _size(kept)
        while len(self._kept) > self._names_max or self.bytes > self._bytes_max:
            self.drop(next(iter(self._kept)))

    def drop(self, key: bytes) -> None:
        """Forgets an answer, if it is there."""
        kept = self._kept.pop(key, None)
        if kept is not None:
            self.bytes -= _size(kept)

    def emptied(self) -> Iterator[None]:
        """Forgets everything, step by step. This is for a cache that nobody reads any more."""
        while self._kept:
            self._kept.popitem()
            yield


def _size(kept: Kept) -> int:
    return OVERHEAD_BYTES + 2 * kept.finished.bytes
