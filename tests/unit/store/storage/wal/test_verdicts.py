"""Tests that torn writes are truncated, corruption is rejected and bad records never returned.

tests/sim/storage/test_wal_damage.py covers every flipped bit and truncation in larger logs.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.store.storage.errors import WalCorruptError
from kvstore.store.storage.wal.format import (
    HEAD,
    HEADER_BYTES,
    RecordKind,
    build_batch,
    build_record,
    padded,
    read_head,
)
from kvstore.store.storage.wal.log import Wal, WalIdentity
from kvstore.store.storage.wal.remains import committed_entries, intact_entries
from kvstore.store.storage.wal.witness import SLOT_OFFSETS, WITNESS_NAME, read_witness
from raft.types import Entry, EntryKind, HardState
from tests.support.sizes import nightly
from tests.unit.store.storage.fake_disk import Crashed, FakeDisk
from tests.unit.store.storage.wal.kit import (
    DIRECTORY,
    IDENTITY,
    entries,
    reopen,
    segment_names,
    write,
)


@pytest.fixture
def disk() -> FakeDisk:
    return FakeDisk()


@pytest.fixture
def wal(disk: FakeDisk) -> Wal:
    return Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=4096)


def small_log(*, close: bool) -> tuple[FakeDisk, Path]:
    """Writes three batches of entries in 1.5 KiB, followed by 1 KiB of zeros."""
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=HEADER_BYTES + 5 * 512)
    write(wal, entries(1, 1), HardState(1, 2, 0))
    write(wal, entries(2, 2))
    write(wal, entries(3, 4, size_bytes=150))
    if close:
        wal.close()
    return disk, DIRECTORY / segment_names(disk)[0]


WITNESS = DIRECTORY / WITNESS_NAME
GOOD = entries(1, 2) + entries(3, 4, size_bytes=150)


@pytest.mark.parametrize("stride", [23, nightly(1)])
@pytest.mark.parametrize("close", [True, False])
def test_every_truncation_is_classified_correctly_and_log_stays_usable(
    stride: int, close: bool
) -> None:
    disk, path = small_log(close=close)
    whole, witness = bytes(disk.content(path)), bytes(disk.content(WITNESS))
    end = HEADER_BYTES + (4 if close else 3) * 512
    # Only zeros are provably missing: after the batch that closed the log, or after a zero head.
    needed = len(whole.rstrip(b"\0")) if close else end + HEAD.size
    edges = {at + near for at in (needed, *range(0, len(whole), 512)) for near in range(-2, 3)}
    for left in (at for at in range(len(whole)) if at in edges or at % stride == 0):
        disk.content(path)[:], disk.content(WITNESS)[:] = whole[:left], witness
        if left < needed:
            with pytest.raises(WalCorruptError):
                Wal.open(disk, DIRECTORY, keep_after=0)
            assert disk.content(path) == whole[:left], "a failed open modifies nothing"
            continue
        wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0)
        assert (recovered.entries, recovered.hard_state) == (GOOD, HardState(1, 2, 0)), left
        assert (recovered.torn, recovered.refilled_bytes) == (None, len(whole) - left)
        assert disk.content(path) == whole, left
        new = entries(5, 5, term=9)
        write(wal, new)
        wal.close()
        again = reopen(disk)
        assert (again.entries, again.torn, again.refilled_bytes) == (GOOD + new, None, 0)
        for name in segment_names(disk):  # the closing batch may have had no space
            if DIRECTORY / name != path:
                disk.unlink(DIRECTORY / name)


@pytest.mark.parametrize(
    "choose",
    [*(random.Random(seed).randrange for seed in range(3)), lambda options: options - 1],
    ids=["random 0", "random 1", "random 2", "files grow, but nothing is written"],
)
def test_crash_while_repairing_truncated_segment_is_harmless(
    choose: Callable[[int], int],
) -> None:
    _, _, used = big_last_batch()
    for left in range(padded(used) + HEAD.size, 16 * 1024, 3001):
        for step in range(6):
            disk, path, _ = big_last_batch()
            disk.resize(path, left)
            disk.open(path).datasync()
            disk.crash_at = disk.steps + step
            try:
                Wal.open(disk, DIRECTORY, keep_after=0)
            except Crashed:
                disk.crash(choose)
            disk.crash_at = -1
            wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0)
            whole = entries(1, 1) + entries(2, 2, size_bytes=3000)
            assert recovered.entries == whole, (left, step)
            assert len(disk.content(path)) == 16 * 1024
            write(wal, entries(len(whole) + 1, len(whole) + 1, term=9))
            wal.close()
            assert reopen(disk).torn is None


def test_loss_of_applied_entries_is_corrupt_even_if_the_witness_lags() -> None:
    disk, path = small_log(close=False)
    disk.content(path)[HEADER_BYTES + 2 * 512 : HEADER_BYTES + 3 * 512] = bytes(512)  # 3 and 4
    before = bytes(disk.content(path))
    for keep_after in (0, 3, 4):
        with pytest.raises(
            WalCorruptError, match="ends at entry 2, but this member has applied"
        ) as e:
            Wal.open(disk, DIRECTORY, keep_after=keep_after, applied=3)
        assert "start the member, which repairs it" in str(e.value)
        assert (e.value.path, e.value.offset) == (path, HEADER_BYTES + 2 * 512)
    assert disk.content(path) == before, "a failed open modifies nothing"
    assert reopen_with(disk, applied=2) == GOOD[:2]


def reopen_with(disk: FakeDisk, *, applied: int) -> list[Entry]:
    wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, applied=applied)
    wal.close()
    return recovered.entries


def test_truncation_does_not_hide_corruption() -> None:
    disk, path = small_log(close=False)
    whole = bytes(disk.content(path))
    last = HEADER_BYTES + 2 * 512
    end = last + len(whole[last:].rstrip(b"\0"))

    def assert_corrupt(left: int, at: int) -> None:
        disk.content(path)[:] = whole[:left]
        disk.content(path)[at] ^= 1
        with pytest.raises(WalCorruptError):
            Wal.open(disk, DIRECTORY, keep_after=0)

    for left in (len(whole) - 1, end + 1, end):
        assert_corrupt(left, end - 10)  # only zeros are missing, and the records are complete
        assert_corrupt(left, last + 8)
    assert_corrupt(last + 200, last + 8)  # the head is present but corrupt
    assert_corrupt(last + 20, last + 1)  # this is not the start of a batch
    assert_corrupt(last + 200, HEADER_BYTES + 60)  # an earlier batch


def test_short_earlier_segment_and_any_long_segment_are_corrupt(disk: FakeDisk, wal: Wal) -> None:
    for index in range(1, 10):
        write(wal, entries(index, index, size_bytes=900))
    wal.close()
    names = segment_names(disk)
    for number, name in enumerate(names):
        for change in (-1, -700, 1, 512):
            path = DIRECTORY / name
            whole = bytes(disk.content(path))
            disk.resize(path, len(whole) + change)
            if change > 0 or number < len(names) - 1:
                with pytest.raises(WalCorruptError, match="but was created with"):
                    Wal.open(disk, DIRECTORY, keep_after=0)
            disk.content(path)[:] = whole


@pytest.mark.parametrize("sector", range(6))
def test_lost_sector_is_torn_only_if_not_recorded_as_synced(sector: int) -> None:
    disk, path = small_log(close=False)
    disk.content(path)[sector * 512 : sector * 512 + 512] = bytes(512)
    if sector in (0, 1, 2):
        with pytest.raises(WalCorruptError):
            Wal.open(disk, DIRECTORY, keep_after=0)
        return
    _, recovered = Wal.open(disk, DIRECTORY, keep_after=0)
    assert recovered.entries == (GOOD if sector > 3 else GOOD[:2])


@pytest.mark.parametrize("sector", range(4))
def test_any_lost_sector_is_corrupt_after_clean_close(sector: int) -> None:
    disk, path = small_log(close=True)
    disk.content(path)[sector * 512 : sector * 512 + 512] = bytes(512)
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0)


def big_last_batch() -> tuple[FakeDisk, Path, int]:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=16 * 1024)
    write(wal, entries(1, 1), HardState(1, 2, 0))
    write(wal, entries(2, 2, size_bytes=3000))
    path = DIRECTORY / segment_names(disk)[0]
    return disk, path, len(disk.content(path).rstrip(b"\0"))


def test_torn_last_batch_is_truncated_and_log_stays_usable() -> None:
    _, _, used = big_last_batch()
    for sector in range(2, -(-used // 512)):
        disk, path, _ = big_last_batch()
        disk.content(path)[sector * 512 : sector * 512 + 512] = bytes(512)
        wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0)
        assert recovered.entries == entries(1, 1)
        assert recovered.torn is not None
        assert recovered.torn.offset == 1024
        write(wal, entries(2, 2, term=9))
        wal.close()
        again = reopen(disk)
        assert again.torn is None
        assert again.entries == entries(1, 1) + entries(2, 2, term=9)


def test_zero_value_does_not_make_corruption_look_torn() -> None:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=16 * 1024)
    zeros = Entry(1, 1, EntryKind.NORMAL, bytes(5000))
    write(wal, [zeros])
    path = DIRECTORY / segment_names(disk)[0]
    assert Wal.open(disk, DIRECTORY, keep_after=0)[1].entries == [zeros]
    disk.content(path)[HEADER_BYTES + 60] ^= 1
    with pytest.raises(WalCorruptError, match="checksum mismatch"):
        Wal.open(disk, DIRECTORY, keep_after=0)


def test_missing_sector_is_not_torn_if_next_batch_is_corrupt() -> None:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=16 * 1024)
    write(wal, entries(1, 1, size_bytes=2000))
    write(wal, entries(2, 2))
    path = DIRECTORY / segment_names(disk)[0]
    content = disk.content(path)
    content[HEADER_BYTES + 512 : HEADER_BYTES + 1024] = bytes(512)
    content[HEADER_BYTES + 5 * 512 + 10] ^= 1
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0)


def test_a_lost_write_at_the_end_of_an_earlier_segment_is_corrupt(disk: FakeDisk, wal: Wal) -> None:
    write(wal, entries(1, 1, size_bytes=2000))
    write(wal, [], HardState(7, 3, 1))
    write(wal, entries(2, 2, size_bytes=2000))
    wal.close()
    first, second = segment_names(disk)
    content = disk.content(DIRECTORY / first)
    end = len(content.rstrip(b"\0")) // 512 * 512
    content[end : end + 512] = bytes(512)  # the vote is lost, as if it had never been written
    with pytest.raises(WalCorruptError, match="records are missing") as caught:
        Wal.open(disk, DIRECTORY, keep_after=0)
    assert caught.value.path == DIRECTORY / second


@pytest.mark.parametrize("zeros", [0, 1, 5, 600, 1100])
def test_batch_head_counts_zero_sectors(zeros: int) -> None:
    for length in range(1, 1100, 7):
        records = (b"x" * length)[: max(length - zeros, 0)].ljust(length, b"\0")
        batch = build_batch(records, crc=1, seed=2, position=512, synced=512)
        head = read_head(bytes(512) + batch, 512, 2)
        assert head is not None
        assert len(batch) % 512 == 0
        sectors = [batch[at : at + 512] for at in range(0, len(batch), 512)]
        assert head.zero_sectors == sectors.count(bytes(512))


def test_batch_head_is_valid_only_at_its_own_position() -> None:
    batch = build_batch(b"records", crc=1, seed=2, position=512, synced=512)
    assert read_head(bytes(512) + batch, 512, 2) is not None
    assert read_head(bytes(1024) + batch, 1024, 2) is None, "another place"
    assert read_head(bytes(512) + batch, 512, 3) is None, "another segment"
    assert read_head(bytes(512) + batch[:30], 512, 2) is None, "cut"


def test_corruption_before_last_segment_is_never_torn(disk: FakeDisk, wal: Wal) -> None:
    for index in range(1, 10):
        write(wal, entries(index, index, size_bytes=900))
    wal.close()
    first = DIRECTORY / segment_names(disk)[0]
    content = disk.content(first)
    for sector in range(1, len(content) // 512):
        original = bytes(content)
        content[sector * 512 : sector * 512 + 512] = bytes(512)
        if content != original:
            with pytest.raises(WalCorruptError):
                Wal.open(disk, DIRECTORY, keep_after=0)
        content[:] = original


def test_missing_swapped_and_foreign_segments_are_corrupt(disk: FakeDisk, wal: Wal) -> None:
    for index in range(1, 20):
        write(wal, entries(index, index, size_bytes=900))
    wal.close()
    names = segment_names(disk)
    contents = [bytes(disk.content(DIRECTORY / name)) for name in names]
    other = FakeDisk()
    foreign = Wal.create(other, DIRECTORY, WalIdentity(0xC1, 0xB), segment_bytes=4096)
    for index in range(1, 20):
        write(foreign, entries(index, index, size_bytes=900))
    foreign.close()

    def assert_corrupt_after(change: Callable[[], None], match: str) -> None:
        change()
        with pytest.raises(WalCorruptError, match=match):
            Wal.open(disk, DIRECTORY, keep_after=0)
        for name, content in zip(names, contents, strict=True):
            if not disk.exists(DIRECTORY / name):
                disk.create(DIRECTORY / name, len(content))
            disk.content(DIRECTORY / name)[:] = content
        reopen(disk)
        contents[-1] = bytes(disk.content(DIRECTORY / names[-1]))  # closing appends a batch

    second, third = DIRECTORY / names[1], DIRECTORY / names[2]
    assert_corrupt_after(lambda: disk.unlink(second), "is missing")
    assert_corrupt_after(
        lambda: disk.content(second).__setitem__(slice(None), contents[2]),
        "does not match the file name",
    )
    assert_corrupt_after(
        lambda: disk.content(third).__setitem__(slice(None), other.content(third)),
        "another member",
    )


def test_record_of_unknown_kind_is_rejected(disk: FakeDisk, wal: Wal) -> None:
    batch = wal.encode(None, entries(1, 1))
    records, crc = build_record(0, 99, 1, 1, b"")
    wal.write(batch._replace(records=records, crc=crc), True)
    with pytest.raises(WalCorruptError, match="kind 99"):
        Wal.open(disk, DIRECTORY, keep_after=0)


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", b"\x91\x01", b"\x90", b"\x91\x94\x09\x01\x00\xc4\x00"]
)
def test_record_with_invalid_payload_is_rejected(disk: FakeDisk, wal: Wal, payload: bytes) -> None:
    batch = wal.encode(None, entries(1, 1))
    records, crc = build_record(0, RecordKind.ENTRIES, 1, 1, payload)
    wal.write(batch._replace(records=records, crc=crc), True)
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0)


def test_lost_committed_entries_are_detected(disk: FakeDisk, wal: Wal) -> None:
    write(wal, entries(1, 2), HardState(1, 1, 5))
    wal.close()
    with pytest.raises(WalCorruptError, match="entry 5 was committed"):
        Wal.open(disk, DIRECTORY, keep_after=0)
    Wal.open(disk, DIRECTORY, keep_after=5)


def test_error_gives_location_and_remedy() -> None:
    disk, path = small_log(close=True)
    disk.content(path)[HEADER_BYTES + 20] ^= 1
    with pytest.raises(WalCorruptError) as caught:
        Wal.open(disk, DIRECTORY, keep_after=0)
    assert caught.value.path == path
    assert caught.value.offset == HEADER_BYTES
    assert "start the member, which repairs it" in str(caught.value)
    assert str(path) in str(caught.value)


def log_that_ends_in_zeros(zeros: int) -> tuple[FakeDisk, Path, list[Entry]]:
    """A start skips the trailing zeros of a segment in chunks, but some belong to this entry."""
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=4 * 1024**2)
    written = [*entries(1, 1), Entry(2, 1, EntryKind.NORMAL, b"value" + bytes(zeros))]
    write(wal, written[:1], HardState(1, 2, 0))
    write(wal, written[1:])
    return disk, DIRECTORY / segment_names(disk)[0], written


@pytest.mark.parametrize("zeros", [0, 500_000, 1024**2, 1_500_000, 3 * 1024**2])
def test_last_entry_keeps_its_trailing_zeros(zeros: int) -> None:
    disk, _, written = log_that_ends_in_zeros(zeros)
    recovered = reopen(disk)
    assert recovered.torn is None
    assert recovered.entries == written


@pytest.mark.parametrize("offset", [2 * 1024**2, 4 * 1024**2 - 1])
def test_stray_byte_far_after_the_last_batch_is_noticed(offset: int) -> None:
    disk, path, written = log_that_ends_in_zeros(0)
    disk.content(path)[offset] = 1
    recovered = reopen(disk)
    assert recovered.torn is not None
    assert recovered.entries == written
    assert disk.content(path)[offset] == 0


@pytest.mark.parametrize("offset", SLOT_OFFSETS)
def test_either_slot_of_the_witness_bounds_the_votes(disk: FakeDisk, wal: Wal, offset: int) -> None:
    wal.close()
    wal, _ = Wal.open(disk, DIRECTORY, keep_after=0)
    write(wal, entries(1, 1), HardState(50, 2, 0))
    disk.content(WITNESS)[offset + 10] ^= 1
    witness = read_witness(disk, DIRECTORY)
    assert witness.term_limit >= 50
    assert not witness.closed


def test_truncation_between_batches_is_corrupt_without_a_witness() -> None:
    disk, path = small_log(close=False)
    disk.unlink(WITNESS)
    disk.resize(path, HEADER_BYTES + 2 * 512)
    with pytest.raises(WalCorruptError, match="the file has 1536 of its"):
        Wal.open(disk, DIRECTORY, keep_after=0)


def test_entries_that_an_unreadable_batch_replaced_are_not_committed(
    disk: FakeDisk, wal: Wal
) -> None:
    write(wal, entries(1, 4), HardState(1, 2, 2))
    write(wal, entries(3, 4, term=2), HardState(2, 3, 2))
    write(wal, [], HardState(2, 3, 4))
    paths = [DIRECTORY / name for name in segment_names(disk)]
    found = intact_entries(disk, paths, (0, 0))
    assert committed_entries(disk, paths, found) == entries(1, 2) + entries(3, 4, term=2)
    disk.content(paths[0])[HEADER_BYTES + 512 + 60] ^= 1
    found = intact_entries(disk, paths, (0, 0))
    assert found == entries(1, 4)
    assert committed_entries(disk, paths, found) == entries(1, 2)
