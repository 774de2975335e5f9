"""The errors of the storage. Every message says what happened, where, and what to do.

`DiskFailed`, `StoreCorrupt` and `WalCorrupt` end the process: after a failed write or sync the page
cache cannot be believed any more. After `StoreFull` and `CopyStopped` everything is as it was, and
the caller may try again. `DirectoryLocked`, `WalMissing` and `StoreOfOtherProgram` are for the
operator to resolve. All of them are the trouble of one member: none strikes every replica alike.
"""

# They are named after what happened, without an "Error" at the end, as the layers above say it.
# ruff: noqa: N818

from __future__ import annotations

from pathlib import Path

__all__ = (
    "REPLACE",
    "REPLACE_MEMBER",
    "CopyStopped",
    "DirectoryLocked",
    "DiskFailed",
    "EtcdDirectoryError",
    "SnapshotCorrupt",
    "StorageError",
    "StoreCorrupt",
    "StoreFailed",
    "StoreFull",
    "StoreOfOtherEngine",
    "StoreOfOtherProgram",
    "WalCorrupt",
    "WalExists",
    "WalMissing",
)

REPLACE = (
    "Replace this member: run `kvstore member replace ID` on the machine of a healthy one "
    "(`kvstore member list` shows the ID), and do here what it says."
)
"""The advice for a member that has lost what it promised. `node.replacing` has the whole command,
for those who know the ID."""

REPLACE_MEMBER = f"Do not edit or truncate the log. {REPLACE}"
"""The same for a member whose promises are there but cannot be read."""


class StorageError(Exception):
    """The base of everything below."""


class DiskFailed(StorageError):
    """A file operation failed. The process must end: nothing after it can be relied on."""

    def __init__(self, action: str, path: Path | str, why: str, *, errno: int = 0) -> None:
        super().__init__(
            f"{action} failed: {why} (file {path}). Check the disk and its free space, then "
            "start the process again; it trusts only what it reads back."
        )
        self.action = action
        self.path = Path(path)
        self.errno = errno


class _Damaged(StorageError):
    """Something on disk is not what was written: which file, from which byte on, and why."""

    def __init__(self, path: Path | str, offset: int, why: str, advice: str) -> None:
        super().__init__(f"{path} is damaged at byte {offset}: {why}. {advice}")
        self.path = Path(path)
        self.offset = offset
        self.why = why
        self.advice = advice


class WalCorrupt(_Damaged):
    """The log lost or changed something that may have been acknowledged. Never cut it."""

    def __init__(
        self, path: Path | str, offset: int, why: str, advice: str = REPLACE_MEMBER
    ) -> None:
        super().__init__(path, offset, why, advice)


class WalMissing(StorageError):
    """There is no log in the directory. `remains` is a file that shows that there was one."""

    def __init__(self, directory: Path | str, remains: Path | str | None = None) -> None:
        shown = "." if remains is None else f", but {remains} shows that a member was here."
        super().__init__(
            f"no log segment in {directory}{shown} Without its log a member no longer knows what "
            "it voted for. If the directory was moved, deleted or is not mounted (see --wal-dir), "
            "put it back and start again. If an interrupted `snapshot restore` left this, run it "
            f"again into an empty data directory. Is the log lost? {REPLACE}"
        )


class WalExists(StorageError):
    """A log was to be created where there already is one."""

    def __init__(self, directory: Path | str) -> None:
        super().__init__(
            f"{directory} already holds a log. Open it instead of creating one, or choose an "
            "empty data directory."
        )


class SnapshotCorrupt(_Damaged):
    """A snapshot file does not check out; an older one, or the leader, must serve."""

    def __init__(self, path: Path | str, offset: int, why: str) -> None:
        super().__init__(
            path,
            offset,
            why,
            "Move the file aside; an older snapshot or the leader's will be used instead.",
        )


class StoreCorrupt(StorageError):
    """A record of the store fails its checksum, or the engine found its file damaged."""

    def __init__(self, path: Path | str, where: str, why: str) -> None:
        super().__init__(
            f"the store {path} is damaged in {where}: {why}. The process must end and set the "
            "file aside; the next start rebuilds it from the newest snapshot and the log."
        )
        self.path = Path(path)
        self.where = where


class StoreFull(StorageError):
    """No room for the write transaction; it was rolled back whole."""

    def __init__(self, path: Path | str, why: str) -> None:
        super().__init__(
            f"the store {path} is full: {why}. Nothing of the transaction was kept. Free disk "
            "space or raise the quota, compact and defragment, then disarm the alarm."
        )


class StoreFailed(StorageError):
    """The engine failed for another reason; the transaction was rolled back whole."""

    def __init__(self, path: Path | str, action: str, why: str) -> None:
        super().__init__(
            f"{action} failed in the store {path}: {why}. Nothing of the transaction was kept; "
            "check the disk and start the process again."
        )


class StoreOfOtherProgram(StorageError):
    """The store is sound, but was written by software that is not installed. It stays as it is."""


class StoreOfOtherEngine(StoreOfOtherProgram):
    """The store's file is sound, but belongs to an engine that is not installed."""

    def __init__(self, path: Path | str, engine: str, installed: str) -> None:
        super().__init__(
            f"the store {path} was written by {engine}, and the installed `lmdb` package has "
            f"another engine: {installed}. Nothing was changed. Install the `lmdb` package that "
            "this member ran with before, or one that has both engines (3.0 has), and start again."
        )


class EtcdDirectoryError(StoreOfOtherProgram):
    """The data directory belongs to etcd."""

    def __init__(self, directory: Path, database: Path) -> None:
        super().__init__(
            f"cannot use {directory}: it is a data directory of etcd. Nothing was changed. To "
            f"migrate, stop etcd, run `kvstore snapshot restore {database} --skip-hash-check "
            "--data-dir=NEW` with this member's cluster flags, and start with --data-dir=NEW."
        )


class CopyStopped(StorageError):
    """A copy was abandoned because its caller asked for it; what had been written is gone."""

    def __init__(self, path: Path | str) -> None:
        super().__init__(f"the copy to {path} was stopped on request; start it again if needed.")


class DirectoryLocked(StorageError):
    """Another process runs on this directory."""

    def __init__(self, directory: Path | str, holder: str) -> None:
        super().__init__(
            f"{directory} is in use by process {holder}. Stop that process, or give this one "
            "another --data-dir."
        )
