"""Leases of the blocking client against a real server."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest

from kvstore.client import (
    Client,
    LeaseExistsError,
    LeaseNotFoundError,
    LockTimeoutError,
    PreconditionError,
)
from kvstore.client.recipes import LockRecipe
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

# The server's minimum at the fixture's election timeout.
SHORT_S = 1
# The shortest TTL that tolerates late keepalives during a brief host stall.
KEPT_S = 3


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        client.delete_prefix("")
        yield client


def test_grant_times_list_revoke(client: Client) -> None:
    granted = client.lease_grant(60)
    assert granted.ttl_s == 60
    client.put("a", "", lease=granted.id)
    client.put("b", "", lease=granted.id)
    times = client.lease_time_to_live(granted.id, keys=True)
    assert 0 < times.ttl_s <= 60
    assert times.granted_ttl_s == 60
    assert sorted(times.keys) == [b"a", b"b"]
    assert granted.id in client.leases().ids
    client.lease_revoke(granted.id)
    assert client.get_prefix("").count == 0
    with pytest.raises(LeaseNotFoundError):
        client.lease_revoke(granted.id)
    assert client.lease_time_to_live(granted.id).ttl_s == -1
    assert client.keep_alive_once(granted.id).ttl_s == 0


def test_explicit_lease_id_must_be_unique(client: Client) -> None:
    with client.lease(60, lease_id=0x1234, keep_alive=False) as lease:
        assert lease.id == 0x1234
        with pytest.raises((LeaseExistsError, PreconditionError)):
            client.lease_grant(60, lease_id=0x1234)


def test_keys_live_while_their_lease_is_kept_alive(client: Client) -> None:
    kept, left = client.lease(KEPT_S), client.lease(KEPT_S, keep_alive=False)
    client.put("kept", "", lease=kept.id)
    client.put("left", "", lease=left.id)
    until(lambda: client.get("left") is None, timeout_s=10)
    assert client.get("kept") is not None
    assert not kept.lost
    assert 0 < kept.remaining_s() <= KEPT_S
    kept.revoke()
    kept.revoke()
    assert client.get("kept") is None
    assert not kept.lost  # an explicit revoke is not a loss


def test_a_revoked_lease_is_reported_lost(client: Client) -> None:
    lease = client.lease(KEPT_S)
    called = threading.Event()
    lease.on_lost(called.set)
    client.lease_revoke(lease.id)
    assert lease.wait_lost(within_s(KEPT_S))
    assert called.wait(within_s(1))
    assert lease.lost
    assert lease.remaining_s() == 0
    late = threading.Event()
    lease.on_lost(late.set)
    assert late.is_set()
    with pytest.raises(LeaseNotFoundError):
        lease.refresh()


def test_disconnected_lease_is_reported_lost_before_it_can_expire(
    cluster: Cluster, client: Client
) -> None:
    lease = client.lease(SHORT_S)
    cluster.servers[0].freeze()
    try:
        start = time.monotonic()
        assert lease.wait_lost(SHORT_S + within_s(0.5))
        assert time.monotonic() - start <= SHORT_S + within_s(0.2)
    finally:
        cluster.servers[0].thaw()
    cluster.wait_ready()


def test_keepalive_survives_a_server_restart(cluster: Cluster, client: Client) -> None:
    lease = client.lease(30)
    client.put("k", "", lease=lease.id)
    cluster.servers[0].kill()
    cluster.servers[0].start()
    cluster.wait_ready()
    assert lease.refresh() == 30
    assert not lease.lost
    assert client.get("k") is not None
    with client.keep_alive(lease.id) as same:
        assert same.ttl_s == 30
    assert client.get("k") is None


def test_many_leases_share_one_thread(client: Client) -> None:
    before = threading.active_count()
    leases = [client.lease(KEPT_S) for _ in range(50)]
    time.sleep(1.5 * KEPT_S)
    assert threading.active_count() <= before + 3
    assert not any(each.lost for each in leases)
    for each in leases:
        each.revoke()


def test_all_objects_of_a_lease_are_renewed_and_lost(client: Client) -> None:
    first, lost = client.lease(KEPT_S), threading.Event()
    first.on_lost(lost.set)
    expires = first._expires
    client.keep_alive(first.id)
    until(lambda: first._expires > expires)
    client.lease_revoke(first.id)
    assert lost.wait(within_s(KEPT_S))


def test_keep_alive_extends_the_other_objects_of_a_lease(client: Client) -> None:
    with client.lease(600) as first:
        second = client.keep_alive(first.id)  # postpones the next background renewal
        second.release()
        assert first._expires == second._expires


def test_releasing_one_object_of_a_lease_keeps_the_others(client: Client) -> None:
    first, lost = client.lease(KEPT_S), threading.Event()
    first.on_lost(lost.set)
    second = client.keep_alive(first.id)
    second.release()
    expires = first._expires
    until(lambda: first._expires > expires)
    client.keep_alive(first.id).revoke()
    assert lost.wait(within_s(KEPT_S))


@pytest.mark.parametrize("same_client", [True, False])
def test_failed_acquire_keeps_the_lock_held_through_another_lease_object(
    cluster: Cluster, client: Client, same_client: bool
) -> None:
    with cluster.client() as other, client.lease(30) as lease, client.lock("l", lease=lease):
        second = client if same_client else other
        same = second.keep_alive(lease.id)
        attempt = LockRecipe("l", time.monotonic, ttl=30, lease=same).acquire(30)
        next(attempt)
        read_key = attempt.throw(LockTimeoutError("timed out")).step
        with pytest.raises(LockTimeoutError):  # instead of yielding a delete
            attempt.send(second._connection.call(read_key))
        assert not other.lock("l").try_acquire()
