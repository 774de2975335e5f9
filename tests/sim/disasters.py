"""Disaster recovery scenarios: restoring from a backup, and --force-new-cluster.

Hosts keep their addresses, names and flags, as is common in practice. A member that was down during
the recovery returns later with the old cluster's data.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import patch

from kvstore.store.member.data import restore
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.errors import CopyCanceledError, StorageError
from tests.sim.checks.history_checks import EndedCluster
from tests.sim.checks.registers import Registers
from tests.sim.cluster import Cluster, config_of
from tests.sim.faults import Faults
from tests.sim.host import SimHost
from tests.sim.process import Process
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.internals import durable_log
from tests.sim.workloads.clients import Clients
from tests.sim.workloads.operator import Operator
from tests.sim.world import MS, SECOND

__all__ = ("Disasters",)

_BACKUP: Final = Path("/backup.kvs")


class Disasters:
    """Schedules one disaster per seed, some time after taking a backup."""

    def __init__(
        self,
        cluster: Cluster,
        faults: Faults,
        operator: Operator,
        registers: Registers,
        clients: Clients,
    ) -> None:
        self._cluster = cluster
        self._faults = faults
        self._operator = operator
        self._registers = registers
        self._world = cluster.world
        self._rng = cluster.world.prng.fork("disasters")
        self._clients = clients
        self.ended: EndedCluster | None = None
        self._backup = b""
        self._committed = 0
        """The commit index on the survivor's disk before it was forced."""
        at_ns = cluster.params.safety_ns // 4
        self._world.at(at_ns, self._save)
        at_ns += self._rng.between(500, 10_000) * MS
        scenarios: dict[str, Callable[[], None]] = {
            "restore": self._restore,
            "force": self._force,
            "force by mistake": self._force_healthy_cluster,
        }
        self._world.at(at_ns, scenarios[cluster.params.disaster])

    def _serving(self) -> list[Process]:
        return [process for process in self._cluster.live() if process.serving]

    # ---- backup and restore

    def _save(self) -> None:
        """Takes a backup from a random serving member, retrying until one succeeds."""
        serving = self._serving()
        if serving:
            process = self._rng.pick(serving)
            process.loop.call_soon(lambda: process.loop.create_task(self._copy(process)))
        if not self._backup:
            self._world.after(100 * MS, self._save)

    async def _copy(self, process: Process) -> None:
        running = process.runtime
        assert running is not None, "a serving member must be running"
        try:
            await running.snapshots.make()
        except StorageError, CopyCanceledError:
            return
        files = running.opened.files
        self._backup = process.disk.content(files.snapshots()[0].path)
        self._world.log(f"backup of {process.name}")

    def _restore(self) -> None:
        """Restores the backup on all hosts except one."""
        cluster = self._cluster
        names = [cluster.network.at_url[m.peer_urls[0]].name for m in cluster.members().values()]
        if not self._backup or len(names) < 3:
            self._world.after(100 * MS, self._restore)
            return
        asleep = self._rng.pick(names)
        self._end([name for name in names if name != asleep], asleep)
        self._operator.desired_voters = len(names)
        for name in names:
            process = cluster.processes[name]
            process.config = config_of(cluster.params, name, names)
            if name != asleep:
                process.lose_disk()
                self._restore_host(process)
        self._world.log(f"restored, but for {asleep}")
        self._world.fire("restore")

    def _restore_host(self, process: Process) -> None:
        """Runs `kvstore snapshot restore` on one host."""
        session = process.disk.session()
        file = session.create(_BACKUP)
        file.write_at(0, self._backup)
        file.datasync()
        config = process.config
        with (
            patch.object(restore, "OsDisk", lambda: session),
            patch.object(restore, "OsHost", lambda: SimHost(process, session)),
            # These steps use the real file system, which a simulation must not touch.
            patch.object(restore, "_create"),
            patch.object(restore, "shutil"),
            patch.object(restore, "_unpacked", lambda path, _scratch: nullcontext(path)),
            patch.object(restore, "_log_warnings", return_value=()),
            patch.object(restore, "_owner_warnings", return_value=()),
            patch.object(MemberFiles, "scratch_dir"),
        ):
            restore.restore(
                _BACKUP,
                name=process.name,
                data_dir=config.data_dir,
                wal_dir=None,
                initial_cluster=config.initial_cluster,
                token=config.initial_cluster_token,
                advertise_peer_urls=config.advertise_peer_urls,
                check_hash=False,
                # The reference model numbers its revisions consecutively.
                continue_history=True,
            )
        process.emptied, process.initialized = False, True

    # ---- force-new-cluster

    def _force(self) -> None:
        """Restarts one surviving member with --force-new-cluster and leaves the flag set."""
        cluster = self._cluster
        left = [process for process in self._serving() if process.member_id in cluster.members()]
        if not left:
            self._world.after(100 * MS, self._force)
            return
        survivor = self._rng.pick(left)
        names = [cluster.network.at_url[m.peer_urls[0]].name for m in cluster.members().values()]
        lost = [name for name in names if name != survivor.name]
        repaired = self._rng.pick(lost) if len(lost) > 1 and self._rng.chance(1, 2) else ""
        self._committed = durable_log(survivor)[0].hard_state.commit
        self._end([survivor.name], repaired)
        survivor.config = replace(survivor.config, force_new_cluster=True)
        self._world.log(f"{survivor.name} goes on alone")
        self._world.fire("force")
        for name in lost:
            cluster.processes[name].lose_disk()

    def _force_healthy_cluster(self) -> None:
        """Passes --force-new-cluster to a member of a healthy cluster."""
        leader, serving = self._cluster.leader(), self._serving()
        if leader is None or len(serving) < len(self._cluster.members()):
            self._world.after(100 * MS, self._force_healthy_cluster)
            return
        victim = self._rng.pick(serving)
        victim.config = replace(victim.config, force_new_cluster=True)
        self._world.log(f"{victim.name} is forced by mistake")
        self._world.fire("force by mistake")
        victim.stop()

    # ---- shared steps

    def _end(self, names: list[str], late: str) -> None:
        """Replaces the current cluster with a new one on the hosts in `names`. The host `late`,
        which was down or under repair, starts later with its original flags."""
        cluster, world = self._cluster, self._world
        for process in cluster.processes.values():
            process.kill()
            process.removed = False
            process.needs_replacement = process.name not in (*names, late)
            if process.needs_replacement or process.name == late:
                world.outdated.append(process)
        cluster.initial_members = [*names, late]
        self._faults.reset()
        self._operator.to_replace.clear()
        self._registers.start_epoch()
        ended = self.ended = EndedCluster(
            world.now_ns, world.event_log, canonical_history_of(world)
        )
        world.reset_for_new_cluster()

        def inherit(machine: StateMachine) -> None:
            index, revision = machine.applied_index, machine.revision
            survivor = cluster.processes[names[0]]
            if survivor.config.force_new_cluster and (
                lost := ended.canon.first_lost(survivor, self._committed)
            ):
                index, revision = lost - 1, ended.canon.outcomes[lost].before
            world.event_log.inherit(ended.event_log, revision)
            canonical_history_of(world).inherit(ended.canon, index)
            self._clients.revision, self._clients.compacted = machine.revision, 0

        world.inherit = inherit
        if late:
            after_ns = self._rng.between(1, 8) * SECOND
            self._faults.stay_down(cluster.processes[late], after_ns)
            after_ns += self._rng.between(3, 10) * SECOND
            world.after(after_ns, self._give_up, cluster.processes[late])

    def _give_up(self, late: Process) -> None:
        """Marks the late host for replacement by the operator."""
        late.needs_replacement = True
        self._world.fire("came too late")
        if late.ended_with:
            self._world.fire("refused after a disaster")
