"""Snapshot files: a store image plus Raft metadata, fully covered by checksums.

    file     magic (8 bytes), then frames
    frame    kind (1), length (4), CRC-32C (4), payload
    kind 1   header, msgpack; exactly one, first
    kind 2   a chunk of the image
    kind 3   trailer, msgpack [image bytes, chunks]; exactly one, at the end of the file

A frame's CRC covers its kind, length and payload, and is chained to the previous frame's CRC, so
lost or reordered chunks are detected. The file is written as `….kvs.tmp`, synced, read back from
the device and renamed, and then the directory is synced. Followers are sent the same bytes (see
`snapshot_receiver`).
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn, Self

import google_crc32c
import msgpack

from kvstore.store.storage.disk import Disk, File, direct_io_buffer, make_directory
from kvstore.store.storage.errors import CopyCanceledError, SnapshotCorruptError, StorageError
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import (
    SNAPSHOT_CHUNK_BYTES,
    SNAPSHOT_CHUNK_BYTES_MAX,
    SNAPSHOT_SYNC_BYTES,
    THROTTLED_WRITE_BYTES,
)
from kvstore.store.storage.store import EngineInfo, ReadTxn, Store
from raft.types import ConfState

FORMAT: Final = 1
_MAGIC: Final = b"KVSNAP\r\n"
_FRAME: Final = struct.Struct(">BII")
FRAME_HEADER_BYTES: Final = _FRAME.size
_HEADER, _CHUNK, _TRAILER = 1, 2, 3
_TRAILER_BYTES_MAX: Final = _FRAME.size + 1 + 9 + 9
"""The maximum size of a trailer frame, which holds a list of two integers."""
_NAME: Final = re.compile(r"snap-([0-9a-f]{16})-([0-9a-f]{16})\.kvs")
_TEMP_SUFFIX: Final = ".tmp"
_NO_SNAPSHOT: Final = "not a snapshot file"
_CHECKSUM_MISMATCH: Final = "frame checksum mismatch"
_TRAILER_MISMATCH: Final = "the trailer does not match the contents of the file"

_extend = google_crc32c.extend


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The metadata of a snapshot: its last entry, membership, cluster and engine."""

    index: int
    """The last entry applied to the image."""
    term: int
    conf: ConfState
    cluster_id: int
    engine: EngineInfo


def snapshot_name(index: int, term: int) -> str:
    """Returns a snapshot's file name. Names sort by index."""
    return f"snap-{index:016x}-{term:016x}.kvs"


def is_snapshot_name(name: str) -> bool:
    """Returns whether a file is a snapshot, which may be unfinished."""
    return _NAME.fullmatch(name.removesuffix(_TEMP_SUFFIX)) is not None


def snapshots(disk: Disk, directory: Path) -> list[Path]:
    """Returns the snapshot files in a directory, newest first, without verifying them."""
    return [directory / name for name in reversed(disk.list(directory)) if _NAME.fullmatch(name)]


def write_snapshot(
    disk: Disk,
    directory: Path,
    store: Store,
    describe: Callable[[ReadTxn], SnapshotHeader],
    *,
    stop: Callable[[], bool] = lambda: False,
    check: Callable[[Path], None] = lambda _path: None,
) -> Path:
    """Writes a snapshot of the store's last committed state. Runs in the copy thread.

    `describe` reads the index, term and membership from the transaction being copied, so they
    always match the image. `check` verifies the content of the temporary file. Raises
    CopyCanceledError, DiskError or a store error, leaving no file behind.
    """
    with closing(store.read()) as txn, SnapshotWriter(disk, directory, describe(txn)) as writer:
        store.copy_into(txn, writer.write, stop=stop)
        # Close early: while the transaction is open, the store cannot reuse pages that puts
        # replace, so its file grows.
        txn.close()
        return writer.finish(check, stop)


class FrameEncoder:
    """Encodes the framing around the chunks of an image."""

    def __init__(self) -> None:
        self._chain = 0
        self._image_bytes = 0
        self._chunks = 0

    def begin(self, header: SnapshotHeader) -> bytes:
        """Returns the magic number and the header frame."""
        payload = encode_header(header)
        return b"".join((_MAGIC, self._head(_HEADER, payload), payload))

    def chunk_header(self, chunk: bytes) -> bytes:
        """Returns the frame header for a chunk of up to SNAPSHOT_CHUNK_BYTES_MAX."""
        self._image_bytes += len(chunk)
        self._chunks += 1
        return self._head(_CHUNK, chunk)

    def end(self) -> bytes:
        """Returns the trailer frame."""
        payload = _trailer(self._image_bytes, self._chunks)
        return self._head(_TRAILER, payload) + payload

    def _head(self, kind: int, payload: bytes) -> bytes:
        start = _FRAME.pack(kind, len(payload), 0)[:5]
        self._chain = _extend(_extend(self._chain, start), payload)
        return start + self._chain.to_bytes(4, "big")


class FrameDecoder:
    """Verifies a snapshot file that is passed to it in pieces of any size, without copying them."""

    def __init__(self, path: Path) -> None:
        """`path` is the file that errors name."""
        self._path = path
        self.position = 0
        """The number of bytes that have been consumed."""
        self.missing_bytes = len(_MAGIC)
        """What is left of the current field: the magic number, a frame header or a payload."""
        self._parts: list[memoryview] = []
        """What has been consumed of that field."""
        self._frame_start = 0
        self._kind = 0
        """The kind of the frame whose payload is the current field, or else 0."""
        self._expected_kinds: tuple[int, ...] = (_HEADER,)
        """Empty after the trailer."""
        self._chain = self._crc = 0
        self._image_bytes = self._chunks = 0

    def feed(self, data: bytes | memoryview) -> Iterator[list[memoryview]]:
        """Yields the verified payloads that `data` completes, each in parts: the header, then the
        image chunks. Raises SnapshotCorruptError."""
        left = memoryview(data)
        while self._expected_kinds:
            part, left = left[: self.missing_bytes], left[self.missing_bytes :]
            if part:
                self._parts.append(part)
            self.position += len(part)
            self.missing_bytes -= len(part)
            if self._kind:
                self._chain = _extend(self._chain, part)
            if self.missing_bytes:
                return
            parts, self._parts = self._parts, []
            if not self._frame_start:
                self._check_magic(b"".join(parts))
            elif not self._kind:
                self._begin_frame(b"".join(parts))
            elif self._end_frame(parts) != _TRAILER:
                yield parts
        if left:
            self._fail(_TRAILER_MISMATCH)

    def finish(self) -> None:
        """Raises SnapshotCorruptError unless the whole file has been consumed."""
        if not self._frame_start:
            self._fail(_NO_SNAPSHOT)
        if self._expected_kinds:
            self._fail(_CHECKSUM_MISMATCH if self._kind else "the file ends before its trailer")

    def _check_magic(self, magic: bytes) -> None:
        if magic != _MAGIC:
            self._fail(_NO_SNAPSHOT)
        self._expect_frame()

    def _expect_frame(self) -> None:
        self._frame_start = self.position
        self._kind = 0
        self.missing_bytes = _FRAME.size

    def _begin_frame(self, head: bytes) -> None:
        # Frames have a fixed order, and each checksum is chained to the previous one.
        kind, length, self._crc = _FRAME.unpack(head)
        if kind not in self._expected_kinds or length > SNAPSHOT_CHUNK_BYTES_MAX:
            self._fail(f"unexpected frame of kind {kind}, {length} bytes")
        self._chain = _extend(self._chain, head[:5])
        self._kind = kind
        self.missing_bytes = length

    def _end_frame(self, payload: list[memoryview]) -> int:
        """Returns the kind of the frame."""
        if self._chain != self._crc:
            self._fail(_CHECKSUM_MISMATCH)
        kind = self._kind
        self._expect_frame()
        self._expected_kinds = () if kind == _TRAILER else (_CHUNK, _TRAILER)
        if kind == _CHUNK:
            self._image_bytes += sum(map(len, payload))
            self._chunks += 1
        if kind == _TRAILER and b"".join(payload) != _trailer(self._image_bytes, self._chunks):
            self._fail(_TRAILER_MISMATCH)
        return kind

    def _fail(self, reason: str) -> NoReturn:
        raise SnapshotCorruptError(self._path, self._frame_start, reason)


def _trailer(image_bytes: int, chunks: int) -> bytes:
    payload: bytes = msgpack.packb([image_bytes, chunks])
    return payload


def framed_bytes(header: SnapshotHeader, image_bytes: int, chunk_bytes: int) -> int:
    """Returns the size of a snapshot whose chunks, except the last, have `chunk_bytes`."""
    chunks = -(-image_bytes // chunk_bytes)
    payloads = encode_header(header) + _trailer(image_bytes, chunks)
    return len(_MAGIC) + (chunks + 2) * _FRAME.size + len(payloads) + image_bytes


class TempSnapshot:
    """A temporary snapshot file. It is removed if the `with` block exits before it is published."""

    def __init__(
        self, disk: Disk, directory: Path, name: str, *, write_bytes: int, sync_bytes: int
    ) -> None:
        """The file is written `write_bytes` at a time, and synced after every `sync_bytes`."""
        self._sync_bytes = sync_bytes
        make_directory(disk, directory)
        self._disk = disk
        self._path = directory / name
        self._temp_path = directory / (name + _TEMP_SUFFIX)
        self._buffer = direct_io_buffer(write_bytes)
        disk.unlink(self._temp_path)
        self._file: File | None = disk.create(self._temp_path)
        self._file.bypass_cache()
        self._filled = 0
        self._position = 0
        self._synced = 0
        self._published = False
        disk_point("snapshot.begun", self._temp_path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: object) -> None:
        self._buffer.release()  # The traceback of a failure can keep this object alive.
        if self._file is not None:
            self._file.close()
            self._file = None
        if not self._published:
            self._disk.unlink(self._temp_path)

    def _append(self, data: bytes | memoryview) -> None:
        left = memoryview(data)
        while left:
            free = self._buffer[self._filled :]
            part = left[: len(free)]
            free[: len(part)] = part
            left = left[len(part) :]
            self._filled += len(part)
            if self._filled == len(self._buffer):
                self._flush()

    def _flush(self) -> None:
        assert self._file is not None, "the snapshot is finished"
        self._file.write_at(self._position, self._buffer[: self._filled])
        self._position += self._filled
        self._filled = 0
        disk_point("snapshot.piece", self._temp_path)
        if self._position - self._synced >= self._sync_bytes:
            # Sync incrementally, so that a WAL sync never waits for a gigabyte of snapshot data.
            self._file.datasync()
            self._synced = self._position

    def sync(self) -> None:
        """Syncs and closes the complete file."""
        assert self._file is not None, "the snapshot is finished"
        self._flush()
        disk_point("snapshot.before_sync", self._temp_path)
        self._file.datasync()
        disk_point("snapshot.after_sync", self._temp_path)
        self._file.close()
        self._file = None

    def _publish(
        self, header: SnapshotHeader, check: Callable[[Path], None] = lambda _path: None
    ) -> None:
        """Durably renames the file, which has been verified and has this header."""
        _check_name(self._temp_path, self._path.name, header)
        check(self._temp_path)
        disk_point("snapshot.read_back", self._temp_path)
        self._disk.rename(self._temp_path, self._path)
        self._published = True
        disk_point("snapshot.after_rename", self._path)
        self._disk.sync_dir(self._path.parent)
        disk_point("snapshot.after_dir_sync", self._path)


class SnapshotWriter(TempSnapshot):
    """Writes a snapshot from a header and image chunks. Use it as a context manager."""

    def __init__(self, disk: Disk, directory: Path, header: SnapshotHeader) -> None:
        super().__init__(
            disk,
            directory,
            snapshot_name(header.index, header.term),
            write_bytes=THROTTLED_WRITE_BYTES,
            sync_bytes=SNAPSHOT_SYNC_BYTES,
        )
        self._frames = FrameEncoder()
        self._append(self._frames.begin(header))

    def write(self, chunk: bytes) -> None:
        """Appends to the image as one frame, or several if the data exceeds the chunk size."""
        for start in range(0, len(chunk), SNAPSHOT_CHUNK_BYTES):
            part = chunk[start : start + SNAPSHOT_CHUNK_BYTES]
            self._append(self._frames.chunk_header(part))
            self._append(part)

    def finish(
        self,
        check: Callable[[Path], None] = lambda _path: None,
        stop: Callable[[], bool] = lambda: False,
    ) -> Path:
        """Syncs, verifies and publishes the file, and returns its path.

        Raises SnapshotCorruptError if the data read back differs, DiskError, or CopyCanceledError
        once `stop` returns True.
        """
        self._append(self._frames.end())
        self.sync()
        self._publish(verify(self._disk, self._temp_path, stop), check)
        return self._path


def raw_chunks(disk: Disk, path: Path, size_bytes: int) -> Iterator[bytes]:
    """Yields the raw bytes of a snapshot file in chunks, for sending."""
    with closing(disk.open(path)) as file:
        offset = 0
        while chunk := file.read_at(offset, size_bytes):
            yield chunk
            offset += len(chunk)


def verify(disk: Disk, path: Path, stop: Callable[[], bool] = lambda: False) -> SnapshotHeader:
    """Reads a whole snapshot from the device and returns its header. Raises SnapshotCorruptError,
    or CopyCanceledError once `stop` returns True."""
    with closing(_frames(disk, path)) as frames:
        header = parse_header(path, next(frames))
        if any(stop() for _ in frames):
            raise CopyCanceledError(path)
    return header


def read_header(disk: Disk, path: Path) -> SnapshotHeader:
    """Returns a snapshot's header without verifying the rest of the file."""
    with closing(disk.open(path)) as file:
        return parse_header(path, next(_read_frames(file, path)))


def describe_foreign(disk: Disk, directory: Path, cluster_id: int) -> str:
    """Returns an error message if a snapshot is of another cluster than the log, or else ""."""
    for path in snapshots(disk, directory):
        with suppress(StorageError):
            if (owner := read_header(disk, path).cluster_id) != cluster_id:
                return (
                    f"the log belongs to cluster {cluster_id:x}, but {path} to cluster {owner:x}; "
                    "check --wal-dir, --data-dir and the mounts. A restored member needs the log "
                    "that `snapshot restore` created."
                )
    return ""


def quick_check(disk: Disk, path: Path) -> None:
    """Raises SnapshotCorruptError if the file is truncated, misnamed or not a snapshot. Reads only
    its ends."""
    with closing(disk.open(path)) as file:
        payload = next(_read_frames(file, path))
        parse_header(path, payload)
        size = file.size()
        end = file.read_at(max(0, size - _TRAILER_BYTES_MAX), _TRAILER_BYTES_MAX)
    # The trailer determines the expected file size. Its own length varies, so search for it.
    for start in range(len(end) - _FRAME.size):
        kind, length, _ = _FRAME.unpack_from(end, start)
        if kind == _TRAILER and start + _FRAME.size + length == len(end):
            try:
                image_bytes, chunks = map(int, msgpack.unpackb(end[start + _FRAME.size :]))
            except ValueError, TypeError:
                continue
            frames_bytes = (chunks + 2) * _FRAME.size
            if len(_MAGIC) + frames_bytes + len(payload) + image_bytes + length == size:
                return
    raise SnapshotCorruptError(path, size, "the file does not end with a valid snapshot trailer")


def content_bytes(disk: Disk, path: Path) -> int:
    """Returns the length of the snapshot in a file, ignoring any trailing data.

    Reads only the frame headers. Raises SnapshotCorruptError if they point past the end of the
    file or at something else, such as a zeroed region.
    """
    with closing(disk.open(path)) as file:
        if file.read_at(0, len(_MAGIC)) != _MAGIC:
            raise SnapshotCorruptError(path, 0, _NO_SNAPSHOT)
        position, kind = len(_MAGIC), _HEADER
        while kind != _TRAILER:
            start = file.read_at(position, _FRAME.size)
            if len(start) < _FRAME.size or start[0] not in (_HEADER, _CHUNK, _TRAILER):
                raise SnapshotCorruptError(
                    path, min(position, file.size()), "a frame is missing or corrupt"
                )
            kind, length, _ = _FRAME.unpack(start)
            position += _FRAME.size + length
        return position


def image(disk: Disk, path: Path) -> Iterator[bytes]:
    """Yields a snapshot's image in verified chunks. May raise SnapshotCorruptError partway
    through."""
    frames = _frames(disk, path)
    next(frames)
    yield from frames


def image_reader(file: File) -> Callable[[int, int], bytes]:
    """Returns a function that reads the image at any offset. The file must have been verified."""
    starts, positions = [0], []
    position = len(_MAGIC)
    while len(start := file.read_at(position, _FRAME.size)) == _FRAME.size:
        kind, length, _ = _FRAME.unpack(start)
        if kind == _CHUNK:
            starts.append(starts[-1] + length)
            positions.append(position + _FRAME.size)
        position += _FRAME.size + length

    def read(offset: int, size_bytes: int) -> bytes:
        parts, chunk = [], bisect_right(starts, offset) - 1
        while size_bytes and chunk < len(positions):
            length = min(size_bytes, starts[chunk + 1] - offset)
            parts.append(file.read_at(positions[chunk] + offset - starts[chunk], length))
            offset, size_bytes, chunk = offset + length, size_bytes - length, chunk + 1
        return b"".join(parts)

    return read


def extract_to(disk: Disk, path: Path, target: Path) -> SnapshotHeader:
    """Writes the image to `target`, replacing it. Syncs the file but not its directory.

    Raises SnapshotCorruptError if the snapshot is invalid. The target is removed on any failure.
    """
    disk_point("rebuild.before", target)
    disk.unlink(target)
    with closing(disk.create(target)) as file:
        try:
            frames = _frames(disk, path)
            header = parse_header(path, next(frames))
            position = synced = 0
            for chunk in frames:
                file.write_at(position, chunk)
                position += len(chunk)
                disk_point("rebuild.piece", target)
                if position - synced >= SNAPSHOT_SYNC_BYTES:
                    file.datasync()
                    synced = position
            file.datasync()
            disk_point("rebuild.after", target)
        except StorageError:
            disk.unlink(target)
            raise
    return header


def prune(disk: Disk, directory: Path, keep: int, newest: Path | None = None) -> list[Path]:
    """Removes all but the newest `keep` snapshots and returns the removed paths.

    Snapshots after `newest` are neither removed nor counted.
    """
    assert keep >= 1, keep
    found = snapshots(disk, directory)
    obsolete = [path for path in found if newest is None or path.name <= newest.name][keep:]
    for path in obsolete:
        free_space = disk.detach(path)
        disk_point("snapshot.pruned", path)
        free_space()
    return obsolete


def remove_unfinished(disk: Disk, directory: Path) -> None:
    """Removes temporary snapshot files. Call it at startup, before any snapshot is written."""
    for name in disk.list(directory):
        if name.endswith(".kvs" + _TEMP_SUFFIX):
            disk.unlink(directory / name)


def _frames(disk: Disk, path: Path) -> Generator[bytes]:
    """Yields the verified payloads: the header, then the image chunks."""
    with closing(disk.open(path)) as file:
        file.drop_cache()
        yield from _read_frames(file, path)


def _read_frames(file: File, path: Path) -> Iterator[bytes]:
    """Like `_frames`. It reads each byte once, and no further than the next frame's header."""
    decoder = FrameDecoder(path)
    while data := file.read_at(decoder.position, decoder.missing_bytes + _FRAME.size):
        yield from map(b"".join, decoder.feed(data))
    decoder.finish()


def _check_name(path: Path, name: str, header: SnapshotHeader) -> None:
    if name != snapshot_name(header.index, header.term):
        raise SnapshotCorruptError(
            path,
            0,
            f"its header has entry {header.index} and term {header.term}, which does not match "
            f"the name {name}",
        )


def encode_header(header: SnapshotHeader) -> bytes:
    """Returns the payload of the header frame."""
    conf, engine = header.conf, header.engine
    fields = [
        FORMAT,
        header.index,
        header.term,
        [conf.voters, conf.learners],
        header.cluster_id,
        [engine.name, engine.version, engine.page_bytes],
    ]
    payload: bytes = msgpack.packb(fields)
    return payload


def parse_header(path: Path, payload: bytes) -> SnapshotHeader:
    """Decodes the payload of the header frame. Raises SnapshotCorruptError."""
    try:
        version, *fields = msgpack.unpackb(payload, use_list=False)
        if version != FORMAT:
            raise ValueError(f"unsupported format {version}, expected {FORMAT}")
        index, term, (voters, learners), cluster_id, (name, engine_version, page_bytes) = fields
        numbers = (index, term, cluster_id, page_bytes, *voters, *learners)
        if any(type(number) is not int or number < 0 for number in numbers):
            raise ValueError("a field is not a non-negative integer")
        if type(name) is not str or type(engine_version) is not str:
            raise ValueError("the engine name or version is not a string")
        engine = EngineInfo(name, engine_version, page_bytes)
        header = SnapshotHeader(index, term, ConfState(voters, learners), cluster_id, engine)
    except (ValueError, TypeError) as error:
        raise SnapshotCorruptError(
            path, len(_MAGIC), f"cannot decode the header: {error}"
        ) from None
    # A member chooses snapshots, and releases the log, by their names.
    if _NAME.fullmatch(path.name):
        _check_name(path, path.name, header)
    return header
