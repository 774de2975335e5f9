"""Tests that bbolt files round-trip and that corrupt ones are rejected."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import strategies as st

from kvstore.store.backup.bbolt_format import PAGE_BYTES
from kvstore.store.backup.bbolt_reader import BoltFile, is_bolt
from kvstore.store.backup.bbolt_writer import BoltWriter, Record, in_memory
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import SnapshotCorruptError
from tests.support.sizes import for_examples, nightly, seeds

Buckets = dict[bytes, Sequence[Record]]


def written(buckets: Buckets, path: Path) -> Path:
    writer = BoltWriter([in_memory(name, records) for name, records in buckets.items()])
    path.write_bytes(b"".join(writer.chunks()))
    assert path.stat().st_size == writer.size_bytes
    return path


def read(path: Path) -> Buckets:
    with BoltFile(path, path.stat().st_size) as file:
        return {name: list(file.records(name)) for name in file.names}


def many(count: int, key_bytes: int, value_bytes: int) -> list[Record]:
    rng = random.Random(count)
    return [
        (b"%0*d" % (key_bytes, number), rng.randbytes(rng.randrange(value_bytes + 1)))
        for number in range(count)
    ]


RECORDS = st.dictionaries(
    st.binary(min_size=1, max_size=40),
    st.one_of(st.binary(max_size=9), st.integers(0, 40_000).map(bytes)),
    max_size=30,
)


@pytest.mark.integration
@for_examples(30, 200, st.dictionaries(st.binary(min_size=1, max_size=9), RECORDS, max_size=5))
def test_buckets_round_trip(tables: dict[bytes, dict[bytes, bytes]]) -> None:
    buckets: Buckets = {name: sorted(records.items()) for name, records in tables.items()}
    with TemporaryDirectory() as directory:
        assert read(written(buckets, Path(directory, "any.db"))) == buckets


@pytest.mark.parametrize(
    ("count", "key_bytes", "value_bytes"),
    [
        (20_000, 17, 10),
        (300, 17, 30_000),
        nightly(3_000, 17, 30_000),
        (300, 5_000, 5),
        (900, 900, 20_000),
    ],
)
def test_multi_level_trees_round_trip(
    tmp_path: Path, count: int, key_bytes: int, value_bytes: int
) -> None:
    buckets: Buckets = {b"a": many(count, key_bytes, value_bytes), b"b": [(b"k", b"v")]}
    path = written(buckets, tmp_path / "file.db")
    assert is_bolt(OsDisk(), path)
    assert read(path) == buckets


@pytest.mark.parametrize("seed", seeds(1, 3))
def test_corrupt_structure_is_rejected_or_read_safely(tmp_path: Path, seed: int) -> None:
    """Without the backup's SHA-256, a corrupt page is detectable but a corrupt value is not."""
    path = written({b"a": many(2_000, 17, 100)}, tmp_path / "file.db")
    intact = path.read_bytes()
    rng = random.Random(seed)
    rejected = 0
    for _ in range(100):
        data = bytearray(intact)
        page = rng.randrange(len(data) // PAGE_BYTES)
        data[page * PAGE_BYTES + rng.randrange(64)] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
        try:
            read(path)
        except SnapshotCorruptError:
            rejected += 1
    assert rejected > 20


def test_truncated_file_reports_missing_bytes(tmp_path: Path) -> None:
    path = written({b"a": many(2_000, 17, 100)}, tmp_path / "file.db")
    path.write_bytes(path.read_bytes()[: -3 * PAGE_BYTES])
    with pytest.raises(SnapshotCorruptError, match="12,288 bytes are missing"):
        read(path)


def test_one_valid_meta_page_is_enough(tmp_path: Path) -> None:
    """bbolt writes the meta pages alternately, so a crash may tear one of them."""
    buckets: Buckets = {b"a": many(20, 17, 100)}
    path = written(buckets, tmp_path / "file.db")
    intact = path.read_bytes()
    for page in (0, 1):
        data = bytearray(intact)
        data[page * PAGE_BYTES + 40] ^= 1
        path.write_bytes(data)
        assert read(path) == buckets
