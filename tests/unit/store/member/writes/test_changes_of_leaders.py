"""Tests that in-flight writes are applied exactly once across leader changes."""

from __future__ import annotations

import random

import pytest

from kvstore import errors
from kvstore.store.member.membership.validator import conf_change
from kvstore.store.member.writes import proposals
from kvstore.store.statemachine import MemberRecord
from raft.messages import ForwardProposal
from raft.types import ConfChangeKind
from tests.support.sizes import seeds
from tests.unit.store.member.cluster import Cluster, Outcome, Peer


def others(cluster: Cluster, leader: Peer) -> list[Peer]:
    return [peer for peer in cluster.peers.values() if peer is not leader]


def versions(cluster: Cluster, key: bytes) -> list[int]:
    """Returns the key's version on each live member."""
    found = []
    for peer in cluster.peers.values():
        if peer.alive:
            read = cluster.get(peer, key)
            cluster.settle()
            found.append(sum(kv.version for kv in read.value.kvs))
    return found


def test_a_write_forwarded_to_a_leader_that_dies_is_proposed_again() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = others(cluster, leader)[0]
    cluster.kill(leader.id)
    write = cluster.put(follower, b"k")
    cluster.settle()
    assert write.pending
    cluster.elect()
    cluster.tick()
    assert write.value.revision == 2
    assert versions(cluster, b"k") == [1, 1]


@pytest.mark.parametrize("arrives", ["never", "early", "late"])
def test_write_on_a_broken_connection_is_applied_once(arrives: str) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = others(cluster, leader)[0]
    write = cluster.put(follower, b"k")
    follower.work()
    message = cluster.network.popleft()
    assert isinstance(message, ForwardProposal)
    follower.core.report_unreachable(leader.id)
    follower.core.tick()
    if arrives == "early":
        leader.core.receive([message])
    cluster.tick()
    if arrives == "late":
        leader.core.receive([message])
    cluster.tick()
    assert write.value.revision == 2
    assert versions(cluster, b"k") == [1, 1, 1]
    assert leader.core.is_leader


def test_lost_probe_is_sent_again_and_an_idle_follower_sends_none() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = others(cluster, leader)[0]
    write = cluster.put(follower, b"k")
    for _ in range(3):
        follower.work()
        assert isinstance(cluster.network.popleft(), ForwardProposal)
        follower.core.report_unreachable(leader.id)
        follower.core.tick()
    cluster.tick()
    assert write.value.revision == 2
    last_index = leader.core.raft.last_index
    follower.core.report_unreachable(leader.id)
    cluster.tick(80)
    assert (leader.core.raft.last_index, follower.core.failed_proposals) == (last_index, 0)


def test_writes_during_a_transfer_wait_for_the_next_leader() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    target, third = others(cluster, leader)
    leader.core.raft.transfer_leader(target.id)
    writes = [cluster.put(peer, b"k") for peer in (leader, target, third)]
    cluster.settle()
    cluster.tick()
    assert target.core.is_leader
    assert sorted(write.value.revision for write in writes) == [2, 3, 4]
    assert versions(cluster, b"k") == [3, 3, 3]


def test_writes_during_a_failed_transfer_resume_afterwards() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    target, third = others(cluster, leader)
    cluster.isolate(target.id)
    leader.core.raft.transfer_leader(target.id)
    writes = [cluster.put(leader, b"k"), cluster.put(third, b"k")]
    cluster.settle()
    assert all(write.pending for write in writes)
    assert not leader.core.has_work, "the loop would spin until the transfer ends"
    cluster.tick(12)
    assert leader.core.is_leader
    assert sorted(write.value.revision for write in writes) == [2, 3]


def test_an_entry_that_a_new_leader_overwrites_is_proposed_again() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    cluster.isolate(leader.id)
    write = cluster.put(leader, b"k")
    cluster.settle()
    assert leader.core.raft.last_index > leader.core.raft.commit_index
    cluster.elect()
    cluster.heal()
    cluster.tick(15)
    assert write.value.revision == 2
    assert versions(cluster, b"k") == [1, 1, 1]


def test_write_that_a_snapshot_may_contain_is_not_proposed_again() -> None:
    """The write was committed during the partition, which the follower cannot determine."""
    cluster = Cluster(catchup=5)
    leader = cluster.elect()
    follower = others(cluster, leader)[0]
    write = cluster.put(follower, b"k")
    follower.work()  # The write is forwarded, but no reply arrives.
    message = cluster.network.popleft()
    assert isinstance(message, ForwardProposal)
    cluster.isolate(follower.id)
    leader.core.receive([message])
    cluster.settle()
    for number in range(40):
        cluster.put(leader, b"other%d" % number)
        cluster.settle()
    for peer in others(cluster, follower):
        peer.core.raft.compact_log(peer.core.raft.applied_index)
    leader.core.raft.transfer_leader(others(cluster, leader)[1].id)
    cluster.tick(3)
    cluster.heal()
    cluster.tick(15)
    assert cluster.snapshots_sent
    assert versions(cluster, b"k") == [1, 1, 1]
    cluster.tick(80)
    assert write.error is not None
    assert not write.error.outcome_known


def test_membership_change_lost_with_its_leader_fails_as_retryable() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = others(cluster, leader)[0]
    cluster.kill(leader.id)
    outcome = Outcome()
    build = conf_change(ConfChangeKind.ADD_LEARNER, MemberRecord(9, "", ("http://m9:1",), (), True))
    assert follower.core.change_membership(build, outcome)
    cluster.settle()
    cluster.elect()
    cluster.tick()
    assert outcome.error == errors.PROPOSAL_DROPPED
    assert 9 not in follower.core.machine.members


def test_retention_of_proposed_writes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "MAX_QUEUED_WRITE_BYTES", 1000)
    table = proposals.Proposals(proposals.RequestIds(1, 1), 7.0)
    for number in range(1, 31):
        table.wait(number, lambda value, error: None, 0.0)
        table.proposed([(number, bytes(100))], 1)
    table.requeue_lost(2)
    assert [request_id for request_id, _ in table.take_chunk()] == list(range(20, 31))


def test_completed_writes_are_not_retained() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    for peer in cluster.peers.values():
        for _ in range(3):
            cluster.put(peer, b"k", bytes(1000))
    cluster.settle()
    assert leader.core.machine.revision == 10
    assert not any(peer.core.proposals.retained_bytes for peer in cluster.peers.values())


@pytest.mark.parametrize("cuts", [False, True])
@pytest.mark.parametrize("seed", seeds(1, 4))
def test_frequent_leader_changes_neither_lose_nor_duplicate_writes(seed: int, cuts: bool) -> None:
    """Every write is applied once. Only those lost in a partition may time out."""
    chance = random.Random(seed)
    cluster = Cluster(seed=seed)
    cluster.elect()
    writes: dict[bytes, Outcome] = {}
    for number in range(60):
        for peer in cluster.peers.values():
            key = b"%d-%d" % (number, peer.id)
            writes[key] = cluster.put(peer, key)
        for _ in range(chance.randrange(6)):  # Deliver only some of the in-flight messages.
            chance.choice(list(cluster.peers.values())).work()
            if cluster.network:
                message = cluster.network.popleft()
                if not cluster.cut(message.sender, message.to):
                    cluster.peers[message.to].core.receive([message])
        leader = next((peer for peer in cluster.peers.values() if peer.core.is_leader), None)
        draw = chance.random()
        if leader is not None and draw < 0.5:
            leader.core.raft.transfer_leader(chance.choice(others(cluster, leader)).id)
        elif leader is not None and draw < 0.6 and cuts:
            cluster.isolate(leader.id)
        elif draw < 0.8:
            cluster.heal()
        cluster.tick(chance.randrange(4))
    cluster.heal()
    cluster.tick(80 if cuts else 20)
    leader = cluster.elect()
    assert leader.core.term > 10
    for peer in cluster.peers.values():
        for key, write in writes.items():
            count = _version(peer, key)
            if write.error is None:
                assert count == 1
            else:
                assert cuts
                assert not write.error.outcome_known
                assert count <= 1


def _version(peer: Peer, key: bytes) -> int:
    outcome = peer.cluster.get(peer, key, linearizable=False)
    peer.core.jobs.step()
    return sum(kv.version for kv in outcome.value.kvs)


def test_stopping_member_rejects_only_unproposed_writes() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower, other = others(cluster, leader)
    cluster.kill(leader.id)
    cluster.kill(other.id)
    sent = cluster.put(follower, b"sent")
    cluster.settle()
    follower.core.reject_leaderless_writes()
    assert sent.pending
    cluster.tick(30)
    kept = cluster.put(follower, b"kept")
    follower.core.reject_leaderless_writes()
    assert kept.error == errors.NO_LEADER
    follower.core.close()
    assert sent.error == errors.STOPPED
    assert not sent.error.outcome_known
