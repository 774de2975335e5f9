"""A virtual disk with a page cache, lost and torn writes, and bit rot.

`VirtualDisk` belongs to the host and outlives its processes. `DiskSession` implements
`kvstore.store.storage.disk.Disk` for one process incarnation. After that process dies, every call
raises `ProcessDied`, which the code under test cannot confuse with its own errors.

A fault is counted in `fired` only if it had an effect.
"""

from __future__ import annotations

import errno
import hashlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from kvstore.store.storage.limits import SECTOR_BYTES
from kvstore.store.storage.wal.scan import Scan
from raft.types import Entry
from tests.sim.prng import Prng
from tests.sim.storage.directory_tree import DirectoryTree
from tests.sim.storage.session import DiskSession, DurableView, ProcessDied, SimFile
from tests.sim.storage.virtual_file import PAGE_BYTES, CrashPolicy, Inode

__all__ = (
    "CrashPolicy",
    "DiskSession",
    "DurableView",
    "Hang",
    "Hook",
    "ProcessDied",
    "SimFile",
    "VirtualDisk",
)

Hook = Callable[[str, Path], None]
"""A callback that receives an operation's kind and path."""

_COST_NS: Final = {
    "write": 20_000,
    "sync": 1_000_000,
    "sync dir": 1_000_000,
    "create": 50_000,
    "rename": 20_000,
    "unlink": 20_000,
    "make dir": 20_000,
    "read": 5_000,
    "store commit": 30_000,
    "store sync": 3_000_000,
}
_BYTE_NS: Final = 1
"""The additional cost per byte, which equals 1 GB/s."""
_UNBOUNDED_BYTES: Final = 1 << 40


class Hang(Enum):
    """Whether a hung operation blocks before or after it takes effect."""

    BEFORE = "nothing reaches the medium"
    AFTER = "the operation completes but does not return"


@dataclass(slots=True)
class _Armed:
    kind: str
    skip: int
    errno: int
    name: str


class VirtualDisk:
    """One host's disk. `operations` counts all mutating operations."""

    def __init__(self, prng: Prng, *, capacity_bytes: int | None = None) -> None:
        self.prng = prng
        self.capacity_bytes = capacity_bytes
        self.names = DirectoryTree()
        self.caches = 1
        """The page cache generation, incremented whenever unsynced data may have been lost."""
        self.operations = 0
        self.fired: Counter[str] = Counter()
        self.on_operation: Hook | None = None
        """Called before an operation takes effect. May raise ProcessDied."""
        self.after_operation: Hook | None = None
        """Called after an operation takes effect. May raise ProcessDied."""
        self.rates: dict[str, tuple[int, int]] = {}
        """The probability of EIO by operation kind, as (numerator, denominator)."""
        self.spent_ns = 0
        """The total simulated time spent in operations."""
        self.slowness_percent = 100
        self.extra_ns = 0
        """The time that is added to each job that uses this disk."""
        self.slow_reads_ns: list[int] = []
        """The end times of the jobs that `extra_ns` has delayed although they only read."""
        self.damaged_snapshot_index = -1
        """The index of the newest snapshot at the last time that any snapshot was damaged."""
        self.durable_changes = 0
        """Incremented whenever the durable contents may have changed."""
        self.cached_scan: tuple[int, Scan, list[Entry]] | None = None
        """The cached result of the last WAL scan, with the value of `durable_changes` at that
        time."""
        self.hung: Hang | None = None
        self.open_errno = 0
        """If nonzero, opening any file fails with this errno."""
        self._waiting: list[Callable[[], None]] = []
        self._armed: list[_Armed] = []
        self._inodes = 0

    # ---- processes and power ---------------------------------------------------------------

    def session(self) -> DiskSession:
        """Returns a new disk session for one process."""
        return DiskSession(self)

    def kill(self) -> None:
        """Records a process kill, which preserves the page cache. The caller must also close the
        session."""
        self.fired["kill"] += 1

    def power_loss(self, policy: CrashPolicy) -> None:
        """Simulates a power loss. `policy` determines which unsynced data survives."""
        self.fired[f"power loss: {policy.value}"] += 1
        self.names.power_loss(policy, self.prng, self.fired)
        for inode in self.names.files():
            inode.power_loss(policy, self.prng, self.fired)
        self.caches += 1
        self.durable_changes += 1

    def lose_cache(self, policy: CrashPolicy) -> None:
        """Drops the page cache without a reboot, as when a volume is forcibly detached and
        reattached."""
        self.power_loss(policy)
        self.fired["cache lost without a boot"] += 1

    def cache_id(self, path: Path) -> str:
        """Returns an ID for the page cache that holds the file, or "" if the file does not
        exist."""
        inode = self.names.find(path)
        return "" if inode is None else f"cache {self.caches} of file {inode.number}"

    def hang(self, how: Hang) -> None:
        """Blocks all further disk operations until `unhang` is called."""
        self.hung = how
        self.fired[f"hung: {how.value}"] += 1

    def unhang(self) -> None:
        """Resumes hung operations, which then complete normally."""
        self.hung = None
        waiting, self._waiting = self._waiting, []
        for resume in waiting:
            resume()

    def wait(self, resume: Callable[[], None]) -> None:
        """Calls `resume` when the disk stops hanging."""
        self._waiting.append(resume)

    def durable_view(self) -> DurableView:
        """Returns a live view of the data that would survive the loss of all unsynced writes."""
        return DurableView(self)

    def copy(self) -> VirtualDisk:
        """Returns an identical disk, including its random state but not its hooks."""
        clone = VirtualDisk(self.prng.copy(), capacity_bytes=self.capacity_bytes)
        clones: dict[int, Inode] = {}

        def clone_of(inode: Inode) -> Inode:
            if inode.number not in clones:
                clones[inode.number] = inode.copy()
            return clones[inode.number]

        clone.names = self.names.copy(clone_of)
        clone.caches, clone.operations = self.caches, self.operations
        clone.rates = self.rates.copy()
        clone.slowness_percent = self.slowness_percent
        clone._inodes = self._inodes
        return clone

    def fingerprint(self) -> bytes:
        """Returns a digest of the visible contents and the unsynced state."""
        digest = hashlib.blake2b(digest_size=16)
        for line in self.names.pending():
            digest.update(line.encode())
        for path, inode in self.names.paths():
            metadata = (path, inode.number, inode.size, inode.medium_size, inode.unsynced)
            digest.update(repr(metadata).encode())
            for layer in (inode.medium, inode.cache):
                for number in sorted(layer):
                    digest.update(b"%d:" % number + layer[number])
            for image in (inode.image, inode.image_synced):
                digest.update(b"none" if image is None else image.fingerprint())
            digest.update(b"damaged" if inode.image_damaged else b"sound")
        return digest.digest()

    # ---- runtime faults

    def arm(self, kind: str, *, skip: int = 0, errno: int = errno.EIO, name: str = "") -> None:
        """Makes one operation of this kind fail, after `skip` matching operations succeed.

        Only files whose path contains `name` match.
        """
        assert kind in _COST_NS, kind
        self._armed.append(_Armed(kind, skip, errno, name))

    def disarm(self) -> None:
        """Cancels all pending and random failures."""
        self._armed.clear()
        self.rates.clear()

    def failure_of(self, kind: str, path: Path) -> int:
        """Returns the errno with which this operation should fail, or 0."""
        for armed in self._armed:
            if armed.kind == kind and armed.name in str(path):
                if armed.skip == 0:
                    self._armed.remove(armed)
                    return armed.errno
                armed.skip -= 1
        rate = self.rates.get(kind)
        return errno.EIO if rate is not None and self.prng.chance(*rate) else 0

    def spend(self, kind: str, size_bytes: int = 0) -> None:
        """Adds the cost of an operation to `spent_ns`."""
        cost_ns = _COST_NS[kind] + size_bytes * _BYTE_NS
        self.spent_ns += cost_ns * self.slowness_percent // 100

    def used_bytes(self) -> int:
        """Returns the total size of all files, including holes."""
        return sum(inode.footprint_bytes() for inode in self.names.files())

    def free_bytes(self) -> int:
        if self.capacity_bytes is None:
            return _UNBOUNDED_BYTES
        return max(0, self.capacity_bytes - self.used_bytes())

    def limit_free_space(self, free_bytes: int | None) -> None:
        """Limits the free space to `free_bytes`. None removes the limit."""
        self.capacity_bytes = None if free_bytes is None else self.used_bytes() + free_bytes

    def new_inode(self, size_bytes: int) -> Inode:
        """Creates an unlinked file."""
        self._inodes += 1
        return Inode(self._inodes, size_bytes)

    # ---- corruption at rest

    def content(self, path: Path) -> bytes:
        """Returns a file's contents as processes see them."""
        inode = self._file(path)
        return inode.read(0, inode.size)

    def replace(self, path: Path, content: bytes) -> None:
        """Durably replaces a file's contents, so that tests can inject any corruption."""
        self._file(path).replace(content)
        self.durable_changes += 1

    def flip_bit(self, path: Path, bit: int) -> bool:
        """Flips one bit. Like the three methods below, returns whether anything changed."""
        inode = self._file(path)
        at = bit // 8
        if at >= inode.medium_size:
            return False
        old = inode.read(at, 1, durable=True)[0]
        return self._corrupt("bit flipped", inode, at, bytes([old ^ 1 << bit % 8]))

    def zero_sector(self, path: Path, sector: int) -> bool:
        """Overwrites a sector with zeros."""
        inode = self._file(path)
        return self._corrupt("sector zeroed", inode, sector * SECTOR_BYTES, bytes(SECTOR_BYTES))

    def stale_sector(self, path: Path, sector: int) -> bool:
        """Reverts a sector to its previous contents, simulating a lost write."""
        inode = self._file(path)
        older = inode.older_sector(sector)
        return self._corrupt("sector stale", inode, sector * SECTOR_BYTES, older)

    def misdirect(self, path: Path, sector: int, target: Path, target_sector: int) -> bool:
        """Moves a sector's last write to another sector, simulating a misdirected write."""
        inode, other = self._file(path), self._file(target)
        data = inode.read(sector * SECTOR_BYTES, SECTOR_BYTES, durable=True)
        hit = self._corrupt("write misdirected", other, target_sector * SECTOR_BYTES, data)
        return self.stale_sector(path, sector) or hit

    def damage_store(self, path: Path, *, is_noticed: bool = True) -> None:
        """Corrupts a store, so that either its next read or only a verification fails."""
        inode = self._file(path)
        inode.image_damaged |= is_noticed
        inode.image_rotten |= not is_noticed
        self.fired["store page flipped"] += 1
        self.durable_changes += 1

    def make_unreadable(self, path: Path, offset: int) -> None:
        """Makes every read of the page at `offset` fail."""
        self._file(path).unreadable |= {offset // PAGE_BYTES}

    def delete(self, path: Path) -> None:
        """Durably removes a file."""
        self.names.unlink(path)
        self.names.sync(path.parent)
        self.durable_changes += 1

    def _corrupt(self, kind: str, inode: Inode, offset: int, data: bytes) -> bool:
        changed = inode.corrupt(offset, data)
        if changed:
            self.fired[kind] += 1
            self.durable_changes += 1
        return changed

    def _file(self, path: Path) -> Inode:
        inode = self.names.find(path)
        if inode is None:
            raise FileNotFoundError(path)
        return inode
