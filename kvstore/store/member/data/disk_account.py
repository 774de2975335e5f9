"""The arithmetic of `disk_space`: what is free, reserved and within a member's reach."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Self

from kvstore.base.disk_size import LOG_DISK_BYTES, required_disk_bytes
from kvstore.store.member.data.disk_usage import DiskUsage
from kvstore.store.member.data.member_files import StoreSizes
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES

_COPIES: Final = 3
"""The store, its snapshot and the next one, which should all fit without freezing the store."""


class Reservation:
    """Space on the data disk for a file that is being written. A context manager."""

    def __init__(self, size_bytes: int, reservations: list[Reservation]) -> None:
        self.size_bytes = size_bytes
        self._reservations = reservations
        reservations.append(self)

    def release(self) -> None:
        """Ends the reservation, once the file is complete or removed. Idempotent."""
        if self in self._reservations:
            self._reservations.remove(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_failure: object) -> None:
        self.release()


class DiskAccount:
    """The last measurement of a member's disks, and the reservations against it."""

    def __init__(
        self, usage: DiskUsage, store_sizes: Callable[[], StoreSizes], segment_bytes: int
    ) -> None:
        self.usage = usage
        self._store_sizes = store_sizes
        self._segment_bytes = segment_bytes
        self.reservations: list[Reservation] = []
        self.reserved_segment_bytes = 0

    # ---- quantities ------------------------------------------------------------------------

    @property
    def _copy_bytes(self) -> int:
        """The size of the next snapshot."""
        return self._store_sizes().in_use_bytes

    @property
    def _reserved_bytes(self) -> int:
        return sum(each.size_bytes for each in self.reservations)

    @property
    def _available_bytes(self) -> int:
        """The free space on the data disk that is not reserved."""
        unwritten_bytes = max(self._reserved_bytes - self.usage.unfinished_bytes, 0)
        unwritten_bytes += self.on_data_disk(self.reserved_segment_bytes)
        return self.usage.data_free_bytes - unwritten_bytes

    @property
    def _outgrown_bytes(self) -> int:
        """How much larger the next snapshot is than those that it can replace."""
        return max(self._copy_bytes - self.usage.snapshot_bytes - self._reserved_bytes, 0)

    @property
    def _room_bytes(self) -> int:
        """What can be written to the data disk without making the next snapshot impossible."""
        return self._available_bytes - self._outgrown_bytes

    @property
    def _log_room_bytes(self) -> int:
        return self._room_bytes if self.usage.is_log_on_data_disk else self.usage.log_free_bytes

    @property
    def _log_bytes(self) -> int:
        return self.usage.old_segment_bytes + self.usage.damaged_log_bytes + self._segment_bytes

    @property
    def _share_bytes(self) -> int:
        """The part of the data disk that other programs leave to this member."""
        usage = self.usage
        own_bytes = self._store_sizes().total_bytes + usage.snapshot_bytes
        own_bytes += usage.unfinished_bytes + usage.damaged_data_bytes
        return usage.data_free_bytes + own_bytes + self.on_data_disk(self._log_bytes)

    def on_data_disk(self, log_bytes: int) -> int:
        """Returns what this much of the log takes of the data disk."""
        return log_bytes if self.usage.is_log_on_data_disk else 0

    # ---- what may be written ---------------------------------------------------------------

    def lacking_bytes(self, size_bytes: int, *, essential: bool) -> int:
        """Returns how much must be freed before a file of this size is written, if positive."""
        if not size_bytes:
            return 0
        if essential:
            return size_bytes + _floor_bytes() - self._available_bytes
        return size_bytes + ENOUGH_FREE_DISK_BYTES - self._room_bytes

    def does_segment_fit(self, size_bytes: int, *, is_log_releasable: bool) -> bool:
        """As long as a snapshot can release a segment, the log leaves it space to spare."""
        if is_log_releasable and self.can_replace_snapshots:
            return self._log_room_bytes - size_bytes >= 2 * _floor_bytes()
        usage = self.usage
        free_bytes = self._available_bytes if usage.is_log_on_data_disk else usage.log_free_bytes
        return free_bytes - size_bytes >= _floor_bytes()

    @property
    def store_growth_bytes(self) -> int:
        """How much the store may grow. Whatever it gains, its next snapshot gains too."""
        return max(self._room_bytes - _floor_bytes(), 0) // 2

    # ---- what must be freed ----------------------------------------------------------------

    def has_space_for_copies(self, count: int) -> bool:
        """Returns whether this many further copies of the store fit without freeing anything."""
        return self._available_bytes >= count * self._copy_bytes + ENOUGH_FREE_DISK_BYTES

    @property
    def is_tight(self) -> bool:
        """Whether the data disk has less room than the member tries to keep."""
        return self._room_bytes < ENOUGH_FREE_DISK_BYTES

    @property
    def can_replace_snapshots(self) -> bool:
        """Whether a new snapshot fits, if only in place of the others and the log."""
        log_bytes = self.on_data_disk(self.usage.old_segment_bytes)
        return self._room_bytes + log_bytes >= _floor_bytes()

    def is_log_too_large(self, releasable_bytes: int) -> bool:
        """Returns whether the log has used half of the space that it has, or all of it.

        The other half takes the writes during the snapshot. A snapshot that would freeze the store
        is put off until the log has used all.
        """
        left_bytes = self._log_room_bytes - ENOUGH_FREE_DISK_BYTES
        if not releasable_bytes or left_bytes < 0:
            return releasable_bytes > 0
        after_bytes = self._available_bytes + self.usage.spare_snapshot_bytes - self._copy_bytes
        if self.reservations or after_bytes < _floor_bytes():
            return False
        if self.usage.is_log_on_data_disk:
            left_bytes = after_bytes - ENOUGH_FREE_DISK_BYTES
        return releasable_bytes >= left_bytes

    @property
    def data_limit_bytes(self) -> int:
        """How much data, including its history, the data disk can hold."""
        log_bytes = self.on_data_disk(2 * self._segment_bytes)
        return (self._share_bytes - log_bytes - ENOUGH_FREE_DISK_BYTES) // _COPIES

    # ---- what the member cannot help -------------------------------------------------------

    def is_short(self, *, was_short: bool) -> bool:
        """Returns whether the disks lack space that the member's own files cannot provide."""
        usage = self.usage
        total_bytes, in_use_bytes = self._store_sizes()
        log_bytes = usage.damaged_log_bytes
        if self.can_replace_snapshots:
            log_bytes += usage.old_segment_bytes
        # The snapshot, at the size that it will have, and the store's free pages vary with the
        # load, and must not tip the balance. They are slow to free, so they count only in part.
        snapshot_bytes = usage.snapshot_bytes - usage.spare_snapshot_bytes + self._outgrown_bytes
        varying_bytes = snapshot_bytes + total_bytes - in_use_bytes
        own_bytes = (
            usage.damaged_data_bytes
            + usage.spare_snapshot_bytes
            + max(usage.unfinished_bytes, self._reserved_bytes)
            + min(varying_bytes, MIN_FREE_DISK_BYTES // 2)
            + self.on_data_disk(log_bytes)
        )
        if usage.is_log_on_data_disk:
            log_bytes = own_bytes
        reachable_bytes = min(
            usage.data_free_bytes + _rounded(own_bytes) - _rounded(self._outgrown_bytes),
            usage.log_free_bytes + _rounded(log_bytes),
        )
        return reachable_bytes < (ENOUGH_FREE_DISK_BYTES if was_short else MIN_FREE_DISK_BYTES)

    def missing_bytes(self, quota_bytes: int) -> int:
        """Returns how much smaller the member's share of a disk is than the quota requires.

        A negative quota stands for the store's current size.
        """
        required_bytes = required_disk_bytes(self._copy_bytes if quota_bytes < 0 else quota_bytes)
        missing_bytes = max(required_bytes - self._share_bytes, 0)
        if not self.usage.is_log_on_data_disk:
            log_share_bytes = self.usage.log_free_bytes + self._log_bytes
            missing_bytes = max(missing_bytes, LOG_DISK_BYTES - log_share_bytes)
        return _rounded(missing_bytes)


def _floor_bytes() -> int:
    """Returns the free space that the member's own writes never take."""
    return MIN_FREE_DISK_BYTES // 4


def _rounded(size_bytes: int) -> int:
    """Rounds down, so that small files decide nothing."""
    return size_bytes - size_bytes % max(MIN_FREE_DISK_BYTES // 16, 1)
