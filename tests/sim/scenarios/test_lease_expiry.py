"""Leases expire at their deadlines, and a mass expiry is paced by its work."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.command import CommandKind, decode, read_expiry
from tests.sim.networking.client_network import CallStatus
from tests.sim.scenarios.scripted_cluster import directed
from tests.sim.scenarios.test_lease_stalls import LEASE, grant
from tests.sim.world import MS, SECOND


def attach(sim, lease_id, keys, key_bytes=0):
    request = rpc_pb2.TxnRequest()
    for number in range(keys):
        key = f"{lease_id}/{number}".encode().ljust(key_bytes)
        request.success.add(request_put=rpc_pb2.PutRequest(key=key, lease=lease_id))
    assert sim.call(sim.leader, "KV/Txn", request).status is CallStatus.OK


def is_gone(sim, lease_id):
    return all(lease_id not in each.machine.leases for each in sim.members)


def test_every_member_applies_an_expiry_well_within_a_tick_of_the_deadline() -> None:
    with directed(3) as sim:
        for phase_ms in (0, 23, 46, 69):
            sim.run(phase_ms / 1000)
            sent_ns = sim.world.now_ns
            grant(sim, 2)
            granted_ns = sim.world.now_ns
            sim.run(1)
            sim.until(lambda: is_gone(sim, LEASE))
            assert sent_ns + 2 * SECOND <= sim.world.now_ns <= granted_ns + 2 * SECOND + 25 * MS


@pytest.mark.integration
def test_a_mass_expiry_has_no_fixed_rate() -> None:
    with directed(1) as sim:
        for lease_id in range(1, 1_501):
            sim.send(sim.leader, "Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=2))
        sim.until(lambda: len(sim.leader.machine.leases) == 1_500)
        sim.until(lambda: not sim.leader.machine.leases, 2.2)


@patch("kvstore.store.member.leases.expirer.LEASE_EXPIRY_WINDOW", 12)
@pytest.mark.parametrize(
    ("keys", "key_bytes", "per_entry"), [(1, 0, 6), (5, 0, 2), (1, 1_000, 3), (30, 0, 1)]
)
def test_an_expiry_entry_is_limited_by_the_keys_of_its_leases(keys, key_bytes, per_entry) -> None:
    with directed(1) as sim:
        leader = sim.leader
        for lease_id in range(1, 13):
            grant(sim, 2, lease_id)
            attach(sim, lease_id, keys, key_bytes)
        # A restart gives all leases the same deadline.
        sim.lose_power(leader)
        leader.launch()
        sim.until(lambda: leader.serving)
        assert sim.serves(leader)
        leader.core.applier.recorded = applied = []
        sim.until(lambda: not leader.machine.leases, 4)
        commands = [decode(entry.data) for entry in applied if entry.data]
        expiries = [payload for kind, _, payload in commands if kind == CommandKind.LEASE_EXPIRE]
        assert [len(read_expiry(each)[1]) for each in expiries] == [per_entry] * (12 // per_entry)
