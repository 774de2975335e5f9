"""Forces elections in real clusters, and checks which server the benchmarks then measure."""

from __future__ import annotations

import argparse
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from benchmarks import sides
from benchmarks.comparison.processes import InvalidRunError
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.session import Servers, Session, add_options, pids_of
from benchmarks.discovery import contenders
from benchmarks.discovery.catalog import call
from benchmarks.discovery.wake_up import wake_up
from benchmarks.generator.caller import Caller
from benchmarks.generator.transport import ConnectionSettings
from benchmarks.requests import consul, etcd, zookeeper
from benchmarks.requests.registry import Registry
from benchmarks.requests.targets import FLAGS
from kvstore.pb import rpc_pb2
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require
from tests.support.zookeeper.real import four_letter_command, real_zookeeper

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.timeout(300)]
_MAINTENANCE = "/etcdserverpb.Maintenance/"


@dataclass
class Running:
    """A cluster as a benchmark sees it, and the roles that its servers report."""

    servers: Servers
    pid_by_port: Mapping[int, int]
    is_leader: Callable[[int], bool]
    measured_port: Callable[[], int]

    def leader(self) -> int:
        return until(lambda: next(filter(self.is_leader, self.pid_by_port), None))

    def elect(self) -> None:
        """Suspends the leader until another is elected. The old one may not know yet."""
        old = self.leader()
        os.kill(self.pid_by_port[old], signal.SIGSTOP)
        try:
            others = [port for port in self.pid_by_port if port != old]
            until(lambda: any(map(self.is_leader, others)), timeout_s=60)
        finally:
            os.kill(self.pid_by_port[old], signal.SIGCONT)


def session_in(directory: Path, *, follower: bool) -> Session:
    arguments = ["--build=source", "--pairs=1", f"--directory={directory}"]
    parser = argparse.ArgumentParser()
    add_options(parser, ["row"], 1)
    options = parser.parse_args([*arguments, f"--json={directory / 'results.json'}"])
    options.follower, options.warmup = follower, 0
    return Session("test", options)


def measure(session: Session, servers: Servers, run: Callable[[], Run]) -> Result:
    result = Result("row", "", "")
    session.measure(result, {"source": run}, {"source": servers})
    return result


@contextmanager
def etcd_api(session: Session, directory: Path, peer: bool) -> Iterator[Running]:
    cluster = session.members("source", directory, FLAGS)
    if peer:
        cluster = make_cluster(directory, size=3, argv=(require("etcd"),), extra=FLAGS)
    with cluster:
        store = etcd.Store(session, cluster, is_etcd=peer)
        store.authenticate(True)

        def is_leader(port: int) -> bool:
            with Caller(port, ConnectionSettings(token=store.token)) as send:
                response = send(_MAINTENANCE + "Status", b"")
            status = rpc_pb2.StatusResponse.FromString(response)
            return status.leader == status.header.member_id

        ports = [server.client_port for server in cluster.servers]
        pids = dict(zip(ports, pids_of(cluster), strict=True))
        yield Running(store, pids, is_leader, lambda: store.port)


@contextmanager
def zookeeper_api(session: Session, directory: Path, peer: bool) -> Iterator[Running]:
    with ExitStack() as stack:
        if peer:
            settings = {"tickTime": 500, "syncLimit": 6, "maxSessionTimeout": 60_000}
            ensemble = stack.enter_context(real_zookeeper(directory, 3, settings=settings))
            tree = zookeeper.peer(session, ensemble)
            pids = dict(zip(ensemble.ports, tree.pids, strict=True))
        else:
            cluster = session.members("source", directory, FLAGS)
            tree = stack.enter_context(zookeeper.kvstore(session, cluster))
            ports = [int(server.extra[-1].rpartition(":")[2]) for server in cluster.servers]
            pids = dict(zip(ports, pids_of(cluster), strict=True))
        yield Running(
            tree,
            pids,
            lambda port: "Mode: leader" in four_letter_command(port, "srvr"),
            lambda: tree.ports[0],
        )


@contextmanager
def consul_api(session: Session, directory: Path, peer: bool) -> Iterator[Running]:
    cluster = session.members("source", directory)
    with ExitStack() as stack:
        if peer:
            require("consul")
            contender = stack.enter_context(contenders.consul(directory, 20))[0]
            pids = contender.pids
            members = [call(port, "GET", "/v1/agent/self")[0]["Member"] for port in contender.ports]
            raft_ports = [member["Tags"]["port"] for member in members]
            # Otherwise a suspended server loses its vote, which the next election needs.
            path = "/v1/operator/autopilot/configuration"
            settings, _ = call(contender.http_port, "GET", path)
            call(contender.http_port, "PUT", path, {**settings, "CleanupDeadServers": False})
        else:
            contender = stack.enter_context(contenders.kvstore("source", cluster, 20))[0]
            pids, raft_ports = pids_of(cluster), [each.peer_port for each in cluster.servers]
        contender.load()
        raft_port_of = dict(zip(contender.ports, raft_ports, strict=True))

        def is_leader(port: int) -> bool:
            # Consul's /v1/agent/self can block while a request to the suspended leader is pending.
            return call(port, "GET", "/v1/status/leader")[0].endswith(f":{raft_port_of[port]}")

        yield Running(
            contender,
            dict(zip(contender.ports, pids, strict=True)),
            is_leader,
            lambda: contender.http_port if session.options.follower else contender.leader_port,
        )


@pytest.mark.parametrize("follower", [False, True], ids=["leader", "follower"])
@pytest.mark.parametrize("peer", [False, True], ids=["kvstore", "peer"])
@pytest.mark.parametrize("api", [etcd_api, zookeeper_api, consul_api])
def test_run_is_repeated_on_the_right_server(api, peer, follower, tmp_path: Path) -> None:
    session = session_in(tmp_path, follower=follower)
    with api(session, tmp_path, peer) as running:
        roles = []

        def run() -> Run:
            roles.append(running.is_leader(running.measured_port()))
            if len(roles) == 1:
                running.elect()
            return Run(len(roles), 0)

        result = measure(session, running.servers, run)
        assert result.median("source") == 2
        assert ["an election changed the term" in reason for reason in result.invalid] == [True]

        # Between runs, an election discards nothing.
        running.elect()
        assert measure(session, running.servers, run).invalid == []
        assert roles == [not follower] * 3


def test_consul_after_an_election(tmp_path: Path) -> None:
    session = session_in(tmp_path, follower=False)
    with consul_api(session, tmp_path, peer=True) as running:
        servers, old = running.servers, running.leader()
        running.elect()
        assert measure(session, servers, lambda: wake_up(servers)).invalid == []
        new = running.leader()

        servers.http_port, servers.dns_port = new, servers.ports[new]
        assert servers.find_leader().port == new != servers.http_port
        assert servers.dns_port == servers.ports[servers.http_port]

        target = partial(consul.Target, servers, servers.catalog)
        for follower, right, wrong in (False, new, old), (True, old, new):
            assert target(follower, right).find_leader().port == new
            with pytest.raises(InvalidRunError, match="an election changed the role"):
                target(follower, wrong).find_leader()


def move_leader(old: int, new: int) -> None:
    """Transfers the leadership between the members with these client ports."""
    with Caller(new, ConnectionSettings()) as send:
        status = rpc_pb2.StatusResponse.FromString(send(_MAINTENANCE + "Status", b""))
    with Caller(old, ConnectionSettings()) as send:
        request = rpc_pb2.MoveLeaderRequest(targetID=status.header.member_id)
        send(_MAINTENANCE + "MoveLeader", request.SerializeToString())


def test_registry_leaves_an_elected_follower_and_notices_a_reelection(tmp_path: Path) -> None:
    session = session_in(tmp_path, follower=True)
    with ExitStack() as stack:
        target = Registry(session, session.members("source", tmp_path, FLAGS), stack)

        def ports() -> set[int]:
            return {target.port, target.dns_port, target.http("/")[0], target.http("/eureka/")[0]}

        before, follower = ports(), target.port
        move_leader(target.find_leader().port, follower)
        assert target.find_leader().port == follower
        assert ports().isdisjoint(before)

        def run() -> Run:
            move_leader(follower, target.port)
            move_leader(target.find_leader().port, follower)
            return Run(1, 0)

        assert measure(session, target, run).median("source") is None
        assert target.find_leader().port == follower


def test_exited_member_ends_the_benchmark(tmp_path: Path, monkeypatch) -> None:
    session = session_in(tmp_path, follower=False)
    with session.members("source", tmp_path, FLAGS) as cluster:
        store = etcd.Store(session, cluster, is_etcd=False)
        cluster.servers[0].kill()
        monkeypatch.setattr(sides, "SETTLE_S", 1)
        with pytest.raises(sides.StoreError, match="did not stabilize"):
            measure(session, store, lambda: Run(1, 0))
