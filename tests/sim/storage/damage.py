"""Damages any file of a minority of the hosts, which must then repair themselves.

Unlike `corruption`, this does not wait until other members have the victim's entries, so a victim
often loses entries that it has acknowledged. It omits only what docs/internals/repair.md lists as
undetectable or as needing an operator: zeros after the witness's position, and the loss of both the
log and its witness.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.store.storage.limits import SECTOR_BYTES
from kvstore.store.storage.wal.format import parse_name
from kvstore.store.storage.wal.witness import WITNESS_NAME, read_witness
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.storage.disk import CrashPolicy, VirtualDisk
from tests.sim.world import MS

if TYPE_CHECKING:
    from tests.sim.faults import Faults

__all__ = ("KINDS", "Damage", "witnessed_bytes")

_WHILE_RUNNING: Final = ("flipped", "zeroed", "misplaced", "unreadable")
_WHILE_STOPPED: Final = (*_WHILE_RUNNING, "truncated", "deleted")
_FILES: Final = {".wal": "log", ".kvs": "snapshot", ".mdb": "store"}
KINDS: Final = (
    *(f"damage: {file} {how}" for file in ("log", "snapshot", "other") for how in _WHILE_STOPPED),
    *(f"damage: store {how}" for how in ("flipped", "flipped unnoticed", "deleted")),
    "damage: witness flipped",
    "damage: witness deleted",
)
"""The names under which damage is counted."""


class Damage:
    """The fault "damage". The same hosts keep their bad disks, because damage can stay latent."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._cluster = faults.cluster
        self._spares_log: dict[str, bool] = {}
        """For each host with a bad disk, whether it loses its witness instead of its log."""

    def inject(self, rng: Prng) -> bool:
        """Damages a file of a host that is running, or that it stops first."""
        victim = self._victim(rng)
        if victim is None:
            return False
        how = rng.weighted([(3, "running"), (3, "kill"), (2, "power loss"), (2, "stop")])
        if how == "kill":
            victim.kill()
        elif how == "power loss":
            victim.power_loss(rng.pick(tuple(CrashPolicy)))
        elif how == "stop" and victim.serving:
            victim.stop()
            self._when_stopped(victim, victim.incarnation, rng)
            return True
        return self._damage(victim, rng)

    def _when_stopped(self, victim: Process, incarnation: int, rng: Prng) -> None:
        if victim.incarnation != incarnation or self._faults.stopped:
            return
        if victim.alive:
            self._cluster.world.after(10 * MS, self._when_stopped, victim, incarnation, rng)
        else:
            self._damage(victim, rng)

    def _victim(self, rng: Prng) -> Process | None:
        cluster = self._cluster
        hosts = [p for p in cluster.processes.values() if p.initialized and not p.removed]
        bad = [p for p in hosts if p.name in self._spares_log]
        if hosts and len(bad) < (cluster.params.nodes - 1) // 2:
            bad = [rng.pick(hosts)]
            self._spares_log.setdefault(bad[0].name, rng.chance(1, 6))
        # An added voter cannot vote before a leader admits it, so it counts toward the minority.
        voters = [cluster.of_member(m.id) for m in cluster.members().values() if not m.is_learner]
        unstarted = sum(p is None or not p.initialized for p in voters)
        if not bad or (unstarted and 2 * (unstarted + len(self._spares_log)) >= len(voters)):
            return None
        return rng.pick(bad)

    def _damage(self, victim: Process, rng: Prng) -> bool:
        files: dict[str, list[Path]] = {}
        for name, inode in victim.disk.names.paths():
            path = Path(name)
            kind = "witness" if path.name == WITNESS_NAME else _FILES.get(path.suffix, "other")
            is_spared = kind == ("log" if self._spares_log[victim.name] else "witness")
            is_kept_aside = path.suffix in (".damaged", ".aside")
            if (inode.medium_size or inode.image) and not (is_spared or is_kept_aside):
                files.setdefault(kind, []).append(path)
        if not files:
            return False
        kind = rng.weighted([(4 if each == "log" else 1, each) for each in sorted(files)])
        path = files[kind][-1] if rng.chance(1, 2) else rng.pick(files[kind])
        how = rng.pick(_WHILE_RUNNING if victim.alive else _WHILE_STOPPED)
        if kind == "store" and how != "deleted":
            how = rng.pick(("flipped", "flipped unnoticed"))
            victim.disk.damage_store(path, is_noticed=how == "flipped")
            if rng.chance(1, 2):
                self._faults.take_snapshot(victim)  # before the background check notices
        elif not _damage_bytes(victim.disk, path, how, rng):
            return False
        victim.disk.fired[f"damaged {kind}"] += 1
        if kind == "snapshot":
            record_snapshot_damage(victim.disk, files[kind])
        self._cluster.world.fire(f"damage: {kind} {how}")
        self._cluster.world.log(f"{victim.name} damage: {path} {how}")
        return True


def record_snapshot_damage(disk: VirtualDisk, snapshots: list[Path]) -> None:
    """Records that one of these snapshots is damaged, which I13 allows for until the next one."""
    newest = max(int(each.stem.split("-")[1], 16) for each in snapshots)
    disk.damaged_snapshot_index = max(newest, disk.damaged_snapshot_index)


def _damage_bytes(disk: VirtualDisk, path: Path, how: str, rng: Prng) -> bool:
    """Damages bytes that are in use, preferably the last ones. Returns whether any changed."""
    content = disk.content(path)
    used = len(content.rstrip(b"\0"))
    if how in ("zeroed", "misplaced"):
        used = min(used, witnessed_bytes(disk, path, used))
    if not used:
        return False
    at = used - 1 - rng.below(min(used, rng.pick((2 * SECTOR_BYTES, used))))
    match how:
        case "flipped":
            return disk.flip_bit(path, 8 * at + rng.below(8))
        case "zeroed":
            return disk.zero_sector(path, at // SECTOR_BYTES)
        case "misplaced":
            return disk.misdirect(path, rng.below(used) // SECTOR_BYTES, path, at // SECTOR_BYTES)
        case "unreadable":
            disk.make_unreadable(path, at)
        case "truncated":
            disk.replace(path, content[:at])
        case _:
            disk.delete(path)
    return True


def witnessed_bytes(disk: VirtualDisk, path: Path, used: int) -> int:
    """Returns how much of a file is known to have been written."""
    segment = parse_name(path.name)
    witness = segment and read_witness(disk.durable_view(), path.parent)
    if segment is None or not witness or segment[0] < witness.sequence:
        return used
    return witness.offset if segment[0] == witness.sequence else 0
