"""A cluster takes many times its quota through every API, without a rejection or an operator.

The clients use the first two members. Leadership moves between all voters, and the third voter and
a learner stay away in turn. Each member has a disk of exactly the documented size.
"""

from __future__ import annotations

import dataclasses
import itertools
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.store.member.config import MemberConfig
from tests.sim.campaigns import counts
from tests.soak.test_soak import make_leader
from tests.soak.writers import Ports, Writers
from tests.support import commits
from tests.support.faults.cluster import documented_disks
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(7200)]

MIB = 1024**2
SLOWDOWN_MAX = 1.5
LEADER_TERM_S = 10
QUIET_S = 30
HASH_CHECK_S = MemberConfig.__dataclass_fields__["compact_hash_check_s"].default
"""The default interval between the leader's comparisons of hashes."""


def with_every_api(directory: Path, quota: int) -> tuple[Cluster, list[Ports]]:
    flags = [f"--quota-backend-bytes={quota}", "--auto-compaction-quota-percent=50"]
    cluster, members = make_cluster(directory, size=3, extra=flags), []
    for server in cluster.servers[:2]:
        members.append(ports := Ports(server.client_port, *free_ports(4)))
        server.extra += (
            f"--listen-client-http-urls=http://127.0.0.1:{ports.json}",
            *(f"--listen-{api}=127.0.0.1:{getattr(ports, api)}" for api in Ports._fields[2:]),
        )
    return cluster, members


def make_learner(cluster: Cluster) -> Server:
    client_port, peer_port, http_port = free_ports(3)
    learner = dataclasses.replace(
        cluster.servers[2],
        name="learner",
        client_port=client_port,
        peer_port=peer_port,
        http_port=http_port,
        state="existing",
        process=None,
    )
    learner.cluster += f",learner={learner.peer_url}"
    return learner


def add_learner(cluster: Cluster, client: Client, learner: Server) -> None:
    time.sleep(6)  # for the connections to count as healthy
    client.member_add([learner.peer_url], is_learner=True)
    cluster.servers.append(learner)
    learner.start(wait=False)


def statuses(cluster: Cluster) -> list:
    found = []
    for server in cluster.servers:
        with Client(server.endpoint, timeout=120) as client:
            found.append(client.status())
    return found


def catch_up(cluster: Cluster) -> None:
    until(lambda: len({each.header.revision for each in statuses(cluster)}) == 1, "catch-up", 900)


def finish_copies(cluster: Cluster) -> None:
    """Waits for the snapshots and defragmentations that a load has started."""

    def files() -> list[str]:
        paths = [each.data_dir / "member" / it for each in cluster.servers for it in ("db", "snap")]
        return subprocess.run(["du", "-a", *paths], capture_output=True, text=True).stdout.split()

    def are_unchanged() -> bool:
        before = files()
        time.sleep(QUIET_S)
        return files() == before != []

    until(are_unchanged, "the last snapshot or defragmentation", 600)


def cpu_s(server: Server) -> float:
    """Excludes the subprocess that verifies the store, which starts only every few minutes."""
    return time.clock_gettime(~server.process.pid << 3 | 2)  # as from clock_getcpuclockid(3)


def median_s(request: Callable[[], object]) -> float:
    """Spreads the requests over ten seconds, because they can start a snapshot that takes one."""

    def timed(number: int) -> float:
        time.sleep(0 if number % 50 else 1)
        began = time.perf_counter()
        request()
        return time.perf_counter() - began

    return statistics.median(map(timed, range(500)))


def idle_cpu(cluster: Cluster, control: Cluster, seconds: float) -> float:
    """Returns the cluster's CPU time as a multiple of the control's in the same interval.

    On a virtual machine, the CPU time of the same idle process drifts by half within minutes.
    """
    before = [sum(map(cpu_s, each.servers)) for each in (cluster, control)]
    time.sleep(seconds)
    after = [sum(map(cpu_s, each.servers)) for each in (cluster, control)]
    return (after[0] - before[0]) / (after[1] - before[1])


def measure(cluster: Cluster, client: Client, ports: Ports, directory: Path) -> dict[str, float]:
    """Measures the cluster without load, and with the same leader each time.

    A comparison of hashes adds to the idle CPU time, and a leader change aborts it. After one
    interval it is always running on a large store, and takes little of the next on a small one.
    The control in `directory` is new each time, so that growth with uptime does not cancel out.
    """

    def after_a_leader_change() -> float:
        for server in cluster.servers[1::-1]:
            make_leader(server, client)
            time.sleep(2)
        return idle_cpu(cluster, control, 3)

    catch_up(cluster)
    directory.mkdir()
    with make_cluster(directory, size=3) as control:
        finish_copies(cluster)
        without_hashes = statistics.median(after_a_leader_change() for _ in range(7))
        time.sleep(HASH_CHECK_S)
        with_hashes = idle_cpu(cluster, control, HASH_CHECK_S)
    with RawZooKeeper(ports.zookeeper) as session, Client(cluster.servers[0].endpoint) as client:
        return {
            "idle CPU": without_hashes,
            "idle CPU with comparisons of hashes": with_hashes,
            "put in seconds": median_s(lambda: client.put("probe", "x")),
            "list of locks in seconds": median_s(
                lambda: client.range("locks/", prefix=True, keys_only=True)
            ),
            "ZooKeeper delete in seconds": median_s(
                lambda: session.call(frames.delete("/locks", 7))
            ),
        }


def write(writers: Writers, cluster: Cluster, client: Client, is_done: Callable[[], bool]) -> None:
    """Runs the writers and moves leadership until `is_done`."""
    move_at = time.monotonic() + LEADER_TERM_S
    voters = itertools.cycle(cluster.servers[1:3] + cluster.servers[:1])
    with writers:
        while not (writers.failures or is_done()):
            time.sleep(0.2)
            if time.monotonic() > move_at and (heir := next(voters)).running and heir.healthy():
                make_leader(heir, client)
                move_at = time.monotonic() + LEADER_TERM_S
    assert not writers.failures


def assert_healthy(cluster: Cluster, client: Client) -> None:
    for server in cluster.servers:
        assert server.running and "raising alarm" not in server.log(), server.name
        assert "is fenced" not in server.log(), server.name
        assert "Traceback" not in server.log(), server.name

    def hashes_of_one_history() -> set[int] | None:
        """A compaction between the requests changes the range that a hash covers."""
        found = [client.hash_kv(endpoint=each.endpoint) for each in cluster.servers[:3]]
        ranges = {(each.compact_revision, each.header.revision) for each in found}
        return {each.hash for each in found} if len(ranges) == 1 else None

    assert len(until(hashes_of_one_history, "the members hash the same revisions", 30)) == 1


@pytest.mark.parametrize(
    ("quota", "total", "absence"),
    [
        pytest.param(16 * MIB, 1600 * MIB, 80 * MIB, id="small quota"),
        pytest.param(
            2048 * MIB, 10240 * MIB, 4096 * MIB, id="default quota", marks=pytest.mark.slow
        ),
    ],
)
def test_never_full_and_never_slower(tmp_path: Path, quota: int, total: int, absence: int) -> None:
    cluster, members = with_every_api(tmp_path, quota)
    writers = Writers(members, quota // 32)

    def write_to(size: int) -> None:
        write(writers, cluster, client, lambda: writers.written.total() >= min(size, total))

    learner = make_learner(cluster)
    disks = documented_disks([*cluster.servers, learner], quota)
    with disks, cluster, Client(cluster.endpoints, timeout=120) as client:
        add_learner(cluster, client, learner)
        write(
            writers,
            cluster,
            client,
            lambda: "auto-compaction" in "".join(map(Server.log, cluster.servers)),
        )
        first = measure(cluster, client, members[0], tmp_path / "first")
        for number, absent in enumerate(itertools.cycle((cluster.servers[2], learner))):
            if writers.written.total() >= total:
                break
            if number % 4 < 2:
                assert absent.stop(60) == 0
            else:
                make_leader(cluster.servers[0], client)
                absent.kill()
            write_to(writers.written.total() + absence)
            absent.start(wait=False)
            write_to(writers.written.total() + absence // 4)
            catch_up(cluster)
        last = measure(cluster, client, members[0], tmp_path / "last")
        sizes = [
            (each.db_size_bytes // MIB, each.db_in_use_bytes // MIB) for each in statuses(cluster)
        ]
        print(f"requests: {dict(writers.requests)}; MiB in the file and in use: {sizes}")
        for name, value in first.items():
            print(f"{name}: {value:.3g}, then {last[name]:.3g}")
        assert_healthy(cluster, client)
    counts.record("space", mebibytes=writers.written.total() // MIB)
    assert not [name for name, value in first.items() if last[name] > SLOWDOWN_MAX * value]


def test_with_a_member_of_the_previous_release(tmp_path: Path) -> None:
    """The service history is trimmed under either version as the leader."""
    quota = 16 * MIB
    cluster, _ = with_every_api(tmp_path, quota)
    old = cluster.servers[2]
    old.variables = {"PYTHONPATH": str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))}
    old.extra = ("--auto-compaction-quota-percent=50",)  # It rejects the new default.

    def flap(count: int) -> None:
        for number in range(count):
            client.put("/kvstore/services/default/web/a", b"%d" % number + bytes(7_000))

    def is_enabled() -> bool:
        return any("enabled space-management" in each.log() for each in cluster.servers)

    disks = documented_disks(cluster.servers, quota)
    with disks, cluster, Client(cluster.endpoints, timeout=60) as client:
        for leader in (old, cluster.servers[0]):
            make_leader(leader, client)
            flap(400)
            time.sleep(2)
        catch_up(cluster)
        assert_healthy(cluster, client)
        until(is_enabled, "the feature", 30)
        assert old.stop() == 0
        old.variables = {}
        old.start()
        flap(3 * quota // 7_000)
        catch_up(cluster)
        assert_healthy(cluster, client)
        assert old.stop() == 0
        old.variables = {"PYTHONPATH": str(tmp_path / "old")}
        old.start()
        catch_up(cluster)
        assert_healthy(cluster, client)
