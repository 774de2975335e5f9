"""Recipes under process failures: a paused owner, a killed leader and a killed owner."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import Client, LeaseLostError, PartitionState
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.builds import environment
from tests.support.preloading.fork_server import fork_server
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(3)

OWNER = "tests.process.client.lock_owner"


@pytest.fixture(scope="module", autouse=True)
def preloaded_owner() -> Iterator[None]:
    with fork_server(OWNER, OWNER, "kvstore.client.blocking.recipes"):
        yield


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        client.delete_prefix("")
        yield client


def owner(cluster: Cluster, kind: str, name: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", OWNER, kind, name, ",".join(cluster.endpoints)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=environment(),
    )


@pytest.mark.parametrize("kind", ["lock", "write_lock", "semaphore"])
@pytest.mark.no_pauses("the owner must get the lock within its TTL of 2 s")
def test_paused_owner_is_fenced_off(cluster: Cluster, client: Client, kind: str) -> None:
    with owner(cluster, kind, kind) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            token = int(process.stdout.readline())
            process.send_signal(signal.SIGSTOP)
            ours = client.semaphore(kind, 1) if kind == "semaphore" else getattr(client, kind)(kind)
            with ours.acquire(timeout=within_s(20)) as lock:  # its lease expires
                assert lock.fencing_token > token
                client.put(kind, "new")
                process.send_signal(signal.SIGCONT)
                process.stdin.write("go on\n")
                process.stdin.flush()
                assert process.stdout.readline() == "False\n"
                assert process.stdout.readline() == "True\n"  # it detects the loss
                found = client.get(kind)
                assert found is not None
                assert found.value == b"new"
        finally:
            process.kill()


@pytest.mark.no_pauses("the owner must get the lock within its TTL of 2 s")
def test_lock_of_a_killed_owner_is_released(cluster: Cluster, client: Client) -> None:
    with owner(cluster, "lock", "killed") as process:
        assert process.stdout is not None
        token = int(process.stdout.readline())
        process.kill()
    start = time.monotonic()
    with client.lock("killed").acquire(timeout=within_s(20)) as lock:
        assert lock.fencing_token > token
    assert time.monotonic() - start < within_s(10)


def test_recipes_survive_a_leader_failure(cluster: Cluster) -> None:
    """The owner keeps the lock, waiters keep their order, exclusion holds and no item is lost."""
    with cluster.client() as client, cluster.client() as other:
        client.delete_prefix("")
        held = client.lock("steady", ttl=30).acquire()
        queue = other.locking_queue("work", ttl=30)
        queue.put_all(str(i) for i in range(6))
        assert queue.get() == b"0"
        share = client.partitioner("shards", ["a", "b", "c"], ttl=30)
        share.join()
        share.acquire()
        counting = threading.Lock()
        inside = most = 0

        def work() -> None:
            nonlocal inside, most
            for _ in range(3):
                with other.lock("steady", ttl=30):
                    with counting:
                        inside += 1
                        most = max(most, inside)
                    with counting:
                        inside -= 1

        with ThreadPoolExecutor(4) as pool:
            jobs = [pool.submit(work) for _ in range(3)]
            until(lambda: len(held.contenders()) == 4)
            server = cluster.leader()
            server.kill()
            cache = client.tree_cache("work/").start()
            try:
                assert not any(each.done() for each in jobs)
                assert held.held
                held.check()
                assert client.txn().when(held.guard()).commit().succeeded
                held.release()
                for each in jobs:
                    each.result(60)
                assert most == 1
                queue.consume()
                rest = []
                while (value := queue.get(timeout=0)) is not None:
                    queue.consume()
                    rest.append(value)
                assert rest == [b"1", b"2", b"3", b"4", b"5"]
                assert cache.wait_for(lambda known: len(known) == 1, timeout=within_s(10))
                assert share.state is PartitionState.ACQUIRED
                share.leave()
            finally:
                server.start()
                cluster.wait_ready()
            cache.close()


def test_owner_detects_lease_loss_without_a_quorum(cluster: Cluster) -> None:
    """An owner that cannot renew considers its lease lost before another client can acquire."""
    with cluster.client() as client:
        client.delete_prefix("")
        lock = client.lock("cut-off", ttl=3).acquire()
        asleep = cluster.servers[1:]
        for each in asleep:
            each.freeze()
        try:
            assert lock.lease.wait_lost(within_s(20))
            with pytest.raises(LeaseLostError, match="another client may be the holder"):
                lock.check()
        finally:
            for each in asleep:
                each.thaw()
            cluster.wait_ready()
