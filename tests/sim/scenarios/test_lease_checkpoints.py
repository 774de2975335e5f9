"""With checkpoints, leases expire despite leader changes, and still never early."""

from __future__ import annotations

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S
from tests.sim.networking.client_network import CallStatus
from tests.sim.prng import Prng
from tests.sim.scenarios.scripted_cluster import directed
from tests.sim.scenarios.test_lease_stalls import LEASE, KeepAlives, grant
from tests.sim.world import MS, SECOND


def checkpointing(members=3, seed=1):
    return directed(members, seed, lease_checkpoints=True)


def change_leader(sim):
    old = sim.leader
    target = next(each for each in sim.members if each is not old and each.serving)
    request = rpc_pb2.MoveLeaderRequest(targetID=target.member_id)
    assert sim.call(old, "Maintenance/MoveLeader", request).status is CallStatus.OK
    sim.until(lambda: sim.leader is target)


def ttl_of(sim):
    request = rpc_pb2.LeaseTimeToLiveRequest(ID=LEASE)
    body = sim.call(sim.leader, "Lease/LeaseTimeToLive", request).body
    return rpc_pb2.LeaseTimeToLiveResponse.FromString(body).TTL


def checkpoint_of(sim):
    return sim.leader.machine.leases[LEASE].remaining_s


@pytest.mark.parametrize("enabled", [False, True])
def test_a_lease_expires_although_leaders_change_within_its_ttl(enabled) -> None:
    with directed(3, lease_checkpoints=enabled) as sim:
        grant(sim, 20)
        sim.run(14)
        change_leader(sim)
        sim.run(5.5)
        assert LEASE in sim.leader.machine.leases
        sim.run(6)
        assert (LEASE not in sim.leader.machine.leases) == enabled
        assert (LEASE_CHECKPOINTS in sim.leader.machine.features) == enabled


def seconds_until_expiry(sim, disturb, interval_s, limit_s):
    """Calls `disturb` at each interval until the lease is gone, and returns how long that took."""
    began_ns = sim.world.now_ns
    while True:
        sim.run(interval_s, lambda: LEASE not in sim.cluster.leader().machine.leases)
        took_s = (sim.world.now_ns - began_ns) / SECOND
        if LEASE not in sim.leader.machine.leases:
            return took_s
        assert took_s < limit_s, "the lease is still alive"
        disturb(sim)


def restart_leader(sim):
    old = sim.leader
    sim.lose_power(old)
    old.launch()
    sim.until(lambda: old.serving)
    assert sim.serves(old)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ttl_s", "interval_s"), [(2, 1.5), (5, 1.5), (5, 4), (9, 3), (10, 7), (30, 1.5), (30, 7)]
)
def test_leadership_transfers_do_not_keep_a_lease_alive(ttl_s, interval_s) -> None:
    with checkpointing() as sim:
        grant(sim, ttl_s)
        limit_s = ttl_s + 2 * interval_s + 3
        assert ttl_s <= seconds_until_expiry(sim, change_leader, interval_s, limit_s) <= limit_s


@pytest.mark.integration
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("ttl_s", [6, 20])
def test_crashes_of_the_leader_do_not_keep_a_lease_alive(members, ttl_s) -> None:
    with checkpointing(members) as sim:
        grant(sim, ttl_s)
        assert seconds_until_expiry(sim, restart_leader, 3, 3 * ttl_s + 6) >= ttl_s


@pytest.mark.integration
def test_checkpoints_are_enabled_although_a_member_is_down() -> None:
    with checkpointing() as sim:
        down = next(each for each in sim.members if each is not sim.leader)
        sim.lose_power(down)
        grant(sim, 10)
        assert seconds_until_expiry(sim, change_leader, 4, 40) >= 10
        down.launch()
        sim.until(lambda: down.serving and LEASE_CHECKPOINTS in down.machine.features)


@pytest.mark.integration
def test_a_live_client_keeps_its_lease_while_leaders_change() -> None:
    with checkpointing() as sim:
        grant(sim, 4)
        client = KeepAlives(sim, sim.members[0])
        checkpoints = 0
        for _ in range(10):
            change_leader(sim)
            sim.run(1.8)
            checkpoints += 0 < checkpoint_of(sim) < 4
            client.send()
            sim.run(0.05)
            assert checkpoint_of(sim) == 0
        assert client.ttls == [4] * 10
        assert checkpoints >= 8


def test_time_without_a_leader_does_not_count_against_a_checkpoint() -> None:
    with checkpointing() as sim:
        grant(sim, 20)
        sim.until(lambda: 0 < checkpoint_of(sim) < 20)
        old = sim.leader
        survivor, other = (each for each in sim.members if each is not old)
        sim.lose_power(old, other)
        sim.run(15)
        other.launch()
        sim.until(lambda: sim.cluster.leader() is not None)
        if sim.leader is not survivor:
            change_leader(sim)
        assert ttl_of(sim) >= 8


def test_a_single_leader_change_causes_no_checkpoints() -> None:
    with checkpointing() as sim:
        sim.run(8)
        grant(sim, 5)
        change_leader(sim)
        sim.until(lambda: LEASE not in sim.leader.machine.leases, 6.5)
        assert LEASE_CHECKPOINTS not in sim.leader.machine.features


def test_a_checkpoint_survives_a_restart() -> None:
    with checkpointing(1) as sim:
        grant(sim, 20)
        sim.run(14)
        member = sim.leader
        sim.lose_power(member)
        member.launch()
        sim.until(lambda: member.serving)
        assert 5 <= ttl_of(sim) <= 10


def test_a_lease_that_is_renewed_on_time_needs_no_entries() -> None:
    with checkpointing(1) as sim:
        grant(sim, 12)
        client = KeepAlives(sim, sim.leader)
        index = sim.leader.raft.last_index
        for _ in range(4):
            sim.run(4)
            client.send()
        assert sim.leader.raft.last_index == index


def test_a_lease_that_never_runs_out_needs_no_entries() -> None:
    with checkpointing() as sim:
        grant(sim, LEASE_TTL_MAX_S)
        for _ in range(2):
            change_leader(sim)
            sim.run(5)
        assert checkpoint_of(sim) == 0
        assert LEASE_CHECKPOINTS not in sim.leader.machine.features


def test_an_overdue_lease_gets_no_further_checkpoint() -> None:
    with checkpointing(1) as sim:
        sim.run(30)
        grant(sim, 40)
        sim.leader.core.observers.holds_lease = lambda _lease_id: True
        sim.run(40)
        last = checkpoint_of(sim)
        sim.run(10)
        assert checkpoint_of(sim) == last > 1


def test_a_renewal_is_acknowledged_only_once_its_checkpoint_is_cleared() -> None:
    """That also holds for a leader without the feature gate."""
    with checkpointing() as sim:
        grant(sim, 10)
        sim.until(lambda: 0 < checkpoint_of(sim) < 10)
        for member in sim.members:
            member.core.checkpointer._writes_checkpoints = False
        change_leader(sim)
        sim.run(0.5)
        leader = sim.leader
        client = KeepAlives(sim, leader)
        for member in sim.members:
            member.disk.extra_ns = 4_000 * MS
        client.send()
        sim.run(3.9)
        assert client.ttls == []
        for member in sim.members:
            member.disk.extra_ns = 0
        sim.until(lambda: client.ttls == [10], 1)
        assert checkpoint_of(sim) == 0
        change_leader(sim)
        assert ttl_of(sim) >= 10


def _is_gone(revoked):
    """Returns whether a revocation is certain not to apply later."""
    return revoked.status is CallStatus.OK or "not found" in revoked.text


def random_history(seed: int, steps: int = 200) -> None:
    """Renews and regrants leases just before they expire, while leaders change and crash."""
    rng = Prng(seed)
    with checkpointing(seed=seed) as sim:
        promised: dict[int, int] = {}
        """Lease → the time until which it was promised, measured from the request."""
        granted_by: dict[int, int] = {}
        """Lease → a log index that includes its grant, which followers learn of later."""
        busy: set[int] = set()

        def renew(member, lease_id):
            sent_ns = sim.world.now_ns

            def done(ttl_s, _error):
                if ttl_s and lease_id not in busy:
                    promised[lease_id] = max(promised.get(lease_id, 0), sent_ns + ttl_s * SECOND)

            member.loop.call_soon(member.member.leases.keep_alive, lease_id, done)

        def regrant(member, lease_id):
            busy.add(lease_id)
            promised.pop(lease_id, None)
            revoked = sim.call(member, "Lease/LeaseRevoke", rpc_pb2.LeaseRevokeRequest(ID=lease_id))
            sent_ns = sim.world.now_ns
            granted = sim.call(
                member, "Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=12)
            )
            if granted.status is CallStatus.OK and _is_gone(revoked):
                promised[lease_id] = sent_ns + 12 * SECOND
                granted_by[lease_id] = member.raft.commit_index
                busy.discard(lease_id)

        checkpoints = 0
        for _ in range(steps):
            serving = [each for each in sim.members if each.serving]
            lease_id, action = rng.between(1, 12), rng.below(100)
            if action < 60 and lease_id in sim.leader.machine.leases:
                renew(rng.pick(serving), lease_id)
            elif action < 65 or lease_id not in sim.leader.machine.leases:
                regrant(rng.pick(serving), lease_id)
            sim.run(rng.between(0, 200) / 1000)
            if rng.chance(1, 30) and len(serving) == 3:
                old = sim.leader
                sim.lose_power(old)
                sim.run(0.5)
                old.launch()
            sim.run(0.3)
            newest = max(serving, key=lambda p: p.serving and p.machine.applied_index).machine
            leases = newest.leases
            checkpoints += any(0 < lease.remaining_s < 12 for lease in leases.values())
            early = [id_ for id_, end in promised.items() if end > sim.world.now_ns]
            known = {id_ for id_ in early if granted_by[id_] <= newest.applied_index}
            assert not known - leases.keys()
        assert checkpoints


@pytest.mark.integration
def test_no_lease_expires_early_in_a_random_history() -> None:
    random_history(1, steps=80)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1, 40))
def test_no_lease_expires_early_in_many_random_histories(seed: int) -> None:
    random_history(seed)
