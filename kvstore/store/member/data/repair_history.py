"""Records a member's repairs across restarts, so that a failing disk is noticed."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.store.storage.disk import Disk, replace_file
from kvstore.store.storage.errors import StorageError

_LOG = logging.getLogger(__name__)

STORE: Final = "store"
SNAPSHOT: Final = "snapshot"
LOG: Final = "log"
FROM_PEERS: Final = "peers"
"""The kinds of repairs: of one kind of file from the others, or of the log from the peers."""
KINDS: Final = (STORE, SNAPSHOT, LOG, FROM_PEERS)

_RECENT_MAX: Final = 200
_REASON_CHARS_MAX: Final = 400
_WINDOW_S: Final = 3600.0
_UNDELAYED: Final = 3
_DELAY_STEP_S: Final = 1.0


class Repair(NamedTuple):
    """One repair."""

    time_s: float
    """Unix time."""
    kind: str
    reason: str


class RepairHistory:
    """The repairs of one data directory. A missing or corrupt file is an empty history."""

    def __init__(self, disk: Disk, path: Path, wall_s: Callable[[], float]) -> None:
        self._disk = disk
        self._path = path
        self._wall_s = wall_s
        self.totals: Counter[str] = Counter(dict.fromkeys(KINDS, 0))
        """The number of repairs of each kind."""
        self.recent: list[Repair] = []
        """The latest repairs, oldest first."""
        with suppress(OSError, StorageError, ValueError, TypeError, KeyError, AttributeError):
            with closing(disk.open(path)) as file:
                stored = json.loads(file.read_at(0, file.size()))
            totals = Counter({kind: int(stored["totals"].get(kind, 0)) for kind in KINDS})
            self.recent = [Repair(float(at), *texts) for at, *texts in stored["recent"]]
            self.totals = totals

    def record(self, kind: str, reason: object) -> None:
        """Adds a repair. A failure to save it is only logged, because the repair matters more."""
        self.totals[kind] += 1
        repair = Repair(self._wall_s(), kind, str(reason)[:_REASON_CHARS_MAX])
        self.recent = [*self.recent, repair][-_RECENT_MAX:]
        data = json.dumps({"totals": self.totals, "recent": self.recent}).encode()
        try:
            replace_file(self._disk, self._path, data)
        except (OSError, StorageError) as error:
            _LOG.warning("cannot record a repair in %s: %s", self._path, error)

    def delay_s(self) -> float:
        """Returns how long a repair from peers must wait, because each costs them an election."""
        now_s = self._wall_s()
        ages = [now_s - each.time_s for each in self.recent if each.kind == FROM_PEERS]
        ages = [age for age in ages if 0 <= age < _WINDOW_S]
        return max((len(ages) - _UNDELAYED) * _DELAY_STEP_S - min(ages, default=0.0), 0.0)
