"""How to write and read one record through each API.

Every listener and route set needs a driver, and so does every owned prefix that can be restored or
mirrored. Subclass `HttpDriver`, `GrpcDriver` or, for another protocol, `Driver`, and add the class
to `DRIVERS`.
"""

from __future__ import annotations

import base64
import http.client
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from itertools import count
from typing import Any, ClassVar
from uuid import uuid4

import dns.message
import dns.query
import dns.rcode
import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from kvstore.errors import LEADER_CHANGED
from kvstore.frontends.grpc.http2 import frames
from kvstore.pb import rpc_pb2
from tests.contract.declarations import DNS, GRPC, HTTP
from tests.contract.members import ANONYMOUS, TIMEOUT_S, Credential, Member
from tests.support.faults.attacks import PREFACE, SETTINGS, h2_frame
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record
from tests.unit.frontends.grpc.http2.raw import request_headers

VALUE = "10.11.12.13"
"""The content of a record. It is an address, because some APIs store nothing else."""


class RequestError(Exception):
    """The member responded with an error."""


class DeniedError(RequestError):
    """The member rejected the credential, or found it insufficient."""


def new_name() -> str:
    """Returns a name for a record that is valid in every API."""
    return f"r{uuid4().hex[:12]}"


class Driver(ABC):
    """A client of one API that never retries. Its methods raise RequestError."""

    listener: ClassVar[str]
    """The flag of the listener that it connects to."""
    routes: ClassVar[str] = ""
    """The extension whose routes it uses, on the member's own HTTP port."""
    api: ClassVar[str]
    """The API's name in the audit log."""
    logins: ClassVar[tuple[str, ...]] = ("token", "certificate")
    """The credentials that the protocol has. The third kind is "password"."""
    is_public: ClassVar[bool] = False
    """Whether every user may read the record."""
    is_mirrored: ClassVar[bool] = True
    needs_space: ClassVar[bool] = True
    """Whether a full store rejects `write`."""

    def __init__(self, member: Member, credential: Credential = ANONYMOUS) -> None:
        self.member = member
        self.credential = credential
        self.port = member.port(self.listener, credential)
        self._shared: ExitStack | None = None
        self._connection: Any = None

    @contextmanager
    def one_connection(self) -> Iterator[None]:
        """Lets the requests in the block share a connection, which saves TLS handshakes."""
        with ExitStack() as self._shared:
            try:
                yield
            finally:
                self._shared = self._connection = None

    @contextmanager
    def connection(self, connect: Callable[[], AbstractContextManager[Any]]) -> Iterator[Any]:
        """Yields the shared connection, or else a new one for the duration of the block."""
        with _handshake_errors(self.credential):
            if self._shared is None:
                with connect() as connection:
                    yield connection
            else:
                connection = self._connection or self._shared.enter_context(connect())
                self._connection = None  # it is not reused after an error
                yield connection
                self._connection = connection

    @abstractmethod
    def write(self, name: str) -> None:
        """Creates a record that lasts for at least ten minutes."""

    @abstractmethod
    def read(self, name: str) -> bool:
        """Returns whether the member shows the record."""

    @abstractmethod
    def pipeline(self, name: str) -> Iterator[bytes]:
        """Yields the bytes of a connection that reads the record again and again."""


# ---- protocols -----------------------------------------------------------------------------------


class HttpDriver(Driver):
    """Sends a token as a bearer token, and a password with Basic authentication."""

    @abstractmethod
    def write_request(self, name: str) -> tuple[str, str, Any]:
        """Returns the method, the path and the JSON body."""

    @abstractmethod
    def read_request(self, name: str) -> tuple[str, str, Any]:
        """Like `write_request`. The response must contain `VALUE` if the record exists."""

    def headers(self) -> dict[str, str]:
        user, password, token, _ = self.credential
        login = (
            f"Basic {_base64(f'{user}:{password}')}" if password else token and f"Bearer {token}"
        )
        return {"Authorization": login} if login else {}

    def write(self, name: str) -> None:
        status, text = self.send(*self.write_request(name))
        if status == 404:
            raise RequestError(status, text)

    def read(self, name: str) -> bool:
        return VALUE in self.send(*self.read_request(name))[1]

    def pipeline(self, name: str) -> Iterator[bytes]:
        method, path, body = self.read_request(name)
        text = "" if body is None else json.dumps(body)
        head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(text)}"
        while True:
            yield f"{head}\r\n\r\n{text}".encode()

    def send(self, method: str, path: str, body: Any = None) -> tuple[int, str]:
        """Returns the status and the body, if the request succeeded or found nothing."""
        headers = {"Content-Type": "application/json", **self.headers()}
        with self.connection(self._connect) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            status, text = response.status, response.read().decode()
        if status >= 300 and status != 404:
            raise (DeniedError if self.is_denial(status, text) else RequestError)(status, text)
        return status, text

    @contextmanager
    def _connect(self) -> Iterator[http.client.HTTPConnection]:
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, TIMEOUT_S)) as connection:
            connection.connect()
            connection.auto_open = 0  # it would reconnect without TLS
            if tls := self.member.tls(self.credential):
                connection.sock = tls.wrap_socket(connection.sock, server_hostname="127.0.0.1")
            yield connection

    def is_denial(self, status: int, text: str) -> bool:
        return status in (401, 403)


class GrpcDriver(Driver):
    """Calls RPCs by path, with the request's fields as keywords."""

    listener = GRPC
    api = "grpc"

    def call(self, path: str, /, **fields: Any) -> Any:
        try:
            return self.member.rpc(path, self.credential, **fields)
        except grpc.RpcError as error:
            is_handshake = self.credential.certificate and error.code().name == "UNAVAILABLE"
            is_denied = is_handshake or is_denial(error.details() or "")
            raise (DeniedError if is_denied else RequestError)(error.details()) from None

    def pipeline(self, name: str) -> Iterator[bytes]:
        """All services share the transport, so this one reads the store's first keys."""
        headers = b"".join(
            b"\0" + bytes((len(key),)) + key.encode() + bytes((len(value),)) + value.encode()
            for key, value in request_headers(path="/etcdserverpb.KV/Range")
        )
        request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", limit=9).SerializeToString()
        message = len(request).to_bytes(5) + request
        yield PREFACE + SETTINGS
        for stream in count(1, 2):
            yield h2_frame(frames.HEADERS, 4, stream, headers)
            yield h2_frame(frames.DATA, 1, stream, message)


def is_denial(message: str) -> bool:
    """Returns whether this is one of etcd's messages about credentials."""
    reasons = ("invalid auth token", "auth store is old", "permission denied", "user name ")
    return any(each in message for each in reasons)


@contextmanager
def _handshake_errors(credential: Credential) -> Iterator[None]:
    """A member that rejects a certificate sends an alert or resets the connection."""
    try:
        yield
    except OSError as error:
        if credential.certificate is None or isinstance(error, TimeoutError):
            raise
        raise DeniedError(error) from None


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


# ---- the core ------------------------------------------------------------------------------------


class Keys(GrpcDriver):
    def write(self, name: str) -> None:
        self.call("/etcdserverpb.KV/Put", key=name.encode(), value=VALUE.encode())

    def read(self, name: str) -> bool:
        try:
            return VALUE in str(self.call("/etcdserverpb.KV/Range", key=name.encode()))
        except RequestError as error:
            if error.args != (LEADER_CHANGED.message,):  # etcd's clients must retry this too
                raise
        return self.read(name)


class Instances(GrpcDriver):
    def write(self, name: str) -> None:
        instance = {"name": {"service": name, "id": "1"}, "address": f"{VALUE}:80", "ttl_s": 600}
        self.call("/kvstore.registry.v1.Registry/Register", instance=instance)

    def read(self, name: str) -> bool:
        path = "/kvstore.registry.v1.Registry/GetInstances"
        return VALUE in str(self.call(path, service={"service": name}))


class JsonKeys(HttpDriver):
    listener = HTTP
    api = "etcd-json"
    logins = ("token",)

    def headers(self) -> dict[str, str]:
        return {"Authorization": self.credential.token} if self.credential.token else {}

    def write_request(self, name: str) -> tuple[str, str, Any]:
        return "POST", "/v3/kv/put", {"key": _base64(name), "value": _base64(VALUE)}

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "POST", "/v3/kv/range", {"key": _base64(name)}

    def read(self, name: str) -> bool:
        return _base64(VALUE) in self.send(*self.read_request(name))[1]

    def is_denial(self, status: int, text: str) -> bool:
        return is_denial(text) or "CommonName of client" in text


class Dns(Driver):
    """DNS has no credentials, and no writes of its own."""

    listener = DNS
    api = "dns"
    logins = ()

    def write(self, name: str) -> None:
        Instances(self.member, self.credential).write(name)

    def read(self, name: str) -> bool:
        response = dns.query.udp(self._query(name), "127.0.0.1", TIMEOUT_S, self.port)
        if (code := response.rcode()) not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise (DeniedError if code == dns.rcode.REFUSED else RequestError)(code)
        return VALUE in response.to_text()

    def pipeline(self, name: str) -> Iterator[bytes]:
        query = self._query(name).to_wire(prepend_length=True)
        while True:
            yield query

    def _query(self, name: str) -> dns.message.Message:
        return dns.message.make_query(f"{name}.default.svc.kv.local", "A")


# ---- extensions ----------------------------------------------------------------------------------


class HttpApi(HttpDriver):
    listener = HTTP
    routes = "ui"
    api = "http"
    logins = ("password", "token", "certificate")

    def write_request(self, name: str) -> tuple[str, str, Any]:
        instance = {"id": "1", "address": f"{VALUE}:80", "ttl_s": 600}
        return "POST", f"/api/v1/services/{name}/instances", instance

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/api/v1/services/{name}", None


class MeshResources(GrpcDriver):
    def write(self, name: str) -> None:
        resource = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "DestinationRule",
            "metadata": {"name": name},
            "spec": {"host": name},
        }
        file = {"name": "rule.yaml", "content": json.dumps(resource).encode()}
        if not (response := self.call("/kvstore.mesh.v1.Mesh/Apply", files=[file])).accepted:
            raise RequestError(response)

    def read(self, name: str) -> bool:
        return name in str(self.call("/kvstore.mesh.v1.Mesh/Get"))


class ApiKeys(GrpcDriver):
    def write(self, name: str) -> None:
        self.call("/kvstore.gateway.v1.Gateway/PutPlan", plan={"name": name, "per_minute": 5})
        self.call("/kvstore.gateway.v1.Gateway/CreateKey", client=name, plan=name)

    def read(self, name: str) -> bool:
        lists = (self.call(f"/kvstore.gateway.v1.Gateway/List{each}") for each in ("Keys", "Plans"))
        return all(name in str(each) for each in lists)


class WorkloadCertificates(GrpcDriver):
    """A certificate exists while the cluster trusts the authority that signed it."""

    is_public = True
    is_mirrored = False
    needs_space = False
    _authorities: ClassVar[dict[str, str]] = {}

    def write(self, name: str) -> None:
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        signed = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
        fields = {"service": name, "request": signed.public_bytes(serialization.Encoding.PEM)}
        response = self.call("/kvstore.identity.v1.Identity/Sign", namespace="default", **fields)
        self._authorities[name] = response.authorities

    def read(self, name: str) -> bool:
        trusted = self.call("/kvstore.identity.v1.Identity/Authorities").certificates
        return name in self._authorities and self._authorities[name] in trusted


class _Consul(HttpDriver):
    listener = "listen-consul"
    api = "consul"

    def headers(self) -> dict[str, str]:
        return {"X-Consul-Token": self.credential.token} if self.credential.token else {}


class ConsulServices(_Consul):
    def write_request(self, name: str) -> tuple[str, str, Any]:
        checks = [{"CheckID": name + each, "TTL": "10m", "Status": "passing"} for each in "ab"]
        return (
            "PUT",
            "/v1/agent/service/register",
            {"Name": name, "Address": VALUE, "Checks": checks},
        )

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/v1/health/service/{name}", None


class ConsulKeys(_Consul):
    def write_request(self, name: str) -> tuple[str, str, Any]:
        return "PUT", f"/v1/kv/{name}?flags=7", VALUE

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/v1/kv/{name}?raw", None


class ConsulNodes(_Consul):
    def write_request(self, name: str) -> tuple[str, str, Any]:
        node = {"Node": name, "Address": VALUE, "Service": {"Service": name}}
        return "PUT", "/v1/catalog/register", node

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/v1/catalog/node/{name}", None


class ConsulQueries(_Consul):
    def write_request(self, name: str) -> tuple[str, str, Any]:
        return "POST", "/v1/query", {"Name": name, "Service": {"Service": name, "Tags": [VALUE]}}

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/v1/query/{name}/explain", None


class Eureka(HttpDriver):
    listener = "listen-eureka"
    api = "eureka"
    logins = ("password", "token", "certificate")

    def write_request(self, name: str) -> tuple[str, str, Any]:
        instance = record(name.upper(), ipAddr=VALUE, leaseInfo={"durationInSecs": 600})
        return "POST", f"/eureka/apps/{name}", {"instance": instance}

    def read_request(self, name: str) -> tuple[str, str, Any]:
        return "GET", f"/eureka/apps/{name}", None


class ZooKeeper(Driver):
    listener = "listen-zookeeper"
    api = "zookeeper"
    logins = ("password", "certificate")

    def write(self, name: str) -> None:
        self._call(zk.create(f"/{name}", VALUE.encode()))

    def read(self, name: str) -> bool:
        reply = self._call(zk.get_data(f"/{name}"), zk.NO_NODE)
        return not reply.error and reply.text() == VALUE

    def pipeline(self, name: str) -> Iterator[bytes]:
        yield zk.connect(40_000)
        request = zk.frame(zk.get_data(f"/{name}"))
        while True:
            yield request

    @contextmanager
    def _connect(self) -> Iterator[RawZooKeeper]:
        user, password, _, _ = self.credential
        with RawZooKeeper(self.port, self.member.tls(self.credential)) as client:
            if password:
                client.log_in(f"{user}:{password}")
            yield client
            client.call(zk.CLOSE)

    def _call(self, request: bytes, allowed: int = 0) -> zk.Reply:
        with self.connection(self._connect) as client:
            reply = client.call(request)
        if reply.error not in (0, allowed):
            raise (DeniedError if reply.error == zk.NO_AUTH else RequestError)(reply.error)
        return reply


DRIVERS: tuple[type[Driver], ...] = (
    *(Keys, Instances, JsonKeys, Dns, HttpApi),
    *(MeshResources, ApiKeys, WorkloadCertificates),
    *(ConsulServices, ConsulKeys, ConsulNodes, ConsulQueries),
    Eureka,
    ZooKeeper,
)
ONE_PER_API = tuple({each.api: each for each in reversed(DRIVERS)}.values())[::-1]
"""The first driver of each API."""


def each_driver(drivers: Any = DRIVERS, *, slow: Any = ()) -> pytest.MarkDecorator:
    """Runs a test for each of `drivers`. The cases of those in `slow` get that mark."""
    cases = [
        pytest.param(each, id=each.__name__, marks=[pytest.mark.slow] * (each in slow))
        for each in drivers
    ]
    return pytest.mark.parametrize("driver", cases)
