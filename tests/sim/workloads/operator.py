"""A simulated operator that maintains the desired cluster size and replaces lost members.

It is a reconciliation loop over the public API. Each step adds a learner, starts its host, promotes
it, or removes a surplus or unrecoverable member. Requests with unknown outcomes need no special
handling, because the next iteration observes their effect.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.pb import rpc_pb2
from tests.sim.cluster import Cluster, config_of, url_of
from tests.sim.networking.client_network import CallResult, CallStatus
from tests.sim.process import Process
from tests.sim.workloads.clients import Clients, Rpc, Script, Sleep, run_script
from tests.sim.world import MS, SECOND

__all__ = ("Operator",)

_CLUSTER: Final = "/etcdserverpb.Cluster/"
_TIMEOUT_NS: Final = 10 * SECOND
_INTERVAL_NS: Final = (300 * MS, 1_500 * MS)
_SMALLEST, _LARGEST = 1, 7


class Operator:
    """The membership reconciler of a seed."""

    def __init__(self, cluster: Cluster, clients: Clients) -> None:
        self.cluster = cluster
        self.stopped = False
        self.paused = False
        self.request_pending = False
        """Whether a membership request is in flight."""
        self.desired_voters = cluster.params.nodes
        """The desired number of voters."""
        self._fewest = max(_SMALLEST, cluster.params.nodes - cluster.params.shrinks_by)
        self.to_replace: dict[int, None] = {}
        """Healthy members that are scheduled for replacement."""
        self.before_promotion: Callable[[Process], None] | None = None
        """Called once with the next learner that is about to be promoted."""
        self.after_removal: Callable[[], None] | None = None
        """Called once after the next member removal."""
        self.clients = clients
        self._rng = cluster.world.prng.fork("operator")
        run_script(cluster.world, clients.client_network, self._work())

    def stop(self) -> None:
        """Stops reconciling."""
        self.stopped = True

    def churn(self, action: str = "") -> bool:
        """Schedules the given membership change, or a random one. Returns False if one is in
        progress."""
        cluster, rng = self.cluster, self._rng
        voters = [m for m in cluster.members().values() if not m.is_learner]
        if not voters or len(voters) != self.desired_voters or self.to_replace:
            return False
        action = action or rng.weighted([(3, "replace"), (2, "more"), (2, "fewer")])
        if action == "more" and self.desired_voters < _LARGEST:
            self.desired_voters += 1
        elif action == "fewer" and self.desired_voters > self._fewest:
            self.desired_voters -= 1
        else:
            self.to_replace[rng.pick(voters).id] = None
        return True

    # ---- reconciliation

    def _work(self) -> Script:
        while not self.stopped:
            yield Sleep(self._rng.between(*_INTERVAL_NS))
            serving = [p for p in self.cluster.processes.values() if p.serving]
            if self.stopped or self.paused or not serving:
                continue
            step = self._next_step()
            if step is None:
                continue
            method, request, action = step
            process = self._rng.pick(serving)
            self.request_pending = True
            result: CallResult = yield Rpc(
                process, _CLUSTER + method, request.SerializeToString(), _TIMEOUT_NS
            )
            self.request_pending = False
            self.cluster.world.log(f"operator {action} at {process.name}: {result.text}")
            if result.status is CallStatus.OK:
                self.cluster.world.fire(method)
                if method == "MemberRemove" and self.after_removal is not None:
                    after, self.after_removal = self.after_removal, None
                    after()

    def _next_step(self) -> tuple[str, Any, str] | None:
        """Returns the next request, if any. Starts the hosts of new members as a side effect."""
        cluster = self.cluster
        members = cluster.members()
        voters = [m for m in members.values() if not m.is_learner]
        learners = [m for m in members.values() if m.is_learner]
        for member in members.values():
            process = self._host_of(member.peer_urls[0])
            joins = process.name not in cluster.initial_members
            if joins and not process.alive and not process.initialized:
                self._launch(process)
                return None
            if process.needs_replacement or (process.removed and process.member_id != member.id):
                return self._remove(member.id, f"removes the lost {member.id:x}")
        if len(learners) < cluster.params.learners:
            add = rpc_pb2.MemberAddRequest(peerURLs=[url_of(cluster.new_name())], isLearner=True)
            return "MemberAdd", add, "adds a permanent learner"
        for learner in learners[cluster.params.learners :]:
            process = self._host_of(learner.peer_urls[0])
            if process.serving:
                before, self.before_promotion = self.before_promotion, None
                if before is not None:
                    before(process)
                promote = rpc_pb2.MemberPromoteRequest(ID=learner.id)
                return "MemberPromote", promote, f"promotes {learner.id:x}"
            return None
        for member_id in list(self.to_replace):
            if member_id not in members:
                del self.to_replace[member_id]
            elif len(voters) > self.desired_voters:
                return self._remove(member_id, f"replaces {member_id:x}")
        if len(voters) < self.desired_voters + (1 if self.to_replace else 0):
            return self._add()
        if len(voters) > self.desired_voters and not self.to_replace:
            victim = self._rng.pick(voters)
            return self._remove(victim.id, f"removes {victim.id:x}")
        return None

    def _remove(self, member_id: int, action: str) -> tuple[str, Any, str]:
        return "MemberRemove", rpc_pb2.MemberRemoveRequest(ID=member_id), action

    def _add(self) -> tuple[str, Any, str]:
        name = self.cluster.new_name()
        learner = self._rng.chance(4, 5)
        add = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=learner)
        return "MemberAdd", add, f"adds {name}"

    def _host_of(self, url: str) -> Process:
        """Returns the host at a peer URL, creating it if needed."""
        process = self.cluster.network.at_url.get(url)
        if process is None:
            name = url.removeprefix("http://").partition(":")[0]
            process = self.cluster.add_host(config_of(self.cluster.params, name, [name]))
        return process

    def _launch(self, process: Process) -> None:
        """Starts a joining host with the current member list."""
        names = [
            member.peer_urls[0].removeprefix("http://").partition(":")[0]
            for member in self.cluster.members().values()
        ]
        process.config = config_of(self.cluster.params, process.name, names, joins=True)
        process.launch()
