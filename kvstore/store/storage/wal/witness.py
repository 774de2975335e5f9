"""The witness: a second record of a log's owner, end and highest term.

A log cannot show that its own end is missing. The witness may lag behind the log, but is never
ahead of its synced part. It is written to two sectors in turn, so that a power loss or a bad sector
leaves the previous version. See docs/internals/repair.md.

A new segment, term limit or start is synced to both sectors, so either one suffices. They record:

- The cluster and member ID, written with the log, so that the identity survives the loss of the
  segments.
- The synced position, with the last entry, term and vote there. It is written every heartbeat
  interval, and synced after a second without writes, for each new segment and at shutdown. A log
  that ends earlier has lost data, and reading can resume here after a corrupt part.
- The term limit, which is synced 8 terms in advance, before the member sends anything in a higher
  term. No lost vote or acknowledgment has a higher term.
- With the position, whether the member is the only voter, and so has no peer to repair from.
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

import google_crc32c
import msgpack

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.limits import SECTOR_BYTES
from raft.types import HardState

WITNESS_NAME: Final = "witness.wal.tmp"
"""Not temporary. Version 1.1.0 reads only this name, and needs the file after a rollback."""
SLOT_OFFSETS: Final = (0, 4096)
TERMS_RESERVED: Final = 8
"""How far the term limit is ahead of the term, so that an election rarely waits for the witness."""


class Witness(NamedTuple):
    """The state of a log at a synced position."""

    cluster_id: int
    member_id: int
    sequence: int
    offset: int
    """The position: a segment's sequence number, and the offset of the next batch in it."""
    chain: int
    last_index: int
    last_term: int
    term: int
    vote: int
    commit: int
    term_limit: int
    """The member has sent no vote or acknowledgment in a higher term."""
    repair_term: int
    only_voter: int
    closed: int
    """Whether the log was closed at this position, so that nothing follows."""
    serial: int = 0
    """Increases with each write, and selects the slot."""

    @property
    def last(self) -> tuple[int, int]:
        """The index and term of the last entry."""
        return self.last_index, self.last_term

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.commit)


def encode_witness(witness: Witness) -> bytes:
    """Encodes a slot: a CRC-32C, and a msgpack array that is padded with zeros."""
    body: bytes = msgpack.packb([int(field) for field in witness]).ljust(SECTOR_BYTES - 4, b"\0")
    crc: int = google_crc32c.value(body)
    return crc.to_bytes(4, "big") + body


def read_witness(disk: Disk, directory: Path) -> Witness | None:
    """Returns a log's witness, or None if it is missing or corrupt. Raises DiskError."""
    with suppress(FileNotFoundError), closing(disk.open(directory / WITNESS_NAME)) as file:
        found = filter(None, (_read_slot(file, offset) for offset in SLOT_OFFSETS))
        return max(found, key=lambda witness: witness.serial, default=None)
    return None


def _read_slot(file: File, offset: int) -> Witness | None:
    try:
        sector = file.read_at(offset, SECTOR_BYTES)
    except DiskError:
        return None
    crc, body = int.from_bytes(sector[:4]), sector[4:]
    if len(sector) < SECTOR_BYTES or google_crc32c.value(body) != crc:
        return None
    unpacker = msgpack.Unpacker()
    unpacker.feed(body)
    # A later version may append fields.
    return Witness(*unpacker.unpack()[: len(Witness._fields)])


def sync_witness(disk: Disk, directory: Path) -> None:
    """Makes the witness durable. Any thread may call this."""
    path = directory / WITNESS_NAME
    if disk.exists(path):  # or else the background check restores it
        with closing(disk.open(path, writable=True)) as file:
            file.datasync()
