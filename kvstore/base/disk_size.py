"""The size of the disk that a member needs for its quota.

The disk holds two copies of the store, each smaller than twice the quota, and a fixed amount for
the log. No operation needs a third copy, so the argument holds for any quota:

- **The store.** Its data fills at most the quota and the health reserve. The rest of the file is
  free or partly filled pages. At 1.75 times the quota, the member stops applying entries until it
  has defragmented the file, which the last batch therefore leaves below twice the quota. One
  large delete can add more, up to what the two copies leave (`deletion_limit_bytes`).
- **A snapshot** is the second copy. It has the store's pages in use, so it is no larger.
- **A new snapshot, one from the leader, or a defragmented store** is no larger either, and takes
  the place of the second copy if a third does not fit. The member then syncs its store and stops
  writing to it, so that the store can stand in for the snapshot until there is a new one.
- **A rebuild** extracts a snapshot in place of the discarded store.
- **The log** needs two segments of 64 MiB: the current one, and the one that a snapshot is about to
  release. If there is no space for a third, the next write waits for that snapshot.
- **Spare snapshots, older segments, damaged files and backup spools** use only space that nothing
  above needs.

The fixed amount also covers the 320 MiB that a member keeps free for other programs, and the
overshoot of small quotas, whose health reserve is 16 MiB. `kvstore.store.member.data.disk_space`
implements the plan. The Helm chart repeats the formula, and a test compares the two.
"""

from __future__ import annotations

from typing import Final

QUOTA_FACTOR: Final = 4
LOG_DISK_BYTES: Final = 1024**3
"""The fixed amount, which is also the size of a separate disk for the log."""


def required_disk_bytes(quota_bytes: int) -> int:
    """Returns the size of a disk on which a member with this quota never runs out of space."""
    return QUOTA_FACTOR * quota_bytes + LOG_DISK_BYTES


def store_file_limit_bytes(quota_bytes: int) -> int:
    """Returns the size beyond which the store file is defragmented before it grows further."""
    return quota_bytes * 7 // 4


def deletion_limit_bytes(quota_bytes: int) -> int:
    """Returns how much one delete may add to a store file and a snapshot that are at their limit.

    The rest of the fixed amount holds the log and the space that the member keeps free.
    """
    copies_bytes = 2 * store_file_limit_bytes(quota_bytes)
    return QUOTA_FACTOR * quota_bytes - copies_bytes + LOG_DISK_BYTES // 4
