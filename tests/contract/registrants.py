"""Every way in which an application registers an instance, and how it dies.

Every listener that accepts registrations needs a subclass of `Registrant` in `REGISTRANTS`.
"""

from __future__ import annotations

import base64
import json
import socket
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

from kvstore.client import Client
from tests.contract import drivers
from tests.contract.drivers import Driver, RequestError
from tests.contract.members import TIMEOUT_S, Member
from tests.support.agents import Agent, ContainersAgent
from tests.support.external.fake_engine import FakeEngine
from tests.support.ports import free_ports
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.discovery_nodes import curator
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record

PORT = 8080
GRACE_S = 1
REGISTRY = "/kvstore.registry.v1.Registry/"


class Registrant(ABC):
    """One instance of a service. Its address is also its ID."""

    driver: ClassVar[type[Driver]] = drivers.Instances
    is_removed: ClassVar[bool] = True
    """Whether the instance is removed after `GRACE_S`. Otherwise, it only stays DOWN."""
    self_preservation: ClassVar[bool | None] = None
    """What the service has chosen."""

    def __init__(self, member: Member, service: str, address: str, ttl_s: int) -> None:
        self.member = member
        self.service = service
        self.address = address
        self.ttl_s = ttl_s

    @abstractmethod
    def start(self) -> None:
        """Registers the instance."""

    def keep_alive(self) -> None:
        """Shows a sign of life. It must also bring back an instance that expired on a slow host."""
        self.start()

    def die(self) -> None:  # noqa: B027
        """Stops without deregistering. `keep_alive` is not called again. Idempotent."""

    def send(self, method: str, path: str, body: Any = None) -> str:
        status, text = self.driver(self.member).send(method, path, body)
        if status == 404:
            raise RequestError(status, text)
        return text


# ---- the core ------------------------------------------------------------------------------------


class Grpc(Registrant):
    def start(self) -> None:
        self._register(ttl_s=self.ttl_s, grace_s=GRACE_S)

    def _register(self, **fields: Any) -> None:
        name = {"service": self.service, "id": self.address}
        instance = {"name": name, "address": f"{self.address}:{PORT}", **fields}
        self.member.rpc(f"{REGISTRY}Register", instance=instance)


class GrpcOptedIn(Grpc):
    self_preservation = True


class CheckedByCluster(Grpc):
    """The cluster connects to a port of the instance."""

    is_removed = False

    def start(self) -> None:
        (port,) = free_ports(1)
        self._listener = socket.create_server(("127.0.0.1", port), backlog=999)
        self._register_check(f"127.0.0.1:{port}")

    def _register_check(self, target: str) -> None:
        self._register(checks=[{"tcp": {"target": target}, "interval_ms": 1000}])

    def keep_alive(self) -> None:
        pass

    def die(self) -> None:
        self._listener.close()


class LeasedKey(Registrant):
    """A key that an etcd client writes with a lease of its own."""

    driver = drivers.Keys

    def start(self) -> None:
        key = f"/kvstore/services/default/{self.service}/{self.address}"
        self._put(key.encode(), json.dumps({"address": self.address, "port": PORT}).encode())

    def _put(self, key: bytes, value: bytes) -> None:
        lease = self.member.rpc("/etcdserverpb.Lease/LeaseGrant", TTL=self.ttl_s).ID
        self.member.rpc("/etcdserverpb.KV/Put", key=key, value=value, lease=lease)


class LeasedJsonKey(LeasedKey):
    driver = drivers.JsonKeys

    def _put(self, key: bytes, value: bytes) -> None:
        lease = json.loads(self.send("POST", "/v3/lease/grant", {"TTL": self.ttl_s}))["ID"]
        encoded = {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}
        self.send("POST", "/v3/kv/put", {**encoded, "lease": lease})


class PythonClient(Registrant):
    def start(self) -> None:
        self._client = Client(
            self.member.server.endpoint, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S
        )
        self._registration = self._client.registry.register(
            self.service, address=self.address, port=PORT, ttl=self.ttl_s, grace=GRACE_S
        )

    def keep_alive(self) -> None:
        pass

    def die(self) -> None:
        self._registration.release()
        self._client.close()


class _RegisterCommand(Agent):
    subcommand = ("service", "register")


class _Process(Registrant):
    """A process that sends heartbeats until it is killed."""

    @abstractmethod
    def _launch(self, directory: Path, endpoint: str, *flags: str) -> Agent: ...

    def start(self) -> None:
        flags = (f"--address={self.address}", f"--ttl={self.ttl_s}s", f"--grace={GRACE_S}s")
        timeouts = (f"--dial-timeout={TIMEOUT_S}s", f"--command-timeout={TIMEOUT_S}s")
        directory = self.member.server.directory / self.service / self.address
        self._process = self._launch(directory, self.member.server.endpoint, *flags, *timeouts)

    def keep_alive(self) -> None:
        assert self._process.process.poll() is None, self._process.log()

    def die(self) -> None:
        self._process.close()


class CommandLine(_Process):
    def _launch(self, directory: Path, endpoint: str, *flags: str) -> Agent:
        arguments = (self.service, f"--port={PORT}", "--heartbeat")
        return _RegisterCommand(directory, endpoint, *arguments, *flags)


class AgentRun(_Process):
    def _launch(self, directory: Path, endpoint: str, *flags: str) -> Agent:
        return Agent(directory, endpoint, f"--service={self.service}", f"--port={PORT}", *flags)


class Container(_Process):
    """The container's host dies, and its agent with it."""

    _engine: FakeEngine | None = None

    def _launch(self, directory: Path, endpoint: str, *flags: str) -> Agent:
        self._socket_directory = TemporaryDirectory()  # A socket's path must be short.
        engine = self._engine = FakeEngine(Path(self._socket_directory.name, "docker.sock"))
        published = {"80/tcp": f"0.0.0.0:{PORT}"}
        labels = {"kvstore.service": self.service}
        engine.run(f"{self.service}-{self.address}", labels, published=published)
        return ContainersAgent(directory, endpoint, f"--docker=unix://{engine.socket}", *flags)

    def die(self) -> None:
        super().die()
        if self._engine is not None:
            self._engine.close()
            self._engine = None
            self._socket_directory.cleanup()


# ---- extensions ----------------------------------------------------------------------------------


class HttpApi(Registrant):
    driver = drivers.HttpApi

    def start(self) -> None:
        instance = {"id": self.address, "address": f"{self.address}:{PORT}"}
        timing = {"ttl_s": self.ttl_s, "grace_s": GRACE_S}
        self.send("POST", f"/api/v1/services/{self.service}/instances", instance | timing)


class Eureka(Registrant):
    driver = drivers.Eureka

    def start(self) -> None:
        instance = record(
            self.service.upper(),
            self.address,
            ipAddr=self.address,
            port={"$": PORT, "@enabled": "true"},
            leaseInfo={"durationInSecs": self.ttl_s, "renewalIntervalInSecs": GRACE_S},
        )
        self.send("POST", f"/eureka/apps/{self.service}", {"instance": instance})


class EurekaOptedOut(Eureka):
    self_preservation = False


class ConsulTtlCheck(Registrant):
    driver = drivers.ConsulServices
    is_removed = False

    @property
    def _id(self) -> str:
        return f"{self.service}-{self.address}"

    def _ttl_check(self) -> dict[str, str]:
        return {"CheckID": self._id, "TTL": f"{self.ttl_s}s", "Status": "passing"}

    def _register_with(self, *checks: dict[str, str]) -> None:
        service = {"Name": self.service, "ID": self._id, "Address": self.address, "Port": PORT}
        self.send("PUT", "/v1/agent/service/register", {**service, "Checks": checks})

    def start(self) -> None:
        self._register_with(self._ttl_check())

    def keep_alive(self) -> None:
        self.send("PUT", f"/v1/agent/check/pass/{self._id}")


class ConsulSecondCheck(ConsulTtlCheck):
    """A further TTL check has a lease of its own."""

    def start(self) -> None:
        first = {"CheckID": f"{self._id}-first", "TTL": "10m", "Status": "passing"}
        self._register_with(first, self._ttl_check())


class ConsulAgent(ConsulTtlCheck):
    """A local agent, whose service depends on the TTL check of its node."""

    def start(self) -> None:
        self.keep_alive(Service={"Service": self.service, "ID": self._id, "Port": PORT})

    def keep_alive(self, **fields: Any) -> None:
        node = {"Node": self._id, "Address": self.address, "AgentTTL": f"{self.ttl_s}s"}
        self.send("PUT", "/v1/catalog/register", node | fields)


class ConsulTcpCheck(CheckedByCluster, ConsulTtlCheck):
    driver = drivers.ConsulServices

    def _register_check(self, target: str) -> None:
        self._register_with({"TCP": target, "Interval": "1s"})


class CuratorNode(Registrant):
    driver = drivers.ZooKeeper

    def start(self) -> None:
        port = self.member.ports[self.driver.listener]
        self._client = RawZooKeeper(port, timeout_ms=1000 * self.ttl_s)
        parent = f"/services/{self.service}"
        for path in ("/services", parent):
            self._client.call(zk.create(path))  # It may exist.
        data = curator(PORT, name=self.service, id=self.address, address=self.address)
        self._client.call(zk.create(f"{parent}/{self.address}", data, zk.EPHEMERAL))

    def keep_alive(self) -> None:
        with suppress(ConnectionError):
            if not self._client.call(zk.exists(f"/services/{self.service}/{self.address}")).error:
                return
        self.die()
        self.start()

    def die(self) -> None:
        self._client.socket.close()


REGISTRANTS: tuple[type[Registrant], ...] = (
    *(Grpc, GrpcOptedIn, CheckedByCluster, LeasedKey, LeasedJsonKey),
    *(PythonClient, CommandLine, AgentRun, Container),
    *(HttpApi, Eureka, EurekaOptedOut, CuratorNode),
    *(ConsulTtlCheck, ConsulSecondCheck, ConsulAgent, ConsulTcpCheck),
)
