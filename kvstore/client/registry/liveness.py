"""Tracks which instances are down, although they are still registered. Does no I/O.

Outlier detection limits how many instances it ejects, because errors often have a common cause.
An instance that does not respond is of no use however many others fail, so it is skipped until it
responds to a probe. A probe is an ordinary request, preferably one that can be retried elsewhere.

After a timeout, the first probe has a timeout of one second, which leaves time for a retry. So that
a slow instance passes, every second probe waits twice as long, every fourth four times as long, and
so on. Calls that cannot be retried are used as probes only after twice the probe interval.

A cancellation counts as a timeout if the request had waited for at least 40 ms, and for longer than
the service's latest response took. An instance whose own latest response took even longer is
excused once. A request that times out more than once and never succeeds is taken to be slow itself,
so its instances stay in use.

Probes after a cancellation are shorter than the canceled request, so that their callers have time
for a retry. One in 30 is not, because later callers may wait longer. If the instance's own latest
response shows that some do, neither is the first, the second, the fourth and so on.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from kvstore.client.registry.limits import (
    CONNECTION_FAILURES_MAX,
    PROBE_INTERVAL_MAX_S,
    PROBE_INTERVAL_S,
    PROBE_RESERVE_S,
    PROBE_TIMEOUT_MAX_S,
    PROBE_TIMEOUT_MIN_S,
    STALL_MIN_S,
    UNAVAILABLE_RESPONSES_MAX,
    UNLIMITED_PROBE_PERIOD,
)
from kvstore.client.registry.values import Instance
from kvstore.client.transport.forks import reset_in_child

__all__ = ("Liveness",)


@dataclass(slots=True)
class _Record:
    """An instance whose latest attempt failed."""

    failures: int = 0
    unresponsive: bool = False
    failed_at: float = 0.0
    """The time of the latest failure or probe."""
    probes: int = 0
    stalled: bool = False
    """Whether an attempt has timed out."""
    canceled_s: float = 0.0
    """The longest time after which a caller has canceled an attempt."""
    excused: bool = False
    """Whether the latest failure is attributed to its request."""

    @property
    def down(self) -> bool:
        limit = CONNECTION_FAILURES_MAX if self.unresponsive else UNAVAILABLE_RESPONSES_MAX
        return not self.excused and (self.stalled or self.failures >= limit)


class Liveness:
    """What the latest attempts have shown about the instances of one service. Thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.generation = 0
        """Increases whenever an instance is added or registers again."""
        self._clock = clock
        self._instances: Sequence[Instance] = ()
        self._processes: dict[str, object] = {}
        self._failing: dict[str, _Record] = {}
        self._responded_at: dict[str, float] = {}
        self._latency_s = 0.0
        self._latency_of: dict[str, float] = {}
        self._canceled: set[str] = set()
        """The IDs of the instances with a cancellation since their latest response."""
        self._lock = reset_in_child(threading.Lock())

    def track(self, instances: Sequence[Instance]) -> None:
        """Sets the current instances. One that has registered again starts without a record."""
        if instances is self._instances:
            return
        processes: dict[str, object] = {
            each.id: (each.create_revision, each.lease, each.address, each.port)
            for each in instances
        }
        with self._lock:
            same = {id for id, each in processes.items() if self._processes.get(id) == each}
            self.generation += len(same) < len(processes)
            self._instances, self._processes = instances, processes
            self._failing = {id: each for id, each in self._failing.items() if id in same}
            self._latency_of = {id: each for id, each in self._latency_of.items() if id in same}
            self._canceled &= same
            self._responded_at = {id: self._responded_at.get(id, -math.inf) for id in processes}

    def responded(self, id: str, waited_s: float) -> None:
        """Records a response that took `waited_s` seconds, or 0 if that is unknown."""
        with self._lock:
            self._failing.pop(id, None)
            self._latency_s = waited_s or self._latency_s
            self._latency_of[id] = waited_s
            self._canceled.discard(id)
            self._responded_at[id] = self._clock()

    def failed(
        self, id: str, stall_s: float, *, unresponsive: bool, canceled: bool = False
    ) -> bool:
        """Records a failed attempt. Returns whether the instance is down because of it.

        `stall_s` is the time after which it timed out, or 0 for other failures. If the instance
        kept serving other requests in the meantime, only this request is at fault.
        """
        now = self._clock()
        with self._lock:
            if id not in self._processes or self._responded_at[id] > now - stall_s / 2:
                return False
            record = self._failing.setdefault(id, _Record())
            was_down = record.down
            record.failures += 1
            record.unresponsive = unresponsive
            record.failed_at = now
            record.stalled |= stall_s > 0
            record.canceled_s = max(record.canceled_s, stall_s if canceled else 0.0)
            record.excused = False
            return record.down and not was_down

    def set_excused(self, ids: Iterable[str], excused: bool) -> None:
        """Sets whether the instances stay in use in spite of their latest failure."""
        with self._lock:
            for id in self._failing.keys() & ids:
                self._failing[id].excused = excused

    def is_stall(self, id: str, waited_s: float) -> bool:
        """Returns whether a response should have arrived within `waited_s` seconds.

        A slow response excuses its instance only once, because the instance may have hung since.
        """
        with self._lock:
            if waited_s < max(STALL_MIN_S, self._latency_s):
                return False
            is_repeated = id in self._canceled
            self._canceled.add(id)
            return is_repeated or waited_s >= self._latency_of.get(id, 0.0)

    def unresponsive(self) -> set[str]:
        """Returns the IDs of the instances that did not respond to their latest attempt."""
        with self._lock:
            return {id for id, each in self._failing.items() if each.unresponsive}

    def alternatives(self, id: str) -> int:
        """Returns the number of other instances whose latest attempt has not failed."""
        return len(self._processes) - len(self._failing) - (id not in self._failing)

    def all_failing(self) -> bool:
        """Returns whether the latest attempt on every instance has failed."""
        return len(self._failing) == len(self._processes)

    def all_unresponsive(self) -> bool:
        """Returns whether no instance responded to its latest attempt."""
        return self.all_failing() and len(self.unresponsive()) == len(self._processes)

    def to_skip(self, *, probe: bool, retryable: bool) -> tuple[set[str], set[str]]:
        """Returns the IDs of the instances that are down, and of those to skip even if all are.

        With `probe`, the first set omits the instances for which a probe is due. Without it, as in
        a retry, a single failure is enough to skip an instance.
        """
        with self._lock:
            down = {id: each for id, each in self._failing.items() if each.down or not probe}
            fewest = min((each.failures for each in down.values()), default=0)
            due = self._probes_due(retryable) if probe and down else ()
            return (
                {id for id in down if id not in due},
                {id for id, each in down.items() if each.failures > fewest},
            )

    def begin_probe(self, id: str, remaining_s: float, *, retryable: bool) -> float:
        """Starts a probe if one is due for `id`. Returns the attempt's timeout, or infinity.

        The timeout leaves time for another instance. A cancellation is not known in advance, so the
        time of an earlier one stands in for it. Most probes are short, so that a hung instance
        delays few calls, but some are ever longer, so that a slow instance passes.
        """
        with self._lock:
            record = self._failing.get(id)
            if record is None or id not in self._probes_due(retryable):
                return math.inf
            record.probes += 1
            record.failed_at = self._clock()
            if not retryable or self.all_failing():
                return math.inf
            scale = record.probes & -record.probes  # 1, 2, 1, 4, 1, 2, 1, 8, ...
            limit_s = math.inf
            if record.stalled and record.probes % UNLIMITED_PROBE_PERIOD:
                latency_s = self._latency_of.get(id, 0.0)
                limit_s = max(scale * PROBE_TIMEOUT_MAX_S, 2 * latency_s)
                # A call that is canceled within the instance's latency fails there in any case.
                if latency_s <= record.canceled_s or record.probes != scale:
                    remaining_s = min(remaining_s, record.canceled_s or math.inf)
            spare_s = remaining_s - PROBE_RESERVE_S - 2 * self._latency_s
            share_s = max(remaining_s / 2, min(remaining_s * (1 - 0.5 / scale), spare_s))
            return max(min(limit_s, share_s), 2 * self._latency_s, PROBE_TIMEOUT_MIN_S)

    def _probes_due(self, retryable: bool) -> set[str]:
        """Instances that time out take turns, so that their probes delay few requests in total.

        Requests that cannot be retried wait twice as long, so they probe only if no other does.
        """
        now, stalled = self._clock(), sum(each.stalled for each in self._failing.values())
        return {
            id
            for id, each in self._failing.items()
            if each.down
            and now - each.failed_at
            >= min(PROBE_INTERVAL_S * (each.probes + 1), PROBE_INTERVAL_MAX_S)
            * (stalled if each.stalled else 1)
            * (1 if retryable else 2)
        }
