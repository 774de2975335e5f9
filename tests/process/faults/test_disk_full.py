"""A full disk or quota rejects writes or stops the member, and loses no acknowledged write."""

from __future__ import annotations

import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from tests.support.faults.cluster import fill_disk, mounted
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, STABLE_LEADER, Server, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import disarm_all
from tests.unit.frontends.grpc.client import Client, op_delete, op_put, op_range

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

DISK_MIB = 400
KEEP_FREE_MIB = 256
"""Below this much free space, a member stops serving."""


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    directory = tmp_path / "disk"
    directory.mkdir()
    with mounted(directory, mib=DISK_MIB):
        yield directory


def put_error(rpc: Rpc, key: str = "more") -> EtcdError | None:
    try:
        rpc.put(key, "x")
    except grpc.RpcError as error:
        return errors.lookup(error.code().value[0], error.details() or "")
    return None


def responds(rpc: Rpc) -> bool:
    try:
        rpc.get("any")
    except grpc.RpcError:
        return False
    return True


def alarms(rpc: Rpc) -> int:
    return len(rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms)


def assert_clean(server: Server) -> None:
    """Asserts that the offline check passes."""
    checked = subprocess.run(
        [*KVSTORE[:-1], "check", "--data-dir", str(server.data_dir)],
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).resolve().parents[3],
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr


def health(server: Server) -> str:
    """Returns the reason reported by /health, which is empty for a healthy member."""
    try:
        with urllib.request.urlopen(f"{server.http}/health", timeout=5) as response:
            return str(json.load(response)["reason"])
    except urllib.error.HTTPError as response:
        return str(json.load(response)["reason"])


def test_writes_are_rejected_before_the_disk_is_full(small_disk: Path) -> None:
    with make_cluster(small_disk) as cluster, Rpc(cluster.servers[0].endpoint) as rpc:
        rpc.put("before", "1")
        ballast = fill_disk(small_disk, (KEEP_FREE_MIB - 20) << 20)
        until(lambda: put_error(rpc) == errors.DISK_SPACE_LOW, "writes are rejected")
        assert health(cluster.servers[0]) == errors.DISK_SPACE_LOW.message
        assert alarms(rpc) == 0
        assert rpc.get("before") == b"1"
        rpc.delete("more")
        ballast.unlink()
        until(lambda: put_error(rpc) is None)
        assert health(cluster.servers[0]) == ""


def test_cluster_continues_without_the_member_that_is_low_on_space(
    small_disk: Path, tmp_path: Path
) -> None:
    cluster = make_cluster(tmp_path, size=3, extra=STABLE_LEADER)
    short = cluster.servers[1]
    short.directory = small_disk
    with cluster, ExitStack() as stack:
        one, two, three = (stack.enter_context(Rpc(each.endpoint)) for each in cluster.servers)
        ballast = fill_disk(small_disk, (KEEP_FREE_MIB - 20) << 20)

        def is_fenced() -> bool:
            one.put("k", "x")  # no write through another member fails in the meantime
            return put_error(two) == errors.MEMBER_FENCED

        until(is_fenced, "the member stops serving")
        assert list(two.status().errors) == [errors.MEMBER_FENCED.message]
        assert health(short) == errors.MEMBER_FENCED.message
        for number in range(10):
            three.put(f"l{number}", "x")
        assert health(cluster.servers[0]) == health(cluster.servers[2]) == ""
        assert two.get("l9", serializable=True) is None
        ballast.unlink()
        until(lambda: put_error(two) is None)
        assert two.get("l9") == b"x"
        assert health(short) == ""
        assert alarms(one) == 0


def test_suddenly_full_disk_loses_no_acknowledged_write(small_disk: Path) -> None:
    with make_cluster(small_disk) as cluster:
        server = cluster.servers[0]
        acked = {}
        value = "v" * 100_000
        with Rpc(server.endpoint, timeout_s=10) as rpc:
            for number in range(50):
                rpc.put(f"k{number:05}", value)
                acked[f"k{number:05}"] = value
            time.sleep(0.5)  # Let the last applied entries reach the store.
            ballast = fill_disk(small_disk, 3 << 20)
            # This usually fills the disk before the free space check, which runs every second.
            failed = None
            for number in range(50, 20_000):
                try:
                    rpc.put(f"k{number:05}", value)
                except grpc.RpcError as error:
                    failed = error
                    break
                acked[f"k{number:05}"] = value
            assert failed is not None, "the disk never became full"
        refused = errors.lookup(failed.code().value[0], failed.details() or "")
        if refused == errors.DISK_SPACE_LOW:
            server.kill()
        code = server.wait()
        log = server.log()
        ending = [line for line in log.splitlines() if '"error"' in line or "critical" in line]
        print(f"{len(acked)} writes; exit code {code}; {ending[-1][:600] if ending else ''}")
        if refused != errors.DISK_SPACE_LOW:
            assert code not in (0, -9)
            assert "space" in log[-6000:].lower(), log[-3000:]
        ballast.unlink()
        assert_clean(server)
        server.start()
        with Rpc(server.endpoint) as rpc:
            found = {kv.key.decode(): kv.value.decode() for kv in rpc.range("k", "l").kvs}
            lost = [key for key in acked if found.get(key) != acked[key]]
            assert not lost, f"{len(lost)} of {len(acked)} writes are missing"
            rpc.put("after", "1")


def test_no_space_for_the_next_wal_segment(small_disk: Path) -> None:
    """The disk has space for the store, but not for another 64 MiB WAL segment."""
    with make_cluster(small_disk) as cluster:
        server = cluster.servers[0]
        client_value = bytes(1_000_000)
        acked = []
        with Rpc(server.endpoint, timeout_s=5) as rpc:
            rpc.put("first", "1")
            ballast = fill_disk(small_disk, 100 << 20)
            for number in range(90):
                try:
                    rpc.put(f"big/{number % 4}", client_value)
                except grpc.RpcError as error:
                    print(number, error.details())
                    break
                acked.append(number)
        time.sleep(0.5)
        if server.running:
            server.kill()
        else:
            assert "space" in server.log()[-6000:].lower(), server.log()[-3000:]
        print(len(acked), "large writes acknowledged;", server.log().splitlines()[-1][:500])
        ballast.unlink()
        server.start()
        with Rpc(server.endpoint) as rpc:
            assert rpc.get("first") == b"1"
            count = min(len(acked), 4)
            assert rpc.range("big/", "big0", count_only=True).count >= count


def test_quota_rejects_writes_until_space_is_reclaimed(tmp_path: Path) -> None:
    quota = 4 << 20
    flags = (f"--quota-backend-bytes={quota}", "--auto-compaction-quota-percent=0", *STABLE_LEADER)
    with make_cluster(tmp_path, size=3, extra=flags) as cluster:
        callers = [Rpc(server.endpoint) for server in cluster.servers]
        rpc = callers[0]
        client = Client(rpc.channel)
        value = b"q" * 60_000
        stored = 0
        for stored in range(1000):
            try:
                callers[stored % 3].put(f"q/{stored:04}", value)
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                assert error.details() == errors.NO_SPACE.message
                break
        assert 30 < stored < 90, stored
        # Every member rejects requests that add data, but allows reads and deletes.
        wait_for_alarm(rpc)
        for caller in callers:
            caller.get("q/0000")  # linearizable, so the member has seen the alarm
            assert put_error(caller) == errors.NO_SPACE
        for call in (
            lambda: client.grant(10),
            lambda: client.txn(success=[op_put(b"x", b"y")]),
        ):
            with pytest.raises(grpc.RpcError) as raised:
                call()
            assert raised.value.details() == errors.NO_SPACE.message
        client.txn(success=[op_range(b"q/0000"), op_delete(b"q/0000")])
        assert rpc.range("q/", "q0", count_only=True).count == stored - 1
        assert any(alarm.alarm == 1 for alarm in rpc.call(
            "Maintenance", "Alarm", rpc_pb2.AlarmRequest()
        ).alarms)  # fmt: skip
        # etcd's recovery procedure: delete, compact, defragment, disarm.
        revision = rpc.delete("q/", "q0").header.revision
        client._rpc(
            "KV", "Compact", rpc_pb2.CompactionRequest(revision=revision, physical=True),
            "CompactionResponse",
        )  # fmt: skip
        # The member that handled the request has waited only for its own store.
        assert rpc.status().dbSizeInUse < quota // 8
        for caller in callers:
            until(
                lambda caller=caller: caller.status().dbSizeInUse < quota // 8,
                "the compaction finishes",
            )  # type: ignore[misc]
            caller.call("Maintenance", "Defragment", rpc_pb2.DefragmentRequest(), timeout_s=20)
            assert caller.status().dbSize < quota // 2
        disarm_all(rpc)
        assert alarms(rpc) == 0
        for caller in callers:
            caller.get("q/again")  # linearizable, so the member has seen the disarm
            caller.put("q/again", value)
            caller.close()


def test_disarmed_alarm_is_raised_again_while_over_quota(tmp_path: Path) -> None:
    flags = (f"--quota-backend-bytes={2 << 20}", "--auto-compaction-quota-percent=0")
    with make_cluster(tmp_path, extra=flags) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            for number in range(200):
                if large_put_is_rejected(rpc, number):
                    break
            wait_for_alarm(rpc)
            assert put_error(rpc) == errors.NO_SPACE
            disarm_all(rpc)
            assert large_put_is_rejected(rpc, 999)
            wait_for_alarm(rpc)
            server.kill()
            server.start(wait=False)  # as in etcd, a member with an alarm is unhealthy
            until(lambda: responds(rpc), "the member responds")
            assert put_error(rpc) == errors.NO_SPACE, "the alarm survives a restart"


def wait_for_alarm(rpc: Rpc) -> None:
    """Waits for the alarm, which is replicated after the first rejected write."""
    until(lambda: alarms(rpc), "an alarm")


def large_put_is_rejected(rpc: Rpc, number: int) -> bool:
    try:
        rpc.put(f"l/{number}", "x" * 100_000)
    except grpc.RpcError as error:
        return error.details() == errors.NO_SPACE.message
    return False
