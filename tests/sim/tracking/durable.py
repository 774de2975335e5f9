"""Tracks the durable contents of each process's WAL as writes are synced.

The durable image is scanned once at startup. After that, a recorder between the WAL and its disk
decodes each written batch and records it when the following sync returns. Records are decoded here
from the format specification, independently of the product's own accounting.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgpack

from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.wal.format import (
    BATCH_MAGIC,
    HEAD,
    HEADER_BYTES,
    HEADER_MAGIC,
    RECORD,
    RecordKind,
    decode_header,
)
from raft.types import HardState
from tests.sim.tracking.internals import durable_log, wal_writer
from tests.sim.tracking.singletons import shared

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("DurableLog", "DurableLogs", "decode_batch", "durable_logs", "image_of")

_CHAIN_BYTES = 4


class DurableLog:
    """The part of a process's WAL that would survive a power loss."""

    def __init__(self, hard_state: HardState, base: tuple[int, int], terms: list[int]) -> None:
        self.hard_state = hard_state
        self.base = base
        self.terms = terms
        """The terms of the entries after `base`."""
        self.unsynced: set[tuple[int, int]] = set()
        """The (index, term) of the entries written since the last sync, which may survive too."""
        self.failed = ""
        """The disk error reported to the process, or an empty string."""

    @property
    def last(self) -> int:
        """The last durable index."""
        return self.base[0] + len(self.terms)

    def term_at(self, index: int) -> int | None:
        """Returns the term of a durable entry, or None if the index is outside the log."""
        offset = index - self.base[0] - 1
        if offset == -1:
            return self.base[1]
        return self.terms[offset] if 0 <= offset < len(self.terms) else None

    def restart(self, hard_state: HardState, base: tuple[int, int]) -> None:
        """Resets the log to start after a snapshot."""
        self.hard_state, self.base, self.terms = hard_state, base, []

    def record_batch(self, hard_state: HardState | None, entries: list[tuple[int, int]]) -> None:
        """Records a synced batch. Its (index, term) entries replace any conflicting suffix."""
        if hard_state is not None:
            self.hard_state = hard_state
        if entries:
            self.unsynced.difference_update(entries)
            keep = entries[0][0] - self.base[0] - 1
            del self.terms[max(keep, 0) :]
            self.terms += [term for _, term in entries[max(-keep, 0) :]]


def decode_batch(data: bytes) -> tuple[HardState | None, list[tuple[int, int]]]:
    """Returns the hard state and the entries' (index, term) from an encoded batch."""
    length = HEAD.unpack_from(data)[1]
    at, end = HEAD.size, HEAD.size + length
    hard_state: HardState | None = None
    entries: list[tuple[int, int]] = []
    while at < end:
        size, kind, _, _ = RECORD.unpack_from(data, at)
        at += RECORD.size
        payload = msgpack.unpackb(data[at : at + size])
        at += size + _CHAIN_BYTES
        if kind == RecordKind.HARD_STATE:
            hard_state = HardState(*payload)
        else:
            entries += [(entry[0], entry[1]) for entry in payload]
    return hard_state, entries


def image_of(p: Process) -> DurableLog:
    """Reads the log from the disk's durable image."""
    scan, entries = durable_log(p)
    return DurableLog(scan.hard_state, scan.base, [entry.term for entry in entries])


class _File:
    """A WAL file wrapper that reports synced writes to the recorder."""

    def __init__(self, inner: Any, recorder: _Recorder) -> None:
        self._inner = inner
        self._recorder = recorder
        self._unsynced: list[bytes] = []

    @property
    def path(self) -> Path:
        path: Path = self._inner.path
        return path

    @path.setter
    def path(self, path: Path) -> None:
        self._inner.path = path

    def write_at(self, offset: int, data: bytes) -> None:
        self._recorder.writing(bytes(data))
        self._recorder.run_operation(lambda: self._inner.write_at(offset, data))
        self._unsynced.append(bytes(data))

    def datasync(self) -> None:
        self._recorder.run_operation(self._inner.datasync)
        written, self._unsynced = self._unsynced, []
        for data in written:
            self._recorder.synced(self.path, data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _Recorder:
    """A wrapper around the WAL's disk that records its operations."""

    def __init__(self, inner: Any, log: DurableLog, logs: DurableLogs) -> None:
        self._inner = inner
        self._log = log
        self._logs = logs
        self._header: bytes | None = None
        self.after_failure = ""
        """A description of the disk operations attempted after an error."""

    def run_operation(self, call: Callable[[], Any]) -> Any:
        """Runs a disk operation, and marks the log as failed if it raises."""
        if self._log.failed and not self.after_failure:
            self.after_failure = "wrote or synced"
        try:
            return call()
        except DiskError as error:
            self._log.failed = self._log.failed or str(error)
            self._logs.failures += 1
            raise

    def writing(self, data: bytes) -> None:
        """Records that `data` may reach the disk from now on."""
        if data.startswith(BATCH_MAGIC):
            self._log.unsynced.update(decode_batch(data)[1])

    def synced(self, path: Path, data: bytes) -> None:
        """Records that `data` is now durable."""
        if data.startswith(HEADER_MAGIC):
            self._header = data[:HEADER_BYTES]
        elif data.startswith(BATCH_MAGIC):
            self._log.record_batch(*decode_batch(data))

    def create(self, path: Path, size_bytes: int = 0) -> Any:
        return _File(self.run_operation(lambda: self._inner.create(path, size_bytes)), self)

    def open(self, path: Path, *, writable: bool = False) -> Any:
        return _File(self._inner.open(path, writable=writable), self)

    @property
    def throttled(self) -> Any:
        return self

    def cancel_bulk_io(self) -> None:
        self._inner.cancel_bulk_io()

    def sync_dir(self, path: Path) -> None:
        """Syncs the directory, which makes a new segment durable. A restart segment supersedes all
        earlier ones."""
        self.run_operation(lambda: self._inner.sync_dir(path))
        if self._header is not None:
            header, _ = decode_header(path, self._header)
            self._header = None
            if header.restart:
                base = (header.first_index - 1, header.previous_term)
                self._log.restart(header.hard_state, base)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class DurableLogs:
    """The durable logs of all processes in a world."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._logs: dict[str, tuple[int, DurableLog, _Recorder | None]] = {}
        self._ended: dict[int, DurableLog] = {}
        self.failures = 0
        """The number of errors that disks have reported to any WAL."""

    def begin(self, p: Process) -> None:
        """Reads a started process's durable image and begins recording. Idempotent."""
        tracked = self._logs.get(p.name)
        if p.config.unsafe_no_fsync or (tracked is not None and tracked[0] == p.incarnation):
            return
        log = image_of(p)
        writer = wal_writer(p)
        recorder = _Recorder(writer._disk, log, self)
        writer._disk = recorder
        if writer._file is not None:
            writer._file = _File(writer._file, recorder)
        self._logs[p.name] = (p.incarnation, log, recorder)

    def end(self, p: Process) -> None:
        """Saves a stopped process's log for comparison at its next start. Idempotent."""
        tracked = self._logs.pop(p.name, None)
        if tracked is not None:
            self._ended[p.member_id] = tracked[1]

    def of(self, p: Process) -> DurableLog | None:
        """Returns the durable log of a running process, or None if it is not tracked."""
        tracked = self._logs.get(p.name)
        return None if tracked is None or tracked[0] != p.incarnation else tracked[1]

    def before(self, member_id: int) -> DurableLog | None:
        """Returns the log that was durable when the member last stopped."""
        return self._ended.get(member_id)

    def last_term(self, member_id: int) -> int:
        """Returns the term of the member's last durable entry, or 0 if unknown."""
        running = (self.of(p) for p in self.world.processes.values() if p.member_id == member_id)
        log = next(filter(None, running), None) or self.before(member_id)
        return 0 if log is None else log.term_at(log.last) or 0

    def after_failure(self, p: Process) -> str:
        """Describes the process's WAL operations after a disk failure. Empty if there were none."""
        tracked = self._logs.get(p.name)
        return "" if tracked is None or tracked[2] is None else tracked[2].after_failure

    def set_for_test(self, p: Process, log: DurableLog) -> None:
        """Sets a process's durable log. For tests of the invariants."""
        self._logs[p.name] = (p.incarnation, log, None)


def durable_logs(world: World) -> DurableLogs:
    """Returns the durable logs shared by the world's invariants."""
    return shared(DurableLogs, world)
