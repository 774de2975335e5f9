"""Tests that the current members suffice to keep a cluster available across power losses.

After an acknowledged membership change, removed members stay down, and so may any minority of the
rest. After an interrupted change, all members restart, and either membership is valid.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.cluster import url_of
from tests.sim.networking.client_network import CallStatus
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed

pytestmark = pytest.mark.integration


CHANGES = 4
MAX_VOTERS = 5


class MembershipScenario:
    """A cluster under test, with its membership and a log of the steps so far."""

    def __init__(self, sim: DirectedCluster, rng: Prng) -> None:
        self.sim = sim
        self.rng = rng
        self.voters = sim.members
        self.learner: Process | None = None
        self.steps: list[str] = []

    def change(self) -> None:
        """Makes one random membership change and checks the result."""
        if len(self.voters) == 1 or (len(self.voters) < MAX_VOTERS and self.rng.below(3) == 0):
            new = self.learner or self._new_learner()
            promote = rpc_pb2.MemberPromoteRequest(ID=new.member_id)
            self._request_change("MemberPromote", promote, [*self.voters, new])
            return
        removed = self.rng.pick(self.voters)
        if len(self.voters) > 2 and self.rng.below(3) == 0:
            self.steps.append(f"{removed.name} dies")
            removed.kill()
            self.sim.run(2)
        remove = rpc_pb2.MemberRemoveRequest(ID=removed.member_id)
        self._request_change(
            "MemberRemove", remove, [each for each in self.voters if each is not removed]
        )

    def _new_learner(self) -> Process:
        name = self.sim.cluster.new_name()
        request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=True)
        result = self.sim.call(self.sim.leader, "Cluster/MemberAdd", request)
        assert result.status is CallStatus.OK, self.describe(result.text)
        learner = self.sim.join(name)
        self.sim.settle()
        return learner

    def _request_change(self, method: str, request: Any, after: list[Process]) -> None:
        """Sends the change to a random member and cuts the power to some. `after` lists the
        resulting voters."""
        via = self.rng.pick([each for each in self.voters if each.serving])
        for _ in range(self.rng.below(5)):
            self.sim.send(via, "KV/Put", rpc_pb2.PutRequest(key=b"more"))
        results = self.sim.send(via, f"Cluster/{method}", request)
        if self.rng.below(2):
            self.sim.run(self.rng.below(1_000) / 1_000 * self.rng.pick([0.003, 0.02, 0.2]))
        else:
            self.sim.until(lambda: bool(results))
        hit = [each for each in self.sim.members if each.alive and self.rng.below(4)]
        done = bool(results) and results[0].status is CallStatus.OK
        status = results[0].text if results else "nothing yet"
        self.steps.append(f"{method} {request.ID:x} at {via.name}: {status}")
        self.steps.append(f"no power for {', '.join(each.name for each in hit)}")
        self.sim.lose_power(*hit)
        if done:
            dead = self.rng.shuffled(after)[: (len(after) - 1) // 2]
            self.steps.append(f"dead: {', '.join(each.name for each in dead)}")
            self.sim.lose_power(*(each for each in dead if each.alive))
            self._restart(each for each in after if each not in dead)
            self._restart(dead)
        else:
            self._restart(self.sim.members)
        self._refresh_members()
        assert not done or {*self.voters} == {*after}, self.describe("another membership")

    def _restart(self, members: Iterable[Process]) -> None:
        members = [each for each in members if not each.removed]
        for each in members:
            if not each.alive:
                each.launch()
        assert any(map(self.sim.serves, members)) or not members, self.describe(
            "no member serves requests"
        )

    def _refresh_members(self) -> None:
        """Refreshes `voters` and `learner` from the member list."""
        self.sim.run(8)
        result = self.sim.call(self.sim.leader, "Cluster/MemberList", rpc_pb2.MemberListRequest())
        assert result.status is CallStatus.OK, self.describe(result.text)
        listed = rpc_pb2.MemberListResponse.FromString(result.body).members
        learners = {member.ID: member.isLearner for member in listed}
        members = [each for each in self.sim.members if each.member_id in learners]
        self.voters = [each for each in members if not learners[each.member_id]]
        self.learner = next((each for each in members if learners[each.member_id]), None)

    def describe(self, failure: str) -> str:
        return "\n".join([*self.steps, failure])


def play(seed: int) -> None:
    rng = Prng(seed)
    with directed(1 + rng.below(MAX_VOTERS), seed) as sim:
        scenario = MembershipScenario(sim, rng)
        for _ in range(CHANGES):
            scenario.change()


@pytest.mark.parametrize("seed", range(1, 3))
def test_membership_changes_survive_power_loss(seed: int) -> None:
    play(seed)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, *range(3, 200)])
def test_membership_changes_survive_power_loss_many_seeds(seed: int) -> None:
    play(seed)
