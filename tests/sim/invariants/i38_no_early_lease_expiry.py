"""I38 (etcd's lessor): no lease expires before its last keep-alive + TTL, in true time.

The limit allows for clock drift (90 to 110% of true time) and also holds across leader changes. A
renewal is timed at the lessor, and applies once the client has received the response.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.internals import command_in

if TYPE_CHECKING:
    from kvstore.errors import EtcdError
    from kvstore.store.member.callbacks import Done
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("NoEarlyLeaseExpiry",)

_NS = 1_000_000_000
_FASTEST_PERCENT = 110
"""The maximum clock rate."""


class NoEarlyLeaseExpiry(Invariant):
    """Tracks each lease's earliest allowed expiry, extended by every acknowledged renewal."""

    number = "I38"
    title = (
        "A lease is never revoked by expiry before (last successful keep-alive + TTL) in true "
        "time, less the declared drift; after a leader change every lease gets at least its "
        "remaining, or full, TTL again."
    )
    source = "etcd lessor"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._granted: dict[int, int] = {}
        """The true time at which each lease's grant was first applied."""
        self._renewed: dict[int, int] = {}
        """The true time at which a lessor last renewed each lease."""
        self._earliest: dict[int, int] = {}
        """The earliest true time at which each lease may expire."""

    def started(self, p: Process) -> None:
        lessor = p.core.lessor
        try_renew, renew = lessor.try_renew, lessor.renew

        def at_once(lease_id: int, now: float) -> int:
            ttl_s = try_renew(lease_id, now)
            if ttl_s:
                self._renewed[lease_id] = self.world.now_ns
            return ttl_s

        def batch(
            lease_ids: Sequence[int], now: float, done: Done[list[int]], **wait: bool
        ) -> None:
            began_ns = self.world.now_ns

            def responded(ttls: list[int] | None, error: EtcdError | None) -> None:
                for lease_id, ttl_s in zip(lease_ids, ttls or (), strict=False):
                    if ttl_s > 0:
                        self._renewed[lease_id] = max(began_ns, self._renewed.get(lease_id, 0))
                done(ttls, error)

            renew(lease_ids, now, responded, **wait)

        lessor.try_renew = at_once  # type: ignore[method-assign]
        lessor.renew = batch  # type: ignore[method-assign]

    def lease_event(self, kind: str, lease_id: int, ttl_s: float, p: Process) -> None:
        since = (self._granted if kind == "granted" else self._renewed).get(lease_id)
        if kind not in ("granted", "renewed") or since is None or ttl_s <= 0:
            return
        end = since + int(ttl_s * _NS) * 100 // _FASTEST_PERCENT
        self._earliest[lease_id] = max(end, self._earliest.get(lease_id, 0))

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        now = self.world.now_ns
        for item in self._canon.read(p, entries, results):
            if not item.first:
                continue
            kind, expected = item.canon.kind, item.canon.expected
            if kind == CommandKind.LEASE_GRANT and item.result.error is None:
                command, _ = command_in(item.entry)
                assert command is not None
                lease_id = LeaseGrantRequest.FromString(command.payload).ID
                self._granted[lease_id] = now
                self._renewed.pop(lease_id, None)
                self._earliest.pop(lease_id, None)
            elif kind == CommandKind.LEASE_EXPIRE and expected is not None:
                for lease_id in expected.revoked:
                    self._check(lease_id, item.entry, now)

    def _check(self, lease_id: int, entry: Entry, now: int) -> None:
        earliest = self._earliest.get(lease_id, 0)
        if now < earliest:
            raise self.violated(
                f"lease {lease_id} was expired by entry {entry.index} of term {entry.term} "
                f"{(earliest - now) / _NS:.3f} s early (at {now} ns; granted at "
                f"{self._granted.get(lease_id)}, last renewed at {self._renewed.get(lease_id)})"
            )
