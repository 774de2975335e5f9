"""The watches of all connections to one member, indexed by path."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from kvstore.base.memory import MEMORY, Reservation
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.znodes.paths import parent_of
from kvstore.store.statemachine.znodes.types import EventType

# The modes of a watcher on a path are a set of these bits.
CHILDREN: Final = 1
DATA: Final = 2
PERSISTENT: Final = 4
RECURSIVE: Final = 8

KINDS: Final = {
    1: CHILDREN,
    2: DATA,
    3: CHILDREN | DATA | PERSISTENT | RECURSIVE,
    4: PERSISTENT,
    5: RECURSIVE,
}
"""The modes that each watcher type of checkWatches and removeWatches selects."""

_TRIGGERED: Final = {
    EventType.CREATED: DATA | PERSISTENT | RECURSIVE,
    EventType.DATA_CHANGED: DATA | PERSISTENT | RECURSIVE,
    EventType.DELETED: CHILDREN | DATA | PERSISTENT | RECURSIVE,
    EventType.CHILDREN_CHANGED: CHILDREN | PERSISTENT,
}
_ONE_SHOT: Final = CHILDREN | DATA
_SLICE_WATCHES: Final = 2048
_WATCH_OVERHEAD_BYTES: Final = 360
"""The approximate memory that a watch uses in addition to its path."""


class WatchTable[W: Hashable]:
    """Maps paths to watchers. A watcher receives an event once, however many watches match."""

    def __init__(self) -> None:
        self.count = 0
        """The number of (watcher, path) pairs."""
        self._by_path: dict[str, dict[W, int]] = {}
        self._by_watcher: dict[W, dict[str, Callable[[], None]]] = {}
        """The watched paths, each with the function that stops counting it for its user."""
        self._reservations: dict[W, Reservation] = {}
        self._recursive = 0

    def modes(self, watcher: W, path: str) -> int:
        """Returns the modes in which a watcher watches a path."""
        watchers = self._by_path.get(path)
        return watchers.get(watcher, 0) if watchers else 0

    def add(self, watcher: W, path: str, mode: int, client: str, limits: UserLimits) -> bool:
        """Adds a watch for a client's address, and counts it for the client's user. Returns False
        if the member has no memory for it. Idempotent."""
        before = self.modes(watcher, path)
        if before & mode == mode:
            return True
        if not before:
            reservation = self._reservations.get(watcher)
            if reservation is None:
                reservation = self._reservations[watcher] = Reservation(MEMORY.state, client)
            if not reservation.try_grow(len(path) + _WATCH_OVERHEAD_BYTES):
                reservation.share.rejections += 1
                return False
        self._by_path.setdefault(path, {})[watcher] = before | mode
        self._recursive += bool(mode & ~before & RECURSIVE)
        if not before:
            self.count += 1
            self._by_watcher.setdefault(watcher, {})[path] = limits.count_watch()
        return True

    def remove(self, watcher: W, path: str, modes: int) -> None:
        """Removes those of a watcher's watches on a path that have one of `modes`."""
        before = self.modes(watcher, path)
        if not before & modes:
            return
        self._recursive -= bool(before & modes & RECURSIVE)
        watchers = self._by_path[path]
        if before & ~modes:
            watchers[watcher] = before & ~modes
            return
        del watchers[watcher]
        if not watchers:
            del self._by_path[path]
        self.count -= 1
        remove_watch = self._by_watcher[watcher].pop(path)
        remove_watch()
        self._reservations[watcher].charge(-len(path) - _WATCH_OVERHEAD_BYTES)

    def remove_watcher(self, watcher: W) -> Job[None]:
        """Removes all watches of a watcher."""
        for at, path in enumerate(list(self._by_watcher.get(watcher, ())), 1):
            self.remove(watcher, path, KINDS[3])
            if at % _SLICE_WATCHES == 0:
                yield
        self._by_watcher.pop(watcher, None)
        self._reservations.pop(watcher, None)

    def may_trigger(self, path: str) -> bool:
        """Returns false if no change of a node, not even its creation, would trigger a watch."""
        watched = self._by_path
        return self.count > 0 and (
            self._recursive > 0 or path in watched or parent_of(path) in watched
        )

    def trigger(self, kind: EventType, path: str) -> list[W]:
        """Returns the watchers to notify of an event, and removes their one-shot watches."""
        triggered = _TRIGGERED[kind]
        found: list[W] = []
        if watchers := self._by_path.get(path):
            found = [watcher for watcher, modes in watchers.items() if modes & triggered]
            for watcher in found:
                self.remove(watcher, path, triggered & _ONE_SHOT)
        if not (self._recursive and triggered & RECURSIVE):
            return found
        while len(path) > 1:
            path = path.rpartition("/")[0] or "/"
            if watchers := self._by_path.get(path):
                found += [watcher for watcher, modes in watchers.items() if modes & RECURSIVE]
        return list(dict.fromkeys(found))
