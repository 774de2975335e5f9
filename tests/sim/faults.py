"""The fault schedule, drawn before the run starts, and its execution.

A decision fixes the time and kind of a fault. Its target is chosen when it fires, from a separate
random stream, so `shrink` can drop one decision without affecting the others. The world's `fired`
counts only faults that took effect.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvstore.base.faults import POINTS
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.storage.errors import CopyCanceledError, StorageError
from raft.types import Role
from tests.sim.cluster import Cluster, url_of
from tests.sim.hardware import Hardware
from tests.sim.networking.client_network import ClientNetwork
from tests.sim.params import ENOUGH_FREE_BYTES, MIN_FREE_BYTES, Params
from tests.sim.points import Points
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.storage.corruption import Corruptor
from tests.sim.storage.damage import Damage
from tests.sim.storage.disk import CrashPolicy, VirtualDisk
from tests.sim.tracking.internals import log_of
from tests.sim.workloads.operator import Operator
from tests.sim.world import MS, SECOND

__all__ = ("Decision", "Faults", "plan")

_POLICIES: Final = tuple(CrashPolicy)
_MAINTENANCE: Final = "/etcdserverpb.Maintenance/"
_MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
_MEMBERS_MAX: Final = 8
_SUPERVISED_NS: Final = 20 * MS
_ROT_TRIES: Final = 30
_EXPIRY_POLL_NS: Final = 50 * MS
_METHOD_NAMES: Final = {"all at once": "crash_all", "old words": "stale_replies"}
"""Fault kinds whose method has another name. Kinds seed random streams, so they never change."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A scheduled fault. `number` is stable when other decisions are skipped."""

    number: int
    at_ns: int
    kind: str


def plan(params: Params) -> list[Decision]:
    """Returns a seed's fault schedule in time order."""
    decisions: list[tuple[int, str]] = []
    for kind, rate in params.rates.items():
        rng = Prng(params.seed).fork(f"plan {kind}")
        thousandths = int(rate * params.ticks)
        count = thousandths // 1000 + rng.chance(thousandths % 1000, 1000)
        # Skip the first second, so that the cluster can start.
        decisions += [(rng.between(SECOND, params.safety_ns), kind) for _ in range(count)]
    decisions.sort()
    return [Decision(number, at_ns, kind) for number, (at_ns, kind) in enumerate(decisions)]


class Faults:
    """Injects the scheduled faults and restarts crashed processes."""

    def __init__(
        self,
        cluster: Cluster,
        client_network: ClientNetwork,
        operator: Operator,
        points: Points,
        decisions: list[Decision],
        skipped: Container[int] = (),
    ) -> None:
        self.cluster = cluster
        self.client_network = client_network
        self.operator = operator
        self.points = points
        self.stopped = False
        self.paused = False
        """While True, decisions that come due are dropped."""
        self.pending_requests = 0
        """The number of outstanding requests, which may still change the membership."""
        self._world = cluster.world
        self._network = cluster.network
        self._supervisor = self._world.prng.fork("supervisor")
        self._up_at: dict[str, int] = {}
        """The restart time of each host that is down."""
        self._removed: dict[str, None] = {}
        """Hosts whose members have been removed."""
        self._undo: dict[int, Callable[[], None]] = {}
        self._undone = 0
        self._decay = Corruptor(cluster, operator.clients.recorder)
        self._hardware = Hardware(self)
        self._damage = Damage(self).inject
        for decision in decisions:
            if decision.number not in skipped:
                self._world.at(decision.at_ns, self._inject, decision)
        self._world.after(_SUPERVISED_NS, self._supervise)

    # ---- scheduling

    @property
    def idle(self) -> bool:
        """Whether no temporary fault is active."""
        return not self._undo

    def _inject(self, decision: Decision) -> None:
        if self.stopped or self.paused:
            return
        rng = self._world.prng.fork(f"fault {decision.number} {decision.kind}")
        name = _METHOD_NAMES.get(decision.kind) or decision.kind.replace(" ", "_")
        act = getattr(self, "_" + name, None) or getattr(self._hardware, name)
        if act(rng) is not False:
            self._world.fire(decision.kind)
            self._world.log(f"fault {decision.number} {decision.kind}")

    def undo_after(self, duration_ns: int, undo: Callable[[], None]) -> None:
        """Schedules `undo` to run after `duration_ns`, or earlier if all faults stop."""
        self._undone += 1
        number = self._undone
        self._undo[number] = undo
        self._world.after(duration_ns, self._run_undo, number)

    def _run_undo(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()

    def has_corrupted(self, process: Process) -> bool:
        """Returns whether a fault has made the host's disk lose data."""
        return process.name in self._decay.corrupted

    def reset(self) -> None:
        """Resets per-host state when a new cluster replaces the current one."""
        self._up_at.clear()
        self._removed.clear()
        self._decay.corrupted.clear()

    def end(self) -> None:
        """Stops all faults: heals partitions, resumes paused processes and restarts crashed
        ones."""
        self.stopped = True
        for number in list(self._undo):
            self._run_undo(number)
        self.operator.before_promotion = self.operator.after_removal = None
        self.points.end()
        self._network.calm = True
        self.client_network.loss_rate = 0
        for process in self.cluster.processes.values():
            process.disk.disarm()
            process.disk.limit_free_space(None)
            process.disk.slowness_percent = 100
            process.cancel_crashes()
            process.resume()
            process.set_clock_rate(100)
        now_ns = self._world.now_ns
        self._up_at = {name: min(at_ns, now_ns) for name, at_ns in self._up_at.items()}

    def _supervise(self) -> None:
        """Restarts crashed processes after a random delay."""
        now_ns = self._world.now_ns
        for process in list(self.cluster.processes.values()):
            joins = process.name not in self.cluster.initial_members
            if process.alive or process.needs_replacement or (joins and not process.initialized):
                self._up_at.pop(process.name, None)
                continue
            if self._is_removed(process):
                continue
            due_ns = self._up_at.get(process.name)
            if due_ns is None:
                down_ns = self._supervisor.between(*self.cluster.params.down_ns)
                self._up_at[process.name] = now_ns + (50 * MS if self.stopped else down_ns)
            elif due_ns <= now_ns:
                del self._up_at[process.name]
                process.launch()
        self._world.after(_SUPERVISED_NS, self._supervise)

    def _is_removed(self, process: Process) -> bool:
        """Returns whether the process has learned that its member was permanently removed."""
        if process.removed and process.name not in self._removed:
            members = self.cluster.members()
            if members and process.member_id not in members:
                self._removed[process.name] = None
        return process.name in self._removed

    def stay_down(self, process: Process, duration_ns: int) -> None:
        self._up_at[process.name] = self._world.now_ns + duration_ns

    def may_lose(self, process: Process) -> bool:
        """Returns whether the cluster can tolerate losing this host's disk."""
        return self._decay.may_lose(process)

    def lost(self, process: Process) -> None:
        """Records the loss of this host's disk."""
        self._decay.corrupted[process.name] = None

    def victim(self, rng: Prng) -> Process | None:
        """Picks a random live process, with a bias toward the leader."""
        leader = self.cluster.leader()
        if leader is not None and rng.chance(1, 4):
            return leader
        live = self.cluster.live()
        return rng.pick(live) if live else None

    # ---- crashes and restarts

    def _kill(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        victim.kill()
        return True

    def _power_loss(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        victim.power_loss(rng.pick(_POLICIES))
        return True

    def _crash_at_operation(self, rng: Prng) -> bool:
        """Schedules a crash at an upcoming disk operation, which may be the first after a
        restart."""
        victim = self.victim(rng)
        if victim is None:
            return False
        policy = rng.pick(_POLICIES) if rng.chance(2, 3) else None
        again = rng.chance(1, 3)
        victim.crash_at(rng.below(20), after=rng.chance(1, 2), policy=policy)
        if again:
            # Crash again during recovery.
            victim.crash_at_start(rng.below(25), after=rng.chance(1, 2), policy=policy)
        return True

    def _crash_at_point(self, rng: Prng) -> bool:
        """Schedules a crash at a named crash point that this seed has already reached."""
        victim = self.victim(rng)
        names = [name for name in POINTS if self.points.passed[name]]
        if victim is None or not names:
            return False
        victim.crash_point = (rng.pick(names), rng.between(1, 3))
        return True

    def _restart(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None or not victim.serving:
            return False
        victim.stop()
        return True

    def _long_outage(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        victim.kill()
        self.stay_down(victim, rng.between(10, 40) * SECOND)
        return True

    def _crash_all(self, rng: Prng) -> bool:
        policy = rng.pick(_POLICIES)
        power = rng.chance(1, 2)
        for process in self.cluster.live():
            if power:
                process.power_loss(policy)
            else:
                process.kill()
        return True

    # ---- time ------------------------------------------------------------------------------

    def _pause(self, rng: Prng, suspend: bool = False) -> bool:
        victim = self.victim(rng)
        if victim is None or victim.paused:
            return False
        victim.pause(suspend=suspend)
        self.undo_after(_duration(rng), victim.resume)
        return True

    def _suspend(self, rng: Prng) -> bool:
        return self._pause(rng, suspend=True)

    def _clock_rate(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None or victim.paused:
            return False
        victim.set_clock_rate(rng.pick((90, 95, 100, 105, 110)))
        return True

    def _wall_clock(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        victim.clock.wall_offset_s += rng.between(-3_600_000, 3_600_000) / 1_000
        return True

    def _clocks_set_back(self, rng: Prng) -> bool:
        """Sets all wall clocks back by the same amount, as when their time server is corrected."""
        step_s = rng.between(1_000, 7_200_000) / 1_000
        for process in self.cluster.processes.values():
            process.clock.wall_offset_s -= step_s
        return True

    # ---- the network -----------------------------------------------------------------------

    def _cut(self, pairs: list[tuple[str, str]], rng: Prng) -> None:
        if self.stopped:
            return
        for source, target in pairs:
            self._network.cut(source, target)

        def undo() -> None:
            for source, target in pairs:
                self._network.uncut(source, target)

        self.undo_after(_duration(rng), undo)
        if rng.chance(1, 3):
            for source, target in pairs:
                self._network.reset(source, target)

    def _others(self, process: Process) -> list[str]:
        return [name for name in self.cluster.processes if name != process.name]

    def _isolate(self, rng: Prng, victim: Process | None = None) -> bool:
        victim = victim or self.victim(rng)
        if victim is None:
            return False
        others = self._others(victim)
        pairs = [(victim.name, other) for other in others]
        self._cut(pairs + [(other, victim.name) for other in others], rng)
        return True

    def _isolate_leader(self, rng: Prng) -> bool:
        leader = self.cluster.leader()
        return leader is not None and self._isolate(rng, leader)

    def _cut_one_way(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        others = self._others(victim)
        outward = rng.chance(1, 2)
        pairs = [(victim.name, o) if outward else (o, victim.name) for o in others]
        self._cut(pairs, rng)
        return True

    def _partial(self, rng: Prng) -> bool:
        """Creates a partial partition: some pairs are disconnected, but no host is isolated."""
        names = rng.shuffled(list(self.cluster.processes))
        if len(names) < 3:
            return False
        pairs: list[tuple[str, str]] = []
        for first, second in zip(names[::2], names[1::2], strict=False):
            pairs += [(first, second), (second, first)]
        self._cut(pairs, rng)
        return True

    def _swizzle(self, rng: Prng) -> bool:
        """Clogs the links of several hosts one at a time, then unclogs them in a different
        order."""
        names = rng.shuffled(list(self.cluster.processes))
        chosen = names[: rng.between(1, max(1, len(names) - 1))]
        released = rng.shuffled(chosen)
        begin_ns = 0
        for name in chosen:
            begin_ns += rng.between(10, 300) * MS
            self._world.after(begin_ns, self._clog, name)
        for name in released:
            begin_ns += rng.between(10, 500) * MS
            self.undo_after(begin_ns, lambda name=name: self._unclog(name))  # type: ignore[misc]
        return True

    def _clog(self, name: str) -> None:
        if not self.stopped:
            for other in self.cluster.processes:
                self._network.clog(name, other)
                self._network.clog(other, name)

    def _unclog(self, name: str) -> None:
        for other in self.cluster.processes:
            self._network.unclog(name, other)
            self._network.unclog(other, name)

    def _reset(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        for other in self._others(victim):
            if rng.chance(1, 2):
                self._network.reset(victim.name, other)
            if rng.chance(1, 2):
                self._network.reset(other, victim.name)
        return True

    # ---- disks -----------------------------------------------------------------------------

    def _slow_disk(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        self._slow_down_disk(victim, rng.pick((1_000, 10_000, 50_000)), _duration(rng))
        return True

    def _slow_down_disk(self, victim: Process, percent: int, duration_ns: int) -> None:
        disk = victim.disk
        disk.slowness_percent = percent

        def undo() -> None:
            disk.slowness_percent = 100

        self.undo_after(duration_ns, undo)

    def _disk_error(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        kind = rng.weighted(
            [(4, "write"), (6, "sync"), (2, "sync dir"), (2, "create"), (1, "rename"), (1, "read"),
             (2, "store commit"), (1, "unlink")]
        )  # fmt: skip
        victim.disk.arm(kind, skip=rng.below(10), errno=errno.EIO)
        return True

    def _disk_full(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None:
            return False
        disk = victim.disk
        disk.limit_free_space(rng.below(20_000))
        self.undo_after(_duration(rng), lambda: disk.limit_free_space(None))
        return True

    def _short_disks(self, rng: Prng) -> bool:
        """Reduces free space below the low-space threshold, then restores it in two steps."""
        victim = self.victim(rng)
        if victim is None:
            return False
        # Disks of equal size fill up at the same time.
        for process in self.cluster.live() if rng.chance(1, 4) else [victim]:
            self._run_short(process.disk, rng)
        return True

    def _run_short(self, disk: VirtualDisk, rng: Prng) -> None:
        least = MIN_FREE_BYTES // 2 if rng.chance(3, 4) else 0
        disk.limit_free_space(rng.between(least, MIN_FREE_BYTES - 1))
        some = rng.between(MIN_FREE_BYTES, 2 * ENOUGH_FREE_BYTES)
        end_ns = rng.between(500, 10_000) * MS
        self.undo_after(end_ns, lambda: disk.limit_free_space(some))
        end_ns += rng.between(500, 5_000) * MS
        self.undo_after(end_ns, lambda: disk.limit_free_space(None))

    def _rot(self, rng: Prng, tries: int = _ROT_TRIES) -> bool:
        """Corrupts data at rest as soon as the cluster can tolerate it."""
        victims = self._decay.victims()
        if not victims:
            if tries and not self.stopped:
                self._world.after(200 * MS, self._rot_later, rng, tries - 1)
            return False
        victim = rng.pick(victims)
        damaged = self._decay.corrupt(victim, rng)
        if damaged:
            self._world.log(f"{victim.name} rots: {damaged}")
            # Corruption is detected only on a read. Usually force one with a restart.
            if rng.chance(2, 3):
                victim.kill()
        return bool(damaged)

    def _rot_later(self, rng: Prng, tries: int) -> None:
        if not self.stopped and self._rot(rng, tries):
            self._world.fire("rot")

    # ---- administrative operations

    def _transfer_leader(self, rng: Prng) -> bool:
        leader = self.cluster.leader()
        if leader is None or not leader.serving:
            return False
        self._move_leader(leader, rng.pick(leader.core.raft.conf.voters or (0,)))
        return True

    def _transfer_at_expiry(self, rng: Prng) -> bool:
        """Starts a slow leadership transfer just before the next lease expires.

        A leader holds its proposals during a transfer, so it forwards the expiry to its successor.
        """
        election_ns = self._world.election_ns

        def is_lease_due(leader: Process) -> bool:
            lessor, now = leader.core.lessor, leader.clock.now()
            remaining = (lessor.remaining_s(lease_id, now) for lease_id in leader.machine.leases)
            return any(left_s and left_s * SECOND < election_ns // 4 for left_s in remaining)

        def poll() -> None:
            if self.stopped:
                return
            leader = self.cluster.leader()
            if leader is None or not self.idle or not is_lease_due(leader):
                self._world.after(_EXPIRY_POLL_NS, poll)
                return
            successor = self.cluster.processes[rng.pick(self._others(leader))]
            link = leader.name, successor.name
            self._network.clog(*link)
            self.undo_after(election_ns // 2, lambda: self._network.unclog(*link))
            self._move_leader(leader, successor.member_id)
            self._world.fire("lease due during a transfer")

        poll()
        return True

    def _campaign(self, rng: Prng) -> bool:
        followers = [p for p in self.cluster.live() if p.core.role is Role.FOLLOWER]
        if not followers:
            return False
        _request_campaign(rng.pick(followers))
        return True

    def _defragment(self, rng: Prng) -> bool:
        victim = self.victim(rng)
        if victim is None or not victim.serving:
            return False
        self._send_request(victim, _MAINTENANCE + "Defragment", b"")
        return True

    def _snapshot(self, rng: Prng) -> bool:
        return self.take_snapshot(self.victim(rng))

    def take_snapshot(self, victim: Process | None) -> bool:
        """Makes a member take a snapshot, if it is serving."""
        if victim is None or not victim.serving:
            return False
        running = victim.runtime
        assert running is not None

        async def make() -> None:
            try:
                await running.snapshots.make()
            except StorageError, CopyCanceledError:
                return

        victim.loop.call_soon(lambda: victim.loop.create_task(make()))
        return True

    def _membership(self, rng: Prng) -> bool:
        return self.operator.churn()

    def _stale_replies(self, rng: Prng) -> bool:
        """Delays a follower's messages until its leader has lost and regained leadership, and
        temporarily blocks the leader's messages to that follower."""
        leader = self.cluster.leader()
        if leader is None:
            return False
        voters = [self.cluster.of_member(voter) for voter in leader.core.raft.conf.voters]
        others = [p for p in voters if p is not None and p is not leader and p.serving]
        if len(others) < 2 or not leader.serving:
            return False
        follower, interim_leader = rng.shuffled(others)[:2]
        outbound, inbound = (follower.name, leader.name), (leader.name, follower.name)
        self._network.clog(*outbound)
        at_ns = rng.between(100, 500) * MS
        for process, target in ((leader, interim_leader), (interim_leader, leader)):
            self._world.after(at_ns, self._move_leader, process, target.member_id)
            at_ns += rng.between(100, 400) * MS
        self.undo_after(at_ns, lambda: self._network.unclog(*outbound))
        self._world.after(at_ns // 2, self._cut, [inbound], rng)
        return True

    def _move_leader(self, process: Process, target: int) -> None:
        if process.serving and not self.stopped:
            request = rpc_pb2.MoveLeaderRequest(targetID=target)
            self._send_request(process, _MAINTENANCE + "MoveLeader", request.SerializeToString())

    def _two_changes(self, rng: Prng) -> bool:
        """Sends two concurrent MemberAdd requests."""
        serving = [p for p in self.cluster.live() if p.serving]
        if not serving or len(self.cluster.members()) + 2 > _MEMBERS_MAX:
            return False
        # These members are never started, so adding one as a voter would cost a single-voter
        # cluster its quorum.
        alone = sum(not each.is_learner for each in self.cluster.members().values()) == 1
        for _ in range(2):
            request = rpc_pb2.MemberAddRequest(
                peerURLs=[url_of(self.cluster.new_name())], isLearner=rng.chance(1, 2) or alone
            )
            self._send_request(rng.pick(serving), _MEMBER_ADD, request.SerializeToString())
        return True

    def _early_change(self, rng: Prng) -> bool:
        """Transfers leadership, and has the successor propose a change before its first commit.

        A client's request starts with a linearizable read, so it rarely gets there in time.
        """
        leader = self.cluster.leader()
        if leader is None or not self._transfer_leader(rng):
            return False
        deadline_ns = self._world.now_ns + self._world.election_ns

        def await_successor() -> None:
            successor = self.cluster.leader()
            if self.stopped or self._world.now_ns > deadline_ns:
                return
            if successor is None or successor is leader or not successor.serving:
                self._world.after(MS, await_successor)
                return
            self._world.fire("change sent to a new leader")
            _propose_change(successor)

        await_successor()
        return True

    def _early_campaign(self, rng: Prng) -> bool:
        """Asks a follower to campaign when it knows of a committed change that it has not applied.

        A follower applies a committed entry as soon as it has written it, so its disk must be slow.
        """
        leader = self.cluster.leader()
        followers = [p for p in self.cluster.live() if p.serving and p.core.role is Role.FOLLOWER]
        if leader is None or not leader.serving or not followers:
            return False
        victim = rng.pick(followers)
        duration_ns = self._world.election_ns
        deadline_ns = self._world.now_ns + duration_ns

        def await_commit() -> None:
            if self.stopped or self._world.now_ns > deadline_ns or not victim.serving:
                return
            if not log_of(victim).has_unapplied_committed_change():
                self._world.after(MS, await_commit)
                return
            self._world.fire("campaign requested before a change is applied")
            _request_campaign(victim)

        self._slow_down_disk(victim, 50_000, duration_ns)
        _propose_change(leader)
        await_commit()
        return True

    def _lost_promotion(self, rng: Prng) -> bool:
        """Hides the next promotion from the promoted learner, and kills the leader."""
        self.operator.before_promotion = lambda learner: self._isolate_promoted_learner(
            learner, rng
        )
        self.operator.churn()
        return True

    def _lost_removal(self, rng: Prng) -> bool:
        """Crashes all members just after the next member removal."""

        def fail() -> None:
            self._world.fire("power lost after a removal")
            self._world.after(rng.between(0, 500) * MS, self._crash_all, rng)

        self.operator.after_removal = fail
        return self.operator.churn("fewer")

    def _isolate_promoted_learner(self, learner: Process, rng: Prng) -> None:
        self._world.fire("learner forsaken")
        self._world.log(f"{learner.name} will not learn that it is a voter")
        pairs = [(learner.name, other) for other in self._others(learner)]
        pairs += [(other, learner.name) for other in self._others(learner)]
        for source, target in pairs:
            self._network.cut(source, target)
        leader_ends_ns = rng.between(50, 500) * MS

        def undo() -> None:
            for source, target in pairs:
                self._network.uncut(source, target)

        self._world.after(leader_ends_ns, self._lose_leader, rng.between(1, 4) * SECOND)
        self.undo_after(leader_ends_ns + rng.between(0, 200) * MS, undo)

    def _lose_leader(self, duration_ns: int) -> None:
        leader = self.cluster.leader()
        if leader is not None and not self.stopped:
            leader.kill()
            self.stay_down(leader, duration_ns)

    def _send_request(self, process: Process, method: str, payload: bytes) -> None:
        def on_result(result: Any) -> None:
            self.pending_requests -= 1
            self._world.log(f"operator {method} at {process.name}: {result.text}")

        self.pending_requests += 1
        self.client_network.call(process, method, payload, 10 * SECOND, on_result)


def _duration(rng: Prng) -> int:
    """Returns a random fault duration: usually short, sometimes many election timeouts."""
    return rng.weighted(
        [
            (4, rng.between(20, 500) * MS),
            (3, rng.between(500, 3_000) * MS),
            (1, rng.between(3_000, 12_000) * MS),
        ]
    )


def _request_campaign(process: Process) -> None:
    """Makes a member start an election, unless Raft forbids it."""

    def campaign() -> None:
        process.core.raft.campaign()
        running = process.runtime
        assert running is not None
        running.loop.wake()

    process.loop.call_soon(campaign)


def _propose_change(process: Process) -> None:
    """Makes a member propose a membership change that leaves everything as it is."""

    async def update() -> None:
        with suppress(EtcdError):
            await process.member.cluster.update(process.member_id, (url_of(process.name),))

    process.loop.call_soon(lambda: process.loop.create_task(update()))
