"""Fuzz targets for the files that a member reads from disk."""

from __future__ import annotations

import contextlib
import hashlib
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import google_crc32c
import msgpack
from google.protobuf.message import DecodeError

from kvstore.errors import EtcdError
from kvstore.store.statemachine import command
from kvstore.store.statemachine.auth.changes import apply_change
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal, split, unpack
from kvstore.store.statemachine.auth.state import AuthState, Role, Token, User
from kvstore.store.statemachine.command import CommandError, CommandKind
from kvstore.store.storage.backup import unwrap
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import (
    SnapshotCorruptError,
    StoreCorruptError,
    WalCorruptError,
    WalMissingError,
)
from kvstore.store.storage.layout import StoreMark, StoreTrust
from kvstore.store.storage.lmdb.checksummed import append_checksum, table_seed
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.snapshot import (
    SnapshotHeader,
    SnapshotWriter,
    extract_to,
    image,
    verify,
)
from kvstore.store.storage.store import EngineInfo, TableSpec
from kvstore.store.storage.wal.format import (
    BATCH_MAGIC,
    HEAD,
    HEADER_BYTES,
    HEADER_MAGIC,
    RECORD,
    RECORD_OVERHEAD_BYTES,
    segment_name,
)
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState
from tests.fuzz.registry import Feed, RejectedError, Target, stateless
from tests.unit.store.storage.fake_disk import FakeDisk

__all__ = ("TARGETS",)

_DIRECTORY = Path("/m")
_SEGMENT_BYTES = 4096
_crc = google_crc32c.value
_extend = google_crc32c.extend


def _read(disk: Disk, path: Path) -> bytes:
    file = disk.open(path)
    return file.read_at(0, file.size())


def _put(disk: Disk, path: Path, data: bytes) -> None:
    disk.create(path).write_at(0, data)


# ---- Write-ahead log ----


def _entry(index: int, data: bytes = b"data") -> Entry:
    return Entry(index, 1, EntryKind.NORMAL, data)


def _log(*batches: tuple[HardState | None, list[Entry]]) -> bytes:
    """Returns the concatenated segments of a log with the given batches."""
    disk = FakeDisk()
    wal = Wal.create(disk, _DIRECTORY, WalIdentity(1, 2), segment_bytes=_SEGMENT_BYTES)
    for hard_state, entries in batches:
        wal.write(wal.encode(hard_state, entries), True)
    return b"".join(_read(disk, _DIRECTORY / name) for name in disk.list(_DIRECTORY))


def _log_seeds() -> list[bytes]:
    small = [(HardState(1, 2, 0), [_entry(1)]), (HardState(1, 2, 1), [_entry(2), _entry(3)])]
    rewritten = [(None, [_entry(1), _entry(2), _entry(3)]), (None, [_entry(2, b"next")])]
    full = [(None, [_entry(1, bytes(1200)), _entry(2, b"x" * 1700)]), (None, [_entry(3)])]
    return [_log(), _log(*small), _log(*rewritten), _log(*full)]


def _feed_log(data: bytes) -> None:
    """Opens the input as one or two segments. Reopening must give the same state and no torn
    tail."""
    disk = FakeDisk()
    _put(disk, _DIRECTORY / segment_name(1, 1), data[:_SEGMENT_BYTES])
    if len(data) > _SEGMENT_BYTES:
        _put(disk, _DIRECTORY / segment_name(2, 3), data[_SEGMENT_BYTES:])
    wal, recovered = Wal.open(disk, _DIRECTORY, keep_after=0, segment_bytes=_SEGMENT_BYTES)
    wal.close()
    _, again = Wal.open(disk, _DIRECTORY, keep_after=0, segment_bytes=_SEGMENT_BYTES)
    assert again.torn is None
    assert again.entries == recovered.entries
    assert again.hard_state == recovered.hard_state
    if recovered.torn is not None:
        raise RejectedError("torn")


def _repair_log(data: bytes) -> bytes:
    """Recomputes all checksums in the parts of the input that still have the log's structure."""
    return _repair_segment(data[:_SEGMENT_BYTES]) + _repair_segment(data[_SEGMENT_BYTES:])


def _repair_segment(data: bytes) -> bytes:
    if not data.startswith(HEADER_MAGIC) or len(data) < HEADER_BYTES:
        return data
    repaired = bytearray(data)
    length = int.from_bytes(data[8:12], "big")
    seed = _crc(data[:12] + data[16 : 16 + length])
    if not _declares_huge_segment(data[16 : 16 + length]):
        repaired[12:16] = seed.to_bytes(4, "big")
    chain = 0
    for at in range(HEADER_BYTES, len(data) - HEAD.size, 512):
        if data[at : at + 4] == BATCH_MAGIC:
            chain = _repair_batch(repaired, at, seed, chain)
    return bytes(repaired)


def _declares_huge_segment(body: bytes) -> bool:
    """Returns whether a header declares a valid but huge segment, which opening would zero-fill."""
    try:
        size_bytes = msgpack.unpackb(body)[4]
        return 1024**2 < size_bytes < 2 * 1024**3
    except ValueError, TypeError, IndexError:
        return False


def _repair_batch(repaired: bytearray, at: int, seed: int, chain: int) -> int:
    length = int.from_bytes(repaired[at + 4 : at + 8], "big")
    offset, end = at + HEAD.size, min(at + HEAD.size + length, len(repaired))
    while end - offset >= RECORD_OVERHEAD_BYTES:
        crc_at = offset + RECORD.size + int.from_bytes(repaired[offset : offset + 4], "big")
        if crc_at + 4 > end:
            break
        chain = _extend(chain, bytes(repaired[offset:crc_at]))
        repaired[crc_at : crc_at + 4] = chain.to_bytes(4, "big")
        offset = crc_at + 4
    magic, length, zeros, position, synced, _, _ = HEAD.unpack_from(repaired, at)
    head = HEAD.pack(magic, length, zeros, position, synced, chain, 0)[:-4]
    repaired[at : at + HEAD.size] = head + _extend(seed, head).to_bytes(4, "big")
    return chain


# ---- Snapshots and backups ----

_FRAME = struct.Struct(">BII")


def _snapshot(image_bytes: int) -> bytes:
    disk = FakeDisk()
    header = SnapshotHeader(7, 2, ConfState((1, 2), (3,)), 9, EngineInfo("lmdb", "0.9", 4096))
    with SnapshotWriter(disk, _DIRECTORY, header) as writer:
        writer.write(bytes(range(256)) * (image_bytes // 256))
        return _read(disk, writer.finish())


def _snapshot_seeds() -> list[bytes]:
    return [_snapshot(0), _snapshot(512), _snapshot(3 * 4096)]


def _feed_snapshot(data: bytes) -> None:
    disk, path = FakeDisk(), _DIRECTORY / "it.kvs"
    _put(disk, path, data)
    header = verify(disk, path)
    target = _DIRECTORY / "image"
    assert extract_to(disk, path, target) == header
    assert _read(disk, target) == b"".join(image(disk, path))
    # Writing the image again must produce the same header.
    with SnapshotWriter(disk, _DIRECTORY, header) as writer:
        writer.write(_read(disk, target))
        assert verify(disk, writer.finish()) == header


def _repair_snapshot(data: bytes) -> bytes:
    repaired, at, chain = bytearray(data), 8, 0
    while at + _FRAME.size <= len(data):
        _, length, _ = _FRAME.unpack_from(data, at)
        end = at + _FRAME.size + length
        if end > len(data):
            break
        chain = _extend(_extend(chain, data[at : at + 5]), data[at + _FRAME.size : end])
        repaired[at + 5 : at + 9] = chain.to_bytes(4, "big")
        at = end
    return bytes(repaired)


def _wrapped(snapshot: bytes) -> bytes:
    padded = snapshot + bytes(-len(snapshot) % 512)
    return padded + hashlib.sha256(padded).digest()


def _feed_backup(data: bytes) -> None:
    disk, path = FakeDisk(), _DIRECTORY / "backup"
    _put(disk, path, data)
    try:
        extracted, header = unwrap(disk, path, _DIRECTORY)
        assert verify(disk, extracted) == header
    finally:
        assert not disk.exists(_DIRECTORY / "backup.part")


def _repair_backup(data: bytes) -> bytes:
    return _wrapped(_repair_snapshot(data[:-32]).rstrip(b"\0"))


# ---- Small files ----


def _feed_mark(data: bytes) -> None:
    disk, path = FakeDisk(), _DIRECTORY / "store.mark"
    _put(disk, path, data)
    trust = StoreMark(disk, path, "boot").read()
    if trust is StoreTrust.UNMARKED:
        raise RejectedError(trust.name)


def _mark_seeds() -> list[bytes]:
    bodies = (["clean", "boot"], ["in use", "boot"], ["in use", "other"], ["in use", ""])
    return [_repair_mark(b"...." + msgpack.packb(body)) for body in bodies]


def _repair_mark(data: bytes) -> bytes:
    return _crc(data[4:]).to_bytes(4, "big") + data[4:]


# ---- Store records ----

_TABLE = TableSpec("keys", long_keys=True)
_KEYS = (b"k", b"k" * 400, b"k" * 401, b"k" * 900)


@contextmanager
def _stored_records() -> Iterator[Feed]:
    """Writes the input to the store file as the raw, checksummed value of a record."""
    with TemporaryDirectory() as directory:
        store = LmdbStore(Path(directory) / "s", [_TABLE], map_bytes=1 << 20)
        root = store._tables["keys"].root

        def feed(data: bytes) -> None:
            writing = store.write()
            writing.raw.put(b"k", data, db=root)
            writing.commit()
            txn = store.read()
            try:
                found = txn.get("keys", b"k")
                assert found == data[:-4]
                assert txn.get_many("keys", [b"k"]) == [found]
                assert list(txn.scan("keys")) == [(b"k", found)]
            finally:
                txn.close()

        try:
            yield feed
        finally:
            store.close()


def _repair_record(data: bytes) -> bytes:
    return append_checksum(table_seed("keys"), b"k", data[:-4])


@contextmanager
def _long_keys() -> Iterator[Feed]:
    """Stores the input as a list of keys and checks the scan order in both directions."""
    with TemporaryDirectory() as directory:
        store = LmdbStore(Path(directory) / "s", [_TABLE], map_bytes=1 << 26)

        def feed(data: bytes) -> None:
            keys = sorted({key for key in data.split(b"|") if key})
            if not keys:
                raise RejectedError("no key")
            txn = store.write()
            for number, key in enumerate(keys):
                txn.put("keys", key, b"%d" % number)
            assert [key for key, _ in txn.scan("keys")] == keys
            assert [key for key, _ in txn.scan("keys", reverse=True)] == keys[::-1]
            start, stop = keys[len(keys) // 3], keys[-1]
            assert [k for k, _ in txn.scan("keys", start, stop)] == keys[len(keys) // 3 : -1]
            assert txn.seek("keys", start) == (start, b"%d" % (len(keys) // 3))
            assert txn.count("keys") == len(keys)
            for key in keys[::2]:
                txn.delete("keys", key)
            assert [key for key, _ in txn.scan("keys")] == keys[1::2]
            txn.close()

        try:
            yield feed
        finally:
            store.close()


def _long_key_seeds() -> list[bytes]:
    return [b"|".join(_KEYS), b"a|" + b"a" * 1300 + b"|" + b"a" * 1299 + b"b", b"b\0|b\0\0|b"]


# ---- Commands ----


_USERS: Final = AuthState(
    users={"al": User("al", b"", ("r",), False, 2, 2)},
    roles={"r": Role("r")},
    tokens={"t": Token("t", "al", bytes(32))},
)


def _feed_command(data: bytes) -> None:
    kind, request_id, payload = command.decode(data)
    if kind in tuple(CommandKind):
        assert command.encode(CommandKind(kind), request_id, payload) == data
    if kind == CommandKind.LEASE_EXPIRE:
        expiry = command.read_expiry(payload)
        assert command.read_expiry(command.expiry_payload(*expiry)) == expiry
    elif kind == CommandKind.AS_USER:
        kind, packed, payload = split(payload)
        assert unpack(packed).packed == packed
        assert command.encode_as(packed, kind, request_id, payload) == data
    elif kind == CommandKind.LOGIN:
        login = command.read_login(payload)
        assert command.read_login(command.login_payload(*login)) == login
    elif kind == CommandKind.AUTH_CHANGE:
        with contextlib.suppress(EtcdError, DecodeError):
            apply_change(_USERS, payload)
    elif kind == CommandKind.BATCH:
        batch = command.read_batch(payload)
        assert command.read_batch(command.batch_payload(*batch)) == batch
    elif kind == CommandKind.MEMBER_ATTRIBUTES:
        attributes = command.read_member_attributes(payload)
        payload = command.member_attributes_payload(*attributes)
        assert command.read_member_attributes(payload) == attributes


def _command_seeds() -> Sequence[bytes]:
    expiry = command.expiry_payload(3, [1, 2**63 - 1], 1_700_000_000_000)
    attributes = command.member_attributes_payload(2**64 - 1, "name", ("http://a:1", "http://b:2"))
    item = command.BatchItem(b"k", -1, command.BatchAction.PUT_NEW_LEASE, b"v", 7, 60, "why")
    batch = command.batch_payload(1_700_000_000_000, 3, [item])
    return (
        command.encode(CommandKind.PUT, 2**64 - 1, b"\n\1k\x12\1v"),
        command.encode(CommandKind.BATCH, 2, batch),
        command.encode_as(
            Principal(AuthMethod.LOGIN, "al", 7).packed, CommandKind.PUT, 3, b"\n\1k"
        ),
        command.encode(CommandKind.LOGIN, 4, command.login_payload("al", bytes(32), 7)),
        command.encode(CommandKind.AUTH_CHANGE, 5, b"\x06\n\2al\x12\1r"),
        command.encode(CommandKind.AUTH_CHANGE, 6, b"\x0c\x93\xa1u\xa2al\xc4\1x"),
        command.encode(CommandKind.AUTH_CHANGE, 7, b"\x0d\xa1t"),
        command.encode(CommandKind.LEASE_EXPIRE, 1, expiry),
        command.encode(CommandKind.MEMBER_ATTRIBUTES, 1, attributes),
        b"",
        b"\1short",
    )


def _feed_conf_change(data: bytes) -> None:
    assert ConfChange.decode(data).encode() == data


MSGPACK_WORDS = (
    *(b"\x90", b"\x91", b"\x92", b"\x93", b"\x80", b"\x81\x01", b"\x81\x90\x01", b"\xc0", b"\xc1"),
    *(b"\xc2", b"\xc3", b"\xa1x", b"\xa1\xff", b"\xc4\x01x", b"\xca\x7f\xc0\0\0", b"\xff", b"\xcf"),
    *(b"\xdc\xff\xff", b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"),
    *(
        b"\xcf" + b"\xff" * 8,
        b"\xd3" + b"\x80" + b"\0" * 7,
        b"\xd6\xff\xff\xff\xff\xff",
        b"\xd4\x05a",
    ),
    *(b"\xd7\xff" + b"\xff" * 8, b"\xc7\x0c\xff" + b"\xff" * 12),
)

TARGETS = (
    Target(
        "write-ahead log",
        stateless(_feed_log),
        (WalCorruptError, WalMissingError, RejectedError),
        _log_seeds,
        (HEADER_MAGIC, BATCH_MAGIC, bytes(512), *MSGPACK_WORDS),
        repair=_repair_log,
        label=lambda error: (
            str(error) if isinstance(error, RejectedError) else type(error).__name__
        ),
        memory_mib=8,
        cost=2,
    ),
    Target(
        "snapshot file",
        stateless(_feed_snapshot),
        (SnapshotCorruptError,),
        _snapshot_seeds,
        (b"KVSNAP\r\n", b"\1\0\0\0", b"\2\0\0\0", b"\3\0\0\0", *MSGPACK_WORDS),
        repair=_repair_snapshot,
        memory_mib=8,
        cost=2,
    ),
    Target(
        "backup file",
        stateless(_feed_backup),
        (SnapshotCorruptError,),
        lambda: [_wrapped(each) for each in _snapshot_seeds()],
        MSGPACK_WORDS,
        repair=_repair_backup,
        memory_mib=8,
        cost=2,
    ),
    Target(
        "store mark",
        stateless(_feed_mark),
        (RejectedError,),
        _mark_seeds,
        (b"clean", b"in use", *MSGPACK_WORDS),
        repair=_repair_mark,
    ),
    Target(
        "sealed record",
        _stored_records,
        (StoreCorruptError,),
        lambda: [_repair_record(payload + b"....") for payload in (b"", b"value", bytes(5000))],
        repair=_repair_record,
        cost=2,
    ),
    Target(
        "long keys",
        _long_keys,
        (RejectedError,),
        _long_key_seeds,
        (b"|", b"|k|", b"k" * 400, b"\0", b"\xff" * 400),
        cost=4,
    ),
    Target("command", stateless(_feed_command), (CommandError,), _command_seeds, MSGPACK_WORDS),
    Target(
        "membership change",
        stateless(_feed_conf_change),
        (ValueError,),
        lambda: [ConfChange(kind, 7, b"context").encode() for kind in ConfChangeKind],
    ),
)
