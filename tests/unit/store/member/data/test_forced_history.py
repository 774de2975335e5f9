"""A cluster that was recovered with --force-new-cluster stays apart from the old history."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import COMPACTED, EtcdError
from kvstore.store.member.member import Member
from kvstore.store.member.membership.restored import SESSION_DELAY_S
from kvstore.store.peers.address import PeerRejectedError
from kvstore.store.peers.dialer import Dialer, OutboundConnection
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.peers.wire import MessageFrames, Purpose
from tests.support.event_loops import on_loop
from tests.support.faults.power_loss import simulate_reboot
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.membership.test_peer_history import has_published
from tests.unit.store.member.nodes import Nodes, crash, forget_logs, get, grant, keep_alive, put

pytestmark = pytest.mark.integration


async def add(nodes: Nodes, name: str, *, learner: bool = False) -> Member:
    leader = await nodes.leader()
    _, members = await leader.cluster.add(list(nodes.urls(name)[name]), learner)
    cluster = {member.name or name: member.peer_urls for member in members}
    node = await nodes.start(name, cluster, initial_cluster_state="existing")
    await until_async(lambda: has_published(node))
    return node


async def replace(nodes: Nodes, name: str, replaced: str) -> None:
    """Replaces a member with a new leader. One voter is down, so an added voter would cost the
    quorum until it has joined."""
    node = await add(nodes, name, learner=True)
    await node.linearize()
    await (await nodes.leader()).cluster.promote(node.member_id)
    await until_async(lambda: not node.cluster.is_learner)
    await nodes.have_lead(node)
    await node.cluster.remove(nodes.by_name[replaced].member_id)
    await nodes.by_name.pop(replaced).stop()


async def assert_rejected(sender: Member, target: Member) -> None:
    """Dials every kind of connection, before and after the target has checked the sender."""
    urls = sender.config.advertise_peer_urls
    dialer = Dialer(sender.cluster.id, sender.member_id, urls, None, lambda: None, MessageFrames())
    url = target.config.advertise_peer_urls[0]
    for purpose in (*Purpose, *Purpose):
        with pytest.raises(PeerRejectedError, match="history is not verified"):
            await dialer.dial(url, target.member_id, purpose, OutboundConnection())
        await asyncio.gather(*runtime_of(target)._peer_history._checks.values())


@pytest.mark.parametrize("origin", ["first member", "initial members"])
@on_loop
async def test_members_of_the_old_history_are_rejected(tmp_path: Path, origin: str) -> None:
    old = Nodes(tmp_path, TcpNetwork(), strict_reconfig_check=False)
    new = Nodes(tmp_path, TcpNetwork(), strict_reconfig_check=False)
    try:
        await old.start_all(*("a" if origin == "first member" else "abc"))
        for name in "bc" if origin == "first member" else "":
            await add(old, name)
        await until_async(lambda: len(old.by_name["a"].machine.members) == 3)
        await old.by_name.pop("a").stop()
        # The old history replaces both members that the survivor knows, as the survivor does.
        for name, replaced in ("db", "ec"):
            await replace(old, name, replaced)
        await put(await old.leader(), b"old")
        await forget_logs(await old.leader())

        survivor = await new.start("a", old.urls(*"abc"), force_new_cluster=True)
        assert len(survivor.machine.members) == 1
        await put(survivor, b"new")
        await assert_rejected(old.by_name["e"], survivor)
        for node in (await add(new, "x"), await add(new, "y", learner=True), survivor):
            await assert_rejected(old.by_name["e"], node)

        # After a power loss, the store is rebuilt from a state that still has the old members.
        await crash(survivor)
        simulate_reboot(tmp_path / "a")
        survivor = await new.start("a", old.urls(*"abc"))
        assert len(runtime_of(survivor).opened.machine.removed_members) == 2
        assert not {member.name for member in runtime_of(survivor).opened.seeds} & {"b", "c"}
        await assert_rejected(old.by_name["d"], survivor)
        await new.leader_of_all()
        for node in new.by_name.values():
            assert [(await get(node, key)).count for key in (b"new", b"old")] == [1, 0]
    finally:
        await asyncio.gather(old.stop_all(), new.stop_all())


@on_loop
async def test_a_lagging_member_follows_a_leader_that_it_does_not_know(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, TcpNetwork(), strict_reconfig_check=False)
    try:
        await nodes.start_all("a", "b", "c", "d")
        await nodes.have_lead(nodes.by_name["b"])
        await nodes.by_name["b"].cluster.remove(nodes.by_name["d"].member_id)
        await until_async(lambda: nodes.by_name["a"].machine.removed_members)
        for name in "da":
            await nodes.by_name.pop(name).stop()
        for name, replaced in ("eb", "fc"):
            await replace(nodes, name, replaced)
        await put(await nodes.leader(), b"k")
        await forget_logs(await nodes.leader())
        lagging = await nodes.start("a", nodes.urls(*"abcd"))
        await nodes.leader_of_all()
        assert (await get(lagging, b"k")).count == 1
    finally:
        await nodes.stop_all()


@pytest.mark.parametrize("loses_snapshot", [False, True])
@on_loop
async def test_lost_writes_start_a_new_history(tmp_path: Path, loses_snapshot: bool) -> None:
    nodes = Nodes(tmp_path, keeps_lease=lambda pair: pair.key == b"instance")
    try:
        leader, _, survivor = await nodes.start_all("a", "b", "c")
        await nodes.have_lead(leader)
        session, kept = await grant(leader, 600), await grant(leader, 600)
        await put(leader, b"instance", lease=kept)
        await survivor.linearize()
        shared = survivor.revision
        await nodes.by_name.pop("c").stop()
        await put(leader, b"lock", lease=session)
        lost = leader.revision
        await nodes.stop_all()

        survivor = await nodes.start("c", nodes.urls(*"abc"), force_new_cluster=True)
        first = survivor.revision
        if loses_snapshot:
            newest = runtime_of(survivor).opened.files.snapshots()[0].path
            await crash(survivor)
            simulate_reboot(tmp_path / "c")
            newest.unlink()
            survivor = await nodes.start("c", nodes.urls(*"abc"))
        assert survivor.revision == first > lost
        await nodes.leader()
        assert (await get(survivor, b"instance", revision=shared)).count == 1
        with pytest.raises(EtcdError) as raised:
            await get(survivor, b"lock", revision=lost)
        assert raised.value == COMPACTED
        assert [await keep_alive(survivor, each) for each in (session, kept)] == [0, 600]

        added = await add(nodes, "x")
        assert added.revision == first
        for node in (survivor, added):
            assert node.restored.delays_sessions
        for node in (survivor, added):
            async with asyncio.timeout(SESSION_DELAY_S + 5):
                await node.restored.wait_for_sessions()
    finally:
        await nodes.stop_all()


@on_loop
async def test_the_only_member_continues_its_history(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    try:
        (node,) = await nodes.start_all("a")
        await put(node, b"lock", lease=(lease := await grant(node, 600)))
        revision = node.revision
        await nodes.stop_all()
        await nodes.start("a", nodes.urls("a"), force_new_cluster=True)
        node = await nodes.leader()
        assert (node.revision, await keep_alive(node, lease)) == (revision, 600)
    finally:
        await nodes.stop_all()


@pytest.mark.parametrize("restarts", [False, True])
@on_loop
async def test_a_renewal_that_the_survivor_missed_is_honored(
    tmp_path: Path, restarts: bool
) -> None:
    nodes, now = Nodes(tmp_path, lease_checkpoints=True), asyncio.get_running_loop().time
    try:
        leader, _, survivor = await nodes.start_all("a", "b", "c")
        await nodes.have_lead(leader)
        await put(leader, b"lock", lease=(lease := await grant(leader, 30)))
        await survivor.linearize()
        await until_async(lambda: 0 < survivor.machine.leases[lease].remaining_s < 7, timeout_s=30)
        await crash(nodes.by_name.pop("c"))
        assert await keep_alive(leader, lease) == 30
        renewed = now()
        for name in "ab":
            await crash(nodes.by_name.pop(name))

        survivor = await nodes.start("c", nodes.urls(*"abc"), force_new_cluster=True)
        if restarts:
            await crash(survivor)
            simulate_reboot(tmp_path / "c")
            survivor = await nodes.start("c", nodes.urls(*"abc"))
        started = now()
        await until_async(lambda: lease not in survivor.machine.leases, timeout_s=60)
        assert renewed + 30 <= now() < started + 35
        assert not (await get(survivor, b"lock")).count
    finally:
        await nodes.stop_all()
