"""Traffic generators and cluster queries shared by the process tests."""

from __future__ import annotations

import os
import re
import threading
import time
import urllib.request
from itertools import islice

import grpc

from kvstore.pb import rpc_pb2
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, Server
from tests.support.time_limits import QUIET, until, within_s

PAUSE_S = 0.01 if os.environ.get(QUIET) else 0.03
"""Delay between a thread's writes. It is longer while other tests compete for the CPU."""
TIMEOUT_S = 0.25 if os.environ.get(QUIET) else 1.0
"""Timeout before trying another member. It must exceed the latency of a shared disk."""


class Writers:
    """Threads that put distinct keys on any responsive member and record the acknowledged ones."""

    def __init__(self, cluster: Cluster, count: int = 4) -> None:
        self.acked: dict[str, str] = {}
        self.times: list[float] = []
        self.stopping = threading.Event()
        self.endpoints = [server.endpoint for server in cluster.servers]
        self.threads = [threading.Thread(target=self.run, args=(i,)) for i in range(count)]

    def run(self, number: int) -> None:
        callers = [Rpc(endpoint, timeout_s=TIMEOUT_S) for endpoint in self.endpoints]
        member_index = serial = 0
        while not self.stopping.is_set():
            serial += 1
            key, value = f"w{number}/{serial}", f"{number}-{serial}"
            try:
                callers[member_index % len(callers)].put(key, value)
            except grpc.RpcError:
                member_index += 1
                continue
            self.acked[key] = value
            self.times.append(time.monotonic())
            self.stopping.wait(PAUSE_S)
        for caller in callers:
            caller.close()

    def __enter__(self) -> Writers:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def wait_success_after(self, moment: float, timeout_s: float = 20.0) -> float:
        """Returns the seconds from `moment` to the next successful write."""
        deadline = time.monotonic() + within_s(timeout_s)
        while time.monotonic() < deadline:
            later = next((t for t in reversed(self.times[-50:]) if t > moment), None)
            if later is not None:
                return min(t for t in self.times[-2000:] if t > moment) - moment
            time.sleep(0.005)
        raise AssertionError(f"no write succeeded within {within_s(timeout_s):g} s")


def leader_of(cluster: Cluster) -> Server:
    """Waits until a member reports itself as leader and returns it."""
    found: list[Server] = []

    def look() -> bool:
        found.extend(islice(filter(leads, cluster.servers), 1))
        return bool(found)

    until(look, "there is a leader")
    return found[0]


def leads(server: Server) -> bool:
    """Returns whether the member reports itself as leader."""
    if not server.running:
        return False
    try:
        with Rpc(server.endpoint, timeout_s=1.0) as rpc:
            status = rpc.status()
    except grpc.RpcError:
        return False
    return bool(status.leader) and status.leader == status.header.member_id


def metric(http: str, name: str) -> float:
    """Returns a metric's value. `name` is a regular expression that includes the labels."""
    with urllib.request.urlopen(f"{http}/metrics", timeout=30) as response:
        found = re.search(rf"^{name} (\S+)$", response.read().decode(), re.MULTILINE)
    assert found, name
    return float(found[1])


def watchers(http: str) -> int:
    """Returns the number of watchers on a member."""
    return int(metric(http, "etcd_debugging_mvcc_watcher_total"))


def disarm_all(rpc: Rpc) -> None:
    """Disarms all alarms of all members."""
    for alarm in rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms:
        request = rpc_pb2.AlarmRequest(action=2, memberID=alarm.memberID, alarm=alarm.alarm)
        rpc.call("Maintenance", "Alarm", request)


def settled_hashes(cluster: Cluster) -> list[tuple[int, int]]:
    """Returns each member's (revision, hash) once they agree, or the last values on timeout."""
    deadline = time.monotonic() + within_s(10)
    while True:
        hashes = []
        for server in cluster.servers:
            with Rpc(server.endpoint, timeout_s=10) as rpc:
                response = rpc.hash_kv()
                hashes.append((response.header.revision, response.hash))
        if len(set(hashes)) == 1 or time.monotonic() > deadline:
            return hashes
        time.sleep(0.1)
