"""Scenarios for clusters that grow from one member, and for learners that relay the log.

Their checks hold only while nothing else fails. So each scenario pauses the random faults, waits
for a healthy cluster, and resumes the faults afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from typing import Any, Final

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.command import CommandKind
from tests.linear.history import Put
from tests.sim.checks.observer import ViolationError
from tests.sim.cluster import url_of
from tests.sim.faults import Faults
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.workloads.clients import Clients, Rpc, Script, Sleep, run_script
from tests.sim.world import MS, SECOND

__all__ = ("Topologies",)

_CLUSTER: Final = "/etcdserverpb.Cluster/"
_CLIENT: Final = 800
_POLL_NS: Final = 50 * MS
_RECOVERY_NS: Final = 20 * SECOND
_WARM_UP_NS: Final = 2 * SECOND
"""Learners use their relays only while there are writes."""
_NARROW_NS: Final = 8 * SECOND
_LAG_MAX_NS: Final = 3 * SECOND
"""Three election timeouts. The leader should take over within two."""

Waiting = Generator[Any, Any, bool]


class Topologies:
    """Runs the scenario of the seed's profile, if it has one."""

    def __init__(self, clients: Clients, faults: Faults) -> None:
        self._clients = clients
        self._faults = faults
        self._operator = faults.operator
        self._cluster = clients.cluster
        self._world = clients.cluster.world
        self._rng = self._world.prng.fork("topologies")
        if self._cluster.params.grows_to:
            run_script(self._world, clients.client_network, self._grow())
        if self._cluster.params.learners:
            run_script(self._world, clients.client_network, self._throttle_sources())

    def _wait(self, condition: Callable[[], bool], timeout_ns: int = 10**18) -> Waiting:
        """Waits for the condition. Returns False on a timeout or at the end of the safety phase."""
        deadline_ns = self._world.now_ns + timeout_ns
        while not self._faults.stopped and self._world.now_ns < deadline_ns:
            if condition():
                return True
            yield Sleep(_POLL_NS)
        return False

    def _is_healthy(self) -> bool:
        """Returns whether the cluster has its final size and all members have the same leader."""
        cluster, leader = self._cluster, self._cluster.leader()
        members = cluster.members()
        processes = [cluster.of_member(member_id) for member_id in members]
        return (
            leader is not None
            and self._faults.idle
            and len(members) == self._operator.desired_voters + cluster.params.learners
            and all(
                p is not None
                and p.serving
                and p.core.leader_id == leader.member_id
                and len(p.raft.conf.voters) == self._operator.desired_voters
                and p.machine.members.keys() == members.keys()
                for p in processes
            )
        )

    def _pause_faults(self) -> Waiting:
        """Pauses the random faults. Returns True once the cluster is stable."""
        self._faults.paused = True
        yield from self._wait(self._is_healthy)
        yield Sleep(2 * self._world.election_ns)
        return (yield from self._wait(self._is_healthy))

    def _fail(self, number: str, message: str) -> None:
        if not self._faults.stopped:
            self._world.violate(ViolationError(number, message))

    # ---- growth ----------------------------------------------------------------------------

    def _grow(self) -> Script:
        cluster, rng = self._cluster, self._rng
        first = cluster.processes[cluster.initial_members[0]]
        yield Sleep(rng.between(1, 5) * SECOND)
        if rng.chance(1, 2) and (yield from self._pause_faults()):
            yield from self._cancel_second_member(first)
        self._faults.paused = False
        self._operator.desired_voters = cluster.params.grows_to
        yield from self._wait(lambda: len(cluster.members()) == self._operator.desired_voters)
        yield Sleep(rng.between(0, 5_000) * MS)
        if (yield from self._pause_faults()) and self._faults.may_lose(first):
            yield from self._bootstrap_again(first, isolated=rng.chance(1, 2))
        self._faults.paused = False

    def _cancel_second_member(self, first: Process) -> Script:
        """Adds a voter and requests its removal, which cannot commit until that voter starts."""
        self._operator.paused = True
        add = rpc_pb2.MemberAddRequest(peerURLs=[url_of(self._cluster.new_name())])
        response = yield Rpc(first, _CLUSTER + "MemberAdd", add.SerializeToString(), 5 * SECOND)
        if response.status is CallStatus.OK:
            added = rpc_pb2.MemberAddResponse.FromString(response.body).member
            remove = rpc_pb2.MemberRemoveRequest(ID=added.ID).SerializeToString()
            yield Rpc(first, _CLUSTER + "MemberRemove", remove, 2 * SECOND)
            self._world.fire("second member cancelled")
            if self._rng.chance(1, 2) and not self._faults.stopped:
                first.kill()
                yield from self._wait(lambda: first.serving)
        self._operator.paused = False
        if not (yield from self._wait(self._leader_has_committed_all, _RECOVERY_NS)):
            self._fail("growth", "the cluster did not recover after its second member was started")

    def _leader_has_committed_all(self) -> bool:
        leader = self._cluster.leader()
        return leader is not None and leader.raft.commit_index == leader.raft.last_index

    def _bootstrap_again(self, first: Process, *, isolated: bool) -> Script:
        """The first member loses its disk and starts with its original flags.

        If its peers can reach it, it must not serve. Otherwise it cannot know of them and starts a
        second history, which no client sees here. It must stop when the partition ends.
        """
        world, network = self._world, self._cluster.network
        others = [name for name in self._cluster.processes if name != first.name]
        pairs = [pair for name in others for pair in ((first.name, name), (name, first.name))]
        first.kill()
        self._faults.lost(first)
        first.lose_disk()
        first.at_connection_limit = True
        world.outdated.append(first)
        world.fire("first disk lost in a partition" if isolated else "first disk lost")

        def heal() -> None:
            while isolated and pairs:
                network.uncut(*pairs.pop())

        def retire() -> None:
            heal()
            first.kill()
            first.needs_replacement = True

        self._faults.undo_after(10**18, retire)
        self._faults.stay_down(first, self._rng.between(0, 3_000) * MS)
        if isolated:
            for pair in pairs:
                network.cut(*pair)
            if (yield from self._wait(lambda: first.serving)):
                put = rpc_pb2.PutRequest(key=b"k0", value=b"second history").SerializeToString()
                first.loop.call_soon(first.core.write, CommandKind.PUT, put, lambda *_: None)
                yield Sleep(SECOND)
            heal()
        else:
            yield from self._wait(lambda: first.alive)

        def is_back() -> bool:
            return first.serving and (not isolated or first.raft.leader_id not in (0, own_id))

        own_id = first.member_id
        yield from self._wait(lambda: not first.alive or is_back(), _RECOVERY_NS)
        if first.alive:
            self._fail("growth", f"{first.name} lost its disk and serves again under its old ID")
        retire()

    # ---- learners --------------------------------------------------------------------------

    def _throttle_sources(self) -> Script:
        while (yield from self._pause_faults()):
            yield from self._throttle_source()
            self._faults.paused = False
            yield Sleep(self._rng.between(10, 20) * SECOND)

    def _throttle_source(self) -> Script:
        """Overloads the leader's link to a relaying learner, and checks that the others keep up."""
        world, cluster, leader = self._world, self._cluster, self._cluster.leader()
        assert leader is not None, "the cluster is healthy"
        ids, term = leader.raft.conf.learners, leader.raft.term
        # The first learner replicates from the leader, and relays to others.
        slow = cluster.of_member(ids[0])
        assert slow is not None, "the cluster is healthy"
        # A request through a learner makes the leader replicate to it, which would hide its lag.
        learners = [p for p in cluster.live() if p.member_id in ids]
        for learner in learners:
            learner.at_connection_limit = True

        def undo() -> None:
            cluster.network.throttle(leader.name, slow.name, 0)
            for learner in learners:
                learner.at_connection_limit = False

        self._faults.undo_after(_WARM_UP_NS + _NARROW_NS, undo)
        end_ns, narrow = world.now_ns + _WARM_UP_NS + _NARROW_NS, False
        commits: deque[tuple[int, int]] = deque()
        """(time, the leader's commit index) that the learners need not have reached yet."""
        while world.now_ns < end_ns and not self._faults.stopped:
            if not narrow and world.now_ns >= end_ns - _NARROW_NS:
                narrow = True
                cluster.network.throttle(leader.name, slow.name, self._rng.pick((8_000, 10_000)))
                world.fire("relaying learner throttled")
            put = Put(b"bulk", self._clients.value(_CLIENT).ljust(1_000, b"."))
            yield from self._clients.request(_CLIENT, leader, put)
            if self._faults.stopped or cluster.leader() is not leader or leader.raft.term != term:
                return
            commits.append((world.now_ns, leader.raft.commit_index))
            while commits[0][0] < world.now_ns - _LAG_MAX_NS:
                _, due = commits.popleft()
                for p in learners:
                    if p is not slow and p.serving and p.raft.commit_index < due:
                        self._fail(
                            "learner lag",
                            f"{p.name} lacks entry {due} after {_LAG_MAX_NS // SECOND} s, "
                            f"although only the link from {leader.name} to {slow.name} is "
                            "throttled",
                        )
            yield Sleep(45 * MS)
