"""Faults for a multi-process cluster: kills, pauses, partitions, bad links and full disks.

A fault is a function that takes the cluster, injects the failure, waits, and reverts it. The
round's runner restarts members that are still down afterward. Injected faults are counted in
`FaultCluster.fired`, and byte-level ones in `PeerProxy.fired`.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations, permutations

import grpc

from kvstore.errors import MEMBER_FENCED
from tests.support.faults.cluster import FaultCluster, fill_disk
from tests.support.faults.proxy import UNKNOWN_PEER, Cut, Rules
from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.time_limits import until

__all__ = ("BAD_LINKS", "DISKS", "KILLS", "PARTITIONS", "PAUSES", "Fault")

Fault = Callable[[FaultCluster], None]


# ---- kill -9 ----------------------------------------------------------------------------------


def kill(field: FaultCluster, victims: Sequence[Server]) -> None:
    """Kills the members simultaneously and checks their data directories."""
    for server in victims:
        server.signal(signal.SIGKILL)
    for server in victims:
        server.wait()
        field.fired["kill"] += 1
    for server in victims:
        field.check_offline(server)


def kill_leader(field: FaultCluster) -> None:
    kill(field, [field.leader()])
    field.leader()


def kill_follower(field: FaultCluster) -> None:
    kill(field, field.followers()[:1])
    time.sleep(field.rng.uniform(0.2, 1.5))


def kill_majority(field: FaultCluster) -> None:
    """Kills the leader and enough other members to lose quorum."""
    kill(field, field.by_rank()[: field.size // 2 + 1])
    time.sleep(field.rng.uniform(0.0, 1.0))


def kill_all(field: FaultCluster) -> None:
    kill(field, field.servers)


def restart_storm(field: FaultCluster) -> None:
    """Kills and restarts members faster than the cluster can stabilize."""
    for server in [*field.shuffled(), *field.shuffled()][: field.size + 2]:
        if server.running:
            kill(field, [server])
        server.start(wait=False)
        field.fired["storm restart"] += 1
        time.sleep(field.rng.uniform(0.05, 0.6))


def kill_leader_until_a_snapshot_is_needed(field: FaultCluster) -> None:
    """Keeps the leader down until the others have compacted the entries it is missing."""
    leader = field.leader()
    kill(field, [leader])
    wait_for_entries(field, 150)


def wait_for_entries(field: FaultCluster, count: int) -> None:
    """Waits until the cluster has applied `count` more entries."""
    with Rpc(field.leader().endpoint) as rpc:
        goal = rpc.status().raftAppliedIndex + count
        until(lambda: rpc.status().raftAppliedIndex >= goal, f"{count} more entries", 30)


KILLS: dict[str, Fault] = {
    "kill leader": kill_leader,
    "kill majority": kill_majority,
    "restart storm": restart_storm,
    "kill all": kill_all,
    "kill leader until a snapshot is needed": kill_leader_until_a_snapshot_is_needed,
    "kill follower": kill_follower,
}


# ---- SIGSTOP ----------------------------------------------------------------------------------


@contextmanager
def stopped(field: FaultCluster, servers: Sequence[Server]) -> Iterator[None]:
    """Suspends the members during the block. Incoming data queues in their sockets."""
    try:
        for server in servers:
            server.signal(signal.SIGSTOP)
            field.fired["pause"] += 1
        yield
    finally:
        for server in servers:
            server.signal(signal.SIGCONT)


def pause_leader(field: FaultCluster) -> None:
    """Suspends the leader until a new one is elected. Its pending reads complete on resume."""
    leader = field.leader()
    with stopped(field, [leader]):
        until(lambda: field.leader() is not leader, "no other leader", 20)
        time.sleep(field.rng.uniform(0.2, 2.0))


def pause_leader_briefly(field: FaultCluster) -> None:
    """Suspends the leader for about an election timeout, so it may or may not keep leadership."""
    for _ in range(3):
        with stopped(field, [field.leader()]):
            time.sleep(field.rng.uniform(0.5, 2.2))
        time.sleep(field.rng.uniform(0.0, 0.5))


def pause_follower(field: FaultCluster) -> None:
    with undisturbed(field), stopped(field, field.followers()[:1]):
        time.sleep(field.rng.uniform(1.0, 10.0))


@contextmanager
def undisturbed(field: FaultCluster) -> Iterator[None]:
    """Asserts that the leader and term do not change during the block."""
    with Rpc(field.leader().endpoint) as rpc:
        before = rpc.status()
        yield
        after = rpc.status()
    assert (after.leader, after.raftTerm) == (before.leader, before.raftTerm)


def pause_majority(field: FaultCluster) -> None:
    with stopped(field, field.by_rank()[: field.size // 2 + 1]):
        time.sleep(field.rng.uniform(1.0, 4.0))


def pause_all(field: FaultCluster) -> None:
    with stopped(field, field.servers):
        time.sleep(field.rng.uniform(1.5, 5.0))


PAUSES: dict[str, Fault] = {
    "pause leader": pause_leader,
    "pause leader briefly, repeatedly": pause_leader_briefly,
    "pause majority": pause_majority,
    "pause follower": pause_follower,
    "pause all": pause_all,
}


# ---- partitions -------------------------------------------------------------------------------


def block_link(field: FaultCluster, source: str, target: str, how: Cut) -> None:
    """Blocks the connections that `source` opens to `target`."""
    field.proxy.set(source, target, Rules(cut=how))
    field.fired["link cut"] += 1


def partition(
    field: FaultCluster, some: Sequence[Server], others: Sequence[Server], how: Cut
) -> None:
    """Blocks both directions between every member of `some` and every member of `others`."""
    for one in some:
        for other in others:
            block_link(field, one.name, other.name, how)
            block_link(field, other.name, one.name, how)


def halves(field: FaultCluster, minority: Sequence[Server], how: Cut) -> None:
    rest = [server for server in field.servers if server not in minority]
    with field.proxy.injecting_faults():
        partition(field, minority, rest, how)
        field.fired["partition"] += 1
        hold_fault(field)


def hold_fault(field: FaultCluster) -> None:
    """Waits long enough for an isolated leader to step down and a new one to be elected."""
    time.sleep(field.rng.uniform(2.5, 5.0))


def minority_with_leader(field: FaultCluster) -> None:
    """Drops traffic silently, so that each side at first considers the other merely slow."""
    count = max(1, (field.size - 1) // 2)
    halves(field, field.by_rank()[:count], Cut.SWALLOW)


def minority_without_leader(field: FaultCluster) -> None:
    halves(field, field.followers()[: max(1, (field.size - 1) // 2)], Cut.REFUSE)


def late_messages(field: FaultCluster) -> None:
    """Isolates the leader and delivers the held messages when the partition heals."""
    halves(field, [field.leader()], Cut.HOLD)


def mute_leader(field: FaultCluster) -> None:
    """Drops the leader's outgoing messages; it still receives those of the others."""
    leader = field.leader()
    with field.proxy.injecting_faults():
        for other in field.servers:
            if other is not leader:
                block_link(field, leader.name, other.name, Cut.SWALLOW)
        field.fired["one-way partition"] += 1
        hold_fault(field)


def deaf_leader(field: FaultCluster) -> None:
    """Drops the leader's incoming messages, so that it receives no acknowledgments."""
    leader = field.leader()
    with field.proxy.injecting_faults():
        for other in field.servers:
            if other is not leader:
                block_link(field, other.name, leader.name, Cut.SWALLOW)
        block_link(field, UNKNOWN_PEER, leader.name, Cut.SWALLOW)
        field.fired["one-way partition"] += 1
        hold_fault(field)


def deaf_follower(field: FaultCluster) -> None:
    """Holds a follower's incoming messages. Its vote requests must not depose the leader."""
    follower = field.followers()[0]
    with undisturbed(field), field.proxy.injecting_faults():
        for other in field.servers:
            if other is not follower:
                block_link(field, other.name, follower.name, Cut.HOLD)
        field.fired["one-way partition"] += 1
        hold_fault(field)


def bridge(field: FaultCluster) -> None:
    """Splits the cluster into two halves that only one follower can both reach."""
    leader, _, *rest = field.by_rank()
    rest.append(leader)
    half = len(rest) // 2
    with field.proxy.injecting_faults():
        partition(field, rest[:half], rest[half:], Cut.SWALLOW)
        field.fired["partition"] += 1
        hold_fault(field)


def ring(field: FaultCluster) -> None:
    """Lets each member reach only its two neighbors. Three members form a chain instead."""
    circle = field.shuffled()
    with field.proxy.injecting_faults():
        for one, other in combinations(range(field.size), 2):
            closes_it = field.size > 3 and other - one == field.size - 1
            if other - one > 1 and not closes_it:
                partition(field, [circle[one]], [circle[other]], Cut.SWALLOW)
        field.fired["partition"] += 1
        hold_fault(field)


PARTITIONS: dict[str, Fault] = {
    "mute leader (one way)": mute_leader,
    "bridge": bridge,
    "minority with the leader": minority_with_leader,
    "deaf leader (one way)": deaf_leader,
    "late messages": late_messages,
    "ring": ring,
    "deaf follower (one way)": deaf_follower,
    "minority without the leader": minority_without_leader,
}


# ---- bad links --------------------------------------------------------------------------------


def on_every_link(rules: Rules) -> Fault:
    """Returns a fault that applies `rules` to every link in both directions."""

    def fault(field: FaultCluster) -> None:
        names = [server.name for server in field.servers]
        with field.proxy.injecting_faults():
            for source, target in permutations(names, 2):
                field.proxy.set(source, target, rules, rules)
            field.fired["bad links"] += 1
            hold_fault(field)

    return fault


BAD_LINKS: dict[str, Fault] = {
    "flipped bits": on_every_link(Rules(flip_chance=0.02)),
    "delay": on_every_link(Rules(delay_s=0.075, jitter_s=0.05)),
    "resets": on_every_link(Rules(reset_chance=0.02)),
    "torn frames": on_every_link(Rules(tear_chance=0.02)),
    "throttle": on_every_link(Rules(bytes_per_s=100_000)),
}


# ---- a full disk ------------------------------------------------------------------------------


def full_disk(field: FaultCluster) -> None:
    """Fills the small dedicated disk of one member.

    The member stops serving or exits while the others continue. It recovers once space is freed.
    """
    victim = next(server for server in field.servers if server.data_dir.is_mount())
    ballast = fill_disk(victim.data_dir)
    field.fired["disk full"] += 1

    def noticed() -> bool:
        if not victim.running:
            field.fired["exited on a full disk"] += 1
            return True
        with Rpc(victim.endpoint) as rpc, suppress(grpc.RpcError):
            return any(MEMBER_FENCED.message in each for each in rpc.status().errors)
        return False

    until(noticed, "the full disk was not detected", 30)
    time.sleep(field.rng.uniform(0.5, 2.0))
    ballast.unlink()
    field.start_all()
    field.leader()
    until(
        lambda: all(server.healthy() for server in field.servers), "the member did not recover", 30
    )


DISKS: dict[str, Fault] = {"full disk": full_disk}
