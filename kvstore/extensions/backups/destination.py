"""Stores, verifies, lists, reads and deletes the backups in a destination.

A backup is two objects: the compressed and optionally encrypted snapshot, and a manifest. The
manifest is written last, after the snapshot was read back, and is deleted first. An interrupted
operation therefore never leaves something that counts as a backup.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Generator, Iterable, Iterator
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from kvstore.extensions.backups.directory import DirectoryStore
from kvstore.extensions.backups.manifest import (
    MAX_MANIFEST_BYTES,
    SUFFIX,
    Manifest,
    backup_name_of,
    new_name,
    time_of,
)
from kvstore.extensions.backups.objects import (
    CHUNK_BYTES,
    MAX_READERS,
    BackupError,
    CorruptBackupError,
    MissingObjectError,
    ObjectStore,
    UnavailableObjectError,
    UnreadableObjectError,
    as_file,
    is_url,
    read_chunks,
)
from kvstore.store.backup.summary import revision_range
from kvstore.store.storage.errors import StorageError

if TYPE_CHECKING:
    from kvstore.extensions.backups.encryption import Keyring

_LOG = logging.getLogger(__name__)


def open_destination(
    location: str,
    *,
    s3_endpoint: str = "",
    s3_sse: str = "",
    s3_sse_kms_key_id: str = "",
    key_file: str = "",
    key_flag: str = "backup-encryption-key-file",
    warn: Callable[[str], None] = _LOG.warning,
) -> Destination:
    """Opens a directory or s3://BUCKET/PREFIX without accessing it. Raises BackupError.

    The key file is checked now and read again for each backup, so keys can be rotated. `key_flag`
    is its name in error messages. `warn` is called if a deletion frees no space.
    """
    objects: ObjectStore
    if location.startswith("s3://"):
        from kvstore.extensions.backups.s3 import S3Store

        objects = S3Store(location, s3_endpoint, s3_sse, s3_sse_kms_key_id, warn)
    elif is_url(location) or location.startswith("s3:") or not location:
        # A URL may contain credentials.
        shown = location.partition(":")[0] + ":..." if {"@", "?"} & set(location) else location
        raise BackupError(
            f"invalid backup destination {shown!r}; specify a directory or s3://BUCKET/PREFIX"
        )
    elif s3_endpoint:
        raise BackupError(
            f"an S3 endpoint is set, but the destination {location} is a directory; remove the "
            "endpoint or specify s3://BUCKET/PREFIX"
        )
    elif s3_sse or s3_sse_kms_key_id:
        raise BackupError(
            f"S3 server-side encryption is set, but the destination {location} is a directory; "
            "use an encryption key file instead"
        )
    else:
        objects = DirectoryStore(Path(location))

    def keys() -> Keyring | None:
        if not key_file:
            return None
        from kvstore.extensions.backups.encryption import Keyring

        return Keyring.read(key_file, key_flag)

    keys()
    return Destination(location, objects, keys)


class _Meter:
    """Measures the size and checksum of a stream, and calls `check` for each chunk."""

    def __init__(self, check: Callable[[], None] = lambda: None) -> None:
        self.size = 0
        self.hash = hashlib.sha256()
        self._check = check

    def measure(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self._check()
            self.size += len(chunk)
            self.hash.update(chunk)
            yield chunk


class Destination:
    """A place for backups, which several clusters may share. Methods raise BackupError."""

    def __init__(
        self, location: str, objects: ObjectStore, keys: Callable[[], Keyring | None] = lambda: None
    ) -> None:
        self.location = location
        self._objects = objects
        self._keys = keys

    def store(
        self,
        snapshot: Path,
        *,
        cluster_id: int,
        time: float,
        lineage: str = "",
        interval_s: float = 0.0,
        first_time: float = 0.0,
        site: str = "",
        manual: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> Manifest:
        """Stores an uncompressed snapshot in etcd's format, and verifies it by reading it back.

        `check` is called for each chunk. It can raise an exception to cancel, or sleep to throttle.
        """
        try:
            compacted, revision = revision_range(snapshot)
            file = snapshot.open("rb")
        except (OSError, StorageError) as error:
            raise BackupError(f"cannot back up {snapshot}: {error}") from None
        with file:
            keys = self._keys()
            manifest = Manifest(
                name=new_name(cluster_id, time, revision),
                cluster_id=cluster_id,
                time=time,
                revision=revision,
                compacted_revision=compacted,
                size_bytes=0,
                sha256="",
                snapshot_bytes=os.fstat(file.fileno()).st_size,
                key_id=keys.active_key_id if keys else "",
                lineage=lineage,
                interval_s=interval_s,
                first_time=first_time,
                site=site,
                manual=manual,
            )
            original, stored = _Meter(check), _Meter()
            chunks = compress(original.measure(read_chunks(file)))
            self._objects.put(
                manifest.file_name, stored.measure(keys.encrypt(chunks) if keys else chunks)
            )
        manifest = replace(manifest, size_bytes=stored.size, sha256=stored.hash.hexdigest())
        try:
            if self._checksum(manifest, keys, check) != original.hash.digest():
                raise CorruptBackupError(f"backup {manifest.name} differs from its snapshot")
            self._objects.put(manifest.name + SUFFIX, [manifest.encode()])
            if self.manifest(manifest.name).sha256 != manifest.sha256:
                raise CorruptBackupError(f"manifest {manifest.name} differs from what was written")
        except BaseException:
            with suppress(BackupError):
                self.delete(manifest)
            raise
        return manifest

    def backups(
        self, warn: Callable[[str], None] = _LOG.warning, *, strict: bool = False
    ) -> list[Manifest]:
        """Lists the complete backups of all clusters, oldest first.

        Calls `warn` for each backup that is omitted because its manifest is corrupt or unreadable,
        or its data is missing. Raises UnreadableObjectError if all manifests are unreadable.
        With `strict`, which a restore needs, it also raises any UnavailableObjectError.
        """
        files = set(self._objects.names())
        names = [backup_name_of(file) for file in sorted(files) if file.endswith(SUFFIX)]
        with ThreadPoolExecutor(MAX_READERS) as readers:
            results = list(readers.map(self._try_manifest, filter(None, names)))
        unreadable = [each for each in results if isinstance(each, UnreadableObjectError)]
        if results and unreadable == results:
            raise unreadable[0]
        manifests = []
        for each in results:
            if isinstance(each, Manifest) and each.file_name in files:
                manifests.append(each)
            elif strict and isinstance(each, UnavailableObjectError):
                raise each
            elif not isinstance(each, MissingObjectError):  # deleted since the listing
                reason = f"{each.file_name} is missing" if isinstance(each, Manifest) else each
                warn(f"skipping a backup in {self.location}: {reason}")
        return sorted(manifests, key=lambda each: (each.time, each.revision, each.name))

    def _try_manifest(self, name: str) -> Manifest | BackupError:
        """Returns the errors that concern one backup. An outage must not make an older backup
        look like the latest, so other errors are raised."""
        try:
            return self.manifest(name)
        except (CorruptBackupError, MissingObjectError, UnreadableObjectError) as error:
            return error

    def manifest(self, name: str) -> Manifest:
        """Reads one backup's manifest. Raises MissingObjectError if there is no such backup."""
        if not backup_name_of(name + SUFFIX):
            raise MissingObjectError(f"{name!r} is not the name of a backup")
        data = bytearray()
        with closing(self._objects.get(name + SUFFIX)) as chunks:
            for chunk in chunks:
                data += chunk
                if len(data) > MAX_MANIFEST_BYTES:
                    raise CorruptBackupError(
                        f"manifest {name}{SUFFIX} is larger than {MAX_MANIFEST_BYTES:,} bytes"
                    )
        return Manifest.decode(name, bytes(data))

    @contextmanager
    def open(self, manifest: Manifest) -> Iterator[BinaryIO]:
        """Streams the snapshot. If the backup is corrupt, a read fails before the end of file."""
        with closing(self._read(manifest, self._keys())) as chunks:
            yield as_file(chunks)

    def delete(self, manifest: Manifest) -> None:
        """Deletes a backup, if it still exists."""
        self._objects.delete(manifest.name + SUFFIX)
        self._objects.delete(manifest.file_name)

    def remove_incomplete(self, *, cluster_id: int, before: float) -> None:
        """Deletes the remains of a cluster's interrupted backups that started before a time."""

        def expired(file: str) -> bool:
            name = backup_name_of(file)
            return f"-{cluster_id:016x}-" in name and time_of(name) < before

        for file in filter(expired, self._objects.unfinished()):
            self._objects.abort(file)
        files = set(self._objects.names())
        for file in filter(expired, files):
            if (manifest_file := backup_name_of(file) + SUFFIX) not in files:
                # The backup may be complete, and its manifest deleted by mistake.
                self._objects.delete(file, needed_by=manifest_file)

    def _checksum(
        self, manifest: Manifest, keys: Keyring | None, check: Callable[[], None]
    ) -> bytes:
        snapshot = _Meter(check)
        for _ in snapshot.measure(self._read(manifest, keys)):
            pass
        return snapshot.hash.digest()

    def _read(self, manifest: Manifest, keys: Keyring | None) -> Generator[bytes]:
        """Yields the snapshot, which is valid only if no BackupError follows."""
        if manifest.key_id and keys is None:
            raise BackupError(
                f"cannot read backup {manifest.name}: it is encrypted with key {manifest.key_id}; "
                "specify the key file with --encryption-key-file"
            )
        stored, size = _Meter(), 0
        try:
            with closing(self._objects.get(manifest.file_name)) as source:
                chunks = stored.measure(source)
                if keys and manifest.key_id:
                    chunks = keys.decrypt(chunks)
                for chunk in decompress(chunks):
                    size += len(chunk)
                    if size > manifest.snapshot_bytes:
                        break
                    yield chunk
            if (size, stored.hash.hexdigest()) != (manifest.snapshot_bytes, manifest.sha256):
                raise CorruptBackupError("its size or checksum does not match the manifest")
        except CorruptBackupError as error:
            raise CorruptBackupError(
                f"backup {manifest.name} in {self.location} is corrupt: {error}; use another backup"
            ) from None


# ---- encoding -----------------------------------------------------------------------------------
# Streaming zstd compression with constant memory use.


def compress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.checksum_flag: 1})
    for chunk in chunks:
        yield compressor.compress(chunk)
    yield compressor.flush()


def decompress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Decompresses exactly one frame. Raises CorruptBackupError."""
    decompressor = zstd.ZstdDecompressor()
    try:
        for chunk in filter(None, chunks):
            yield decompressor.decompress(chunk, CHUNK_BYTES)
            while not (decompressor.needs_input or decompressor.eof):
                yield decompressor.decompress(b"", CHUNK_BYTES)
    except (EOFError, zstd.ZstdError) as error:
        raise CorruptBackupError(f"decompression failed ({error})") from None
    if not decompressor.eof or decompressor.unused_data:
        raise CorruptBackupError("the compressed data is truncated or has trailing bytes")
