"""Tests that the leader enables a feature only if every member supports it."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.store.member.errors import StopKind
from kvstore.store.member.maintenance import maintenance
from kvstore.store.member.membership.peer_version import version_rejection
from kvstore.store.statemachine.features import BASELINE, KNOWN, PRIVATE_DATA
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import running


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "VERSION_CHECK_S", 0.02)


@on_loop
async def test_feature_is_enabled_only_when_all_members_support_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        old = next(node for node in nodes.by_name.values() if node is not leader)
        requests = []

        async def old_version_handler(_request: Any) -> Any:
            requests.append(1)
            if len(requests) < 3:
                raise EtcdError(Code.UNIMPLEMENTED, "unknown peer method 'features'")
            return [] if len(requests) < 6 else ["another", "new"]

        old.cluster.register_rpc("features", old_version_handler)
        monkeypatch.setitem(KNOWN, "new", "7.1")
        await until_async(lambda: len(requests) >= 5)
        assert not any("new" in node.machine.features for node in nodes.by_name.values())
        await until_async(
            lambda: all("new" in node.machine.features for node in nodes.by_name.values())
        )
        assert len(requests) == 6


@pytest.mark.parametrize("is_removed", [True, False])
@on_loop
async def test_member_that_is_removed_during_the_query_does_not_block_a_feature(
    tmp_path: Path, is_removed: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", strict_reconfig_check=False) as nodes:
        leader = await nodes.leader_of_all()
        old = next(node for node in nodes.by_name.values() if node is not leader)
        asked, answer = asyncio.Event(), asyncio.Event()

        async def old_version_handler(_request: Any) -> Any:
            asked.set()
            await answer.wait()
            return []

        old.cluster.register_rpc("features", old_version_handler)
        demand = asyncio.create_task(leader.maintenance.features.demand(PRIVATE_DATA))
        await asked.wait()
        await runtime_of(leader).swaps.defragment()  # replaces the state machine
        if is_removed:
            await leader.cluster.remove(old.member_id)
        answer.set()
        with nullcontext() if is_removed else pytest.raises(EtcdError, match="does not report it"):
            await demand
        assert (PRIVATE_DATA in leader.machine.features) is is_removed


@on_loop
async def test_features_of_the_previous_release_need_only_a_quorum(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        follower, stopped = (node for node in nodes.by_name.values() if node is not leader)
        await stopped.stop()
        for name in BASELINE:
            await follower.maintenance.features.demand(name)
        with pytest.raises(EtcdError, match=f"member {stopped.config.name} does not report it"):
            await follower.maintenance.features.demand(PRIVATE_DATA)
        assert follower.machine.features.keys() == BASELINE


@pytest.mark.parametrize("supported", [None, ["auth"], sorted(BASELINE)])
@on_loop
async def test_a_peer_that_lacks_such_a_feature_is_rejected(
    tmp_path: Path, supported: list[str] | None
) -> None:
    async def handler(_request: Any) -> list[str]:
        if supported is None:
            raise EtcdError(Code.UNIMPLEMENTED, "unknown peer method 'features'")
        return supported

    async with running(tmp_path, "a", "b") as nodes:
        await nodes.leader_of_all()
        node, peer = nodes.by_name.values()
        peer.cluster.register_rpc("features", handler)
        rejection = await version_rejection(node.peer_rpc, peer.member_id)
        assert ("upgrade all members to 1.1.0" in rejection) == (supported != sorted(BASELINE))
        await peer.stop()
        assert not await version_rejection(node.peer_rpc, peer.member_id)


@on_loop
async def test_entry_of_unknown_kind_stops_the_member_with_an_explanation(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        leader = await nodes.leader()
        leader.write(99, b"", lambda *_answer: None)
        reason = await leader.wait_stopped()
        assert reason.kind is StopKind.OUTDATED
        assert reason.fatal
        assert "a command of kind 99" in reason.message
        assert "run the version that wrote it" in reason.message
