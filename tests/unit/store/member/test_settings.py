"""Tests for settings whose effects take minutes or several members to observe."""

from __future__ import annotations

import asyncio
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.network.peer_policy import PeerPolicy
from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine import BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import FAST, Nodes, grant, put, running

ALTERNATIVE_VALUES: dict[str, tuple[Any, Any]] = {
    "heartbeat_ms": (30, 45),
    "election_ms": (900, 6_000),
    "pre_vote": (False, True),
    "initial_election_tick_advance": (False, True),
    "wal_segment_bytes": (2 * 1024**2, 3 * 1024**2),
    "snapshot_count": (5, 50),
    "snapshot_catchup_entries": (3, 30),
    "snapshot_min_wal_bytes": (1, 1000),
    "quota_bytes": (-1, 10**9),
    "max_request_bytes": (10_000, 10**7),
    "max_txn_ops": (2, 9),
    "auto_compaction_mode": ("revision", "periodic"),
    "auto_compaction_retention": (5.0, 0.2),
    "auto_compaction_quota_percent": (0, 50, 100),
    "auto_defrag": (True, False),
    "compaction_batch_limit": (1, 50),
    "compaction_sleep_ms": (0.0, 1.0),
    "watch_progress_interval_s": (0.1, 1.0),
    "compact_hash_check_s": (0.2, 0.0),
    "corrupt_check_s": (0.0, 0.3),
    "initial_corrupt_check": (True, False),
    "lease_checkpoints": (True, False),
    "strict_reconfig_check": (False, True),
    "max_learners": (3, 2),
    "learner_serves": (True, False),
    "learner_max_staleness_s": (30.0, 5.0),
    "peer_policy": (PeerPolicy(), PeerPolicy(verifies_peers=True)),
    "requires_client_certificates": (True, False),
    "unsafe_no_fsync": (True, False),
}
"""Alternative values for the second and third member, for every setting except identity and
addresses."""

IDENTITY_SETTINGS = {
    "name", "data_dir", "wal_dir", "listen_peer_urls", "advertise_peer_urls",
    "advertise_client_urls", "initial_cluster", "initial_cluster_state", "initial_cluster_token",
    "force_new_cluster", "keeps_lease",
}  # fmt: skip


@on_loop
async def test_revisions_beyond_the_retention_are_compacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvstore.store.member.maintenance.maintenance.REVISION_COMPACTION_CHECK_S", 0.02
    )
    settings = {"auto_compaction_mode": "revision", "auto_compaction_retention": 10.0}
    async with running(tmp_path, "a", **settings) as nodes:
        node = nodes.by_name["a"]
        for _ in range(30):
            await put(node, b"k")
        await until_async(lambda: node.machine.compact_revision == node.revision - 10)
        for _ in range(5):
            await put(node, b"k")
        await until_async(lambda: node.machine.compact_revision == node.revision - 10)


@on_loop
@pytest.mark.parametrize("setting", ["compact_hash_check_s", "corrupt_check_s"])
async def test_hashes_are_compared_at_the_configured_interval(tmp_path: Path, setting: str) -> None:
    settings = {"compact_hash_check_s": 0.0, setting: 0.05}
    async with running(tmp_path, "a", "b", **settings) as nodes:
        leader = await nodes.leader()
        await until_async(lambda: leader.maintenance.corruption_checker.comparison.equal >= 2)


@on_loop
@pytest.mark.parametrize("pre_vote", [True, False])
async def test_partitioned_member_increases_its_term_only_without_pre_vote(
    tmp_path: Path, pre_vote: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", pre_vote=pre_vote) as nodes:
        leader = await nodes.leader()
        cut_off = next(node for node in nodes.by_name.values() if node is not leader)
        term = leader.term
        nodes.network.isolate(cut_off.member_id)
        if pre_vote:
            await until_async(lambda: not cut_off.leader_id)
            await asyncio.sleep(0.5)
            assert cut_off.term == term
        else:
            await until_async(lambda: cut_off.term > term + 1)


@pytest.mark.integration
@on_loop
async def test_members_that_differ_in_every_setting_reach_the_same_state(tmp_path: Path) -> None:
    assert ALTERNATIVE_VALUES.keys() | IDENTITY_SETTINGS == {
        each.name for each in fields(MemberConfig)
    }, "add alternative values for the new setting"
    nodes = Nodes(tmp_path)
    cluster = nodes.urls("a", "b", "c")
    settings: list[dict[str, Any]] = [
        FAST,
        *(
            {name: values[position] for name, values in ALTERNATIVE_VALUES.items()}
            for position in (0, 1)
        ),
    ]
    members = await asyncio.gather(
        *(nodes.start(name, cluster, **more) for name, more in zip("abc", settings, strict=True))
    )
    try:
        assert [each.machine.config.min_lease_ttl_s for each in members] == [1, 2, 9]
        for leading in members:
            await nodes.have_lead(leading)
            await until_async(
                lambda leader=leading: all(m.leader_id == leader.member_id for m in members)
            )
            for asked in members:
                lease = await grant(asked, 1)
                # Check now, because the lease may expire before the end of the test.
                await asyncio.gather(*(each.linearize() for each in members))
                ttls = {each.machine.leases[lease].ttl_s for each in members}
                assert ttls == {asked.machine.config.min_lease_ttl_s}
                await put(asked, b"leased", lease=lease)
                # This replaces the previous lease.
                item = BatchItem(b"b", -1, BatchAction.PUT_NEW_LEASE, b"v", lease + 1, 1, "why")
                await asked.kv.write_batch_async([item])

        async def hashes_match() -> bool:
            return len({await each.maintenance.hashes.of_state() for each in members}) == 1

        await until_async(hashes_match)
    finally:
        await nodes.stop_all()
