"""A simulated cluster: its hosts, initial members and current roles."""

from __future__ import annotations

from pathlib import Path

from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine import MemberRecord
from raft.types import Role
from tests.sim.clock import Clock
from tests.sim.networking.network import SimNetwork
from tests.sim.params import Params
from tests.sim.process import Process
from tests.sim.world import World

__all__ = ("Cluster", "config_of", "url_of")


def url_of(name: str) -> str:
    """Returns the peer URL of the named host."""
    return f"http://{name}:2380"


def config_of(
    params: Params, name: str, cluster: list[str], *, joins: bool = False
) -> MemberConfig:
    """Returns a member's configuration. `cluster` lists all members, including this one."""
    return MemberConfig(
        name=name,
        data_dir=Path("/sim") / name,
        listen_peer_urls=(url_of(name),),
        advertise_peer_urls=(url_of(name),),
        advertise_client_urls=(f"http://{name}:2379",),
        initial_cluster={each: (url_of(each),) for each in cluster},
        initial_cluster_state="existing" if joins else "new",
        heartbeat_ms=params.heartbeat_ms,
        election_ms=params.election_ms,
        pre_vote=params.pre_vote,
        snapshot_count=params.snapshot_count,
        snapshot_min_wal_bytes=params.snapshot_min_wal_bytes,
        snapshot_catchup_entries=params.catchup_entries,
        wal_segment_bytes=params.wal_segment_bytes,
        quota_bytes=params.quota_bytes,
        watch_progress_interval_s=params.watch_progress_interval_s,
        compact_hash_check_s=params.hash_check_s,
        lease_checkpoints=params.lease_checkpoints,
        max_learners=params.learners + 1,
        learner_serves=params.learners > 0,
    )


class Cluster:
    """A world with its network and hosts. Starts with `initial_members`; `add_host` adds more."""

    def __init__(self, params: Params, *, keep_log: bool = False) -> None:
        self.params = params
        self.world = World(params, keep_log=keep_log)
        self.network = SimNetwork(self.world, params.network)
        self._rng = self.world.prng.fork("machines")
        self._host_count = 0
        self.initial_members = [self.new_name() for _ in range(params.nodes)]
        for name in self.initial_members:
            self.add_host(config_of(params, name, self.initial_members))

    @property
    def processes(self) -> dict[str, Process]:
        """All processes by name, in order of creation."""
        return self.world.processes

    def new_name(self) -> str:
        """Returns a host name that has never been used."""
        self._host_count += 1
        return f"n{self._host_count}"

    def add_host(self, config: MemberConfig) -> Process:
        """Adds a host with an empty disk, without starting its process."""
        rate = self._rng.pick(self.params.clock_rates_percent)
        uptime_s = 1.0 + self._rng.below(1_000_000) / 1_000
        clock = Clock(self.world, rate_percent=rate, uptime_s=uptime_s)
        process = Process(self.world, self.network, config, clock)
        for url in config.advertise_peer_urls:
            self.network.at_url[url] = process
        return process

    def launch(self) -> None:
        """Starts all initial members."""
        for name in self.initial_members:
            self.processes[name].launch()

    def live(self) -> list[Process]:
        """Returns this cluster's processes that have finished recovery, including paused ones."""
        world = self.world
        return [
            process
            for process in self.processes.values()
            if process.alive and process.runtime is not None and not world.is_outdated(process)
        ]

    def leader(self) -> Process | None:
        """Returns the process that considers itself leader in the highest term, if any."""
        leaders = [p for p in self.live() if p.core.is_leader]
        return max(leaders, key=lambda p: p.core.term, default=None)

    def members(self) -> dict[int, MemberRecord]:
        """Returns the membership according to the live process with the highest applied index."""
        live = self.live()
        if not live:
            return {}
        return dict(max(live, key=lambda p: p.core.applier.applied_index).machine.members)

    def of_member(self, member_id: int) -> Process | None:
        """Returns the process with this member ID, if any."""
        for process in self.processes.values():
            if process.member_id == member_id and not self.world.is_outdated(process):
                return process
        return None

    def is_follower(self, process: Process) -> bool:
        """Returns whether the process is live and a follower."""
        return process in self.live() and process.core.role is Role.FOLLOWER

    def dispose(self) -> None:
        """Disposes of all processes at the end of a seed."""
        for process in self.processes.values():
            process.dispose()
