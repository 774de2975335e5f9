"""Tests that a snapshot is accepted only if it is complete and its checksum matches."""

from __future__ import annotations

import hashlib
import io
import os
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import strategies as st

from kvstore.client.errors import SnapshotCorruptError
from kvstore.client.snapshots import SnapshotCheck, SnapshotTarget
from kvstore.pb import rpc_pb2 as pb
from tests.support.sizes import for_examples

DATABASE = bytes(range(256)) * 8
WHOLE = DATABASE + hashlib.sha256(DATABASE).digest()


def feed(data: bytes, cuts: list[int]) -> SnapshotCheck:
    check = SnapshotCheck()
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    for start, end in pairwise(edges):
        check.feed(pb.SnapshotResponse(blob=data[start:end], remaining_bytes=len(data) - end))
    return check


@for_examples(25, 100, st.lists(st.integers(0, 5000), max_size=8))
def test_checksum_is_independent_of_chunk_boundaries(cuts: list[int]) -> None:
    info = feed(WHOLE, cuts).finish()
    assert info.size_bytes == len(WHOLE)
    assert info.sha256 == WHOLE[-32:].hex()


@for_examples(25, 100, st.integers(0, len(WHOLE) - 1))
def test_any_corrupt_byte_is_detected(where: int) -> None:
    broken = bytearray(WHOLE)
    broken[where] ^= 1
    with pytest.raises(SnapshotCorruptError, match="checksum"):
        feed(bytes(broken), [100]).finish()


def test_truncated_snapshot_is_detected() -> None:
    check = SnapshotCheck()
    check.feed(pb.SnapshotResponse(blob=WHOLE[:-100], remaining_bytes=100))
    with pytest.raises(SnapshotCorruptError, match="not complete"):
        check.finish()
    with pytest.raises(SnapshotCorruptError, match="not complete"):
        feed(WHOLE[:-1], []).finish()
    with pytest.raises(SnapshotCorruptError):
        SnapshotCheck().finish()


def test_pipe_is_written_directly_and_not_replaced(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        with SnapshotTarget(pipe) as out:
            out.write(b"whole")
        assert os.read(reader, 100) == b"whole"
        assert pipe.is_fifo()
        assert list(tmp_path.iterdir()) == [pipe]
    finally:
        os.close(reader)


def save_half(path: Path) -> None:
    with SnapshotTarget(path) as out:
        out.write(b"part")
        SnapshotCheck().finish()


def test_file_is_replaced_only_by_a_complete_snapshot(tmp_path: Path) -> None:
    path = tmp_path / "snap.db"
    path.write_bytes(b"older")
    Path(f"{path}.part").touch(0o666)  # left by a killed process
    with pytest.raises(SnapshotCorruptError):
        save_half(path)
    assert path.read_bytes() == b"older"
    with SnapshotTarget(str(path)) as out:
        out.write(b"new")
    assert path.read_bytes() == b"new"
    assert path.stat().st_mode & 0o777 == 0o600, "a snapshot must be private"
    assert list(tmp_path.iterdir()) == [path]
    memory = io.BytesIO()
    with SnapshotTarget(memory) as out:
        out.write(b"new")
    assert memory.getvalue() == b"new"
