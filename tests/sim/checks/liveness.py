"""The liveness phase: after faults stop, a healthy quorum (the core) must elect a leader, converge
and serve requests, regardless of the other members."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import permutations
from typing import Final

from raft.types import ConfChange, ConfChangeKind, Entry, EntryKind
from tests.linear.history import Outcome, Put, Range
from tests.sim.checks.observer import ViolationError
from tests.sim.cluster import Cluster
from tests.sim.faults import Faults
from tests.sim.networking.client_network import ClientNetwork
from tests.sim.process import Process
from tests.sim.tracking.instances import instances_of
from tests.sim.tracking.internals import purged_index, snapshot_indexes, unapplied_entries
from tests.sim.workloads.clients import Clients, Script, Sleep, run_script
from tests.sim.workloads.operator import Operator
from tests.sim.workloads.registrants import Registrants
from tests.sim.world import MS, SECOND

__all__ = ("LivenessPhase",)

_LEADER_ELECTIONS: Final = 10
_EQUAL_ELECTIONS: Final = 50
_SETTLE_ELECTIONS: Final = 30
_SERVED: Final = 10
_START_NS: Final = 20 * SECOND
"""The time allowed for the core to restart and recover, separate from the election deadline."""
_PENDING_CHANGES_NS: Final = 11 * SECOND
"""The time allowed for pending membership changes to complete."""
_REPAIR_NS: Final = 60 * SECOND
_CLIENT: Final = 900
_LARGE_S: Final = 10
_LARGE_NS: Final = 3 * _LARGE_S * SECOND
"""The client timeout for a large value, which takes `_LARGE_S` to cross a throttled link."""
_REQUEST_OVERHEAD_BYTES: Final = 200
"""The size of a request excluding its value."""


class LivenessPhase:
    """Runs the phases that follow the safety phase."""

    def __init__(
        self,
        cluster: Cluster,
        clients: Clients,
        registrants: Registrants,
        operator: Operator,
        faults: Faults,
        client_network: ClientNetwork,
    ) -> None:
        self.cluster = cluster
        self._chosen: list[Process] = []
        self._clients = clients
        self._registrants = registrants
        self._operator = operator
        self._faults = faults
        self._client_network = client_network
        self._world = cluster.world
        self._rng = cluster.world.prng.fork("endgame")

    def end_faults(self) -> None:
        """Stops all faults and membership changes."""
        self._faults.end()
        self._operator.stop()
        self._world.log("faults end")
        self._wait(
            lambda: not (self._operator.request_pending or self._faults.pending_requests),
            _PENDING_CHANGES_NS,
        )

    def run(self) -> bool:
        """Returns True if liveness was shown, and False on a violation or if this seed cannot
        require it."""
        world, params = self._world, self.cluster.params
        if "damage" in params.rates and not self._wait(self._all_are_repaired, _REPAIR_NS):
            self._chosen = self._members()
            return self._failed(f"not every member has repaired itself: {self._state()}")
        if not self._wait(self._core_can_be_chosen, _START_NS):
            # The network is fully healed. Let pending changes complete.
            world.run(world.now_ns + _SETTLE_ELECTIONS * self._world.election_ns)
        if world.violation is not None:
            return False
        if self._core_can_be_chosen():
            self._choose_core()
        elif self._majority_is_healthy():
            # Some members have a stale configuration. The cluster must recover anyway.
            world.fire("core with old beliefs")
            self._chosen = self._healthy()
        else:
            world.fire("liveness not demanded")
            self._quiesce()
            return False
        election_ns = self._world.election_ns
        if not self._wait(self._core_is_up, _START_NS):
            return self._failed(f"the core did not start: {self._state()}")
        if not self._wait(self._core_is_connected, _START_NS):
            return self._failed("the core members did not connect to each other")
        if not self._wait(self._core_has_leader, (_LEADER_ELECTIONS + 2) * election_ns):
            if self._majority_was_corrupted():
                world.fire("liveness not demanded")
                self._quiesce()
                return False
            return self._failed(
                f"no leader within {_LEADER_ELECTIONS} election timeouts: {self._state()}"
            )
        extra_ns = self._throttle_links() if params.narrow_end else 0
        served: list[int] = []
        run_script(world, self._client_network, self._serve(served))
        if not self._wait(
            lambda: len(served) == 2 * _SERVED,
            _EQUAL_ELECTIONS * election_ns + SECOND + extra_ns,
        ):
            return self._failed(f"{len(served)} of {2 * _SERVED} requests served: {self._state()}")
        if not self._wait(self._leader_writes, _EQUAL_ELECTIONS * election_ns):
            return self._failed(f"the leader's disk is hung: {self._state()}")
        self._clients.stop()
        if not self._wait(
            self._core_is_equal, _EQUAL_ELECTIONS * election_ns + 10 * SECOND + extra_ns
        ):
            return self._failed(f"the core did not converge: {self._state()}")
        world.notify("phase_ended", "liveness")
        if params.registrants:
            self._stop_heartbeats()
        self._compare()
        self._quiesce()
        return world.violation is None

    def _stop_heartbeats(self) -> None:
        """Stops all instance heartbeats and waits until every instance should have expired."""
        world, params = self._world, self.cluster.params
        self._wait(lambda: not self._registrants.outstanding, params.client_timeout_ns + SECOND)
        history = instances_of(world)
        # The grace period restarts when self-preservation ends, so allow for it twice.
        longest_s = params.ttl_s[1] + 2 * params.grace_s[1] + params.guard_hold_s
        self._wait(
            lambda: not any(state.owned for state in history.now().values()),
            longest_s * SECOND + _SETTLE_ELECTIONS * self._world.election_ns,
        )
        if world.violation is None and self._core_has_leader():
            world.notify("phase_ended", "silence")

    # ---- the core --------------------------------------------------------------------------

    @property
    def core(self) -> list[Process]:
        """The chosen members, except those that a pending change has since removed."""
        return [process for process in self._chosen if not process.removed]

    def _usable(self) -> list[Process]:
        """Returns the healthy hosts of current members."""
        members = self.cluster.members()
        return [
            process
            for process in self.cluster.processes.values()
            if process.member_id in members and process.is_healthy
        ]

    def _members(self) -> list[Process]:
        """Returns the hosts that have data of a member of the latest committed configuration."""
        members, _ = self._world.decided
        return [p for p in self.cluster.processes.values() if p.member_id in members]

    def _all_are_repaired(self) -> bool:
        return all(map(_is_repaired, self._members()))

    def _healthy(self) -> list[Process]:
        """Returns the healthy, running members of the latest committed configuration, whether or
        not they have applied it."""
        members, _ = self._world.decided
        processes = self.cluster.processes.values()
        return [p for p in processes if p.member_id in members and p.is_healthy and p.alive]

    def _majority_is_healthy(self) -> bool:
        """Returns whether healthy members form a majority of the latest committed configuration and
        of each one that pending changes could produce."""
        members, index = self._world.decided
        voters = [member.id for member in members.values() if not member.is_learner]
        healthy, configurations = self._healthy(), [voters]
        for process in healthy:
            if process.runtime is not None:
                after = [e for e in unapplied_entries(process) if e.index > index]
                configurations += _voters_after_changes(voters, after)
        return self._has_all(healthy, configurations)

    def _majority_was_corrupted(self) -> bool:
        """Returns whether a seed that may corrupt any member has left too few that can vote. Their
        repair then waits for a leader, as docs/internals/repair.md describes."""
        repairing = [
            p for p in self.core if self._faults.has_corrupted(p) and p.serving and p.raft.repairing
        ]
        return (
            not self.cluster.params.within_atlas
            and bool(repairing)
            and not self._is_quorum([p for p in self.core if p not in repairing])
        )

    def _configurations(self) -> list[list[int]]:
        """Returns the voters of every active or pending configuration on any member."""
        configurations: list[list[int]] = []
        for process in self._usable():
            if not process.alive or process.runtime is None:
                continue
            voters = list(process.core.raft.conf.voters)
            configurations += [voters, *_voters_after_changes(voters, unapplied_entries(process))]
        return configurations

    def _core_can_be_chosen(self) -> bool:
        usable = self._usable()
        if any(not process.alive or process.runtime is None for process in usable):
            return False
        return self._is_quorum(usable)

    def _is_quorum(self, processes: list[Process]) -> bool:
        return self._has_all(processes, self._configurations())

    @staticmethod
    def _has_all(processes: list[Process], configurations: list[list[int]]) -> bool:
        """Returns whether the processes form a majority of every configuration."""
        ids = [process.member_id for process in processes]
        return bool(configurations) and all(
            sum(voter in ids for voter in voters) > len(voters) // 2 for voters in configurations
        )

    def _choose_core(self) -> None:
        rng, network = self._rng, self.cluster.network
        core = rng.shuffled(self._usable())
        for candidate in list(core):
            fewer = [process for process in core if process is not candidate]
            # A repairing member cannot vote, so the others must be able to elect a leader.
            voting = [process for process in fewer if not process.raft.repairing]
            if self._is_quorum(voting) and rng.chance(1, 2):
                core = fewer
        self._chosen = core
        names = [process.name for process in core]
        for process in self.cluster.processes.values():
            if process.name in names:
                continue
            # A member outside the core must not form a quorum with part of the core while starving
            # the rest. Raft cannot replace a leader that half of the cluster can still reach.
            kinds = [(2, "cut"), (1, "receives only"), (1, "well"), (1, "dead")]
            if self.cluster.params.pre_vote:
                # A member that can send but not receive campaigns indefinitely. Without PreVote,
                # Raft cannot stop it from winning some votes.
                kinds += [(1, "sends only")]
            how = rng.weighted(kinds)
            self._world.log(f"outside the core: {process.name} {how}")
            if how == "dead":
                process.kill()
                self._faults.stay_down(process, 1_000_000 * SECOND)
            for name in names:
                if how in ("cut", "receives only") or (how == "sends only" and rng.chance(1, 3)):
                    network.cut(process.name, name)
                if how in ("cut", "sends only"):
                    network.cut(name, process.name)
        self._world.log(f"core {' '.join(names)}")

    def _core_is_up(self) -> bool:
        return all(
            p.serving and p.member is not None and p.member.maintenance.disk.problem is None
            for p in self.core
        )

    def _core_is_connected(self) -> bool:
        listening = self.cluster.network.listening
        for process in self.core:
            transport = listening.get(process.name)
            if transport is None:
                return False
            for other in self.core:
                link = transport.link_to(other.name)
                if link is not None and not link.connected_to(listening.get(other.name)):
                    return False
        return True

    def _throttle_links(self) -> int:
        """Throttles the core's links and writes a value that takes seconds to replicate. Returns
        the extra time to allow for later steps."""
        params, network = self.cluster.params, self.cluster.network
        self._world.fire("narrow links at the end")
        for source, target in permutations((process.name for process in self.core), 2):
            network.throttle(source, target, params.narrow_end)
        # Let leadership settle, because it must remain stable during the large write.
        self._world.run(self._world.now_ns + _LEADER_ELECTIONS * self._world.election_ns)
        # A client that times out and retries would only add load.
        params.client_timeout_ns = max(params.client_timeout_ns, _LARGE_NS)
        smallest = min(process.config.max_request_bytes for process in self.core)
        size = min(params.narrow_end * _LARGE_S, smallest - _REQUEST_OVERHEAD_BYTES)
        run_script(self._world, self._client_network, self._write_large_value(size))
        return 6 * _LARGE_S * SECOND

    def _write_large_value(self, size_bytes: int) -> Script:
        process = self._rng.pick(self.core)
        yield from self._clients.request(_CLIENT + 1, process, Put(b"end", bytes(size_bytes)))

    def _core_has_leader(self) -> bool:
        """Returns whether all core members have the same leader, which may be outside the core."""
        live = self.cluster.live()
        if any(process not in live for process in self.core):
            return False
        leader_ids = {process.core.leader_id for process in self.core}
        if len(leader_ids) != 1:
            return False
        leader = self.cluster.of_member(leader_ids.pop())
        return leader is not None and leader in live and leader.core.is_leader

    def _leader_writes(self) -> bool:
        """Returns whether the leader's disk works. A leader that cannot write should step down."""
        leader = self.cluster.leader()
        return leader is not None and not leader.disk.hung

    def _core_is_equal(self) -> bool:
        if not (self._core_is_up() and self._core_has_leader()):
            return False
        applied = [process.core.applier.applied_index for process in self.core]
        commits = [process.core.raft.last_index for process in self.core]
        idle = all(p.core.applier.idle and p.machine.swept for p in self.core)
        return idle and min(applied) == max(applied) == max(commits)

    # ---- workload

    def _serve(self, served: list[int]) -> Script:
        """Alternates writes and reads on core members until `_SERVED` of each succeed."""
        # A removed member stays in the core until it exits, after a quorum has persisted that.
        ids = [id_ for id_, member in self.cluster.members().items() if not member.is_learner]
        voters = [process for process in self.core if process.member_id in ids]
        for number in range(2 * _SERVED):
            while True:
                process = self._rng.pick(voters)
                key = b"end%d" % (number // 2)
                value = b"%d.%d.%d" % (_CLIENT, number, self._world.now_ns)
                request = Range(key) if number % 2 else Put(key, value)
                done = yield from self._clients.request(_CLIENT, process, request)
                if done.outcome is Outcome.OK:
                    break
                yield Sleep(10 * MS)
            served.append(number)

    def _wait(self, condition: Callable[[], bool], timeout_ns: int) -> bool:
        """Runs the simulation until the condition holds. Returns False on a timeout or
        violation."""
        world = self._world
        deadline_ns = world.now_ns + timeout_ns
        while not condition():
            if world.now_ns >= deadline_ns or world.violation is not None:
                return False
            world.run(world.now_ns + 10 * MS)
        return world.violation is None

    def _quiesce(self) -> None:
        """Stops the clients and waits for requests in flight to complete."""
        self._clients.stop()
        self._world.run(self._world.now_ns + self.cluster.params.client_timeout_ns + SECOND)

    def _compare(self) -> None:
        """Checks that core members with the same applied index have the same state."""
        hashes: dict[int, tuple[str, int]] = {}
        for process in self.core:
            applied = process.core.applier.applied_index
            value = _state_hash(process)
            first = hashes.setdefault(applied, (process.name, value))
            if first[1] != value:
                self._world.violate(
                    ViolationError(
                        "I28", f"{first[0]} and {process.name} differ at entry {applied}"
                    )
                )

    def _state(self) -> str:
        parts = []
        for process in self.core:
            if not process.alive or process.runtime is None:
                parts.append(f"{process.name} down {process.ended_with}")
                continue
            core = process.core
            parts.append(
                f"{process.name} {core.role.name} term {core.term} leader {core.leader_id:x} "
                f"applied {core.applier.applied_index} commit {core.raft.commit_index} "
                f"last {core.raft.last_index}"
            )
        return "; ".join(parts)

    def _failed(self, message: str) -> bool:
        self._world.violate(ViolationError("I12", message))
        return False


def _voters_after_changes(voters: list[int], entries: Iterable[Entry]) -> list[list[int]]:
    """Returns the voter set after each membership change in `entries`."""
    configurations = []
    for entry in entries:
        if entry.kind != EntryKind.CONF_CHANGE:
            continue
        change = ConfChange.decode(entry.data)
        if change.kind == ConfChangeKind.ADD_VOTER and change.node_id not in voters:
            voters = [*voters, change.node_id]
        elif change.kind == ConfChangeKind.REMOVE:
            voters = [each for each in voters if each != change.node_id]
        configurations.append(voters)
    return configurations


def _is_repaired(p: Process) -> bool:
    """Returns whether a member serves from an intact store, which its own files could rebuild."""
    if not p.serving or p.runtime is None or p.runtime.repairing:
        return False
    stores = [inode for path, inode in p.disk.names.paths() if path.endswith("store.mdb")]
    if any(each.image_rotten or each.image_damaged for each in stores):
        return False
    return max(snapshot_indexes(p), default=0) >= purged_index(p)


def _state_hash(process: Process) -> int:
    """Returns the hash of the member's complete state."""
    view = process.machine.view()
    try:
        job = view.hash()
        while True:
            try:
                next(job)
            except StopIteration as finished:
                return int(finished.value)
    finally:
        view.close()
