"""Leader transfers and a rolling restart under load through every API.

No request fails on a member that stays up, and records, sessions, locks and instances survive. The
clients do not retry, except where etcd's clients must: after "leader changed" in a gRPC read.
"""

from __future__ import annotations

import http.client
import json
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import grpc
import pytest

from kvstore.errors import LEADER_CHANGED
from kvstore.pb import registry_pb2, rpc_pb2
from tests.contract.declarations import DNS
from tests.contract.drivers import DRIVERS, Driver, new_name
from tests.contract.members import TIMEOUT_S, Member, running
from tests.support.faults.writers import ELECTION_S
from tests.support.rpc import Rpc
from tests.support.servers import make_cluster
from tests.support.traffic import leader_of
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(1200)]

TTL_S = 20


class Application:
    """Writes records with every driver, and keeps one object of each API alive. Each `use_*` method
    creates its objects on first use, and then sends one round of requests to the current member."""

    def __init__(self, close_rounds: int) -> None:
        self.rounds: Counter[str] = Counter()
        self.written: dict[type[Driver], list[str]] = {each: [] for each in DRIVERS}
        self._close_rounds = close_rounds
        self._numbers = count(1)
        self._lease = 0
        self._session = ""
        self._instance_lease = 0
        self._zookeeper_session: zk.Connected | None = None

    @contextmanager
    def using(self, member: Member) -> Iterator[None]:
        """Connects to this member, and sends a round of requests before and after the block."""
        self._server, self._ports = member.server, member.ports
        self._uses = {name: getattr(self, name) for name in dir(self) if name.startswith("use_")}
        self._uses |= {each.__name__: partial(self._drive, each(member)) for each in DRIVERS}
        zookeeper_port = self._ports["listen-zookeeper"]
        with (
            Rpc(member.server.endpoint, TIMEOUT_S) as self._rpc,
            RawZooKeeper(zookeeper_port, resume=self._zookeeper_session) as self._zookeeper,
        ):
            self.send_during(lambda: None)
            yield
            self.send_during(lambda: None)

    def send_during(self, action: Callable[[], object]) -> None:
        """Starts a round of every kind of request together with the action, and repeats it until
        the action returns. Only the first rounds follow each other closely, so that a slow host
        does not get more requests."""
        over = threading.Event()
        failures: list[str] = []

        def repeat(name: str) -> None:
            interval_s = 0.01 if name.startswith("use_") else 0.05
            for number in count(1):
                try:
                    self._uses[name]()
                except Exception as error:
                    failures.append(f"{name} at {self._server.name}: {error!r}")
                self.rounds[name] += 1
                if over.wait(interval_s if number < self._close_rounds else TTL_S / 5):
                    return

        with ExitStack() as stack:
            for name in self._uses:
                thread = threading.Thread(target=repeat, args=(name,))
                thread.start()
                stack.callback(thread.join)
            stack.callback(over.set)
            action()
        assert not failures, "\n".join(failures[:10])

    def _drive(self, driver: Driver) -> None:
        driver.write(name := new_name())
        self.written[type(driver)].append(name)
        assert driver.read(name), "the member does not show its own write"

    def _http(self, port: int, method: str, path: str, body: Any = None) -> Any:
        headers = {"Content-Type": "application/json", "Accept": "application/json"}
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        assert response.status < 300, (method, path, response.status, text)
        return json.loads(text) if text else None

    def use_etcd_grpc(self) -> None:
        rpc = self._rpc
        if not self._lease:
            self._lease = rpc.call("Lease", "LeaseGrant", rpc_pb2.LeaseGrantRequest(TTL=TTL_S)).ID
        rpc.put("grpc", lease=self._lease)
        keep_alive = rpc.channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        request = rpc_pb2.LeaseKeepAliveRequest(ID=self._lease).SerializeToString()
        (response,) = keep_alive(iter([request]), timeout=TIMEOUT_S)
        assert rpc_pb2.LeaseKeepAliveResponse.FromString(response).TTL == TTL_S
        for _ in range(3):
            try:
                (stored,) = rpc.range("grpc").kvs
                break
            except grpc.RpcError as error:
                if error.details() != LEADER_CHANGED.message:
                    raise
        assert stored.version == self.rounds["use_etcd_grpc"] + 1

    def use_etcd_json(self) -> None:
        def post(path: str, **body: Any) -> Any:
            return self._http(self._server.client_port, "POST", f"/v3/{path}", body)

        done = self.rounds["use_etcd_json"]
        if not done:
            post("lease/grant", ID=7, TTL=TTL_S)
        post("kv/put", key="anNvbg==", lease=7)
        assert post("kv/range", key="anNvbg==")["kvs"][0]["version"] == str(done + 1)
        assert post("lease/keepalive", ID=7)["result"]["TTL"] == str(TTL_S)
        assert post("lease/timetolive", ID=7)["grantedTTL"] == str(TTL_S)

    def use_registry_grpc(self) -> None:
        def call(method: str, **fields: Any) -> Any:
            stub = self._rpc.channel.unary_unary(f"/kvstore.registry.v1.Registry/{method}")
            request = getattr(registry_pb2, f"{method}Request")(**fields).SerializeToString()
            response = stub(request, timeout=TIMEOUT_S)
            return getattr(registry_pb2, f"{method}Response").FromString(response)

        name = {"service": "grpc", "id": "a"}
        instance = {"name": name, "address": "10.0.0.1:80", "ttl_s": TTL_S}
        lease = call("Register", instance=instance).instance.lease
        self._instance_lease = self._instance_lease or lease
        assert call("Heartbeat", leases=[self._instance_lease]).ttl_s == [TTL_S]
        call("SetStatus", name=name, reported=registry_pb2.DEGRADED)
        assert call("GetInstances", service={"service": "grpc"}, linearizable=True).instances

    def use_http_api(self) -> None:
        def call(method: str, path: str, body: Any = None) -> Any:
            return self._http(self._server.client_port, method, f"/api/v1/{path}", body)

        instances = "services/http/instances"
        created = call("POST", instances, {"id": "a", "address": "10.0.0.1:80", "ttl_s": TTL_S})
        assert created["created"] == (not self.rounds["use_http_api"])
        call("PUT", f"{instances}/a/heartbeat")
        call("POST", f"{instances}/a/status", {"reported": "DEGRADED"})
        call("POST", instances, {"id": "b", "address": "10.0.0.2:80", "lasting": True})
        assert call("DELETE", f"{instances}/b")["existed"]
        call("PUT", "keys/http", "value")
        call("GET", "keys")

    def _consul(self, method: str, path: str, body: Any = None) -> Any:
        return self._http(self._ports["listen-consul"], method, f"/v1/{path}", body)

    def use_consul_catalog(self) -> None:
        checks = [{"CheckID": each, "TTL": f"{TTL_S}s", "Status": "passing"} for each in "ab"]
        self._consul("PUT", "agent/service/register", {"Name": "consul", "Checks": checks})
        for path in ("pass/a", "warn/b", "pass/b"):
            self._consul("PUT", f"agent/check/{path}")
        service = {"Service": "external", "Port": next(self._numbers)}
        self._consul(
            "PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": service}
        )
        self._consul("PUT", "catalog/deregister", {"Node": "n"})
        assert self._consul("GET", "health/service/consul?passing&consistent")

    def use_consul_kv(self) -> None:
        if not self._session:
            self._session = self._consul("PUT", "session/create", {"TTL": f"{TTL_S}s"})["ID"]
        self._consul("PUT", f"session/renew/{self._session}")
        assert self._consul("PUT", f"kv/lock?acquire={self._session}", 1) is True
        (lock,) = self._consul("GET", "kv/lock")
        assert (lock["Session"], lock["LockIndex"]) == (self._session, 1)
        check = {"Verb": "check-index", "Key": "lock", "Index": lock["ModifyIndex"]}
        self._consul("PUT", "txn", [{"KV": check}, {"KV": {"Verb": "set", "Key": "other"}}])
        self._consul("PUT", "session/destroy/" + self._consul("PUT", "session/create")["ID"])

    def use_eureka(self) -> None:
        def call(method: str, path: str, body: Any = None) -> Any:
            return self._http(self._ports["listen-eureka"], method, f"/eureka/apps/PAY{path}", body)

        if self.rounds["use_eureka"]:
            call("PUT", "/h1")
        lease = {"durationInSecs": TTL_S}
        instance = record(status="UP", leaseInfo=lease, lastDirtyTimestamp=next(self._numbers))
        call("POST", "", {"instance": instance})
        call("PUT", "/h1/status?value=OUT_OF_SERVICE")
        call("DELETE", "/h1/status?value=UP")
        assert call("GET", "/h1")["instance"]["status"] == "UP"

    def use_zookeeper(self) -> None:
        client = self._zookeeper
        if self._zookeeper_session is None:
            self._zookeeper_session = client.session
            assert not client.call(zk.create("/lock", flags=zk.EPHEMERAL)).error
        assert client.session == self._zookeeper_session
        write = zk.set_data("/lock", b"", version=self.rounds["use_zookeeper"])
        for request in (write, zk.sync("/"), zk.get_data("/lock"), zk.PING):
            assert not client.call(request).error

    def use_dns(self) -> None:
        registered = self.rounds["use_registry_grpc"]
        query = dns.message.make_query("grpc.default.svc.kv.local", "A")
        response = dns.query.udp(query, "127.0.0.1", TIMEOUT_S, self._ports[DNS])
        assert response.answer or not registered


def transfer_leadership(leader: Member, successor: Member) -> None:
    target = successor.rpc("/etcdserverpb.Maintenance/Status").header.member_id
    leader.rpc("/etcdserverpb.Maintenance/MoveLeader", targetID=target)


@pytest.mark.parametrize(
    ("restarts", "close_rounds"),
    [(3, 1), pytest.param(30, 20, marks=pytest.mark.slow)],
    ids=["short", "long"],
)
def test_no_request_fails_and_nothing_is_lost(
    tmp_path: Path, restarts: int, close_rounds: int
) -> None:
    cluster = make_cluster(tmp_path, size=3, extra=(f"--election-timeout={1000 * ELECTION_S}",))
    application = Application(close_rounds)
    with running(cluster, shares_port=True) as members:
        for number in range(restarts):
            leader = members[cluster.servers.index(leader_of(cluster))]
            followers = [each for each in members if each is not leader]
            # The leader restarts, watched from each follower, and then a follower does.
            restarted = followers[0] if number % 3 == 2 else leader
            used = leader if number % 3 == 2 else followers[number % 3]
            with application.using(used):
                application.send_during(restarted.restart)
                if used is leader:
                    application.send_during(partial(transfer_leadership, leader, followers[1]))
                    application.send_during(partial(transfer_leadership, followers[1], leader))
        restarted.rpc("/etcdserverpb.KV/Range", key=b"a")  # waits until it has caught up
        for driver, names in application.written.items():
            # Some drivers read the list of all their records, so take a sample.
            for name in names[:: 1 + len(names) // 50]:
                assert driver(restarted).read(name), driver
