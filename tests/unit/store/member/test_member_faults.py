"""Tests that random faults never lose an acknowledged write or cause a stale read.

This is a small random walk, separate from the simulator. It drops, duplicates and delays messages,
slows disks, crashes members and partitions the network. The seeds are fixed so that failures are
reproducible.
"""

from __future__ import annotations

import random

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import run
from tests.support.sizes import seeds
from tests.unit.store.member.cluster import Cluster, Outcome, Peer

pytestmark = pytest.mark.integration


REGISTER = b"register"


class Walk:
    """A random workload on a cluster under faults, with one sequential register writer and many
    concurrent key writers."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = Cluster(seed=seed, catchup=20)
        self.puts: dict[bytes, Outcome] = {}
        self.register: list[tuple[int, Outcome]] = []
        self.reads: list[tuple[int, Outcome]] = []

    def acknowledged(self) -> int:
        """Returns the newest register value whose write was acknowledged."""
        done = [
            number
            for number, outcome in self.register
            if not outcome.pending and outcome.error is None
        ]
        return max(done, default=0)

    def alive(self) -> list[Peer]:
        return [peer for peer in self.cluster.peers.values() if peer.alive]

    def step(self) -> None:
        rng, cluster = self.rng, self.cluster
        roll = rng.random()
        peer = rng.choice(self.alive() or [None])  # type: ignore[list-item]
        if peer is None or roll < 0.02:
            dead = [p.id for p in cluster.peers.values() if not p.alive]
            if dead:
                cluster.restart(rng.choice(dead))
        elif roll < 0.025:
            cluster.kill(peer.id)
        elif roll < 0.035:
            cluster.isolate(peer.id)
        elif roll < 0.07:
            cluster.heal()
        elif roll < 0.10:
            peer.slow_disk = not peer.slow_disk
        elif roll < 0.22:
            key = b"k%d" % len(self.puts)
            self.puts[key] = cluster.put(peer, key)
        elif roll < 0.27:
            number = len(self.register) + 1
            # One write at a time, like a client that waits for each response.
            if all(not outcome.pending for _, outcome in self.register):
                self.register.append((number, cluster.put(peer, REGISTER, b"%d" % number)))
        elif roll < 0.35:
            self.reads.append((self.acknowledged(), cluster.get(peer, REGISTER)))
        else:
            self.advance()

    def advance(self) -> None:
        rng, cluster = self.rng, self.cluster
        if rng.random() < 0.3:
            cluster.now += 0.1
            for peer in self.alive():
                if rng.random() < 0.9:
                    peer.core.tick()
        for peer in self.alive():
            if rng.random() < 0.7:
                peer.work()
        for _ in range(rng.randrange(8)):
            if not cluster.network:
                return
            cluster.network.rotate(rng.randrange(3))
            message = cluster.network.popleft()
            fate = rng.random()
            if fate < 0.05:
                continue
            if fate < 0.10:
                cluster.network.append(message)
            target = cluster.peers[message.to]
            if target.alive and not cluster.cut(message.sender, message.to):
                target.core.receive([message])

    def recover(self) -> Peer:
        cluster = self.cluster
        cluster.heal()
        for peer in list(cluster.peers.values()):
            peer.slow_disk = False
            if not peer.alive:
                cluster.restart(peer.id)
        leader = cluster.elect()
        cluster.tick(100)
        return leader


@pytest.mark.parametrize("seed", seeds(1, 8))
def test_a_random_walk(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(3000):
        walk.step()
    walk.recover()
    leader = walk.cluster.elect()
    states = set()
    for peer in walk.cluster.peers.values():
        with peer.core.machine.view() as view:
            states.add((peer.core.machine.revision, run(view.hash_kv(0))))
    assert len(states) == 1, "the members have diverged"
    with leader.core.machine.view() as view:
        result = run(view.range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l")))
    stored_keys = {kv.key for kv in rpc_pb2.RangeResponse.FromString(result.body).kvs}
    for key, outcome in walk.puts.items():
        if outcome.calls and outcome.error is None:
            assert key in stored_keys, f"acknowledged write of {key!r} was lost"
    unknown = {n for n, outcome in walk.register if outcome.pending or outcome.error}
    for floor, outcome in walk.reads:
        if outcome.calls and outcome.error is None:
            seen = int(outcome.value.kvs[0].value) if outcome.value.kvs else 0
            # A write with an unknown outcome may take effect after later writes, so its value is
            # allowed.
            assert seen >= floor or seen in unknown, "a read returned a stale value"
    acknowledged_puts = [o for o in walk.puts.values() if o.calls and o.error is None]
    assert len(acknowledged_puts) > 20, "too few operations completed"
