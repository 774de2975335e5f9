"""Outlier detection: temporarily ejects instances that keep failing."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvstore.client.transport.forks import reset_in_child

__all__ = ("OutlierPolicy", "Outliers")


@dataclass(frozen=True, slots=True)
class OutlierPolicy:
    """The settings of outlier detection."""

    consecutive_failures: int = 5
    ejection_s: float = 10.0
    """The base ejection time, which is multiplied by the instance's ejection count. Each healthy
    period of this length reduces the count by one."""
    ejection_max_s: float = 300.0
    max_ejected_percent: int = 50
    """The maximum percentage of instances that may be ejected. If all instances fail, the cause is
    probably elsewhere, and ejecting most of them would overload the rest."""
    least_ejected: int = 0
    """The number of instances that may be ejected regardless of `max_ejected_percent`."""


@dataclass(slots=True)
class _Record:
    failures: int = 0
    """The number of consecutive failures."""
    ejections: int = 0
    """The ejection count, which decreases while the instance is healthy."""
    until: float = 0.0


class Outliers:
    """A thread-safe outlier detector for the instances of one service.

    Args:
        policy: When to eject an instance, and for how long.
        clock: Monotonic clock in seconds.
    """

    def __init__(
        self,
        policy: OutlierPolicy = OutlierPolicy(),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.policy = policy
        self._clock = clock
        self._records: dict[str, _Record] = {}
        self._last_until = 0.0
        self._lock = reset_in_child(threading.Lock())

    def members(self, ids: Iterable[str]) -> None:
        """Sets the IDs of the current instances, and discards the records of all others."""
        with self._lock:
            self._records = {id: self._records.get(id) or _Record() for id in ids}

    def succeeded(self, id: str) -> None:
        """Records a successful call to the instance `id`."""
        record = self._records.get(id)
        if record is not None and (record.failures or record.ejections):
            with self._lock:
                record.failures = 0
                healthy_s = self._clock() - record.until
                each_s = self.policy.ejection_s  # 0 disables ejection
                if record.ejections and healthy_s >= each_s:
                    healthy_periods = int(healthy_s / each_s) if each_s else record.ejections
                    record.ejections = max(record.ejections - healthy_periods, 0)
                    record.until += healthy_periods * each_s

    def failed(self, id: str) -> bool:
        """Records a failure of the instance `id`. Returns True if this ejects it."""
        with self._lock:
            record = self._records.get(id)
            if record is None:
                return False
            record.failures += 1
            now = self._clock()
            if record.failures < self.policy.consecutive_failures or now < record.until:
                return False
            ejected_count = sum(each.until > now for each in self._records.values())
            within_limit = (ejected_count + 1) * 100 <= self.policy.max_ejected_percent * len(
                self._records
            )
            if not within_limit and ejected_count >= self.policy.least_ejected:
                return False
            record.ejections += 1
            record.failures = 0
            duration_s = min(self.policy.ejection_s * record.ejections, self.policy.ejection_max_s)
            record.until = now + duration_s
            self._last_until = max(self._last_until, record.until)
            return True

    def ejected(self) -> frozenset[str]:
        """Returns the IDs of the instances that are currently ejected."""
        now = self._clock()
        if now >= self._last_until:  # fast path: no instance is ejected
            return frozenset()
        records = self._records
        return frozenset(id for id, record in records.items() if record.until > now)
