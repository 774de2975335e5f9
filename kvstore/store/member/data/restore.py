"""Inspects backups and restores them into new data directories, offline.

All members of a restored cluster are created from the same backup with the same --initial-cluster
and --initial-cluster-token. They start from the same state: the backup's keys, leases and revision,
with the new members replacing the old ones. Their logs start after the backup's index.

The cluster and member IDs are also derived from the backup's content and from every setting that
affects the restored state. Each host therefore computes the same IDs independently, and a member
with different data is rejected, such as one that missed the restore or was restored with other
settings.

Two restores of one backup get the same IDs. What tells them apart, and what keeps clients from
mistaking the new cluster for the old one, is decided at the first start. See
`kvstore.store.statemachine.incarnation`.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Final, NamedTuple

import msgpack

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile, is_bolt
from kvstore.store.backup.etcd_log import check_not_behind_wal, log_segments
from kvstore.store.backup.history import NotCoveredError, Target, keys_at, read_history
from kvstore.store.backup.importing import import_file, last_entry
from kvstore.store.backup.summary import summary
from kvstore.store.backup.unpacking import UnpackError, unpack
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.bootstrap import initial_members
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.new_history import ending_leases
from kvstore.store.member.errors import StartupError
from kvstore.store.member.host import OsHost
from kvstore.store.member.membership.validator import cluster_id_of, member_id_of
from kvstore.store.statemachine import StateMachine, StateMachineConfig
from kvstore.store.statemachine.auth.records import check_key_in, delete_auth
from kvstore.store.statemachine.features import INCARNATIONS
from kvstore.store.statemachine.incarnation import JUMPED_REVISION_MIN
from kvstore.store.statemachine.jobs import run
from kvstore.store.statemachine.leases import as_ended, put_lease
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.statemachine.meta import bump_revision, prepare_incarnation, put_member
from kvstore.store.statemachine.tables import ALARMS, MEMBERS, REMOVED, REVISIONS
from kvstore.store.storage.backup import is_wrapped, unwrap, verify_hash
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import SnapshotCorruptError, StorageError
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.snapshot import FORMAT, extract_to, raw_chunks
from kvstore.store.storage.store import Store, WriteTxn
from kvstore.store.storage.wal.log import WalIdentity
from raft.types import NO_NODE, HardState

_BUMP_MAX: Final = 2**62
"""The maximum revision bump, which leaves headroom below the protocol's limit of 2**63."""
_REVISION_MAX: Final = 2**63 - 2**56
"""The highest restored revision. The backup may have been bumped before, and the first start adds
up to the Unix time in microseconds."""

_NO_HASH: Final = (
    "has no SHA-256 at its end. If it is the database file of a stopped etcd, add "
    "--skip-hash-check to `snapshot restore`. If it is a backup, it is incomplete; take another "
    "one"
)
_NO_LOG: Final = (
    "etcd's WAL (member/wal) is not next to this file, so it cannot be checked for missing "
    "writes. If etcd was killed or still running when the file was copied, its last writes may be "
    "lost"
)

_NO_HISTORY: Final = (
    "has kvstore's legacy format, which can only be restored whole; restore it, start the member "
    "and save a new backup"
)


class RestoreError(Exception):
    """A backup cannot be used, or not with these settings."""


class TargetError(RestoreError):
    """A backup is valid, but its history does not include the requested revision or time."""


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """A summary of a backup's contents."""

    hash: int
    """The CRC-32C of the whole state, as returned by Maintenance.Hash."""
    revision: int
    keys: int
    """The number of key versions, including tombstones."""
    size_bytes: int
    format: int | str = FORMAT
    """kvstore's format number or, for a backup in etcd's format, its etcd version."""
    engine: str = ""
    """The storage engine, such as "lmdb 0.9.36" or "bbolt"."""
    warnings: tuple[str, ...] = ()
    """Warnings to consider before restoring the backup."""


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """A restored data directory."""

    data_dir: Path
    member_id: int
    cluster_id: int
    revision: int
    warnings: tuple[str, ...] = ()
    rewound_to: int = 0
    """The revision whose keys were restored, if it is older than the backup's; otherwise 0."""


class _Changes(NamedTuple):
    """How a restore changes the backup's state. See `restore`."""

    bump_revision: int
    users: bool
    continue_history: bool
    keeps_lease: Callable[[KeyValue], bool]


class _Imported(NamedTuple):
    """A store that was filled from a backup."""

    store: Store
    last_entry: tuple[int, int]
    """The index and term."""
    content: bytes
    """Identifies the imported data."""
    rewound_to: int = 0
    omitted_revisions: int = 0


class SavedKeys(NamedTuple):
    """Some keys of a backup."""

    revision: int
    by_key: dict[bytes, KeyValue]
    check_key: bytes
    """The key that encrypts the secrets of health checks, or b""."""


def read_prefix(
    backup: Path | IO[bytes], prefix: bytes | tuple[bytes, ...], target: Target | None = None
) -> SavedKeys:
    """Returns a target's revision and the keys with a prefix at that time. Raises RestoreError."""
    with _scratch_for(backup) as scratch, _unpacked(backup, scratch) as path:
        if not is_bolt(OsDisk(), path):
            unwrap(OsDisk(), path, scratch)  # reports a file that is not a backup at all
            raise RestoreError(f"{path} {_NO_HISTORY}")
        length, _ = verify_hash(OsDisk(), path)
        with BoltFile(path, length) as file:
            revision, _ = _resolve(file, path, target)
            check_key = check_key_in(dict(file.records(buckets.KVSTORE)))
            return SavedKeys(revision, keys_at(file, path, prefix, revision), check_key)


def _resolve(file: BoltFile, path: Path, target: Target | None) -> tuple[int, int]:
    """Returns the revision of a target, and that of the backup."""
    history = read_history(file, path)
    try:
        return history.revision_at(target), history.newest
    except NotCoveredError as error:
        raise TargetError(str(error)) from None


def snapshot_status(backup: Path | IO[bytes]) -> SnapshotStatus:
    """Verifies a backup like `restore` does, using a temporary store. Raises RestoreError."""
    with _scratch_for(backup) as scratch, _unpacked(backup, scratch) as path:
        describe = _etcd_status if is_bolt(OsDisk(), path) else _snapshot_status
        return describe(path, scratch)


@contextmanager
def _scratch_for(backup: Path | IO[bytes]) -> Iterator[Path]:
    """Yields a temporary directory next to the backup, or in /tmp if that has more free space."""
    directory = None
    if isinstance(backup, Path):
        with suppress(OSError):
            choices = [backup.resolve().parent]
            with suppress(OSError):  # A read-only container has no temporary directory.
                choices.append(Path(tempfile.gettempdir()))
            chosen = max(choices, key=lambda path: shutil.disk_usage(path).free)
            directory = tempfile.TemporaryDirectory(prefix=".kvstore-", dir=chosen)
    with directory or tempfile.TemporaryDirectory(prefix="kvstore-") as name:
        yield Path(name)


@contextmanager
def _unpacked(backup: Path | IO[bytes], scratch: Path) -> Iterator[Path]:
    """Yields the uncompressed backup. Errors name the user's file, not the temporary one."""
    name = str(backup) if isinstance(backup, Path) else "the input"
    try:
        path = unpack(backup, scratch)
    except UnpackError as error:
        raise RestoreError(f"{name} cannot be used: {error}") from None
    try:
        yield path
    except SnapshotCorruptError as error:
        where = f" (byte {error.offset:,})" if error.offset else ""
        raise RestoreError(
            f"{name} cannot be used: {error.reason}{where}; take another backup"
        ) from None
    except TargetError:
        raise
    except (RestoreError, StorageError) as error:
        raise RestoreError(str(error).replace(str(path), name)) from None


def _snapshot_status(backup: Path, scratch: Path) -> SnapshotStatus:
    path, header = unwrap(OsDisk(), backup, scratch)
    image = scratch / "store.mdb"
    extract_to(OsDisk(), path, image)
    path.unlink()
    with closing(LmdbStore(image, StateMachine.TABLES)) as store:
        machine = StateMachine(store, StateMachineConfig())
        with machine.view() as view:
            state_hash = run(view.hash())
        with closing(store.read()) as txn:
            keys = txn.count(REVISIONS)
    engine = f"{header.engine.name} {header.engine.version}"
    return SnapshotStatus(state_hash, machine.revision, keys, backup.stat().st_size, engine=engine)


def _etcd_status(backup: Path, scratch: Path) -> SnapshotStatus:
    """Summarizes a backup in etcd's format with the same values as `etcdutl`."""
    length, _ = verify_hash(OsDisk(), backup, check_hash=False)
    warnings = [] if is_wrapped(OsDisk(), backup) else [f"the file {_NO_HASH}"]
    with BoltFile(backup, length) as file:
        info = summary(file, backup)
        try:
            check_not_behind_wal(backup, last_entry(file)[0], file)
        except SnapshotCorruptError as error:
            warnings.append(f"`snapshot restore` rejects this file: {error.reason}")
        with closing(
            LmdbStore(scratch / "store.mdb", StateMachine.TABLES, quota_bytes=length)
        ) as store:
            import_file(file, backup, store)
            StateMachine(store, StateMachineConfig())
    warnings += _log_warnings(backup)
    return SnapshotStatus(
        info.hash, info.revision, info.keys, length, info.version, "bbolt", tuple(warnings)
    )


def _log_warnings(backup: Path) -> tuple[str, ...]:
    """Returns a warning if the file is a copy of etcd's database without its WAL."""
    is_copy = is_bolt(OsDisk(), backup) and not is_wrapped(OsDisk(), backup)
    return (_NO_LOG,) if is_copy and not log_segments(backup) else ()


def _owner_warnings(directories: Sequence[Path]) -> tuple[str, ...]:
    """Returns a warning for each directory that seems to be meant for another user's member."""
    return tuple(
        f"the files in {each} belong to you, but it or its parent belongs to another user; if the "
        f"member runs as that user, run `chown -R USER: {each}`"
        for each in directories
        if {each.stat().st_uid, each.parent.stat().st_uid} - {0, os.geteuid()}
    )


def restore(
    backup: Path | IO[bytes],
    *,
    name: str,
    data_dir: Path,
    wal_dir: Path | None,
    initial_cluster: Mapping[str, tuple[str, ...]],
    token: str,
    advertise_peer_urls: Sequence[str],
    check_hash: bool = True,
    bump_revision: int = 0,
    users: bool = True,
    target: Target | None = None,
    continue_history: bool = False,
    keeps_lease: Callable[[KeyValue], bool] = lambda _pair: False,
) -> RestoreResult:
    """Creates `data_dir` from a backup, for a member of a new cluster.

    Unless `continue_history` is set, the revision jumps at the first start, and all leases end
    except those that have keys and for whose every key `keeps_lease` returns True.

    `bump_revision` raises the revision by that amount and marks all earlier revisions as compacted.
    It must be the same for every member. If `users` is False, users and roles are dropped and
    authentication is disabled. `target` omits later changes to keys, and the bump still starts
    at the backup's revision. Raises RestoreError, after removing everything that it created.
    """
    if not 0 <= bump_revision <= _BUMP_MAX:
        raise RestoreError(f"the revision bump must be from 0 to {_BUMP_MAX}, not {bump_revision}")
    config = _config(name, data_dir, wal_dir, initial_cluster, token, tuple(advertise_peer_urls))
    directories = [each for each in (data_dir, wal_dir) if each is not None]
    for directory in directories:
        if directory.exists() and _contents(directory, directories):
            raise RestoreError(
                f'data-dir "{directory}" exists and is not empty; choose another directory'
            )
    try:
        initial_members(initial_cluster, token)  # rejects duplicate peer URLs
        with ExitStack() as undo:
            _create(data_dir, undo)
            # Take the lock before registering any cleanup of the contents, which may belong to
            # another process.
            files = MemberFiles.lock(config, OsHost())
            undo.callback(shutil.rmtree, data_dir / "member", ignore_errors=True)
            with ExitStack() as finish:
                finish.callback(files.close, clean=True)
                files.begin_restore()
                if wal_dir is not None:
                    _create(wal_dir, undo)
                    undo.callback(_remove_log, wal_dir)
                scratch = files.scratch_dir()
                finish.callback(shutil.rmtree, scratch, ignore_errors=True)
                with _unpacked(backup, scratch) as path:
                    changes = _Changes(bump_revision, users, continue_history, keeps_lease)
                    restored = _fill(
                        files, config, path, changes, check_hash=check_hash, target=target
                    )
                    restored = replace(
                        restored, warnings=_log_warnings(path) + _owner_warnings(directories)
                    )
            undo.pop_all()
    except (StartupError, StorageError) as error:
        raise RestoreError(str(error)) from None
    return restored


def _contents(directory: Path, targets: Sequence[Path]) -> list[Path]:
    """Lists a directory, ignoring lost+found and the restore's other target directory."""
    ignored = {target.resolve() for target in targets}
    return [
        path
        for path in directory.iterdir()
        if path.name != "lost+found" and path.resolve() not in ignored
    ]


def _create(directory: Path, undo: ExitStack) -> None:
    """Creates a directory as `serve` does. `undo` removes only what did not exist before."""
    for path in (*reversed(directory.parents), directory):
        if not path.exists():
            path.mkdir(mode=0o700 if path == directory else 0o777)
            undo.callback(_remove_if_empty, path)
            OsDisk().sync_dir(path.parent)


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


def _remove_log(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_file():
            path.unlink()


def _config(
    name: str,
    data_dir: Path,
    wal_dir: Path | None,
    initial_cluster: Mapping[str, tuple[str, ...]],
    token: str,
    own: tuple[str, ...],
) -> MemberConfig:
    """Validates the settings and returns the member's configuration."""
    if name not in initial_cluster:
        names = ", ".join(initial_cluster) or "no members"
        raise RestoreError(
            f'couldn\'t find local name "{name}" in the initial cluster configuration, which '
            f"lists {names}; set --name to one of them"
        )
    if sorted(initial_cluster[name]) != sorted(own):
        raise RestoreError(
            f"--initial-cluster lists {name} at {','.join(initial_cluster[name])}, but "
            f"--initial-advertise-peer-urls is {','.join(own)}; they must be the same"
        )
    return MemberConfig(
        name=name,
        data_dir=data_dir,
        wal_dir=wal_dir,
        listen_peer_urls=own,
        advertise_peer_urls=own,
        advertise_client_urls=(),
        initial_cluster=initial_cluster,
        initial_cluster_token=token,
    )


def _fill(
    files: MemberFiles,
    config: MemberConfig,
    backup: Path,
    changes: _Changes,
    *,
    check_hash: bool,
    target: Target | None,
) -> RestoreResult:
    cluster = config.initial_cluster
    fill = _fill_from_etcd if is_bolt(OsDisk(), backup) else _fill_from_snapshot
    store, (index, term), content, rewound_to, omitted = fill(files, backup, check_hash, target)
    machine = StateMachine(store, files.machine_config)
    bump = 0
    if changes.bump_revision:
        # A revision that follows the clock must not pass it, or a later restore could lower it.
        follows_clock = machine.revision >= JUMPED_REVISION_MIN
        bump = omitted + (1 if follows_clock else changes.bump_revision)
    revision = machine.revision + bump
    if revision > _REVISION_MAX:
        raise RestoreError(
            f"cannot restore to revision {revision}: the maximum is {_REVISION_MAX}; use a smaller "
            "--bump-revision"
        )
    token = config.initial_cluster_token + _state_digest(content, cluster, changes)
    members = initial_members(cluster, token)
    ending = [] if changes.continue_history else ending_leases(machine, changes.keeps_lease)
    with closing(store.write()) as txn:
        _replace_members(txn, members)
        if not changes.users:
            delete_auth(txn)
        if bump:
            bump_revision(txn, bump)
        for lease in ending:
            put_lease(txn, as_ended(txn, lease))
        prepare_incarnation(txn, 0 if changes.continue_history else machine.revision + omitted)
        txn.commit()
    cluster_id = cluster_id_of(members)
    own_id = member_id_of(cluster[config.name], token)
    # This replaces the snapshot from the backup. Create the WAL last, because its existence marks
    # the directory as initialized.
    files.write_snapshot(cluster_id)
    hard_state = HardState(term=term, vote=NO_NODE, commit=index)
    files.create_log(WalIdentity(cluster_id, own_id), (index, term), hard_state).close()
    return RestoreResult(config.data_dir, own_id, cluster_id, revision, rewound_to=rewound_to)


def _fill_from_etcd(
    files: MemberFiles, backup: Path, check_hash: bool, target: Target | None
) -> _Imported:
    """Imports a backup in etcd's format."""
    if check_hash and not is_wrapped(OsDisk(), backup):
        raise RestoreError(f"{backup} {_NO_HASH}")
    length, content = verify_hash(OsDisk(), backup, check_hash=check_hash)
    with BoltFile(backup, length) as file:
        index, term = last_entry(file)
        check_not_behind_wal(backup, index, file)
        revision, newest = (0, 0) if target is None else _resolve(file, backup, target)
        store = files.open_store()
        if revision == newest:
            import_file(file, backup, store)
            return _Imported(store, (index, term), content)
        import_file(file, backup, store, up_to=revision)
        content += revision.to_bytes(8)
        omitted = newest - StateMachine(store).revision  # a raise may have skipped the target
        return _Imported(store, (index, term), content, revision, omitted)


def _fill_from_snapshot(
    files: MemberFiles, backup: Path, check_hash: bool, target: Target | None
) -> _Imported:
    """Like `_fill_from_etcd`, for kvstore's legacy backup format."""
    disk = OsDisk()
    snapshot, header = unwrap(disk, backup, files.snapshot_dir, check_hash=check_hash)
    if target is not None:
        raise RestoreError(f"{backup} {_NO_HISTORY}")
    content = hashlib.sha256()
    for chunk in raw_chunks(disk, snapshot, 1 << 20):
        content.update(chunk)
    store = files.rebuild_store(header.index, header.term)
    return _Imported(store, (header.index, header.term), content.digest())


def _state_digest(content: bytes, cluster: Mapping[str, Sequence[str]], changes: _Changes) -> str:
    """Returns a digest that identifies the restored state.

    It includes the name of the feature, so that a member that version 1.1 has restored from the
    same backup belongs to another cluster.
    """
    members = sorted((name, sorted(urls)) for name, urls in cluster.items())
    settings = [changes.bump_revision, changes.users, changes.continue_history]
    return hashlib.sha256(content + msgpack.packb([members, settings, INCARNATIONS])).hexdigest()


def _replace_members(txn: WriteTxn, members: Mapping[int, MemberRecord]) -> None:
    """Replaces the members and clears the alarms.

    The new members have new IDs, so the old members' history is irrelevant.
    """
    for table in (MEMBERS, REMOVED, ALARMS):
        for key in [key for key, _ in txn.scan(table)]:
            txn.delete(table, key)
    for number, member in members.items():
        put_member(txn, number, member)
