"""Tests for members with an empty data directory, which either start, wait or are rejected."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.store.member.data.empty_start import Admission, wait_to_join
from kvstore.store.member.errors import NotAMemberError
from kvstore.store.member.limits import JOIN_RETRY_S
from kvstore.store.member.member import Member
from kvstore.store.member.transport import LEADER_QUERY, Cluster, JoinState, JoinStatus
from kvstore.store.statemachine import MemberRecord
from raft.types import HardState, Role
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async, within_s
from tests.unit.store.member.nodes import Nodes, get, put, running


class StartingNode:
    """A node that starts in the background, because it may have to wait for other members."""

    def __init__(self, nodes: Nodes, name: str, *names: str, **more: Any) -> None:
        self.member = Member(nodes.config(name, nodes.urls(*names), **more), network=nodes.network)
        self.start = asyncio.ensure_future(self.member.start())
        nodes.by_name[name] = self.member

    async def __aenter__(self) -> StartingNode:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.start.cancel()
        await asyncio.gather(self.start, return_exceptions=True)


async def published(nodes: Nodes, name: str) -> None:
    """Waits until every member knows that the named member has started."""
    member_id = nodes.by_name[name].member_id
    await until_async(
        lambda: all(node.machine.members[member_id].client_urls for node in nodes.by_name.values())
    )


async def within(limit_s: float, awaitable: Awaitable[Any]) -> Any:
    return await asyncio.wait_for(awaitable, within_s(limit_s))


def lose_disk(nodes: Nodes, name: str) -> None:
    del nodes.by_name[name]
    shutil.rmtree(nodes.directory / name)


# New clusters


@on_loop
async def test_initial_member_waits_until_a_majority_reports_no_data(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    initial_members = tuple("abcde")
    async with (
        StartingNode(nodes, "a", *initial_members) as a,
        StartingNode(nodes, "b", *initial_members) as b,
    ):
        await until_async(lambda: "waiting for" in a.member.waits_for, timeout_s=5)
        assert (
            "3 of the 5 initial members to report that they have no data (2" in a.member.waits_for
        )
        assert "c (http://c:2380)" in a.member.waits_for
        assert not (tmp_path / "a" / "member" / "wal").exists()
        async with StartingNode(nodes, "c", *initial_members) as c:
            await within(5, asyncio.gather(a.start, b.start, c.start))
            assert a.member.waits_for == ""
            await put(await nodes.leader(), b"k")
            await nodes.stop_all()


@on_loop
async def test_new_cluster_elects_a_leader_without_waiting_for_the_election_timeout(
    tmp_path: Path,
) -> None:
    nodes = Nodes(tmp_path, election_ms=60_000)
    await asyncio.gather(*(nodes.start(name, nodes.urls(*"abc")) for name in "abc"))
    await within(5, nodes.leader())
    await nodes.stop_all()


@on_loop
async def test_waiting_initial_member_can_be_stopped_and_started_later(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    async with StartingNode(nodes, "a", "a", "b"):
        await until_async(lambda: "http://a:2380" in nodes.network.waiting)
    assert not nodes.network.waiting
    nodes.by_name.clear()
    await nodes.start_all("a", "b")
    await nodes.stop_all()


@on_loop
async def test_leader_admits_a_late_initial_member(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    async with StartingNode(nodes, "a", *"abc") as a, StartingNode(nodes, "b", *"abc") as b:
        await within(5, asyncio.gather(a.start, b.start))
        leader = await nodes.leader()
        await put(leader, b"k")
        term = leader.term
        late = await within(5, nodes.start("c", nodes.urls(*"abc")))
        hard_state = runtime_of(late).opened.start.hard_state
        assert hard_state.term >= term
        assert hard_state.vote == late.member_id, "it may already have voted in that term"
        assert (await get(late, b"k")).count == 1
        await nodes.stop_all()


@on_loop
async def test_member_without_log_entries_is_treated_as_empty(tmp_path: Path) -> None:
    """Otherwise, losing one host right after bootstrap could block the others indefinitely."""
    nodes = Nodes(tmp_path)
    async with StartingNode(nodes, "a", *"abc") as a, StartingNode(nodes, "b", *"abc") as b:
        await within(5, asyncio.gather(a.start, b.start))
        runtime_of(b.member).core.raft.suppress_campaigns(True)
        runtime_of(a.member).core.raft.suppress_campaigns(True)
        await b.member.stop()
        lose_disk(nodes, "b")
        assert runtime_of(a.member).core.raft.last_index == 1
        runtime_of(a.member).core.raft.suppress_campaigns(False)
        await within(5, nodes.start("c", nodes.urls(*"abc")))
        await put(await nodes.leader(), b"k")
        await nodes.stop_all()


@on_loop
async def test_initial_members_of_different_clusters_do_not_form_a_majority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = Nodes(tmp_path)
    async with (
        StartingNode(nodes, "a", "a", "b") as a,
        StartingNode(nodes, "b", "a", "b", initial_cluster_token="another") as b,
    ):
        await until_async(
            lambda: all(f"in another cluster: {name}." in caplog.text for name in "ab")
        )
        assert not a.start.done()
        assert not b.start.done()


@on_loop
async def test_new_cluster_waits_until_the_old_one_releases_its_addresses(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = Nodes(tmp_path / "old")
    await old.start_all("a", "b", "c")
    await published(old, "c")
    new = Nodes(tmp_path / "new", old.network, initial_cluster_token="new")
    starts = []
    for name in "ab":
        await old.by_name.pop(name).stop()
        starts.append(asyncio.ensure_future(new.start(name, new.urls(*"abc"))))
        await asyncio.sleep(15)
    # The old cluster could be the same cluster, restored from a backup.
    assert not any(start.done() for start in starts)
    assert "in another cluster: c." in caplog.text
    assert "member replace" in caplog.text
    await old.stop_all()
    await within(5, asyncio.gather(*starts))
    await put(await new.leader(), b"k")
    await new.stop_all()


@on_loop
async def test_waiting_members_query_each_other_at_the_retry_interval(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    cluster = nodes.urls(*"abcde")
    with patch.object(nodes.network, "fetch_cluster", wraps=nodes.network.fetch_cluster) as fetch:
        starts = [asyncio.ensure_future(nodes.start(name, cluster)) for name in "ab"]
        await until_async(lambda: fetch.call_count)
        await asyncio.sleep(10 * JOIN_RETRY_S)
        assert 5 * 2 * 4 <= fetch.call_count <= 15 * 2 * 4
    await within(JOIN_RETRY_S + 1, asyncio.gather(*starts, nodes.start("c", cluster)))
    await put(await nodes.leader(), b"k")
    await nodes.stop_all()


# Lost disks


@on_loop
async def test_lost_disk_and_lagging_member_do_not_lose_an_acknowledged_write(
    tmp_path: Path,
) -> None:
    """Only `a` still has the write, and it restarts last."""
    nodes = Nodes(tmp_path)
    await nodes.start_all("a", "b", "c")
    for name in "abc":
        await published(nodes, name)
    await nodes.by_name["c"].stop()
    stopped = nodes.by_name.pop("c")
    await put(await nodes.leader(), b"acknowledged")
    await nodes.stop_all()
    lose_disk(nodes, "b")
    nodes.by_name.clear()
    async with StartingNode(nodes, "b", *"abc") as b:
        await asyncio.sleep(1)
        assert not b.start.done(), "no member has responded"
        c = await nodes.start("c", nodes.urls(*"abc"))
        assert c.member_id == stopped.member_id
        with pytest.raises(
            NotAMemberError, match=r"has run in this cluster before.*member replace"
        ):
            await within(5, b.start)
        del nodes.by_name["b"]
        await nodes.start("a", nodes.urls(*"abc"))
        await nodes.leader()
        assert (await get(c, b"acknowledged")).count == 1
        await nodes.stop_all()


@on_loop
async def test_member_with_unpublished_client_urls_may_still_have_started(tmp_path: Path) -> None:
    """`--advertise-client-urls` cannot be empty, but a disk can be lost before the URLs are
    published."""
    async with running(tmp_path, "a", "b", "c", advertise_client_urls=()) as nodes:
        leader = await nodes.leader()
        lost, other = (node for node in nodes.by_name.values() if node is not leader)
        await put(leader, b"k")
        name = lost.config.name
        await lost.stop()
        lose_disk(nodes, name)
        # The leader has received messages from it.
        with pytest.raises(NotAMemberError, match="has run in this cluster before"):
            await within(5, nodes.start(name, nodes.urls(*"abc")))
        await leader.stop()
        lagging = other
        del nodes.by_name[leader.config.name]
        async with StartingNode(nodes, name, *"abc") as back:
            await asyncio.sleep(1)
            assert not back.start.done(), "no member knows which votes it has cast"
            await until_async(lambda: "a leader to confirm" in back.member.waits_for)
            again = await nodes.start(leader.config.name, nodes.urls(*"abc"))
            await within(10, back.start)
            hard_state = runtime_of(back.member).opened.start.hard_state
            assert hard_state.vote == back.member.member_id
            assert hard_state.term >= min(again.term, lagging.term)
            await until_async(lambda: back.member.revision == again.revision)
            assert (await get(back.member, b"k")).count == 1


@on_loop
async def test_wiped_member_and_unstarted_member_wait_for_the_member_with_data(
    tmp_path: Path,
) -> None:
    nodes = Nodes(tmp_path)
    async with StartingNode(nodes, "a", *"abc") as a, StartingNode(nodes, "b", *"abc") as b:
        await within(5, asyncio.gather(a.start, b.start))
        await put(await nodes.leader(), b"k")
        await b.member.stop()
        lose_disk(nodes, "b")
        await until_async(lambda: not a.member.leader_id)
        async with StartingNode(nodes, "b", *"abc") as again, StartingNode(nodes, "c", *"abc") as c:
            await asyncio.sleep(1.5)
            assert not c.start.done()
            assert again.start.done() == bool(
                a.member.machine.members[b.member.member_id].client_urls
            ), "it is rejected if it is known to have started"
        await a.member.stop()


@on_loop
async def test_lagging_members_also_reject_a_joined_member_that_lost_its_disk(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", strict_reconfig_check=False) as nodes:
        leader = await nodes.leader()
        (lagging,) = (node for node in nodes.by_name.values() if node is not leader)
        await leader.cluster.add(["http://c:2380"], False)
        existing = {"initial_cluster_state": "existing"}
        joined = await within(10, nodes.start("c", nodes.urls(*"abc"), **existing))
        await until_async(lambda: lagging.cluster.joined and len(lagging.machine.members) == 3)
        nodes.network.isolate(lagging.member_id)
        # The partitioned member receives nothing more from the new member.
        await until_async(lambda: leader.machine.members[joined.member_id].client_urls)
        await joined.stop()
        lose_disk(nodes, "c")
        nodes.network.cuts.clear()
        with pytest.raises(NotAMemberError, match="has run in this cluster before"):
            await within(10, nodes.start("c", nodes.urls(*"abc"), **existing))


@on_loop
async def test_initial_member_removed_before_its_first_start_is_rejected(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, strict_reconfig_check=False)
    async with StartingNode(nodes, "a", *"abc") as a, StartingNode(nodes, "b", *"abc") as b:
        await within(5, asyncio.gather(a.start, b.start))
        leader = await nodes.leader()
        (never,) = leader.machine.members.keys() - {a.member.member_id, b.member.member_id}
        await leader.cluster.remove(never)
        with pytest.raises(NotAMemberError, match="was removed from its cluster"):
            await within(5, nodes.start("c", nodes.urls(*"abc")))
        await nodes.stop_all()


@on_loop
async def test_cluster_bootstraps_again_after_all_data_is_lost(tmp_path: Path) -> None:
    """Two waiting members must not keep reporting to each other data that no member has anymore."""
    nodes = Nodes(tmp_path, advertise_client_urls=())
    async with StartingNode(nodes, "a", *"abc") as a, StartingNode(nodes, "b", *"abc") as b:
        await within(5, asyncio.gather(a.start, b.start))
        await put(await nodes.leader(), b"k")
        await b.member.stop()
        lose_disk(nodes, "b")
        await until_async(lambda: not a.member.leader_id)
        async with StartingNode(nodes, "b", *"abc") as again, StartingNode(nodes, "c", *"abc") as c:
            await until_async(lambda: again.member.waits_for and c.member.waits_for)
            assert not again.start.done()
            assert not c.start.done()
            await a.member.stop()
            lose_disk(nodes, "a")
            async with StartingNode(nodes, "a", *"abc") as restarted:
                await within(5, asyncio.gather(again.start, c.start, restarted.start))
                await put(await nodes.leader(), b"k")
                await nodes.stop_all()


@on_loop
async def test_member_with_the_original_data_does_not_join_a_second_bootstrap(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, *"abc") as nodes:
        await published(nodes, "c")
        await put(nodes.by_name["c"], b"original")
    nodes = Nodes(tmp_path)
    for name in "ab":
        shutil.rmtree(tmp_path / name)
    await asyncio.gather(*(nodes.start(name, nodes.urls(*"abc")) for name in "ab"))
    await put(await nodes.leader(), b"new")
    with pytest.raises(NotAMemberError, match="bootstrapped the cluster again"):
        await nodes.start("c", nodes.urls(*"abc"))
    await nodes.stop_all()

    nodes = Nodes(tmp_path)
    with pytest.raises(NotAMemberError, match="as an earlier start detected"):
        await nodes.start("c", nodes.urls(*"abc"))
    (marker,) = (tmp_path / "c" / "member").glob("superseded-*")
    marker.unlink()
    survivor = await nodes.start("c", nodes.urls(*"abc"), force_new_cluster=True)
    await nodes.leader()
    assert (await get(survivor, b"original")).count == 1
    await nodes.stop_all()


VOTERS = tuple(
    MemberRecord(number, f"n{number}", (f"http://n{number}:2380",)) for number in range(1, 5)
)
NEW_MEMBER_ID = 4


class FakeNetwork:
    """A fake network that returns a fixed response for each member."""

    def __init__(self, **responses: Cluster) -> None:
        self.responses = responses

    async def fetch_cluster(self, url: str, requester_id: int) -> Cluster:
        assert requester_id == NEW_MEMBER_ID
        name = url.removeprefix("http://").removesuffix(":2380")
        if name not in self.responses:
            raise ConnectionRefusedError
        return self.responses[name]


def admitted(term: int, leader: int = 0, voters: tuple[MemberRecord, ...] = VOTERS) -> Cluster:
    return Cluster(7, voters, JoinStatus(JoinState.ADMITTED, term, leader))


@on_loop
async def test_joining_without_a_leader_requires_half_of_the_voters_to_agree_on_the_voter_set(
    tmp_path: Path,
) -> None:
    config = Nodes(tmp_path).config("n4", {"n4": VOTERS[-1].peer_urls})
    cluster = Cluster(7, VOTERS)
    others = (*VOTERS[:2], VOTERS[3], MemberRecord(5, "n5", ("http://n5:2380",)))

    async def join(**responses: Cluster) -> Admission:
        network: Any = FakeNetwork(**responses)
        joining = wait_to_join(config, network, cluster, NEW_MEMBER_ID, lambda _reason: None)
        return await asyncio.wait_for(joining, 60)

    led = await join(n1=admitted(5, leader=2))
    assert led == Admission(HardState(5, NEW_MEMBER_ID, 0), votes_from_term=5)
    agreed = await join(n1=admitted(5), n2=admitted(6))
    assert agreed == Admission(HardState(6, NEW_MEMBER_ID, 0), votes_from_term=0)
    for responses in (
        {},
        {"n1": cluster, "n2": cluster},  # responses without a status
        {"n1": admitted(5)},
        {"n1": admitted(5), "n2": admitted(6, voters=others)},
    ):
        with pytest.raises(TimeoutError):
            await join(**responses)


# Warning about unstarted members


@pytest.mark.integration
@on_loop
async def test_leader_warns_until_all_initial_members_have_started(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.membership.join_checker.UNSTARTED_MEMBERS_WARN_S", 25)
    caplog.set_level(logging.WARNING, "kvstore.store.member.membership.join_checker")
    nodes = Nodes(tmp_path, heartbeat_ms=1000, election_ms=5000)
    both = [asyncio.ensure_future(nodes.start(name, nodes.urls(*"abc"))) for name in "ab"]
    await asyncio.gather(*both)
    await nodes.leader()

    def warned() -> list[str]:
        return [record.getMessage() for record in caplog.records if "join_check" in record.name]

    await asyncio.sleep(50)
    warnings = warned()
    assert len(warnings) == 2
    assert warnings[0].startswith("c (http://c:2380) has never run. Start it, or remove it")
    await nodes.start("c", nodes.urls(*"abc"))
    await published(nodes, "c")
    await asyncio.sleep(50)
    assert warned() == warnings
    await nodes.stop_all()


# --force-new-cluster


@on_loop
async def test_force_new_cluster_is_ignored_while_the_other_members_have_a_leader(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        await nodes.by_name["a"].stop()
        back = await nodes.start("a", nodes.urls(*"abc"), force_new_cluster=True)
        assert "the other members have a leader" in caplog.text
        await until_async(lambda: back.leader_id)
        assert len(back.machine.members) == 3
        response = await nodes.network.fetch_cluster("http://a:2380", LEADER_QUERY)
        assert response.join_status == JoinStatus(JoinState.UNDECIDED, back.term, back.leader_id)
    # The flag is still set after a power failure, and this member restarts first.
    again = await Nodes(tmp_path).start("a", nodes.urls(*"abc"), force_new_cluster=True)
    assert "already used at an earlier start" in caplog.text
    assert len(again.machine.members) == 3
    await again.stop()


@on_loop
async def test_force_new_cluster_takes_effect_again_only_after_a_start_without_it(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        await put(await nodes.leader(), b"k")
    nodes = Nodes(tmp_path)
    alone = await nodes.start("a", nodes.urls(*"abc"), force_new_cluster=True)
    await nodes.leader()
    assert len(alone.machine.members) == 1
    await alone.cluster.add(["http://new:2380"], True)
    await alone.stop()
    for force, members in ((True, 2), (False, 2), (True, 1)):
        alone = await nodes.start("a", nodes.urls(*"abc"), force_new_cluster=force)
        await nodes.leader()
        assert len(alone.machine.members) == members
        await alone.stop()


def test_unknown_join_status_is_read_as_undecided() -> None:
    from kvstore.store.peers.wire import read_cluster

    response = read_cluster([7, [], 99, 3, 0]).join_status
    assert response is not None
    assert response.state is JoinState.UNDECIDED


@on_loop
async def test_only_the_lowest_id_starts_the_first_election(tmp_path: Path) -> None:
    """Members that reached different peers at bootstrap may each expect to start it."""
    nodes = Nodes(tmp_path, election_ms=60_000, initial_election_tick_advance=False)
    members = await asyncio.gather(*(nodes.start(name, nodes.urls(*"abc")) for name in "abc"))
    try:
        lowest, *others = sorted(members, key=lambda node: node.member_id)
        for node in (*others, lowest):
            runtime_of(node)._campaigns_first = True
            runtime_of(node)._advance_election()
        assert [runtime_of(node).core.raft.role for node in others] == [Role.FOLLOWER] * 2
        assert await nodes.leader_of_all() is lowest
    finally:
        await nodes.stop_all()
