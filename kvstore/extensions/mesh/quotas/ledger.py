"""Quota accounting on the leader. Members obtain small grants and admit requests from them.

1. A request counts toward the current window of each limit in its plan. Windows are aligned to the
   second, minute, hour, day or month of the leader's clock (UTC). Other members receive a grant's
   lifetime and measure it with a monotonic clock.
2. A member is granted what its waiting requests need, plus a small reserve. The other members
   together hold at most 1% of a quota unused, and less as the quota runs out. Small quotas are
   therefore counted request by request.
3. The leader persists its totals after each 1% of the quota, and grants at most another 1% until
   that write completes. This bounds a new leader's error.
4. Clock changes do not undo grants. If a new leader's clock is behind its predecessor's, grants
   from a later window count toward the current one. A wrong clock therefore cannot block a client
   for longer than one window, or grant more than one quota in one of its own windows.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from kvstore.base.parsing.go_values import json_object
from kvstore.base.timestamps import rfc3339
from kvstore.extensions.mesh.quotas.records import DAY_MS, MONTH_MS, UNIT_NAMES, UNITS, Limit
from kvstore.model.times import milliseconds

STEPS: Final = 100
"""Number of increments in which a quota is persisted. Other members may hold one increment
unused."""
PERSISTED_WINDOW_MIN_MS: Final = 60_000
"""Shortest persisted window, in milliseconds. Shorter windows expire before a new leader takes
over."""

Starts = tuple[tuple[int, int], ...]
"""The windows that a grant counts toward, each as (length, start) in milliseconds."""


class Grant(NamedTuple):
    """The requests granted to a member for a client. Zero means that the quota is exhausted."""

    calls: int
    left_ms: int
    """The grant's remaining lifetime."""
    most: int
    """The limit that is exhausted or closest to exhaustion."""
    length_ms: int
    rest: int
    """The part of that limit that has not been granted."""
    reset_ms: int
    """The time until that limit resets."""
    starts: Starts


class _Window:
    """The total granted for one limit in one window."""

    __slots__ = ("granted", "start_ms", "written")

    def __init__(self, start_ms: int, granted: int = 0) -> None:
        self.start_ms = start_ms
        self.granted = granted
        self.written = granted
        """The persisted part, which a new leader would see."""

    def move(self, start_ms: int) -> None:
        """Moves to the window that starts at this time. The totals are reset only if it is
        later."""
        if start_ms > self.start_ms:
            self.granted = self.written = 0
        self.start_ms = start_ms


RecordedTotals = tuple[tuple[_Window, int, int], ...]
"""Windows with their start times and granted totals at the time of a record."""


class Ledger:
    """The quota state of one leader, for the duration of its leadership."""

    def __init__(self, members: int, stored: Callable[[str], bytes] = lambda _client: b"") -> None:
        """Initializes the ledger. `stored` returns the record that earlier leaders persisted for a
        client."""
        self.members = members
        self._stored = stored
        self._accounts: dict[str, dict[int, _Window]] = {}
        """Keyed by client and window length."""
        self._due: dict[str, None] = {}
        self._limits: dict[str, Sequence[Limit]] = {}
        """Each client's limits at its last grant."""

    def grant(self, client: str, limits: Sequence[Limit], requested: int, now_ms: int) -> Grant:
        """Grants requests to a member that has `requested` requests waiting."""
        assert limits, "a grant requires at least one limit"
        account = self._account(client)
        self._limits[client] = limits
        calls = requested + min(self._spare(each, account, now_ms) for each in limits)
        nearest, least, reset_ms, left_ms = limits[0], -1, 0, 0
        for limit in limits:
            window = self._window(account, limit.length_ms, now_ms)
            ends_ms = _end(limit.length_ms, window.start_ms) - now_ms
            rest = max(0, limit.most - window.granted)
            # If several limits are exhausted, the longest determines the retry time.
            if least < 0 or rest < least or rest == 0:
                nearest, least, reset_ms = limit, rest, ends_ms
            left_ms = min(left_ms, ends_ms) if left_ms else ends_ms
        calls = min(calls, least)
        for limit in limits:
            account[limit.length_ms].granted += calls
        if calls and self._unwritten(client, STEPS * 2):
            self._due[client] = None
        return Grant(
            calls,
            left_ms,
            nearest.most,
            nearest.length_ms,
            least - calls,
            reset_ms,
            tuple((limit.length_ms, account[limit.length_ms].start_ms) for limit in limits),
        )

    def give_back(self, client: str, starts: Iterable[Sequence[int]], calls: int) -> None:
        """Returns a member's unused requests to the quota."""
        account = self._account(client)
        for length_ms, start_ms in starts:
            window = account.get(length_ms)
            if window is not None and window.start_ms == start_ms:
                window.granted = max(0, window.granted - calls)

    def discard(self, client: str) -> None:
        """Discards the state of a deleted client, including its per-service quotas."""
        for table in (self._accounts, self._due, self._limits):
            for name in [each for each in table if each.partition("/")[0] == client]:
                del table[name]

    # ---- persistence ---------------------------------------------------------------------------

    @property
    def due(self) -> list[str]:
        """The clients whose totals must be persisted."""
        return list(self._due)

    def must_write(self, client: str) -> bool:
        """Returns whether a record must be persisted before a grant is released."""
        return self._unwritten(client, STEPS)

    def record(self, client: str) -> tuple[bytes, RecordedTotals]:
        """Returns the record to persist, and the value to pass to `written` afterward."""
        self._due.pop(client, None)
        account = self._accounts.get(client, {})
        persisted = {
            length: each for length, each in account.items() if length >= PERSISTED_WINDOW_MIN_MS
        }
        record_json = {
            UNIT_NAMES[length]: [each.start_ms, each.granted] for length, each in persisted.items()
        }
        counted = tuple((each, each.start_ms, each.granted) for each in persisted.values())
        return json.dumps(record_json, separators=(",", ":")).encode(), counted

    def written(self, counted: RecordedTotals) -> None:
        """Marks a record as committed."""
        for window, start_ms, granted in counted:
            if window.start_ms == start_ms:
                window.written = granted

    def not_written(self, clients: Iterable[str]) -> None:
        """Marks these clients as due again because their records could not be persisted."""
        self._due.update(dict.fromkeys(clients))

    def _unwritten(self, client: str, steps: int) -> bool:
        account = self._accounts.get(client, {})
        return any(
            account[each.length_ms].granted - account[each.length_ms].written > each.most // steps
            for each in self._limits.get(client, ())
            if each.length_ms >= PERSISTED_WINDOW_MIN_MS and each.length_ms in account
        )

    # ---- windows -------------------------------------------------------------------------------

    def _spare(self, limit: Limit, account: dict[int, _Window], now_ms: int) -> int:
        """Returns the reserve that a member may be granted beyond its waiting requests."""
        rest = limit.most - self._window(account, limit.length_ms, now_ms).granted
        return min(limit.most // (STEPS * max(1, self.members - 1)), max(0, rest // 4))

    def _window(self, account: dict[int, _Window], length_ms: int, now_ms: int) -> _Window:
        start_ms = _start(length_ms, now_ms)
        window = account.get(length_ms)
        if window is None:
            window = account[length_ms] = _Window(start_ms)
        elif window.start_ms != start_ms:
            window.move(start_ms)
        return window

    def _account(self, client: str) -> dict[int, _Window]:
        account = self._accounts.get(client)
        if account is None:
            account = self._accounts[client] = _read(self._stored(client))
        return account


def _start(length_ms: int, now_ms: int) -> int:
    """Returns the start of the window that contains `now_ms`."""
    if length_ms != MONTH_MS:
        return now_ms - now_ms % length_ms
    return milliseconds(rfc3339(now_ms)[: len("2026-01")] + "-01T00:00:00Z")


def _end(length_ms: int, start_ms: int) -> int:
    """Returns the end of the window that starts at `start_ms`."""
    if length_ms != MONTH_MS:
        return start_ms + length_ms
    return _start(length_ms, start_ms + 32 * DAY_MS)


def _read(value: bytes) -> dict[int, _Window]:
    """Parses an earlier leader's record. An invalid record counts as nothing granted."""
    found: dict[int, _Window] = {}
    for unit, window in json_object(value).items():
        match window:
            case [int(start_ms), int(granted)] if unit in UNITS and granted >= 0:
                found[UNITS[unit]] = _Window(start_ms, granted)
    return found
