"""Tests for the member's step function, in clusters that run without an event loop."""

from __future__ import annotations

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import converted
from kvstore.store.member.core import MemberCore
from kvstore.store.member.limits import (
    HELD_BATCH_BYTES,
    HELD_BATCH_ENTRIES,
    HELD_ENTRIES,
    HELD_ENTRY_BYTES,
    HELD_TICK_ENTRIES,
    HELD_TICKS,
)
from kvstore.store.member.membership.validator import conf_change
from kvstore.store.member.timing import timeout_error
from kvstore.store.statemachine import CommandKind, MemberRecord, StateMachine
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX
from raft.messages import Message, ReadReply
from raft.types import ConfChangeKind
from tests.support.sizes import nightly
from tests.unit.store.member.cluster import Cluster, Outcome, Peer


def test_single_member_elects_itself_and_responds_after_persisting() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    leader.slow_disk = True
    outcome = cluster.put(leader, b"k")
    cluster.settle()
    assert outcome.pending
    leader.finish_write()
    cluster.settle()
    assert outcome.value.revision == 2


def test_write_through_any_member_is_readable_on_all_members() -> None:
    cluster = Cluster()
    cluster.elect()
    for revision, peer in enumerate(cluster.peers.values(), start=2):
        outcome = cluster.put(peer, b"k%d" % peer.id, b"value")
        cluster.settle()
        assert outcome.value.revision == revision
    for peer in cluster.peers.values():
        read = cluster.get(peer, b"k1")
        cluster.settle()
        assert [kv.value for kv in read.value.kvs] == [b"value"]


def test_buffered_writes_are_limited_by_count_size_and_age() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    for value, step in ((b"v", 100), (b"v" * 100_000, 1)):
        cluster.settle()
        cluster.tick(2)
        behind = []
        for number in range(HELD_ENTRIES + 500 if step > 1 else 100):
            cluster.put(leader, b"k%d" % (number % 7), value)
            if number % step == 0:
                cluster.settle()
                behind.append(leader.core.applier.applied_index - _stored_index(leader))
        assert 0 < max(behind) <= HELD_ENTRIES + HELD_BATCH_ENTRIES
        assert max(behind) * len(value) <= HELD_ENTRIES * HELD_ENTRY_BYTES + HELD_BATCH_BYTES
    cluster.tick(2)
    assert _stored_index(leader) == leader.core.applier.applied_index


@pytest.mark.parametrize(
    ("size", "ticks"), [(1, HELD_TICKS), (HELD_ENTRY_BYTES * (HELD_TICK_ENTRIES // 18 + 1), 9)]
)
def test_steady_writes_share_a_commit_across_ticks(size: int, ticks: int) -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    cluster.tick(2)
    behind = []
    for _ in range(2 * ticks):
        for _ in range(2):  # One put of both sizes would be too large to be held.
            cluster.put(leader, b"k", b"v" * size)
            cluster.settle()
        cluster.tick()
        behind.append(leader.core.applier.applied_index - _stored_index(leader))
    assert behind == [*range(2, 2 * ticks, 2), 0] * 2


def _published(peer: Peer) -> list[int | None]:
    """Collects the number of changes in each call of a subscriber."""
    sizes: list[int | None] = []
    observer = lambda changes: sizes.append(changes and len(changes))  # noqa: E731
    peer.core.observers.subscribe(observer)
    return sizes


def test_slow_held_batch_ends_early(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    sizes = _published(leader)
    for timeout_s in (1, -1):
        monkeypatch.setattr("kvstore.store.member.applier.APPLY_SLICE_S", timeout_s)
        before = leader.core.applier.machine.revision
        outcomes = [cluster.put(leader, b"k%d" % at) for at in range(30)]
        cluster.settle()
        assert [each.value.revision for each in outcomes] == [*range(before + 1, before + 31)]
    assert sizes == [30, *[5] * 6]  # A step has four puts, and the next entry is applied too.


def test_small_requests_never_add_up_to_too_many_changes() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    sizes = _published(leader)
    for first in range(0, 3200, 100):  # They are committed together.
        puts = [{"request_put": {"key": b"a%d" % at}} for at in range(first, first + 100)]
        cluster.command(leader, CommandKind.TXN, rpc_pb2.TxnRequest(success=puts))
    cluster.settle()
    assert sum(sizes) == 3200
    assert max(sizes) <= OBSERVED_CHANGES_MAX


def _stored_index(peer: Peer) -> int:
    """Returns the applied index that a restarted process would find in the store."""
    return StateMachine(peer.disk.store).applied_index


def test_entries_received_during_a_disk_write_form_the_next_batch() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    leader.slow_disk = True
    outcomes = [cluster.put(leader, b"first")]
    cluster.settle()
    before = leader.writes
    for number in range(100):
        outcomes.append(cluster.put(leader, b"k%d" % number))
        cluster.settle()
    leader.finish_write()
    cluster.settle()
    leader.finish_write()
    cluster.settle()
    assert leader.writes == before + 2
    assert [outcome.value.revision for outcome in outcomes] == list(range(2, 103))


def test_tick_replicates_writes_while_the_leaders_disk_is_stalled() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    leader.slow_disk = True
    cluster.put(leader, b"a")
    cluster.settle()
    cluster.put(leader, b"b")
    cluster.tick()
    followers = [peer for peer in cluster.peers.values() if peer is not leader]
    assert all(peer.core.raft.last_index == leader.core.raft.last_index for peer in followers)


def test_writes_wait_for_a_leader_and_are_then_proposed() -> None:
    cluster = Cluster()
    outcome = cluster.put(cluster.peers[1], b"early")
    cluster.settle()
    assert outcome.pending
    cluster.elect()
    cluster.settle()
    assert outcome.value.revision == 2


def test_without_a_quorum_writes_and_reads_time_out_and_serializable_reads_work() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    assert cluster.put(leader, b"k")
    cluster.settle()
    others = [peer_id for peer_id in cluster.peers if peer_id != leader.id]
    for peer_id in others:
        cluster.kill(peer_id)
    write, read = cluster.put(leader, b"lost"), cluster.get(leader, b"k")
    local = cluster.get(leader, b"k", linearizable=False)
    cluster.tick(60)
    assert write.pending
    assert len(local.value.kvs) == 1
    cluster.tick(20)
    assert write.error is not None
    assert write.error.message.startswith("etcdserver: request timed out")
    assert read.error in (errors.LEADER_CHANGED, errors.TIMEOUT)
    late = cluster.get(leader, b"k")
    cluster.tick(80)
    assert late.error == errors.TIMEOUT


def test_write_on_a_partitioned_leader_reports_connection_lost() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    cluster.tick(50)
    cluster.isolate(leader.id)
    write = cluster.put(leader, b"k")
    for _ in range(75):  # Bypass the quorum check so that it still considers itself the leader.
        leader.core.raft._state.progress[1].recent_active = True
        leader.core.raft._state.progress[2].recent_active = True
        leader.core.raft._state.progress[3].recent_active = True
        cluster.tick()
    assert write.error == errors.TIMEOUT_CONNECTION_LOST


def test_write_timeout_near_a_leader_change_reports_leader_failure() -> None:
    def answer(started: float) -> errors.EtcdError:
        return timeout_error(
            started,
            own_id=1,
            leader_id=2,
            leader_seen_at=50.0,
            election_s=1.0,
            voters=(1, 2, 3),
            connected_since=lambda _: 0.0,
        )

    assert answer(49.0) == errors.TIMEOUT_LEADER_FAILURE
    assert answer(47.0) == answer(51.0) == errors.TIMEOUT


def test_isolated_leader_does_not_serve_linearizable_reads() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.put(old, b"k", b"old")
    cluster.settle()
    cluster.isolate(old.id)
    stale = cluster.get(old, b"k")
    cluster.settle()
    assert stale.pending
    new = cluster.elect()
    assert new is not old
    written = cluster.put(new, b"k", b"new")
    cluster.settle()
    assert written.value.revision == 3
    cluster.heal()
    cluster.tick(10)
    assert stale.error == errors.LEADER_CHANGED
    fresh = cluster.get(old, b"k")
    cluster.settle()
    assert fresh.value.kvs[0].value == b"new"


def test_reads_that_arrive_during_a_round_share_the_next() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    first = cluster.get(leader, b"k")
    leader.work()
    later = [cluster.get(leader, b"k") for _ in range(50)]
    rounds = leader.core.raft._state.reads.round_id
    cluster.settle()
    assert not any(read.pending for read in (first, *later))
    assert leader.core.raft._state.reads.round_id == rounds + 1


def test_lost_read_round_is_retried_with_a_new_id() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = cluster.follower()
    read = cluster.get(follower, b"k")
    follower.work()
    cluster.network.clear()
    cluster.settle()
    assert read.pending
    cluster.tick(6)
    assert list(read.value.kvs) == []
    assert follower.core.rounds.slow == 1
    assert leader.core.is_leader


def test_read_confirmation_from_before_a_restart_is_ignored() -> None:
    cluster = Cluster()
    cluster.elect()
    reader_id = cluster.follower().id
    held: list[Message] = []
    send = cluster.send

    def holding(message: Message) -> bool:
        if isinstance(message, ReadReply):
            held.append(message)
            return True
        return send(message)

    cluster.send = holding  # type: ignore[method-assign]
    cluster.get(cluster.peers[reader_id], b"k")
    cluster.settle()
    cluster.kill(reader_id)
    cluster.restart(reader_id)
    cluster.tick(2)
    read = cluster.get(cluster.peers[reader_id], b"k")
    cluster.settle()
    old, new = held
    send(old)
    cluster.settle()
    assert read.pending
    send(new)
    cluster.settle()
    assert list(read.value.kvs) == []


def test_killing_the_leader_loses_no_acknowledged_write() -> None:
    cluster = Cluster(seed=5)
    written = []
    for number in range(5):
        leader = cluster.elect()
        outcome = cluster.put(leader, b"k%d" % number)
        cluster.settle()
        assert outcome.error is None
        written.append(b"k%d" % number)
        cluster.kill(leader.id)
        cluster.elect()
        cluster.restart(leader.id)
    leader = cluster.elect()
    for key in written:
        read = cluster.get(leader, key)
        cluster.settle()
        assert read.value.count == 1


def test_all_members_restart_from_their_disks() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    for number in range(20):
        cluster.put(leader, b"k%d" % number)
    cluster.settle()
    for peer_id in list(cluster.peers):
        cluster.kill(peer_id)
        cluster.restart(peer_id)
    leader = cluster.elect()
    read = cluster.get(leader, b"k19")
    cluster.settle()
    assert read.value.header.revision == 0
    assert leader.core.machine.revision == 21
    assert {peer.core.machine.revision for peer in cluster.peers.values()} == {21}


@pytest.mark.parametrize("compacted", [False, True], ids=["log on disk", "snapshot"])
def test_lagging_follower_gets_the_log_from_disk_or_a_snapshot_if_compacted(
    compacted: bool,
) -> None:
    cluster = Cluster(catchup=10)
    leader = cluster.elect()
    behind = cluster.follower()
    cluster.kill(behind.id)
    for number in range(100):
        cluster.put(leader, b"k%d" % number)
        cluster.settle()
    assert leader.core.raft.first_index > 50
    if compacted:
        leader.core.raft.compact_log(leader.core.raft.applied_index)
    cluster.restart(behind.id)
    cluster.tick(30)
    cluster.put(leader, b"after")
    cluster.settle()
    assert cluster.snapshots_sent == compacted
    assert cluster.peers[behind.id].core.machine.revision == leader.core.machine.revision
    cluster.kill(behind.id)
    cluster.restart(behind.id)
    cluster.tick(5)
    assert cluster.peers[behind.id].core.machine.revision == leader.core.machine.revision


def test_oversized_write_and_requests_after_close_fail_immediately() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    assert cluster.put(leader, b"k", bytes(2 << 20)).error == errors.REQUEST_TOO_LARGE
    waiting = cluster.put(leader, b"k")
    leader.core.close()
    assert waiting.error == errors.STOPPED
    assert cluster.put(leader, b"k").error == errors.STOPPED
    assert cluster.get(leader, b"k").error == errors.STOPPED


def test_writes_are_rejected_when_applying_lags_too_far() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    leader.core.applier.applied_index -= 6000
    assert cluster.put(leader, b"k").error == errors.TOO_MANY_REQUESTS


@pytest.mark.parametrize("scale", [64, nightly(1)])
def test_writes_wait_while_too_much_is_uncommitted(scale: int) -> None:
    """The leader's log holds at most 64 MiB of uncommitted entries. Further writes stay queued."""
    cluster = Cluster(3, scale=scale)
    leader = cluster.elect()
    followers = [peer for peer in cluster.peers.values() if peer is not leader]
    for peer in followers:
        peer.slow_disk = True
    outcomes = []
    for number in range(80):
        outcomes.append(cluster.put(leader, b"%d" % number, bytes(1_000_000 // scale)))
        cluster.settle()
    assert leader.core.proposals.queued > 5
    assert not leader.core.has_work, "the loop would spin until the followers have persisted"
    assert all(outcome.pending for outcome in outcomes)
    for peer in followers:
        peer.slow_disk = False
        peer.finish_write()
    cluster.settle()
    assert all(not outcome.pending and outcome.error is None for outcome in outcomes)


@pytest.mark.parametrize("scale", [8, nightly(1)])
def test_writes_that_cannot_commit_in_time_are_rejected_before_they_time_out(scale: int) -> None:
    cluster = Cluster(3, scale=scale)
    leader = cluster.elect()
    followers = [peer for peer in cluster.peers.values() if peer is not leader]
    for peer in followers:
        peer.slow_disk = True
    outcomes = []
    for number in range(80):
        outcomes.append(cluster.put(leader, b"%d" % number, bytes(1_000_000 // scale)))
        cluster.settle()
    queued = leader.core.proposals.queued
    cluster.tick(45)
    assert all(outcome.pending for outcome in outcomes)
    cluster.tick(10)
    assert [outcome.pending for outcome in outcomes] == [True] * (80 - queued) + [False] * queued
    assert {outcome.error for outcome in outcomes[-queued:]} == {errors.TOO_MANY_REQUESTS}
    # Those commits were so slow that only a fraction of that amount is now proposed at a time.
    for peer in followers:
        peer.slow_disk = False
        peer.finish_write()
    cluster.settle()
    for peer in followers:
        peer.slow_disk = True
    later = [cluster.put(leader, b"%d" % number, bytes(1_000_000 // scale)) for number in range(40)]
    cluster.settle()
    assert all(outcome.pending for outcome in later)
    assert leader.core.proposals.queued > 20


# Leases


def grant(cluster: Cluster, lease_id: int, ttl: int) -> None:
    leader = next(p for p in cluster.peers.values() if p.alive and p.core.is_leader)
    outcome = cluster.command(
        leader, CommandKind.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl)
    )
    cluster.settle()
    assert outcome.error is None


def renew_one(core: MemberCore, lease_id: int, outcome: Outcome) -> bool:
    return core.renew([lease_id], converted(lambda ttls: ttls[0], outcome))


def renew(cluster: Cluster, lease_id: int) -> Outcome:
    leader = next(p for p in cluster.peers.values() if p.alive and p.core.is_leader)
    outcome = Outcome()
    renew_one(leader.core, lease_id, outcome)
    cluster.settle()
    return outcome


def test_lease_expires_with_its_keys_unless_renewed() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    grant(cluster, 7, 3)
    assert cluster.put(leader, b"k", lease=7)
    cluster.settle()
    for _ in range(5):
        cluster.tick(20)
        assert renew(cluster, 7).value == 3
    cluster.tick(32)
    read = cluster.get(leader, b"k")
    cluster.settle()
    assert read.value.count == 0
    assert renew(cluster, 7).value == 0
    assert len(leader.core.lessor._deadlines) == 0


def test_new_leader_extends_every_lease_by_its_ttl_plus_an_election_timeout() -> None:
    cluster = Cluster()
    old = cluster.elect()
    grant(cluster, 7, 5)
    cluster.tick(40)
    cluster.kill(old.id)
    new = cluster.elect()
    remaining = new.core.lessor.remaining_s(7, cluster.now)
    assert remaining is not None
    assert remaining > 5.0
    cluster.tick(50)
    assert 7 in new.core.machine.leases
    cluster.tick(15)
    assert 7 not in new.core.machine.leases


def test_an_isolated_leader_does_not_renew() -> None:
    cluster = Cluster()
    old = cluster.elect()
    grant(cluster, 7, 60)
    cluster.isolate(old.id)
    outcome = renew(cluster, 7)
    assert outcome.pending
    cluster.tick(30)
    assert outcome.error in (errors.LEADER_CHANGED, errors.NOT_PRIMARY_LESSOR)


def test_recently_confirmed_leader_renews_immediately_and_the_ttl_is_honored() -> None:
    cluster = Cluster()
    old = cluster.elect()
    grant(cluster, 7, 5)
    assert renew(cluster, 7).value == 5
    cluster.isolate(old.id)
    immediate, unknown, late = Outcome(), Outcome(), Outcome()
    assert not renew_one(old.core, 7, immediate), "no loop iteration should be needed"
    assert immediate.value == 5
    promised_until = cluster.now + 5
    assert renew_one(old.core, 404, unknown), "the lease may have just been granted"
    cluster.tick(2)
    assert renew_one(old.core, 7, late), "another member may be the leader by now"
    cluster.settle()
    assert unknown.pending
    assert late.pending
    while not any(peer.core.is_leader for peer in cluster.peers.values() if peer is not old):
        cluster.tick()
    new = next(peer for peer in cluster.peers.values() if peer is not old and peer.core.is_leader)
    while cluster.now < promised_until:
        assert 7 in new.core.machine.leases
        cluster.tick()


def test_leader_transferring_leadership_does_not_renew_a_lease_its_successor_revoked() -> None:
    cluster = Cluster()
    old = cluster.elect()
    grant(cluster, 7, 60)
    assert renew(cluster, 7).value == 60
    successor = cluster.follower()
    old.core.raft.transfer_leader(successor.id)
    old.work()
    successor.core.receive(list(cluster.network))
    cluster.isolate(old.id)
    cluster.settle()
    revoked = cluster.command(successor, CommandKind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=7))
    cluster.settle()
    assert revoked.error is None
    assert old.core.is_leader, "it must be unaware of the new leader"
    assert old.core.try_renew(7) == 0
    many = Outcome()
    old.core.renew([7], many)
    cluster.settle()
    assert many.pending
    cluster.heal()
    cluster.tick(3)
    assert many.error in {errors.LEADER_CHANGED, errors.NOT_PRIMARY_LESSOR}


def test_leader_does_not_renew_a_lease_whose_revocation_a_follower_already_applied() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    grant(cluster, 7, 60)
    assert renew(cluster, 7).value == 60
    leader.core.applier.pause()
    follower = cluster.follower()
    revoked = cluster.command(follower, CommandKind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=7))
    cluster.settle()
    assert revoked.error is None
    assert 7 not in follower.core.machine.leases
    assert leader.core.try_renew(7) == 0
    many = Outcome()
    leader.core.renew([7], many)
    cluster.settle()
    assert many.pending
    leader.core.resume(leader.core.machine)
    cluster.tick(2)
    assert many.value == [0]


def test_renewal_of_an_expiring_lease_waits_and_returns_zero() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    grant(cluster, 7, 2)
    leader.slow_disk = True
    for peer in cluster.peers.values():
        peer.slow_disk = True
    cluster.tick(22)
    outcome = renew(cluster, 7)
    assert outcome.pending
    for peer in cluster.peers.values():
        peer.slow_disk = False
    cluster.tick(2)
    assert outcome.value == 0


def test_new_leader_does_not_renew_a_lease_whose_expiry_is_in_the_log() -> None:
    cluster = Cluster()
    old = cluster.elect()
    grant(cluster, 7, 2)
    for peer in cluster.peers.values():
        if peer is not old:
            peer.core.applier.pause()
    cluster.tick(25)
    assert 7 not in old.core.machine.leases
    cluster.kill(old.id)
    new = cluster.elect()
    assert 7 in new.core.machine.leases, "the expiry must not be applied yet"
    outcome = renew(cluster, 7)
    assert outcome.pending
    for peer in cluster.peers.values():
        if peer is not old:
            peer.core.resume(peer.core.machine)
    cluster.tick(1)
    assert outcome.value == 0


# Membership


def change(
    cluster: Cluster, kind: ConfChangeKind, member: MemberRecord, promote: bool = False
) -> Outcome:
    leader = next(p for p in cluster.peers.values() if p.alive and p.core.is_leader)
    outcome = Outcome()
    assert leader.core.change_membership(conf_change(kind, member, promote=promote), outcome)
    cluster.settle()
    return outcome


def test_a_learner_joins_empty_catches_up_and_is_promoted() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    for number in range(20):
        cluster.put(leader, b"k%d" % number)
    cluster.settle()
    joiner = MemberRecord(4, "", ("http://m4:1",))
    assert change(cluster, ConfChangeKind.ADD_LEARNER, joiner).error is None
    added = cluster.add_empty(4)
    cluster.tick(30)
    assert added.core.machine.revision == leader.core.machine.revision
    assert added.core.raft.conf.learners == (4,)
    assert change(cluster, ConfChangeKind.ADD_VOTER, joiner, promote=True).error is None
    cluster.tick(2)
    assert added.core.raft.conf.voters == (1, 2, 3, 4)


def test_removed_member_detects_its_removal_and_the_cluster_continues() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    gone = cluster.follower()
    assert change(cluster, ConfChangeKind.REMOVE, MemberRecord(gone.id)).error is None
    cluster.tick(3)
    assert gone.core.removed
    assert gone.id not in leader.core.machine.members
    cluster.kill(gone.id)
    outcome = cluster.put(leader, b"k")
    cluster.settle()
    assert outcome.error is None


def test_leader_that_removes_itself_responds_before_leaving() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    outcome = change(cluster, ConfChangeKind.REMOVE, MemberRecord(leader.id))
    assert outcome.error is None
    assert leader.core.removed
    cluster.kill(leader.id)
    assert cluster.elect() is not leader


def test_invalid_change_returns_its_error_and_the_next_change_succeeds() -> None:
    cluster = Cluster()
    cluster.elect()
    taken = MemberRecord(9, "", ("http://m1:1",))
    refused = change(cluster, ConfChangeKind.ADD_LEARNER, taken)
    assert refused.error == errors.PEER_URL_EXISTS
    fine = change(cluster, ConfChangeKind.ADD_LEARNER, MemberRecord(9, "", ("http://m9:1",)))
    assert fine.error is None
