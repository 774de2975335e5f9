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
from tests.sim.directed import Directed, directed
from tests.sim.frontdoor import Told
from tests.sim.prng import Prng
from tests.sim.process import Process

CHANGES = 4
MOST = 5


class Changing:
    """A cluster under test, with its membership and a log of the steps so far."""

    def __init__(self, sim: Directed, chance: Prng) -> None:
        self.sim = sim
        self.chance = chance
        self.voters = sim.members
        self.learner: Process | None = None
        self.story: list[str] = []

    def change(self) -> None:
        """Makes one random membership change and checks the result."""
        if len(self.voters) == 1 or (len(self.voters) < MOST and self.chance.below(3) == 0):
            new = self.learner or self._new_learner()
            promote = rpc_pb2.MemberPromoteRequest(ID=new.member_id)
            self._ask("MemberPromote", promote, [*self.voters, new])
            return
        gone = self.chance.pick(self.voters)
        if len(self.voters) > 2 and self.chance.below(3) == 0:
            self.story.append(f"{gone.name} dies")
            gone.kill()
            self.sim.run(2)
        remove = rpc_pb2.MemberRemoveRequest(ID=gone.member_id)
        self._ask("MemberRemove", remove, [each for each in self.voters if each is not gone])

    def _new_learner(self) -> Process:
        name = self.sim.cluster.new_name()
        request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=True)
        answer = self.sim.call(self.sim.leader, "Cluster/MemberAdd", request)
        assert answer.told is Told.OK, self.told(answer.text)
        learner = self.sim.join(name)
        self.sim.run(6)
        return learner

    def _ask(self, method: str, request: Any, after: list[Process]) -> None:
        """Sends the change to a random member and cuts the power to some. `after` lists the
        resulting voters."""
        asked = self.chance.pick([each for each in self.voters if each.serving])
        for _ in range(self.chance.below(5)):
            self.sim.ask(asked, "KV/Put", rpc_pb2.PutRequest(key=b"more"))
        got = self.sim.ask(asked, f"Cluster/{method}", request)
        if self.chance.below(2):
            self.sim.run(self.chance.below(1_000) / 1_000 * self.chance.pick([0.003, 0.02, 0.2]))
        else:
            self.sim.until(lambda: bool(got))
        hit = [each for each in self.sim.members if each.alive and self.chance.below(4)]
        done = bool(got) and got[0].told is Told.OK
        said = got[0].text if got else "nothing yet"
        self.story.append(f"{method} {request.ID:x} at {asked.name}: {said}")
        self.story.append(f"no power for {', '.join(each.name for each in hit)}")
        self.sim.lose_power(*hit)
        if done:
            dead = self.chance.shuffled(after)[: (len(after) - 1) // 2]
            self.story.append(f"dead: {', '.join(each.name for each in dead)}")
            self.sim.lose_power(*(each for each in dead if each.alive))
            self._come_back(each for each in after if each not in dead)
            self._come_back(dead)
        else:
            self._come_back(self.sim.members)
        self._look()
        assert not done or {*self.voters} == {*after}, self.told("another membership")

    def _come_back(self, members: Iterable[Process]) -> None:
        members = [each for each in members if not each.removed]
        for each in members:
            if not each.alive:
                each.launch()
        assert any(map(self.sim.serves, members)) or not members, self.told(
            "no member serves requests"
        )

    def _look(self) -> None:
        """Refreshes `voters` and `learner` from the member list."""
        self.sim.run(8)
        answer = self.sim.call(self.sim.leader, "Cluster/MemberList", rpc_pb2.MemberListRequest())
        assert answer.told is Told.OK, self.told(answer.text)
        listed = rpc_pb2.MemberListResponse.FromString(answer.body).members
        learners = {member.ID: member.isLearner for member in listed}
        members = [each for each in self.sim.members if each.member_id in learners]
        self.voters = [each for each in members if not learners[each.member_id]]
        self.learner = next((each for each in members if learners[each.member_id]), None)

    def told(self, found: str) -> str:
        return "\n".join([*self.story, found])


def play(seed: int) -> None:
    chance = Prng(seed)
    with directed(1 + chance.below(MOST), seed) as sim:
        changing = Changing(sim, chance)
        for _ in range(CHANGES):
            changing.change()


@pytest.mark.parametrize("seed", range(3))
def test_membership_changes_survive_power_loss(seed: int) -> None:
    play(seed)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(3, 200))
def test_membership_changes_survive_power_loss_many_seeds(seed: int) -> None:
    play(seed)
