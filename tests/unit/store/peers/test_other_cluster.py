"""Tests for the error sent to a member that was down while its cluster was restored."""

from __future__ import annotations

from kvstore.store.member.transport import Cluster
from kvstore.store.peers.limits import HANDSHAKE_BYTES_MAX
from kvstore.store.peers.network import other_cluster_rejection
from kvstore.store.peers.wire import VERSION, Hello, Purpose
from kvstore.store.statemachine import MemberRecord

URL = "http://c:2380"
OLD = Hello(VERSION, Purpose.PEER, 0xBAD, 7, 1, (URL,))
RESTORED = Cluster(
    0x900D,
    (
        MemberRecord(1, "a", ("http://a:2380",), ("http://a:2379",)),
        MemberRecord(3, "c", (URL,), ("http://c:2379",)),
    ),
)


def test_majority_reports_the_command_that_replaces_the_stale_member() -> None:
    reason = other_cluster_rejection(OLD, RESTORED, has_majority=True)
    assert reason.startswith("cluster bad is not this member's cluster 900d, which has a majority.")
    assert f"The data at {URL} predates a restore" in reason
    assert f"--endpoints=http://a:2379 member replace 3 --name=c --peer-urls={URL}`" in reason


def test_member_without_a_majority_gives_no_advice() -> None:
    reason = other_cluster_rejection(OLD, RESTORED, has_majority=False)
    assert reason == "cluster bad is not this member's cluster 900d"
    elsewhere = OLD._replace(peer_urls=("http://unknown:2380",))
    assert other_cluster_rejection(elsewhere, RESTORED, has_majority=True) == reason


def test_error_for_a_large_cluster_stays_within_the_handshake_limit() -> None:
    many = [
        MemberRecord(n, f"m{n}", (f"http://m{n}:1",), (f"http://m{n}:2",)) for n in range(9, 500)
    ]
    cluster = Cluster(0x900D, (*RESTORED.members, *many))
    reason = other_cluster_rejection(OLD, cluster, has_majority=True)
    assert "member replace 3 --name=c" in reason
    assert len(reason) < HANDSHAKE_BYTES_MAX // 2
