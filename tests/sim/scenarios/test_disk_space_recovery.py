"""Tests that writes resume within one disk check after space is freed, despite an unresponsive
member."""

from __future__ import annotations

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import DISK_CHECK_S
from tests.sim.networking.client_network import CallStatus
from tests.sim.params import ENOUGH_FREE_BYTES, MIN_FREE_BYTES
from tests.sim.scenarios.scripted_cluster import KEY, directed

_MODULE = "kvstore.store.member.data.disk_account."


@pytest.mark.parametrize("full_for_s", [3.1, 3.5, 3.9])
def test_writes_resume_within_one_disk_check(
    full_for_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seed 29970541097 (long): the delay kept the leader from marking an instance DOWN (I42)."""
    with directed(3, heartbeat_ms=50, election_ms=500) as sim, monkeypatch.context() as patch:
        patch.setattr(_MODULE + "MIN_FREE_DISK_BYTES", MIN_FREE_BYTES)
        patch.setattr(_MODULE + "ENOUGH_FREE_DISK_BYTES", ENOUGH_FREE_BYTES)
        leader = sim.leader
        follower, unresponsive = (each for each in sim.members if each is not leader)
        put = rpc_pb2.PutRequest(key=KEY, value=b"w")
        for member in (leader, follower):
            member.disk.limit_free_space(MIN_FREE_BYTES - 1)
        sim.run(full_for_s - 1)
        # The connections stay open, so the other two wait for this member's responses.
        for member in (leader, follower):
            sim.network.clog(unresponsive.name, member.name)
        sim.run(1)
        assert "disk space" in sim.call(sim.leader, "KV/Put", put).text

        for member in (leader, follower):
            member.disk.limit_free_space(None)
        sim.run(DISK_CHECK_S + 0.1)
        for member in (leader, follower):
            response = sim.call(member, "KV/Put", put)
            assert response.status is CallStatus.OK, response.text
