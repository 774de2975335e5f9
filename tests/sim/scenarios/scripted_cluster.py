"""A simulated cluster for scripted tests, without random faults or background clients."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from kvstore.pb import rpc_pb2
from tests.sim.cluster import Cluster, config_of
from tests.sim.networking.client_network import CallResult, CallStatus, ClientNetwork
from tests.sim.params import Params, overridden
from tests.sim.process import Process
from tests.sim.storage.disk import CrashPolicy
from tests.sim.world import SECOND

KEY = b"k"
"""A key that is written during setup."""
_HEALTHY_CONNECTION_S = 1.0
"""Shorter than in production, because simulating an idle cluster costs CPU time too."""
_API = "/etcdserverpb."


class DirectedCluster:
    """A cluster with helpers to advance time and call its API. An invariant violation fails the
    test."""

    def __init__(self, params: Params) -> None:
        self.params = params
        self.cluster = Cluster(params)
        self.world = self.cluster.world
        self.network = self.cluster.network
        self.client_network = ClientNetwork(self.world, params.client_delay_ns, 0)

    @property
    def members(self) -> list[Process]:
        return list(self.cluster.processes.values())

    @property
    def leader(self) -> Process:
        self.until(lambda: self.cluster.leader() is not None)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    def run(self, seconds: float, stop: Callable[[], bool] | None = None) -> None:
        self.world.run(self.world.now_ns + int(seconds * SECOND), stop)
        assert self.world.violation is None, str(self.world.violation)

    def until(self, condition: Callable[[], bool], seconds: float = 60) -> None:
        self.run(seconds, condition)
        assert condition(), f"condition not met within {seconds} s"

    def settle(self) -> None:
        """Runs until new connections are old enough for a membership change."""
        self.run(_HEALTHY_CONNECTION_S + 1)

    def send(
        self, process: Process, method: str, request: Any, seconds: int = 20
    ) -> list[CallResult]:
        """Sends a request and returns a list that will receive the result."""
        results: list[CallResult] = []
        payload = request.SerializeToString()
        self.client_network.call(process, _API + method, payload, seconds * SECOND, results.append)
        return results

    def call(self, process: Process, method: str, request: Any, seconds: int = 20) -> CallResult:
        results = self.send(process, method, request, seconds)
        self.until(lambda: bool(results), seconds + 1)
        return results[0]

    def remove(self, via: Process, target: Process) -> None:
        request = rpc_pb2.MemberRemoveRequest(ID=target.member_id)
        result = self.call(via, "Cluster/MemberRemove", request)
        assert result.status is CallStatus.OK, result.text

    def serves(self, process: Process) -> bool:
        """Returns whether the process serves a linearizable read of KEY within a minute."""
        for _ in range(12):
            if process.serving:
                result = self.call(process, "KV/Range", rpc_pb2.RangeRequest(key=KEY), 5)
                if result.status is CallStatus.OK:
                    return bool(rpc_pb2.RangeResponse.FromString(result.body).count)
            self.run(5)
        return False

    def join(self, name: str, **settings: Any) -> Process:
        """Starts a member that was already added with this host's peer URL."""
        leader = self.leader
        names = [url.removeprefix("http://").removesuffix(":2380") for url in peer_urls(leader)]
        config = config_of(self.params, name, names, joins=True)
        process = self.cluster.add_host(replace(config, **settings))
        process.launch()
        self.until(lambda: process.serving)
        return process

    def lose_power(self, *processes: Process) -> None:
        """Cuts power to the hosts simultaneously, dropping all unsynced writes."""
        for process in processes:
            process.power_loss(CrashPolicy.DROP_ALL)


def peer_urls(process: Process) -> list[str]:
    """Returns the peer URLs of all members that the process knows."""
    return [url for member in process.machine.members.values() for url in member.peer_urls]


@contextmanager
def directed(members: int, seed: int = 1, **settings: Any) -> Iterator[DirectedCluster]:
    """Yields a cluster whose members have been connected long enough to be considered active.
    `settings` override fields of `MemberConfig`."""
    params = Params(seed, "short", 10**9, members, heartbeat_ms=100)
    params.bounds["kvstore.store.member.membership.validator.HEALTHY_CONNECTION_S"] = (
        _HEALTHY_CONNECTION_S
    )
    hooks = sys.get_asyncgen_hooks()
    # Async generators of killed processes never finish; see `run`.
    sys.set_asyncgen_hooks(finalizer=lambda _: None)
    try:
        with overridden(params):
            sim = DirectedCluster(params)
            for process in sim.members:
                process.config = replace(process.config, **settings)
            sim.cluster.launch()
            sim.until(lambda: all(process.serving for process in sim.members))
            put = rpc_pb2.PutRequest(key=KEY, value=b"v")
            assert sim.call(sim.leader, "KV/Put", put).status is CallStatus.OK
            sim.settle()
            yield sim
            sim.cluster.dispose()
    finally:
        sys.set_asyncgen_hooks(*hooks)
