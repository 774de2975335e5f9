"""Tests for the API that a member offers to higher layers: batches, batch renewals and hooks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.limits import MAX_RENEWALS_PER_CALL
from kvstore.store.member.member import Member
from kvstore.store.statemachine import (
    ABSENT,
    ANY_REVISION,
    MEMBER,
    BatchAction,
    BatchFailure,
    BatchItem,
)
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, grant, running


class RecordingOverlay:
    """An overlay that records its notifications."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.hold: set[int] = set()

    def members_changed(self) -> None:
        """Ignores the notification."""

    def leadership_changed(self, is_leader: bool) -> None:
        self.events.append(is_leader)

    def renewed(self, lease_ids: Sequence[int], now: float) -> None:
        self.events.append(tuple(lease_ids))

    def holds_lease(self, lease_id: int) -> bool:
        return lease_id in self.hold


async def renew(node: Member, lease_ids: list[int]) -> list[int]:
    return await awaited(lambda done: node.leases.renew(Renewal(lease_ids, False), done))


def item(key: bytes, action: BatchAction = BatchAction.PUT_KEEP, **more: Any) -> BatchItem:
    return BatchItem(key, more.pop("expected", ANY_REVISION), action, **more)


@on_loop
async def test_batch_through_any_member_returns_a_result_per_item(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        result = await follower.kv.write_batch_async(
            [
                item(b"a", BatchAction.PUT_NEW_LEASE, value=b"1", lease=7, ttl_s=60),
                item(b"b", expected=3),
                item(b"c", value=b"1", expected=ABSENT),
            ]
        )
        assert result.revision == 2
        assert [outcome.failure for outcome in result.outcomes] == [
            BatchFailure.NONE,
            BatchFailure.CONFLICT,
            BatchFailure.NONE,
        ]
        assert (await get(leader, b"a")).kvs[0].lease == 7
        assert 7 in leader.leases.ids()
        void = await follower.kv.write_batch_async([item(b"c")], if_term=leader.term + 1)
        assert void.outcomes == [(BatchFailure.VOID, 2, "")]
        assert void.revision == 2
        assert leader.machine.clock_ms > 1_600_000_000_000


@on_loop
async def test_batch_over_a_limit_is_rejected_entirely(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=1, max_request_bytes=2_000) as nodes:
        node = nodes.by_name["a"]
        with pytest.raises(EtcdError) as error:
            await node.kv.write_batch_async([item(b"a")])
        assert error.value == errors.NO_SPACE
        await until_async(lambda: (node.member_id, rpc_pb2.NOSPACE) in node.status.alarms())
        result = await node.kv.write_batch_async([item(b"a", BatchAction.DELETE)])
        assert result.outcomes == [(BatchFailure.CONFLICT, 0, "")]
        large = [item(b"a" * 2_001, BatchAction.DELETE)]
        with pytest.raises(EtcdError) as error:
            await node.kv.write_batch_async(large, principal=None)
        assert error.value == errors.REQUEST_TOO_LARGE


@on_loop
async def test_request_size_limit_does_not_apply_to_internal_batches(tmp_path: Path) -> None:
    async with running(tmp_path, "a", max_request_bytes=2_000) as nodes:
        node = nodes.by_name["a"]
        many = [item(b"%d" % number, value=bytes(1_500)) for number in range(9)]
        for items, principal in ((many, None), ([item(b"large", value=bytes(9_000))], MEMBER)):
            result = await node.kv.write_batch_async(items, principal=principal)
            assert {outcome.failure for outcome in result.outcomes} == {BatchFailure.NONE}


@on_loop
async def test_leases_can_be_renewed_in_a_batch_through_any_member(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        leases = [await grant(leader, 30) for _ in range(3)]
        for node in nodes.by_name.values():
            assert await renew(node, [*leases, 404]) == [30, 30, 30, 0]
            assert await renew(node, []) == []
            with pytest.raises(EtcdError) as error:
                await renew(node, [1] * (MAX_RENEWALS_PER_CALL + 1))
            assert error.value == errors.REQUEST_TOO_LARGE


@on_loop
async def test_overlay_is_notified_of_leadership_and_renewals(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        overlay = RecordingOverlay()
        node.attach_overlay(overlay)
        assert overlay.events == [True]
        lease = await grant(node, 30)
        assert await renew(node, [lease, 404]) == [30, 0]
        assert overlay.events.pop() == (lease,)


@on_loop
async def test_overlay_is_notified_of_lost_leadership(tmp_path: Path) -> None:
    # The successor must persist its vote within one election timeout, and the disk may be busy.
    async with running(tmp_path, "a", "b", "c", election_ms=5000) as nodes:
        leader = await nodes.leader_of_all()
        overlay = {node: RecordingOverlay() for node in nodes.by_name.values()}
        for node, each in overlay.items():
            node.attach_overlay(each)
        successor = next(node for node in overlay if node is not leader)
        await until_async(lambda: successor.member_id in leader.cluster.connected_members)
        await leader.cluster.move_leader(successor.member_id, 5.0)
        await until_async(
            lambda: True in overlay[successor].events and False in overlay[leader].events
        )
        assert [leads for leads in overlay[leader].events if leads in (True, False)] == [
            True,
            False,
        ]


@on_loop
async def test_held_lease_outlives_its_ttl(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        overlay = RecordingOverlay()
        lease, other = await grant(node, 2), await grant(node, 2)
        overlay.hold.add(lease)
        node.attach_overlay(overlay)
        await until_async(lambda: other not in node.machine.leases)
        assert lease in node.machine.leases
        assert await renew(node, [lease]) == [2]
        overlay.hold.clear()
        await until_async(lambda: lease not in node.machine.leases)


@on_loop
async def test_members_serve_peer_methods_registered_by_a_higher_layer(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        callee, caller = nodes.by_name["a"], nodes.by_name["b"]

        async def double(request: Any) -> Any:
            return request * 2

        callee.cluster.register_rpc("double", double)
        assert await caller.peer_rpc.call(callee.member_id, "double", 21) == 42
