"""A file on the virtual disk, with separate durable and cached contents.

Contents are a sparse dict of 4 KiB pages, and missing pages read as zeros. The cache holds only
pages that differ from the medium, so the cost of a write, sync or copy is proportional to the data
written.

A cached page is either dirty or falsely clean. The latter results from a failed sync: reads return
data that never reached the medium, until the page is evicted.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum
from typing import Any, Final, NamedTuple, Protocol

from kvstore.store.storage.limits import SECTOR_BYTES
from tests.sim.prng import Prng

__all__ = ("PAGE_BYTES", "CrashPolicy", "Image", "Inode", "Write", "surviving_changes")

PAGE_BYTES: Final = 4096
_ZERO_PAGE: Final = bytes(PAGE_BYTES)


class CrashPolicy(Enum):
    """The effect of a power loss on unsynced data."""

    DROP_ALL = "drop all"
    KEEP_PREFIX = "keep a prefix"
    KEEP_SUBSET = "keep any writes, and any sectors of some"
    TEAR_LAST = "tear the last write"
    ZERO_SECTOR = "lose one sector of the writes"


class Write(NamedTuple):
    """An unsynced write. An empty one extends the file to `offset`."""

    offset: int
    data: bytes

    @property
    def end(self) -> int:
        """The offset after the last byte."""
        return self.offset + len(self.data)


class Image(Protocol):
    """The immutable committed state of a store (see `store.py`)."""

    size_bytes: int

    def mixed_with(self, older: Image | None, prng: Prng) -> Image:
        """Returns this image with some tables taken from an older one."""

    def fingerprint(self) -> bytes:
        """Returns a digest of all records."""


Pages = dict[int, bytes]


class Inode:
    """A file, identified by `number` independently of its names."""

    __slots__ = (
        "cache",
        "dirty",
        "image",
        "image_damaged",
        "image_rotten",
        "image_synced",
        "medium",
        "medium_size",
        "number",
        "older",
        "size",
        "unreadable",
        "unsynced",
    )

    def __init__(self, number: int, size_bytes: int = 0) -> None:
        self.number = number
        self.size = size_bytes
        """The size that processes see."""
        self.medium_size = 0
        self.medium: Pages = {}
        self.older: Pages = {}
        """The contents of each page before the last sync that changed it."""
        self.cache: Pages = {}
        self.dirty: set[int] = set()
        self.unsynced: list[Write] = [Write(size_bytes, b"")]
        self.image: Image | None = None
        """The last commit of the store in this file, kept in place of its bytes."""
        self.image_synced: Image | None = None
        """The last durable commit."""
        self.image_damaged = False
        self.image_rotten = False
        """Whether the store has corrupt pages that only a verification notices."""
        self.unreadable: frozenset[int] = frozenset()
        """The pages that fail every read until they are overwritten."""

    def copy(self) -> Inode:
        """Returns an independent copy of the file."""
        clone = Inode(self.number, self.size)
        clone.medium_size = self.medium_size
        clone.medium = self.medium.copy()
        clone.older = self.older.copy()
        clone.cache = self.cache.copy()
        clone.dirty = self.dirty.copy()
        clone.unsynced = self.unsynced.copy()
        clone.image, clone.image_synced = self.image, self.image_synced
        clone.image_damaged, clone.image_rotten = self.image_damaged, self.image_rotten
        clone.unreadable = self.unreadable
        return clone

    def footprint_bytes(self) -> int:
        """Returns the disk space that the file uses."""
        return max(self.size, 0 if self.image is None else self.image.size_bytes)

    def read(self, offset: int, size_bytes: int, *, durable: bool = False) -> bytes:
        """Reads through the page cache, or directly from the medium if `durable` is set."""
        end = min(offset + size_bytes, self.medium_size if durable else self.size)
        chunks = []
        while offset < end:
            number, at = divmod(offset, PAGE_BYTES)
            page = None if durable else self.cache.get(number)
            if page is None:
                page = self.medium.get(number, _ZERO_PAGE)
            chunk = page[at : at + end - offset] if at or end - offset < PAGE_BYTES else page
            chunks.append(chunk)
            offset += len(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def write(self, offset: int, data: bytes) -> None:
        """Writes to the page cache only."""
        self.unsynced.append(Write(offset, data))
        self.size = max(self.size, offset + len(data))
        for number, page in _pages_with(offset, data, self.cache, self.medium):
            self.cache[number] = page
            self.dirty.add(number)
            if number in self.unreadable:
                self.unreadable -= {number}

    def is_readable(self, offset: int, size_bytes: int) -> bool:
        """Returns whether the range avoids all unreadable pages."""
        first, last = offset // PAGE_BYTES, (offset + size_bytes - 1) // PAGE_BYTES
        return not any(first <= number <= last for number in self.unreadable)

    def sync(self) -> bool:
        """Flushes dirty pages. Returns False if falsely clean pages remain in the cache."""
        for number in sorted(self.dirty):
            self.older[number] = self.medium.get(number, _ZERO_PAGE)
            self.medium[number] = self.cache.pop(number)
        self.dirty.clear()
        self.unsynced.clear()
        self.medium_size = self.size
        return not self.cache

    def sync_failed(self, prng: Prng) -> None:
        """Persists a random subset of the writes, but marks all pages clean."""
        self._put_on_medium([write for write in self.unsynced if prng.chance(1, 3)])
        self.dirty.clear()
        self.unsynced.clear()

    def drop_cache(self) -> int:
        """Evicts falsely clean pages and returns their number."""
        falsely_clean = [number for number in self.cache if number not in self.dirty]
        for number in falsely_clean:
            del self.cache[number]
        return len(falsely_clean)

    def power_loss(self, policy: CrashPolicy, prng: Prng, fired: Counter[str]) -> None:
        """Persists the unsynced writes that `policy` retains, and clears the cache."""
        if self.unsynced:
            surviving = surviving_changes(self.unsynced, policy, prng)
            fired["write lost"] += len(self.unsynced) - len(surviving)
            if surviving != self.unsynced[: len(surviving)]:
                fired["writes reordered"] += 1
            self._put_on_medium(_with_lost_sectors(surviving, policy, prng, fired))
            self.unsynced.clear()
        self.cache.clear()
        self.dirty.clear()
        self.size = self.medium_size
        self._lose_image(policy, prng, fired)

    def corrupt(self, offset: int, data: bytes) -> bool:
        """Overwrites bytes directly on the medium. Returns False if they were already equal."""
        data = data[: max(0, self.medium_size - offset)]
        if self.read(offset, len(data), durable=True) == data:
            return False
        for number, page in _pages_with(offset, data, self.medium):
            self.medium[number] = page
            if number not in self.dirty:
                self.cache.pop(number, None)
        self.image_damaged = self.image is not None
        return True

    def older_sector(self, sector: int) -> bytes:
        """Returns a sector's contents before its last write."""
        number, at = divmod(sector * SECTOR_BYTES, PAGE_BYTES)
        return self.older.get(number, _ZERO_PAGE)[at : at + SECTOR_BYTES]

    def replace(self, content: bytes) -> None:
        """Durably replaces the contents and clears the cache, so that tests can inject
        corruption."""
        self.medium = dict(_pages_with(0, content, {}))
        self.size = self.medium_size = len(content)
        self.cache.clear()
        self.dirty.clear()
        self.unsynced.clear()
        self.image = self.image_synced = None
        self.image_damaged = False

    def _put_on_medium(self, writes: list[Write]) -> None:
        for write in writes:
            self.medium_size = max(self.medium_size, write.end)
            for number, page in _pages_with(write.offset, write.data, self.medium):
                self.older[number] = self.medium.get(number, _ZERO_PAGE)
                self.medium[number] = page

    def _lose_image(self, policy: CrashPolicy, prng: Prng, fired: Counter[str]) -> None:
        """Replaces unsynced store commits with an older, mixed or corrupt image."""
        if self.image is self.image_synced:
            return
        fired["store commits lost"] += 1
        if policy is CrashPolicy.DROP_ALL:
            self.image = self.image_synced
        elif policy is CrashPolicy.TEAR_LAST and self.image is not None:
            # The file looks intact but mixes two states, so the product must discard it without
            # detecting corruption.
            self.image = self.image.mixed_with(self.image_synced, prng)
        else:
            self.image_damaged = True
        self.image_synced = self.image


def surviving_changes(changes: list[Any], policy: CrashPolicy, prng: Prng) -> list[Any]:
    """Returns the unsynced changes that survive under `policy`, in order."""
    if policy is CrashPolicy.DROP_ALL:
        return []
    if policy is CrashPolicy.KEEP_PREFIX:
        return changes[: prng.below(len(changes) + 1)]
    if policy is CrashPolicy.KEEP_SUBSET:
        return [change for change in changes if prng.chance(1, 2)]
    return changes


def _with_lost_sectors(
    surviving: list[Write], policy: CrashPolicy, prng: Prng, fired: Counter[str]
) -> list[Write]:
    """Returns the writes with some sectors lost, according to `policy`."""
    if policy is CrashPolicy.KEEP_SUBSET:
        return [
            chunk
            for write in surviving
            for chunk in (_some_sectors(write, prng, fired) if prng.chance(1, 2) else [write])
        ]
    if policy is CrashPolicy.TEAR_LAST and surviving and surviving[-1].data:
        *before, last = surviving
        sectors = _sectors(last)
        fired["write torn"] += 1
        size = [Write(last.end, b"")] if prng.chance(1, 2) else []
        return before + size + sectors[: prng.below(len(sectors))]
    if policy is CrashPolicy.ZERO_SECTOR:
        written = [number for number, write in enumerate(surviving) if write.data]
        if written:
            number = prng.pick(written)
            sectors = _sectors(surviving[number])
            lost = sectors.pop(prng.below(len(sectors)))
            fired["sector lost"] += 1
            return [
                *surviving[:number],
                Write(surviving[number].end, b""),
                *sectors,
                Write(lost.offset, bytes(len(lost.data))),
                *surviving[number + 1 :],
            ]
    return surviving


def _some_sectors(write: Write, prng: Prng, fired: Counter[str]) -> list[Write]:
    sectors = _sectors(write)
    surviving = [sector for sector in sectors if prng.chance(1, 2)]
    if len(surviving) < len(sectors):
        fired["write torn"] += 1
    return surviving


def _sectors(write: Write) -> list[Write]:
    """Splits a write at sector boundaries."""
    chunks = []
    at = write.offset
    while at < write.end:
        end = min(at // SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES, write.end)
        chunks.append(Write(at, write.data[at - write.offset : end - write.offset]))
        at = end
    return chunks


def _pages_with(offset: int, data: bytes, *layers: Pages) -> list[tuple[int, bytes]]:
    """Returns the pages that `data` touches, with their remaining bytes taken from `layers`."""
    result = []
    done = 0
    while done < len(data):
        number, at = divmod(offset + done, PAGE_BYTES)
        chunk = data[done : done + PAGE_BYTES - at]
        if len(chunk) < PAGE_BYTES:
            page = _ZERO_PAGE
            for layer in layers:
                if number in layer:
                    page = layer[number]
                    break
            chunk = page[:at] + chunk + page[at + len(chunk) :]
        result.append((number, chunk))
        done += min(PAGE_BYTES - at, len(data) - done)
    return result
