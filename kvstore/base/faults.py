"""Fault injection through named fault points.

A fault point is a call such as `point("wal.after_write")`. In production no fault is armed, and a
point costs one global lookup (about 40 ns). Points surround batches, commits and file operations,
never individual keys or entries.

For real processes, set `KVSTORE_FAULTS`, for example to
`wal.after_write=exit:17,snapshot.before_sync=eio`. `kvstore serve` logs a warning if the variable
is set, and fails to start if it is invalid. The actions are:

    exit          exits immediately with code 137 and flushes nothing, like kill -9
    sleep:50ms    blocks the calling thread (seconds work too: sleep:2s)
    eio, enospc   raises OSError, as if the operation had failed
    :17           after exit, eio or enospc: fires on the 17th hit only, not on every hit

Hits are numbered from 1 in each process. An injected log error exits with code 6, like a real one.
A snapshot error fails that snapshot, which is retried later. A peer error closes the connection.

The simulator calls `install` instead. It provides a handler that is called at every point and may
raise, and a function that decides whether `maybe` takes a rare but valid code path (see `CHOICES`).
In a server, `maybe` always returns False.

Hits are counted while a handler is installed or a fault is armed, which shows the points that a
test campaign never reached.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NoReturn

_LOG = logging.getLogger(__name__)

VARIABLE: Final = "KVSTORE_FAULTS"
EXIT_CODE: Final = 137
"""The exit code that a shell reports for a process killed by SIGKILL."""

POINTS: Final[Mapping[str, str]] = MappingProxyType(
    {
        # Writing the WAL.
        "wal.before_write": "before a batch is written to the WAL",
        "wal.after_write": "after a batch is written, before it is synced",
        "wal.before_sync": "before the WAL is synced",
        "wal.after_sync": "after the WAL is synced, before Raft is notified",
        "wal.before_segment": "after the full segment is synced, before the next one is created",
        "wal.segment_written": "after the new segment is written and synced under a temporary name",
        "wal.segment_named": "after the new segment is renamed, before the directory is synced",
        "wal.after_segment": "after the new, empty segment is durable",
        "wal.before_release": "before the segments covered by a snapshot are removed",
        "wal.segment_removed": "after one segment is removed, before the directory is synced",
        "wal.after_release": "after all covered segments are removed",
        "wal.before_reset": "before the WAL is reset to a received snapshot",
        "wal.reset_begun": "after the WAL is reset, before the old segments are removed",
        "wal.after_reset": "after the old segments are removed",
        "wal.tail_erased": "at startup, after a torn final write is truncated",
        "wal.refilled": "at startup, after a short segment is extended to its full size",
        "wal.closed": "after the WAL is marked as fully synced and closed",
        # Snapshot files, created locally or received.
        "snapshot.begun": "after the empty temporary file is created",
        "snapshot.piece": "after a chunk is written",
        "snapshot.before_sync": "after the file is written, before it is synced",
        "snapshot.after_sync": "after the file is synced, before it is verified",
        "snapshot.read_back": "after the file is verified, before it is renamed",
        "snapshot.after_rename": "after the file is renamed, before the directory is synced",
        "snapshot.after_dir_sync": "after the file is durable",
        "snapshot.pruned": "after an older snapshot is removed, before the directory is synced",
        # Building a store from a snapshot file.
        "rebuild.before": "before the store image is extracted from the snapshot",
        "rebuild.piece": "after a chunk of the image is written",
        "rebuild.after": "after the image is written next to the store",
        # The store and its file.
        "store.before_open": "before the store file is opened",
        "store.after_open": "after the store file is opened",
        "store.before_commit": "before a transaction is committed",
        "store.after_commit": "after a transaction is committed (store commits are never synced)",
        "store.before_copy": "before the store is copied to another file",
        "store.copy_piece": "after a chunk is read for a copy or a snapshot image",
        "store.after_copy": "after the copy is written and synced",
        "store.before_mark": "before the clean shutdown marker is changed",
        "store.after_mark": "after the marker is durably changed",
        "store.before_final_sync": "during a clean shutdown, before the store is synced",
        "store.after_final_sync": "after the final sync, while the store is still marked as in use",
        "store.set_aside": "after an untrusted store is renamed, before the directory is synced",
        # Replacing the store file, for defragmentation, a rebuild or a snapshot.
        "swap.before_rename": "after the store is closed, before its replacement is renamed",
        "swap.after_rename": "after the replacement is renamed, before the directory is synced",
        "swap.after_dir_sync": "after the replacement is durable, before it is opened",
        "swap.reopened": "after the store is reopened",
        # Applying committed entries.
        "apply.before": "before a batch of entries is applied",
        "apply.after": "after the batch is committed to the store, before clients are notified",
        "apply.answered": "after proposers and watchers are notified",
        "sweep.before_commit": "before a slice of the compaction sweep is committed",
        "sweep.after_commit": "after the slice is committed",
        # Bootstrap and recovery.
        "bootstrap.marked": "after a new member writes the marker that it has no WAL yet",
        "bootstrap.store_made": "after the store is created with the initial members",
        "bootstrap.snapshot_made": "after the first snapshot is created",
        "bootstrap.log_created": "after the WAL is created, before the marker is removed",
        "bootstrap.done": "after the marker is removed",
        "recovery.store_opened": "at startup, after a trusted store is opened",
        "recovery.log_opened": "at startup, after the WAL is read and verified",
        "recovery.rebuilt": "at startup, after the store is rebuilt",
        # Installing a received snapshot.
        "install.before": "before a received snapshot is installed",
        "install.log_reset": "after the WAL is reset, before the store is replaced",
        "install.store_replaced": "after the store is replaced",
        "install.after": "after the member resumes from the snapshot",
        # Messages between members.
        "peer.before_send": "before a frame of Raft messages is sent to a peer",
        "peer.after_send": "after the frame is written to the socket",
        "peer.received": "after a frame of Raft messages is received, before Raft processes it",
        "transfer.before_send": "before a snapshot file is sent",
        "transfer.chunk_sent": "after a chunk is sent",
        "transfer.sent": "after the receiver has the whole file",
        "transfer.announced": "after a peer announces a snapshot file",
        "transfer.chunk_received": "after received chunks are written",
        "transfer.received": "after the file is received and verified, before Raft processes it",
    }
)
"""All fault points, and when each is hit."""

CHOICES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "apply.wait": "skip applying in this loop iteration",
        "apply.one_entry": "apply a batch of a single entry",
        "sweep.one_revision": "sweep a single revision in this slice",
        "snapshot.now": "take a periodic snapshot regardless of log growth",
        "log.forgotten": "send a snapshot to a follower that is behind the in-memory log",
    }
)
"""The rare code paths that `maybe` can select."""

passed: Final[dict[str, int]] = dict.fromkeys(POINTS, 0)
"""The number of hits per point while a fault was armed or a handler installed."""
fired: Final[dict[str, int]] = dict.fromkeys((*POINTS, *CHOICES), 0)
"""The number of injected faults per point or choice, counted by the injecting code."""

_lock = threading.Lock()
_handler: Callable[[str], None] | None = None
_decide: Callable[[str], bool] | None = None


def point(name: str) -> None:
    """Hits a fault point. An armed fault or the simulator's handler may raise here."""
    if _handler is not None:
        with _lock:
            passed[name] += 1
        _handler(name)


def maybe(name: str) -> bool:
    """Returns whether to take a rare code path. Always False outside the simulator."""
    if _decide is None or not _decide(name):
        return False
    fired[name] += 1
    return True


def install(
    handler: Callable[[str], None] | None, decide: Callable[[str], bool] | None = None
) -> None:
    """Installs a process-wide handler for fault points and a decision function for `maybe`.

    None uninstalls them. One handler is enough, because the simulator knows which member is
    running.
    """
    global _handler, _decide
    _handler, _decide = handler, decide


# ---- KVSTORE_FAULTS ----------------------------------------------------------------------------


class FaultsError(ValueError):
    """KVSTORE_FAULTS is invalid. The message lists the valid values."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An action to inject at a fault point."""

    point: str
    action: str
    """One of "exit", "sleep", "eio" and "enospc"."""
    hit: int = 0
    """The 1-based hit on which the fault fires, or 0 for every hit."""
    seconds: float = 0.0

    def __str__(self) -> str:
        if self.action == "sleep":
            return f"{self.point}=sleep:{self.seconds * 1000:g}ms"
        return f"{self.point}={self.action}" + (f":{self.hit}" if self.hit else "")


_ERRORS: Final = {"eio": errno.EIO, "enospc": errno.ENOSPC}
_UNITS: Final = {"ms": 0.001, "s": 1.0}


def parse(text: str) -> tuple[Fault, ...]:
    """Parses the value of KVSTORE_FAULTS. Raises FaultsError."""
    faults = []
    for part in text.split(","):
        name, _, spec = part.strip().partition("=")
        if name not in POINTS:
            raise FaultsError(
                f"{VARIABLE}: unknown fault point {name!r}; valid points are {', '.join(POINTS)}"
            )
        action, colon, argument = spec.partition(":")
        try:
            faults.append(_fault(name, action, argument if colon else None))
        except ValueError:
            raise FaultsError(
                f"{VARIABLE}: invalid action {spec!r} for {name}; use exit, eio or enospc with an "
                "optional 1-based hit number (exit:17), or sleep with a duration (sleep:50ms, "
                "sleep:2s)"
            ) from None
    return tuple(faults)


def _fault(name: str, action: str, argument: str | None) -> Fault:
    """Creates a fault. Raises ValueError if the action or its argument is invalid."""
    if action == "sleep":
        for unit, seconds in _UNITS.items():
            number = (argument or "").removesuffix(unit)
            if number != argument and number.isascii() and number.isdigit():
                return Fault(name, action, seconds=int(number) * seconds)
        raise ValueError(argument)
    if action != "exit" and action not in _ERRORS:
        raise ValueError(action)
    hit = 0 if argument is None else int(argument)
    if hit < (argument is not None):
        raise ValueError(argument)
    return Fault(name, action, hit)


def arm(faults: Iterable[Fault]) -> None:
    """Arms the given faults in this process and logs a warning for each."""
    by_point: dict[str, list[Fault]] = {}
    for fault in faults:
        by_point.setdefault(fault.point, []).append(fault)
        _LOG.warning("fault injection enabled by %s, for testing only: %s", VARIABLE, fault)
    if not by_point:
        return

    counts = dict.fromkeys(by_point, 0)

    def on_hit(name: str) -> None:
        if name not in by_point:
            return
        with _lock:
            # Threads may hit a point concurrently, and each needs a distinct hit number.
            counts[name] += 1
            hit = counts[name]
            due = [fault for fault in by_point[name] if fault.hit in (0, hit)]
            fired[name] += len(due)
        for fault in due:
            _inject(fault)

    install(on_hit)


def _inject(fault: Fault) -> None:
    if fault.action == "exit":
        _exit(fault)
    _LOG.warning("fault point: %s", fault)
    if fault.action == "sleep":
        time.sleep(fault.seconds)
        return
    number = _ERRORS[fault.action]
    raise OSError(number, f"{os.strerror(number)} (armed: {fault})")


def _exit(fault: Fault) -> NoReturn:
    # Bypass the logger, because the process exits before its thread could write.
    os.write(2, f"fault point: {fault}\n".encode())
    os._exit(EXIT_CODE)
