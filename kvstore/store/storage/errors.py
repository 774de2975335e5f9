"""Storage errors. Each message states what failed, where, and how to recover.

- `DiskError`, `StoreCorruptError` and `WalCorruptError` are fatal: after a failed write or sync,
  the page cache can no longer be trusted.
- `StoreFullError`, `NoSpaceError` and `CopyCanceledError` lose nothing, and the caller may retry.
- `DirectoryLockedError`, `WalMissingError` and `IncompatibleStoreError` require operator action.

All of these errors are local to one member. None occurs deterministically on every replica.
"""

from __future__ import annotations

import errno as codes
import os
from pathlib import Path

_MEDIUM_ERRNOS = (codes.EIO, codes.EBADMSG, codes.ENODATA, 117)  # the last one is Linux's EUCLEAN
_SETUP_ADVICE = {
    **dict.fromkeys(
        (codes.EACCES, codes.EPERM),
        "This process runs as uid {uid}. Run it as the owner of the member's directories, or give "
        "them to this user with `chown -R {uid}`.",
    ),
    codes.EROFS: "Mount the file system writable. If it has become read-only, check the disk.",
    **dict.fromkeys(
        (codes.EEXIST, codes.ENOTDIR, codes.EISDIR, codes.ELOOP, codes.ENAMETOOLONG),
        "Check that --data-dir and --wal-dir lead to directories that only kvstore uses.",
    ),
}
"""The remedies for errors that come from how the directories are set up, not from the disk."""

REPLACE = (
    "Replace this member: run `kvstore member replace ID` on the host of a healthy member "
    "(`kvstore member list` shows the ID), then follow its instructions on this host."
)
"""The remedy for a member that has lost acknowledged data. `node.replacing` builds the full command
when the ID is known."""

REPAIRED_AT_START = "Do not edit or truncate the log; start the member, which repairs it."
OTHER_VERSION = "Run the kvstore version that wrote it."


class StorageError(Exception):
    """The base class of all storage errors."""


class DiskError(StorageError):
    """A file operation failed. The process must exit, because the disk state is now unknown."""

    def __init__(self, action: str, path: Path | str, reason: str, *, errno: int = 0) -> None:
        super().__init__(f"{action} failed: {reason} (file {path}).")
        self.advice = _SETUP_ADVICE.get(errno, "").format(uid=os.geteuid()) or (
            "Check the disk and its free space, then restart the process; it will recover from "
            "what is on disk."
        )
        self.action = action
        self.path = Path(path)
        self.reason = f"{action} failed: {reason}"
        self.errno = errno

    def __str__(self) -> str:
        return f"{super().__str__()} {self.advice}"

    @classmethod
    def of(cls, action: str, path: Path, error: OSError) -> DiskError:
        """Converts an error of the operating system."""
        return cls(action, path, error.strerror or str(error), errno=error.errno or 0)

    @property
    def needs_operator(self) -> bool:
        """Whether the cause is a permission, a mount or a path, which a restart does not change."""
        return self.errno in _SETUP_ADVICE

    @property
    def is_unreadable(self) -> bool:
        """Whether the device could not read the data, which a restart does not change."""
        return self.action.startswith("read") and self.errno in _MEDIUM_ERRNOS


class NoSpaceError(StorageError):
    """A file does not fit, even after the member has freed what it can."""

    def __init__(self, purpose: str, directory: Path, size_bytes: int, missing_bytes: int) -> None:
        super().__init__(
            f"not enough disk space in {directory} for {purpose} of {size_bytes >> 20} MiB. Free "
            f"another {(missing_bytes >> 20) + 1} MiB, or enlarge the disk."
        )


class _CorruptionError(StorageError):
    """Data on disk differs from what was written. Carries the file, byte offset and reason."""

    def __init__(self, path: Path | str, offset: int, reason: str, advice: str) -> None:
        super().__init__(f"{path} is corrupt at byte {offset}: {reason}. {advice}")
        self.path = Path(path)
        self.offset = offset
        self.reason = reason
        self.advice = advice


class WalCorruptError(_CorruptionError):
    """The WAL has lost or altered data that may have been acknowledged. Never truncate it."""

    def __init__(
        self, path: Path | str, offset: int, reason: str, advice: str = REPAIRED_AT_START
    ) -> None:
        super().__init__(path, offset, reason, advice)


class WalMissingError(StorageError):
    """The directory contains no WAL. `evidence` is a file that proves that it once did."""

    def __init__(self, directory: Path | str, evidence: Path | str | None = None) -> None:
        detail = "." if evidence is None else f", but {evidence} shows that a member has run here."
        super().__init__(
            f"no log segment in {directory}{detail} A member cannot start without its log, which "
            "records its votes. If the directory was moved, deleted or not mounted (see "
            "--wal-dir), restore it and restart. If `snapshot restore` was interrupted, run it "
            f"again with an empty data directory. Otherwise the log is lost. {REPLACE}"
        )


class WalExistsError(StorageError):
    """A WAL cannot be created because the directory already contains one."""

    def __init__(self, directory: Path | str) -> None:
        super().__init__(
            f"{directory} already contains a log. Open it instead of creating one, or use an "
            "empty data directory."
        )


class SnapshotCorruptError(_CorruptionError):
    """A snapshot file is invalid. An older snapshot or the leader's must be used instead."""

    def __init__(self, path: Path | str, offset: int, reason: str) -> None:
        super().__init__(
            path,
            offset,
            reason,
            "The member sets the file aside and uses another snapshot.",
        )


class StoreCorruptError(StorageError):
    """A store record failed its checksum, or the engine found its file corrupt."""

    def __init__(self, path: Path | str, location: str, reason: str) -> None:
        super().__init__(
            f"store {path} is corrupt in {location}: {reason}. The process must exit and "
            "quarantine the file; the next start rebuilds it from the newest snapshot and the log."
        )
        self.path = Path(path)
        self.location = location
        self.reason = reason


class StoreFullError(StorageError):
    """The write transaction ran out of space and was rolled back."""

    def __init__(self, path: Path | str, reason: str) -> None:
        super().__init__(
            f"store {path} is full: {reason}. The transaction was rolled back. Free disk space or "
            "raise the quota, compact and defragment, then disarm the alarm."
        )


class StoreFailedError(StorageError):
    """The engine failed for any other reason. The transaction was rolled back."""

    def __init__(self, path: Path | str, action: str, reason: str) -> None:
        super().__init__(
            f"{action} failed in store {path}: {reason}. The transaction was rolled back; check "
            "the disk and restart the process."
        )


class IncompatibleStoreError(StorageError):
    """The store is intact but was written by software that is not installed. It is left as is."""


class IncompatibleEngineError(IncompatibleStoreError):
    """The store file is intact but requires an engine that is not installed."""

    def __init__(self, path: Path | str, engine: str, installed: str) -> None:
        super().__init__(
            f"store {path} was written by {engine}, but the installed `lmdb` package provides "
            f"{installed}. Nothing was changed. Install the `lmdb` version that this member used "
            "before, or one with both engines (such as 3.0), and restart."
        )


class EtcdDirectoryError(IncompatibleStoreError):
    """The data directory belongs to etcd."""

    def __init__(self, directory: Path, database: Path) -> None:
        super().__init__(
            f"cannot use {directory}: it is an etcd data directory. Nothing was changed. To "
            f"migrate, stop etcd, run `kvstore snapshot restore {database} --skip-hash-check "
            "--data-dir=NEW` with this member's cluster flags, and start with --data-dir=NEW."
        )


class CopyCanceledError(StorageError):
    """The caller canceled a copy. Its partial output has been removed."""

    def __init__(self, path: Path | str) -> None:
        super().__init__(f"the copy to {path} was canceled; retry it if needed.")


class DirectoryLockedError(StorageError):
    """Another process is using the data directory."""

    def __init__(self, directory: Path | str, holder: str) -> None:
        super().__init__(
            f"{directory} is in use by process {holder}. Stop that process or use another "
            "--data-dir."
        )
