"""Finds new log entries without rescanning the whole log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from raft.types import Entry
from tests.sim.tracking.internals import entries_between, entry_at, log_of, newest_entry

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("LogTails",)


class _Seen(NamedTuple):
    last: int
    newest: Entry | None
    commit: int


class LogTails:
    """Tracks the last entry of each log, comparing entries by identity.

    Only entries above the previously seen commit index can have been replaced. I8 checks that
    committed entries never change.
    """

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}

    def reset(self, p: Process) -> None:
        """Discards the process's position, so that the next call scans its whole log."""
        self._seen.pop(p.name, None)

    def new_entries(self, p: Process) -> tuple[int, Sequence[Entry]] | None:
        """Returns (first index that may have changed, entries from that index), or None if the log
        is unchanged."""
        log = log_of(p)
        last, newest = log.last_index, newest_entry(log)
        seen = self._seen.get(p.name)
        if seen is None:
            start = log.first_index
        elif seen.last == last and (newest is seen.newest or newest is None):
            return None
        elif log.base_index >= seen.last or entry_at(log, seen.last) is seen.newest:
            start = seen.last + 1
        else:
            start = seen.commit + 1
        self._seen[p.name] = _Seen(last, newest, log.commit)
        return start, entries_between(log, start, last)
