"""Finds the open streams that a change of rules may have denied. Performs no I/O.

A report lacks a stream's token and most of its headers, so `reauthorization` cannot always decide.
Such a stream is closed if the rules have become stricter in a way that could affect it. A client
that is still allowed reconnects.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.extensions.mesh.limits import STREAM_REPORT_INTERVAL_S
from kvstore.extensions.mesh.policy.reauthorization import (
    ActiveRules,
    OpenStream,
    Rules,
    may_be_newly_denied,
)

_FIRST_REPORT_S: Final = STREAM_REPORT_INTERVAL_S + 2
"""The highest expected age of a stream when it is first checked."""
_RETENTION_S: Final = 6 * STREAM_REPORT_INTERVAL_S
"""How long a stream that is not reported again is remembered."""


class RuleHistory:
    """The rules under which a proxy's open streams were last known to be allowed."""

    def __init__(self) -> None:
        self._versions: dict[str, list[tuple[float, Sequence[Rules]]]] = {}
        """The recent rules of each route configuration, each with the time of its activation."""
        self._checked: dict[OpenStream, tuple[float, Sequence[Rules]]] = {}

    def doubtful(
        self, active: ActiveRules, streams: Iterable[OpenStream], now: float
    ) -> list[OpenStream]:
        """Returns the reported streams that may no longer be allowed. `now` is a Unix time."""
        self._record(active, now)
        found = []
        for each in streams:
            rules = active.requests.get(each.location, ())
            _, before = self._checked.get(each) or self._version_at(each, now - _FIRST_REPORT_S)
            if each.method and may_be_newly_denied(each, before, rules):
                found.append(each)
            else:
                self._checked[each] = now, rules
        self._checked = {
            each: last for each, last in self._checked.items() if now - last[0] < _RETENTION_S
        }
        return found

    def _record(self, active: ActiveRules, now: float) -> None:
        self._versions = {name: self._versions.get(name, []) for name in active.requests}
        for name, versions in self._versions.items():
            if not versions or versions[-1][1] != active.requests[name]:
                versions.append((active.updated.get(name, now), active.requests[name]))
            while len(versions) > 1 and versions[1][0] < now - _FIRST_REPORT_S:
                del versions[0]

    def _version_at(self, stream: OpenStream, time: float) -> tuple[float, Sequence[Rules]]:
        """Returns the last rules that are known to predate a time. Without any, all are new."""
        older = [each for each in self._versions.get(stream.location, ()) if each[0] <= time]
        return older[-1] if older else (time, ())
