"""Gray failures: hung or lost disks, throttled links and file descriptor exhaustion.

None of these reports a clear error. The affected member may become unusable, but the others must
keep working and no acknowledged write may be lost.
"""

from __future__ import annotations

import errno
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.network.listeners import (
    FILES_MIN,
    FILES_RECOMMENDED,
    ReservedFiles,
    reserved_files,
)
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.storage.disk import CrashPolicy, Hang
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.faults import Faults

__all__ = ("Hardware",)

_POLICIES: Final = tuple(CrashPolicy)
_DEFRAGMENT: Final = "/etcdserverpb.Maintenance/Defragment"
_REPLACE_AFTER_NS: Final = 20 * SECOND
"""The time after which the operator replaces a host with a hung disk."""


class Hardware:
    """Additional fault kinds for `Faults`."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._world = faults.cluster.world

    # ---- disks -----------------------------------------------------------------------------

    def hanging_disk(self, rng: Prng) -> bool:
        """Hangs a disk, temporarily or permanently."""
        leader = self._faults.cluster.leader()
        victim = leader if rng.chance(1, 2) else self._faults.victim(rng)
        if victim is None or victim.disk.hung:
            return False
        alone = not any(process.disk.hung for process in self._faults.cluster.live())
        victim.hang_disk(rng.pick(tuple(Hang)))
        if alone and rng.chance(1, 3) and self._faults.may_lose(victim):
            self._faults.lost(victim)
            self._world.fire("disk hangs for good")
            self._world.after(_REPLACE_AFTER_NS, self._give_up, victim)
        else:
            # The cluster cannot tolerate several hung disks for long.
            longest_s = rng.pick((5, 30)) if alone else 1
            duration_ns = rng.between(100 * MS, longest_s * SECOND)
            self._faults.undo_after(duration_ns, victim.free_disk)
        return True

    def leader_stall(self, rng: Prng) -> bool:
        """Stalls the leader's disk for about one lease TTL."""
        cluster = self._faults.cluster
        leader = cluster.leader()
        if leader is None or any(process.disk.hung for process in cluster.processes.values()):
            return False
        leader.hang_disk(rng.pick(tuple(Hang)))
        self._faults.undo_after(rng.between(500, 4_500) * MS, leader.free_disk)
        return True

    def slow_syncs(self, rng: Prng) -> bool:
        """Throttles the leader's disk, or all disks, for several lease TTLs."""
        cluster = self._faults.cluster
        leader = cluster.leader()
        disks = [process.disk for process in cluster.live()]
        if leader is None or any(disk.extra_ns for disk in disks):
            return False
        for disk in disks if rng.chance(1, 3) else [leader.disk]:
            disk.extra_ns = cluster.params.slow_sync_ns

        def undo() -> None:
            for disk in disks:
                disk.extra_ns = 0

        self._faults.undo_after(rng.between(10, 30) * SECOND, undo)
        return True

    def slow_defragment(self, rng: Prng) -> bool:
        """Starts a defragmentation that takes seconds, as it does on a large store."""
        leader = self._faults.cluster.leader()
        victim = leader if rng.chance(2, 3) else self._faults.victim(rng)
        if victim is None or victim.runtime is None or not victim.serving:
            return False
        took_ns = rng.between(500, 6_000) * MS
        victim.slow_down_defragmentation(took_ns // 4, took_ns)
        self._faults.undo_after(took_ns, lambda: None)
        self._faults.client_network.call(victim, _DEFRAGMENT, b"", 10 * SECOND, lambda _: None)
        return True

    def _give_up(self, victim: Process) -> None:
        """Marks the host for replacement by the operator."""
        victim.needs_replacement = True

    def lost_disk(self, rng: Prng) -> bool:
        """Restarts a host with an empty disk and its original flags."""
        victims = [p for p in self._faults.cluster.live() if self._faults.may_lose(p)]
        if not victims:
            return False
        victim = rng.pick(victims)
        self._faults.lost(victim)
        if rng.chance(1, 2):
            # The other hosts fail too and restart later, so the empty member has no peer to query.
            for process in self._faults.cluster.live():
                process.power_loss(rng.pick(_POLICIES))
                self._faults.stay_down(process, rng.between(1, 10) * SECOND)
        else:
            victim.kill()
        victim.lose_disk()
        self._faults.stay_down(victim, rng.between(0, 500) * MS)
        return True

    def lost_cache(self, rng: Prng) -> bool:
        """Kills a process and drops its disk's page cache without a reboot."""
        victim = self._faults.victim(rng)
        if victim is None:
            return False
        victim.kill()
        victim.disk.lose_cache(rng.pick(_POLICIES))
        return True

    # ---- other faults

    def few_descriptors(self, rng: Prng) -> bool:
        """Exhausts file descriptors, either through client connections or system-wide."""
        victim = self._faults.victim(rng)
        if victim is None or victim.at_connection_limit:
            return False
        disk, others = victim.disk, rng.chance(1, 4)
        reserved = (
            ReservedFiles(0, 0)
            if others
            else reserved_files(rng.pick((FILES_MIN, FILES_RECOMMENDED)))
        )
        victim.at_connection_limit, victim.unreachable = True, not reserved.for_members
        if not reserved.for_files:
            disk.open_errno = errno.ENFILE if others else errno.EMFILE

        def undo() -> None:
            victim.at_connection_limit = victim.unreachable = False
            disk.open_errno = 0

        self._faults.undo_after(rng.between(100, 5_000) * MS, undo)
        return True

    def narrow_link(self, rng: Prng) -> bool:
        """Throttles one host's links, whose bandwidth entries, pings and heartbeats share."""
        victim = self._faults.victim(rng)
        if victim is None:
            return False
        network, bytes_per_s = self._faults.cluster.network, rng.pick((3_000, 10_000, 50_000))
        names = [name for name in self._faults.cluster.processes if name != victim.name]
        pairs = [(victim.name, name) for name in names] + [(name, victim.name) for name in names]
        for source, target in pairs:
            network.throttle(source, target, bytes_per_s)

        def undo() -> None:
            for source, target in pairs:
                network.throttle(source, target, 0)

        self._faults.undo_after(rng.between(2, 20) * SECOND, undo)
        return True

    def other_settings(self, rng: Prng) -> bool:
        """Restarts one member with flags that differ from the other members'."""
        victim = self._faults.victim(rng)
        if victim is None or not victim.serving:
            return False
        victim.config = replace(victim.config, **self._settings(victim, rng))
        self._world.log(f"{victim.name} gets other settings")
        victim.stop()
        return True

    def _settings(self, victim: Process, rng: Prng) -> dict[str, Any]:
        params = self._faults.cluster.params
        return {
            "election_ms": params.election_ms * rng.pick((1, 2, 4)),
            "max_learners": rng.between(1, 3),
            "max_request_bytes": rng.pick((2_000, 1_572_864)),
            "max_txn_ops": rng.pick((4, 128)),
            "quota_bytes": params.quota_bytes * rng.pick((1, 2)),
            "compact_hash_check_s": params.hash_check_s * rng.pick((1, 2)),
            "snapshot_catchup_entries": rng.pick((0, 5, 5_000)),
            "pre_vote": params.pre_vote,
        }
