"""A 4 KiB WAL with a known layout, and the expected verdict for each kind of corruption.

The verdicts follow the specification. A log is torn if a sector of its last batch is missing, and
nothing records that batch as synced. A short file must show that it lacks only zeros. Anything else
is corruption. The model uses only how the log was written and parses no headers or checksums, so
it cannot share a bug with the product.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.store.storage.errors import WalCorruptError
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.types import EMPTY_HARD_STATE, Entry, EntryKind, HardState
from tests.sim.prng import Prng
from tests.sim.storage.disk import CrashPolicy, VirtualDisk

__all__ = (
    "DIRECTORY",
    "LOG_BYTES",
    "Log",
    "LongLog",
    "State",
    "Verdict",
    "actual_verdict",
    "kinds_of_log",
)

DIRECTORY: Final = Path("/wal")
LOG_BYTES: Final = 4096
SECTOR: Final = 512
_HEAD_BYTES: Final = 36
_WITNESS: Final = DIRECTORY / "witness.wal.tmp"
_IDENTITY: Final = WalIdentity(0xC1, 0xA)


class State(NamedTuple):
    """The contents of a log that starts at entry 1."""

    hard_state: HardState
    entries: tuple[Entry, ...]


class Verdict(NamedTuple):
    """The result of opening a log. `state` is None if it is corrupt, and `torn` is the offset of a
    torn tail, if any."""

    state: State | None
    torn: int | None = None


CORRUPT: Final = Verdict(None)


class Batch(NamedTuple):
    """The offsets of a batch. The bytes from `used` to `end` are zero."""

    start: int
    used: int
    end: int
    synced: int
    """The offset up to which the log was synced, as recorded in this batch."""


@dataclass
class Log:
    """A log written batch by batch. `states[n]` is its state after the first n batches."""

    disk: VirtualDisk = field(default_factory=lambda: VirtualDisk(Prng(0)))
    states: list[State] = field(default_factory=lambda: [State(EMPTY_HARD_STATE, ())])
    batches: list[Batch] = field(default_factory=list)
    segment_bytes: int = LOG_BYTES
    synced: int = SECTOR
    is_closed: bool = False
    """Whether the witness has the end of the log. Otherwise it has the start."""

    def __post_init__(self) -> None:
        self.disk.session().make_dir(DIRECTORY)
        self.wal = Wal.create(
            self.disk.session(), DIRECTORY, _IDENTITY, segment_bytes=self.segment_bytes
        )

    @property
    def path(self) -> Path:
        """The path of the last segment."""
        return _segments(self.disk)[-1]

    def write(
        self, entries: list[Entry], hard_state: HardState | None = None, *, sync: bool
    ) -> None:
        """Writes one batch, whose entries replace any conflicting suffix."""
        self.wal.write(self.wal.encode(hard_state, entries), sync)
        old = self.states[-1]
        retained = old.entries[: entries[0].index - 1] if entries else old.entries
        self.states.append(State(hard_state or old.hard_state, (*retained, *entries)))
        self._measure()
        if sync:
            self.synced = self.batches[-1].end

    def close(self) -> None:
        """Closes the log, which records the final sync if the segment has space."""
        self.wal.close()
        self.is_closed = True
        before = self.batches[-1].end
        self.synced = before
        self._measure()
        if self.batches[-1].end > before:
            self.states.append(self.states[-1])

    def _measure(self) -> None:
        start = self.batches[-1].end if self.batches else SECTOR
        used = len(self.disk.content(self.path).rstrip(b"\0"))
        if used > start:
            end = -(-used // SECTOR) * SECTOR
            self.batches.append(Batch(start, used, end, self.synced))

    # ---- expected verdicts

    def flipped(self, at: int) -> Verdict:
        """Returns the expected verdict with one bit flipped in the byte at `at`."""
        end = self.batches[-1].end
        if at < end:
            return CORRUPT  # no batch sector has a single set bit, so a flip cannot zero one
        # A bit in or after an unwritten sector looks like a batch whose header was lost.
        return Verdict(self.states[-1], torn=end)

    def lost(self, at: int) -> Verdict:
        """Returns the expected verdict with the nonzero sector at `at` zeroed."""
        if at < SECTOR or self.is_closed:
            return CORRUPT
        number = next(n for n, batch in enumerate(self.batches) if batch.start <= at < batch.end)
        batch = self.batches[number]
        later = self.batches[number + 1 :]
        if any(each.synced > batch.start for each in later):
            return CORRUPT
        is_gone = not later and batch.end - batch.start == SECTOR
        return Verdict(self.states[number], torn=None if is_gone else batch.start)

    def cut(self, left: int) -> Verdict:
        """Returns the expected verdict with the log truncated to `left` bytes."""
        last = self.batches[-1]
        needed = last.used if self.is_closed else min(last.end + _HEAD_BYTES, LOG_BYTES)
        return CORRUPT if left < needed else Verdict(self.states[-1])


def _segments(disk: VirtualDisk) -> list[Path]:
    return [DIRECTORY / name for name in disk.session().list(DIRECTORY) if name.endswith(".wal")]


def actual_verdict(disk: VirtualDisk, *, applied: int = 0) -> Verdict:
    """Opens the log with the product's code and returns the verdict. Keeps the old witness."""
    witness = disk.content(_WITNESS)
    try:
        _, recovered = Wal.open(
            disk.session(), DIRECTORY, keep_after=0, applied=applied, segment_bytes=LOG_BYTES
        )
    except WalCorruptError:
        return CORRUPT
    disk.replace(_WITNESS, witness)
    torn = None if recovered.torn is None else recovered.torn.offset
    return Verdict(State(recovered.hard_state, tuple(recovered.entries)), torn)


def make_entries(first: int, last: int, term: int, size_bytes: int = 10) -> list[Entry]:
    """Returns entries with distinct contents."""
    return [
        Entry(index, term, EntryKind.NORMAL, (b"%d/%d " % (index, term) * size_bytes)[:size_bytes])
        for index in range(first, last + 1)
    ]


def kinds_of_log() -> dict[str, Log]:
    """Returns 4 KiB logs in each relevant state."""
    closed = Log()
    closed.write(make_entries(1, 1, 1), HardState(1, 2, 0), sync=True)
    closed.write(make_entries(2, 3, 1, 300), sync=True)
    closed.write([], HardState(1, 2, 2), sync=True)
    closed.write(make_entries(4, 6, 1, 200), HardState(1, 2, 4), sync=True)
    closed.close()

    unsynced = Log()  # two unsynced batches, one spanning several sectors
    unsynced.write(make_entries(1, 2, 1, 100), HardState(1, 2, 0), sync=True)
    unsynced.write(make_entries(3, 3, 1, 20), sync=True)
    unsynced.write(make_entries(4, 5, 1, 500), sync=False)
    unsynced.write(make_entries(6, 6, 1), HardState(1, 2, 3), sync=False)

    replaced = Log()  # later leaders overwrote some entries
    replaced.write(make_entries(1, 5, 1, 60), HardState(1, 2, 2), sync=True)
    replaced.write(make_entries(3, 4, 2, 250), HardState(2, 3, 2), sync=True)
    replaced.write(make_entries(4, 4, 3, 30), HardState(3, 1, 3), sync=True)
    replaced.write(make_entries(5, 7, 3, 100), sync=False)

    full = Log()  # completely full, with one all-zero value
    full.write(make_entries(1, 1, 1, 700), HardState(1, 2, 0), sync=True)
    full.write([Entry(2, 1, EntryKind.NORMAL, bytes(1300))], sync=True)
    full.write(make_entries(3, 3, 1, 400), sync=True)
    full.write(make_entries(4, 4, 1, 300), HardState(1, 2, 3), sync=False)
    assert full.batches[-1].end == LOG_BYTES
    return {"closed": closed, "unsynced": unsynced, "replaced": replaced, "full": full}


class LongLog:
    """A multi-segment log with overwritten entries and erased torn tails, and all its past
    contents."""

    def __init__(self) -> None:
        self.disk = VirtualDisk(Prng(5))
        self.disk.session().make_dir(DIRECTORY)
        self.states = [State(EMPTY_HARD_STATE, ())]
        self.unsynced: list[State] = []
        """States that include torn writes, which an earlier version of a file may hold intact."""
        self.past: list[dict[Path, bytes]] = []
        """The files after every write."""
        wal = Wal.create(self.disk.session(), DIRECTORY, _IDENTITY, segment_bytes=LOG_BYTES)
        prng = Prng(11)
        for step in range(48):
            if step % 8 == 7:
                wal = self._crash_in_a_write(wal)
            old = self.states[-1]
            last, commit = len(old.entries), old.hard_state.commit
            first = last + 1 if prng.chance(3, 4) else max(last - 1, commit + 1)
            term = old.hard_state.term + (first <= last or step == 0)
            new = make_entries(first, first + prng.below(3), term, prng.pick((10, 200, 700)))
            hard_state = HardState(term, 1, prng.between(commit, first - 1))
            wal.write(wal.encode(hard_state, new), True)
            self.states.append(State(hard_state, (*old.entries[: first - 1], *new)))
            self.past.append(self.files())
        self.applied = self.states[-1].hard_state.commit

    def files(self) -> dict[Path, bytes]:
        """Returns the contents of each segment."""
        return {path: self.disk.content(path) for path in _segments(self.disk)}

    def _crash_in_a_write(self, wal: Wal) -> Wal:
        old = self.states[-1]
        torn = make_entries(len(old.entries) + 1, len(old.entries) + 1, old.hard_state.term, 1300)
        wal.write(wal.encode(None, torn), False)
        self.unsynced.append(State(old.hard_state, (*old.entries, *torn)))
        self.past.append(self.files())
        self.disk.power_loss(CrashPolicy.ZERO_SECTOR)
        wal, recovered = Wal.open(
            self.disk.session(), DIRECTORY, keep_after=0, segment_bytes=LOG_BYTES
        )
        assert recovered.torn is not None
        assert State(recovered.hard_state, tuple(recovered.entries)) == old
        return wal
