"""Tests of the real disk: complete writes, error messages and file modes."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.store.storage.disk import OsDisk, make_directory
from kvstore.store.storage.errors import CopyCanceledError, DiskError
from kvstore.store.storage.limits import (
    THROTTLED_FREE_BYTES,
    THROTTLED_READ_BYTES,
    THROTTLED_WRITE_BYTES,
)


@pytest.fixture
def disk() -> OsDisk:
    return OsDisk()


def test_a_created_file_has_its_size_and_reads_as_zeros(disk: OsDisk, tmp_path: Path) -> None:
    file = disk.create(tmp_path / "f", 10_000)
    assert file.size() == 10_000
    assert file.read_at(0, 20_000) == bytes(10_000)
    assert os.stat(tmp_path / "f").st_blocks * 512 >= 10_000, "its blocks are allocated"
    assert os.stat(tmp_path / "f").st_mode & 0o077 == 0
    file.close()
    file.close()
    with pytest.raises(FileExistsError):
        disk.create(tmp_path / "f")


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EINVAL])
def test_zeros_are_written_without_fallocate(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(fd: int, offset: int, size: int) -> None:
        raise OSError(code, "not here")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    file = disk.create(tmp_path / "f", 3 * 1024**2 + 5)
    assert file.size() == 3 * 1024**2 + 5
    file.close()


def test_partly_allocated_file_is_removed_on_full_disk(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ext4 keeps the blocks that it could allocate, which the next start may need."""

    def reserve_half(fd: int, offset: int, size: int) -> None:
        os.truncate(fd, size // 2)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", reserve_half)
    with pytest.raises(DiskError, match="reserving 100000 bytes failed: No space left") as caught:
        disk.create(tmp_path / "f", 100_000)
    assert caught.value.errno == errno.ENOSPC
    assert "Check the disk" in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_partial_zero_fill_fails(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A segment shorter than its declared size is corrupt once another segment comes after it."""
    pwrite, capacity = os.pwrite, 3 * 1024**2 + 100

    def refuse(fd: int, offset: int, size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not here")

    def write(fd: int, data: bytes, at: int) -> int:
        if at >= capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(fd, data[: capacity - at], at)

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    monkeypatch.setattr(os, "pwrite", write)
    disk.create(tmp_path / "f", capacity).close()
    with pytest.raises(DiskError, match="No space left"):
        disk.create(tmp_path / "g", capacity + 400)


def test_short_writes_and_reads_are_completed(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = disk.create(tmp_path / "f")
    pwrite, pread = os.pwrite, os.pread
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, bytes(data[:7]), at))
    file.write_at(3, bytes(range(100)))
    monkeypatch.setattr(os, "pread", lambda fd, size, at: pread(fd, min(size, 9), at))
    assert file.read_at(0, 1000) == bytes(3) + bytes(range(100))
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: 0)
    with pytest.raises(DiskError, match="writing 1 bytes at byte 50"):
        file.write_at(50, b"x")
    file.close()


@pytest.mark.parametrize(
    ("call", "use"),
    [
        ("pwrite", lambda file: file.write_at(8, b"x")),
        ("pread", lambda file: file.read_at(8, 1)),
        ("fdatasync", lambda file: file.datasync()),
        ("fstat", lambda file: file.size()),
    ],
)
def test_every_file_error_names_the_file(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, use: object
) -> None:
    file = disk.create(tmp_path / "f")

    def fail(*arguments: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, call, fail)
    assert callable(use)
    with pytest.raises(DiskError, match=r"failed: Input/output error \(file .*/f\)"):
        use(file)
    monkeypatch.undo()
    file.close()


def test_directory_operations(disk: OsDisk, tmp_path: Path) -> None:
    make_directory(disk, tmp_path / "a" / "b" / "c")
    make_directory(disk, tmp_path / "a" / "b" / "c")
    directory = tmp_path / "a" / "b" / "c"
    assert disk.exists(directory)
    assert disk.list(directory) == disk.list(tmp_path / "missing") == []
    for name in ("z", "y"):
        disk.create(directory / name).close()
    disk.rename(directory / "z", directory / "y")
    disk.create(directory / "x").close()
    assert disk.list(directory) == ["x", "y"]
    disk.unlink(directory / "x")
    disk.unlink(directory / "x")
    disk.sync_dir(directory)
    assert disk.list(directory) == ["y"]
    assert disk.free_bytes(directory) > 0
    with pytest.raises(FileNotFoundError):
        disk.open(directory / "x")
    for failing in (
        lambda: disk.rename(directory / "gone", directory / "y"),
        lambda: disk.sync_dir(directory / "gone"),
        lambda: disk.free_bytes(directory / "gone"),
        lambda: disk.list(directory / "y"),
        lambda: disk.unlink(directory),
        lambda: disk.make_dir(directory / "gone" / "deeper"),
        lambda: disk.create(directory / "gone" / "file"),
        lambda: disk.open(directory, writable=True),
    ):
        with pytest.raises(DiskError):
            failing()


@pytest.fixture(params=["allowed", "rejected on open", "refused later"])
def past_the_cache(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates file systems with O_DIRECT, without it, and with blocks larger than a page."""
    kind: str = request.param
    control, preadv, pwrite = fcntl.fcntl, os.preadv, os.pwrite
    direct = set()

    def fcntl_(fd: int, command: int, flags: int = 0) -> int:
        if command != fcntl.F_SETFL:
            return control(fd, command, flags)
        if flags & os.O_DIRECT and kind == "rejected on open":
            raise OSError(errno.EINVAL, "not here")
        (direct.add if flags & os.O_DIRECT else direct.discard)(fd)
        return 0

    def refuse(fd: int) -> None:
        if fd in direct:
            raise OSError(errno.EINVAL, "not so small")

    if kind != "allowed":
        monkeypatch.setattr(fcntl, "fcntl", fcntl_)
        monkeypatch.setattr(os, "preadv", lambda fd, to, at: refuse(fd) or preadv(fd, to, at))
        monkeypatch.setattr(os, "pwrite", lambda fd, data, at: refuse(fd) or pwrite(fd, data, at))


@pytest.mark.usefixtures("past_the_cache")
def test_throttled_io_reads_and_writes_same_data(tmp_path: Path) -> None:
    throttled = OsDisk().throttled
    data = os.urandom(3 * THROTTLED_WRITE_BYTES + 17)
    pages = memoryview(mmap.mmap(-1, THROTTLED_WRITE_BYTES))
    pages[:] = data[:THROTTLED_WRITE_BYTES]
    file = throttled.create(tmp_path / "f")
    file.write_at(0, pages)
    file.write_at(THROTTLED_WRITE_BYTES, data[THROTTLED_WRITE_BYTES:])
    assert file.read_at(0, len(data)) == data
    assert file.read_at(7, 2 * THROTTLED_READ_BYTES) == data[7 : 7 + 2 * THROTTLED_READ_BYTES]
    assert file.read_at(len(data) - 5, 100) == data[-5:]
    assert file.read_at(len(data), THROTTLED_READ_BYTES) == b""
    file.datasync()
    file.close()
    again = throttled.open(tmp_path / "f")
    assert again.read_at(0, 2 * len(data)) == data
    again.close()


@pytest.mark.usefixtures("past_the_cache")
def test_throttled_writes_do_not_accumulate_in_page_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unsynced, most = 0, 0
    write, sync = os.pwrite, os.fdatasync

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        nonlocal unsynced, most
        written = write(fd, data, offset)
        if not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
            unsynced += written
            most = max(most, unsynced)
        return written

    def fdatasync(fd: int) -> None:
        nonlocal unsynced
        unsynced = 0
        sync(fd)

    monkeypatch.setattr(os, "pwrite", pwrite)
    monkeypatch.setattr(os, "fdatasync", fdatasync)
    file = OsDisk().throttled.create(tmp_path / "f")
    pages = memoryview(mmap.mmap(-1, 8 * THROTTLED_WRITE_BYTES))
    file.write_at(0, pages)
    file.close()
    assert most <= THROTTLED_WRITE_BYTES


def test_bulk_io_is_canceled_at_shutdown(disk: OsDisk, tmp_path: Path) -> None:
    throttled = disk.throttled
    file = throttled.create(tmp_path / "f")
    file.write_at(0, bytes(3 * THROTTLED_FREE_BYTES))
    held = os.open(tmp_path / "f", os.O_RDONLY)
    free_space = throttled.detach(tmp_path / "f")
    disk.cancel_bulk_io()
    with pytest.raises(CopyCanceledError):
        file.read_at(0, 1)
    with pytest.raises(CopyCanceledError):
        file.write_at(0, b"x")
    free_space()
    assert os.fstat(held).st_size == 3 * THROTTLED_FREE_BYTES
    os.close(held)
    log = disk.create(tmp_path / "log")
    log.write_at(0, b"last words")
    assert log.read_at(0, 10) == b"last words"
    log.close()
    file.close()


def test_detached_file_is_unlinked_and_freed_later(disk: OsDisk, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(bytes(3 * THROTTLED_FREE_BYTES + 5))
    held = os.open(tmp_path / "f", os.O_PATH)
    free_space = disk.detach(tmp_path / "f")
    assert not disk.exists(tmp_path / "f")
    assert os.fstat(held).st_size == 3 * THROTTLED_FREE_BYTES + 5
    free_space()
    assert os.fstat(held).st_size < THROTTLED_FREE_BYTES
    os.close(held)
    disk.detach(tmp_path / "f")()  # a missing file is a no-op


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_detaching_one_name_leaves_the_content_to_another(
    disk: OsDisk, tmp_path: Path, link: Callable[[Path, Path], None]
) -> None:
    content = os.urandom(3 * THROTTLED_FREE_BYTES)
    (tmp_path / "kept").write_bytes(content)
    link(tmp_path / "kept", tmp_path / "f")
    disk.detach(tmp_path / "f")()
    assert not disk.exists(tmp_path / "f")
    assert (tmp_path / "kept").read_bytes() == content


def test_detaching_leaves_the_content_to_a_reader(disk: OsDisk, tmp_path: Path) -> None:
    content = os.urandom(3 * THROTTLED_FREE_BYTES)
    (tmp_path / "f").write_bytes(content)
    with (tmp_path / "f").open("rb") as reader:
        disk.detach(tmp_path / "f")()
        assert reader.read() == content


def test_detach_failure_names_operation(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "f").write_bytes(bytes(3 * THROTTLED_FREE_BYTES))

    def refuse(*_: object) -> None:
        raise OSError(errno.EIO, "no")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fsync", refuse)
        with pytest.raises(DiskError, match="syncing the directory"):
            disk.detach(tmp_path / "f")
    (tmp_path / "f").write_bytes(bytes(3 * THROTTLED_FREE_BYTES))
    free_space = disk.detach(tmp_path / "f")
    monkeypatch.setattr(os, "ftruncate", refuse)
    with pytest.raises(DiskError, match="truncating to"):
        free_space()
