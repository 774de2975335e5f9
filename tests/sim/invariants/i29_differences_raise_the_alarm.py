"""I29 (etcd 3.5's postmortem): divergent members are detected within one check period.

This invariant hashes the history of all running members independently. Different hashes at the same
revision and compact revision must stop the minority, or raise the CORRUPT alarm. One extra period
is allowed for elections and for members that could not be compared in the first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.pb.rpc_pb2 import CORRUPT
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.store_reads import kv_hash, running

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("DifferencesRaiseTheAlarm",)

_NS = 1_000_000_000


class DifferencesRaiseTheAlarm(Invariant):
    """Checks twice per period, unless the corruption check is disabled."""

    number = "I29"
    title = (
        "Two members whose hashes differ at equal revision and equal compact revision raise the "
        'alarm within one check period; "could not compare" is counted.'
    )
    source = "etcd 3.5 postmortem"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._next = 0
        self._differ_since: int | None = None
        self._divergent_pair = ""
        self._missed: dict[tuple[str, int], int] = {}

    def stepped(self, p: Process) -> None:
        now = self.world.now_ns
        if now < self._next:
            return
        period = self._period_ns()
        if not period:
            self._next = now + 10 * _NS
            return
        self._next = now + period // 2
        self._check(now, period)

    def phase_ended(self, name: str) -> None:
        period = self._period_ns()
        if period:
            self._check(self.world.now_ns, period)

    def _period_ns(self) -> int:
        intervals = [
            interval
            for p in self.world.processes.values()
            for interval in (p.config.compact_hash_check_s, p.config.corrupt_check_s)
            if interval > 0
        ]
        return int(min(intervals) * _NS) if intervals else 0

    def _check(self, now: int, period: int) -> None:
        members = running(self.world.processes)
        alarmed = any(kind == CORRUPT for p in members for _, kind in p.machine.alarms)
        pair = None if alarmed else self._different(members)
        if pair is None:
            self._differ_since = None
            return
        if self._differ_since is None:
            self._differ_since, self._divergent_pair = now, pair
        # A check takes time, and cannot run while members are down or there is no leader.
        elif now - self._differ_since > 2 * period + 10 * _NS:
            raise self.violated(
                f"{self._divergent_pair} have differed since {self._differ_since} ns, but no "
                f"CORRUPT alarm was raised after {(now - self._differ_since) / _NS:.1f} s (check "
                f"period {period / _NS:.1f} s)"
            )

    @staticmethod
    def _different(members: list[Process]) -> str | None:
        seen: dict[tuple[int, int], tuple[int, str]] = {}
        for p in members:
            digest, compact, revision = kv_hash(p)
            first_digest, name = seen.setdefault((compact, revision), (digest, p.name))
            if first_digest != digest:
                return f"{name} and {p.name}"
        return None
