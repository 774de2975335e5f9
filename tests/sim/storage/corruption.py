"""Injects corruption at rest: flipped bits and lost sectors.

With `within_atlas`, a member is corrupted only if a quorum of intact members has all its entries on
disk. Other seeds may corrupt any member once enough operations have succeeded, because the cluster
may never recover. The corruption is always detectable by checksums.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from kvstore.store.storage.limits import SECTOR_BYTES
from tests.sim.cluster import Cluster
from tests.sim.params import MIN_SUCCESSFUL_OPERATIONS
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.storage.damage import record_snapshot_damage, witnessed_bytes
from tests.sim.workloads.clients import Recorder

__all__ = ("Corruptor",)


class Corruptor:
    """Selects members to corrupt and corrupts their files."""

    def __init__(self, cluster: Cluster, recorder: Recorder) -> None:
        self._recorder = recorder
        self.cluster = cluster
        self.corrupted: dict[str, None] = {}
        """Hosts whose disks have lost data."""

    def victims(self) -> list[Process]:
        """Returns the members that may be corrupted now."""
        return [
            p for p in self.cluster.processes.values() if p.initialized and self._may_corrupt(p)
        ]

    def _may_corrupt(self, victim: Process) -> bool:
        """Returns whether a quorum of other, intact members has all of this member's entries on
        disk."""
        if victim.needs_replacement:
            return False
        params = self.cluster.params
        minimum = MIN_SUCCESSFUL_OPERATIONS.get(params.profile, 0)
        if not params.within_atlas and self._recorder.succeeded >= minimum:
            return True
        hosts = {m.id: self.cluster.of_member(m.id) for m in self.cluster.members().values()}
        own = hosts.get(victim.member_id)
        voters = [m.id for m in self.cluster.members().values() if not m.is_learner]
        if own is not victim or victim.runtime is None or not victim.alive:
            return False
        last = victim.core.raft.last_index
        clean = 0
        for member_id in voters:
            process = hosts[member_id]
            if process is None or process is victim or process.name in self.corrupted:
                continue
            if not process.alive or process.runtime is None or process.needs_replacement:
                continue
            clean += process.core.raft.stable_index >= last
        pending = victim.core.raft.conf.voters
        return clean >= len(voters) // 2 + 1 and clean >= len(pending) // 2 + 1

    def may_lose(self, victim: Process) -> bool:
        """Returns whether a majority, however far behind, keeps its disks if this one is lost."""
        cluster = self.cluster
        if victim.runtime is None or victim.needs_replacement or victim.name in self.corrupted:
            return False
        changing = {p.core.raft.conf.voters for p in cluster.live()}
        voters = [m.id for m in cluster.members().values() if not m.is_learner]
        return all(self._majority_without(victim, each) for each in (voters, *changing))

    def _majority_without(self, victim: Process, voters: Iterable[int]) -> bool:
        voters = list(voters)
        hosts = [self.cluster.of_member(voter) for voter in voters]
        intact = [
            p
            for p in hosts
            if p is not None and p is not victim and p.initialized and not p.needs_replacement
            if p.name not in self.corrupted
        ]
        return len(intact) > len(voters) // 2

    def corrupt(self, victim: Process, rng: Prng) -> str:
        """Corrupts a random file. Returns a description, or an empty string if nothing changed."""
        done = self._corrupt(victim, rng)
        if done:
            self.corrupted[victim.name] = None
        return done

    def _corrupt(self, victim: Process, rng: Prng) -> str:
        disk = victim.disk
        files = {name: [] for name in ("wal", "snap", "store")}  # type: dict[str, list[Path]]
        for path, inode in disk.names.paths():
            if "/wal/" in path and inode.medium_size:
                files["wal"].append(Path(path))
            elif path.endswith(".kvs") and inode.medium_size:
                files["snap"].append(Path(path))
            elif path.endswith("store.mdb") and inode.image is not None:
                files["store"].append(Path(path))
        file_kind = rng.weighted([(4, "wal"), (2, "snap"), (2, "store")])
        if not files[file_kind]:
            return ""
        if file_kind == "store":
            disk.damage_store(files["store"][0])
            return "the store"
        segments = sorted(files[file_kind])
        path = rng.pick(segments)
        content = disk.content(path).rstrip(b"\0")
        if not content:
            return ""
        if file_kind == "snap" or path == segments[-1] or rng.chance(1, 2):
            # The last file is the witness.
            if not disk.flip_bit(path, rng.below(8 * len(content))):
                return ""
            if file_kind == "snap":
                record_snapshot_damage(disk, segments)
            return f"{path} flipped"
        sector = rng.below(len(content) // SECTOR_BYTES + 1)
        other = rng.below(len(content) // SECTOR_BYTES + 1)
        kind = rng.pick(("zero", "stale", "misdirect"))
        last = max(sector, other) if kind == "misdirect" else sector
        if last * SECTOR_BYTES >= witnessed_bytes(disk, path, len(content) + 1):
            return ""  # There, only a bit flip is always distinguishable from a torn write.
        if kind == "zero":
            done = disk.zero_sector(path, sector)
        elif kind == "stale":
            done = disk.stale_sector(path, sector)
        else:
            done = disk.misdirect(path, sector, path, other)
        return f"{path} {kind}" if done else ""
