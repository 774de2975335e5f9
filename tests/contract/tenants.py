"""How an application keeps a record alive through each API.

Every API needs a subclass of `Tenant` in `TENANTS`, one for each way in which it detects failures.
"""

from __future__ import annotations

import json
import socket
from abc import ABC, abstractmethod
from typing import Any, ClassVar

from kvstore.pb import rpc_pb2
from tests.contract import drivers
from tests.contract.drivers import VALUE, Driver, new_name
from tests.contract.members import TIMEOUT_S, Member
from tests.support.ports import free_ports
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record

SESSIONS = frozenset(("migrate", "force"))
"""The tools that continue the history. For the others, see test_restored_clients.py."""
KEYS = SESSIONS | {"restore", "salvage", "mirror", "restore_prefix"}
CONSUL = KEYS | {"consul_restore"}
_REGISTRY = "/kvstore.registry.v1.Registry/"


class Tenant(ABC):
    """An application with one record. It keeps its state when it moves to another cluster."""

    driver: ClassVar[type[Driver]]
    carried_by: ClassVar[frozenset[str]] = KEYS
    """The recovery tools that carry its record over."""

    def __init__(self, ttl_s: int) -> None:
        self.ttl_s = ttl_s
        self.name = new_name()

    def __repr__(self) -> str:
        return f"{type(self).__name__}(ttl_s={self.ttl_s})"

    @property
    def fails_after_s(self) -> int:
        """The usual time from the last heartbeat to the failure."""
        return self.ttl_s

    @abstractmethod
    def create(self, member: Member) -> None: ...

    @abstractmethod
    def beat(self, member: Member) -> None:
        """Sends a heartbeat, which must succeed."""

    def pause(self) -> None:  # noqa: B027
        """Stops showing signs of life, until the next `beat`."""

    def is_healthy(self, member: Member) -> bool:
        return self.driver(member).read(self.name)

    def send(self, member: Member, method: str, path: str, body: Any = None) -> str:
        """Sends an HTTP request that must succeed."""
        status, text = self.driver(member).send(method, path, body)
        assert status < 300, (self, path, status, text)
        return text


# ---- the core ------------------------------------------------------------------------------------


class LeasedKey(Tenant):
    """A mirror does not keep lease IDs, so the owner writes its key again if it lost the lease."""

    driver = drivers.Keys
    carried_by = SESSIONS | {"mirror", "restore_prefix"}
    lease = 0

    def create(self, member: Member) -> None:
        self.lease = member.rpc("/etcdserverpb.Lease/LeaseGrant", TTL=self.ttl_s).ID
        self._put(member)

    def _put(self, member: Member) -> None:
        fields = {"key": self.name.encode(), "value": VALUE.encode(), "lease": self.lease}
        member.rpc("/etcdserverpb.KV/Put", **fields)

    def beat(self, member: Member) -> None:
        if not self._renew(member):
            assert self.is_healthy(member), f"{self} has expired"
            self.create(member)

    def _renew(self, member: Member) -> int:
        keep_alive = member.channel().stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        request = rpc_pb2.LeaseKeepAliveRequest(ID=self.lease).SerializeToString()
        (response,) = keep_alive(iter([request]), timeout=TIMEOUT_S)
        return rpc_pb2.LeaseKeepAliveResponse.FromString(response).TTL


class LeasedJsonKey(LeasedKey):
    driver = drivers.JsonKeys

    def _renew(self, member: Member) -> int:
        return '"TTL"' in self.send(member, "POST", "/v3/lease/keepalive", {"ID": self.lease})


class Instance(Tenant):
    driver = drivers.Instances

    def create(self, member: Member) -> None:
        name = {"service": self.name, "id": "1"}
        instance = {"name": name, "address": f"{VALUE}:80", "ttl_s": self.ttl_s, "grace_s": 600}
        member.rpc(f"{_REGISTRY}Register", instance=instance)

    def beat(self, member: Member) -> None:
        names = [{"service": self.name, "id": "1"}]
        assert member.rpc(f"{_REGISTRY}Heartbeat", instances=names).ttl_s == [self.ttl_s], self


class DnsInstance(Instance):
    driver = drivers.Dns


class CheckedInstance(Tenant):
    """The cluster connects to its port every second."""

    driver = drivers.Instances
    _listener: socket.socket | None = None

    def create(self, member: Member) -> None:
        (self.port,) = free_ports(1)
        self.beat(member)
        self._register(member, f"127.0.0.1:{self.port}")

    def _register(self, member: Member, target: str) -> None:
        check = {"tcp": {"target": target}, "interval_ms": 1000}
        name = {"service": self.name, "id": "1"}
        instance = {"name": name, "address": f"{VALUE}:80", "checks": [check]}
        member.rpc(f"{_REGISTRY}Register", instance=instance)

    def beat(self, member: Member) -> None:
        self._listener = self._listener or socket.create_server(
            ("127.0.0.1", self.port), backlog=999
        )

    def pause(self) -> None:
        if self._listener:
            self._listener = self._listener.close()


# ---- extensions ----------------------------------------------------------------------------------


class HttpInstance(Tenant):
    driver = drivers.HttpApi

    def create(self, member: Member) -> None:
        instance = {"id": "1", "address": f"{VALUE}:80", "ttl_s": self.ttl_s}
        self.send(member, "POST", f"/api/v1/services/{self.name}/instances", instance)

    def beat(self, member: Member) -> None:
        self.send(member, "PUT", f"/api/v1/services/{self.name}/instances/1/heartbeat")

    def is_healthy(self, member: Member) -> bool:
        return drivers.Instances(member).read(self.name)


class EurekaInstance(Tenant):
    driver = drivers.Eureka

    def create(self, member: Member) -> None:
        lease = {"durationInSecs": self.ttl_s}
        instance = record(self.name.upper(), ipAddr=VALUE, status="UP", leaseInfo=lease)
        self.send(member, "POST", f"/eureka/apps/{self.name}", {"instance": instance})

    def beat(self, member: Member) -> None:
        self.send(member, "PUT", f"/eureka/apps/{self.name}/h1")

    def is_healthy(self, member: Member) -> bool:
        return drivers.Instances(member).read(self.name)


class ConsulService(Tenant):
    """Its TTL check is the instance's heartbeat."""

    driver = drivers.ConsulServices
    carried_by = CONSUL

    def _check(self) -> dict[str, str]:
        return {"CheckID": self.name, "TTL": f"{self.ttl_s}s", "Status": "passing"}

    def _register_with(self, member: Member, *checks: dict[str, str]) -> None:
        service = {"Name": self.name, "Address": VALUE, "Port": 80, "Checks": checks}
        self.send(member, "PUT", "/v1/agent/service/register", service)

    def create(self, member: Member) -> None:
        self._register_with(member, self._check())

    def beat(self, member: Member) -> None:
        self.send(member, "PUT", f"/v1/agent/check/pass/{self.name}")

    def is_healthy(self, member: Member) -> bool:
        return VALUE in self.send(member, "GET", f"/v1/health/service/{self.name}?passing")


class ConsulSecondCheck(ConsulService):
    """A further TTL check has a lease of its own."""

    def create(self, member: Member) -> None:
        first = {"CheckID": f"{self.name}-first", "TTL": "10m", "Status": "passing"}
        self._register_with(member, first, self._check())


class ConsulAgent(ConsulService):
    """A local agent, whose service depends on the TTL check of its node."""

    def create(self, member: Member) -> None:
        self.beat(member, Service={"Service": self.name})

    def beat(self, member: Member, **fields: Any) -> None:
        node = {"Node": self.name, "Address": VALUE, "AgentTTL": f"{self.ttl_s}s", **fields}
        self.send(member, "PUT", "/v1/catalog/register", node)


class ConsulCheckedService(CheckedInstance, ConsulService):
    driver = drivers.ConsulServices

    def _register(self, member: Member, target: str) -> None:
        self._register_with(member, {"TCP": target, "Interval": "1s"})


class ConsulLock(Tenant):
    driver = drivers.ConsulKeys
    carried_by = SESSIONS

    @property
    def fails_after_s(self) -> int:
        return 2 * max(self.ttl_s, 10)

    def create(self, member: Member) -> None:
        fields = {"TTL": f"{max(self.ttl_s, 10)}s", "Behavior": "delete"}
        self.session = json.loads(self.send(member, "PUT", "/v1/session/create", fields))["ID"]
        self.send(member, "PUT", f"/v1/kv/{self.name}?acquire={self.session}", VALUE)

    def beat(self, member: Member) -> None:
        self.send(member, "PUT", f"/v1/session/renew/{self.session}")


class EphemeralNode(Tenant):
    driver = drivers.ZooKeeper
    carried_by = SESSIONS
    session = None

    def _call(self, member: Member, request: bytes) -> None:
        port = member.ports[self.driver.listener]
        with RawZooKeeper(port, resume=self.session, timeout_ms=1000 * self.ttl_s) as client:
            assert client.session.timeout_ms, f"{self} has expired"
            self.session = client.session
            assert not client.call(request).error

    def create(self, member: Member) -> None:
        self._call(member, zk.create(f"/{self.name}", VALUE.encode(), zk.EPHEMERAL))

    def beat(self, member: Member) -> None:
        self._call(member, zk.PING)


TENANTS: tuple[type[Tenant], ...] = (
    *(LeasedKey, LeasedJsonKey, Instance, DnsInstance, CheckedInstance),
    *(HttpInstance, EurekaInstance, EphemeralNode),
    *(ConsulService, ConsulSecondCheck, ConsulAgent, ConsulCheckedService, ConsulLock),
)
