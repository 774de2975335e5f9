"""No request holds the event loop for long, whether it is just within a limit or just beyond it.

The cases are generated from the manual's tables of limits, and take their sizes from there. A row
without a case fails. Every run counts the calls in each loop iteration, and allows ten times the
CPU time, which covers work in C. Nightly runs allow no more than the budget.
"""

from __future__ import annotations

import base64
import ctypes
import gzip
import http.client
import json
import random
import re
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import grpc
import msgpack
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from kvstore.extensions.consul.snapshot.archive import KEY, Record, encode_record, write_archive
from kvstore.frontends.grpc.service import message_types
from tests.contract.declarations import DNS, GRPC, HTTP, LISTENERS
from tests.contract.drivers import new_name
from tests.contract.members import Member, running
from tests.contract.metered_server import Meter, open_meter
from tests.support.servers import STABLE_LEADER, make_cluster
from tests.support.sizes import nightly, sized
from tests.support.time_limits import until, within_s
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record
from tests.unit.extensions.zookeeper.sessions import event_of

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(600)]

BUDGET_S = 0.05
BUDGET_CALLS = 200_000
"""The calls that fit into the budget, at a quarter of a microsecond each."""
REQUEST_TIMEOUT_S = 120
"""Counting the calls slows the largest request to about 30 s. The budget applies to each step."""
REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
TABLES = {
    "limits": "Request (?:limits|sizes)",
    **dict.fromkeys(("consul-api", "consul-acls", "eureka-api", "zookeeper-api"), "Limits"),
}
CONSUL, EUREKA, ZOOKEEPER = "listen-consul", "listen-eureka", "listen-zookeeper"
REGISTRY, MESH = "/kvstore.registry.v1.Registry/", "/kvstore.mesh.v1.Mesh/"
GATEWAY, KV = "/kvstore.gateway.v1.Gateway/", "/etcdserverpb.KV/"
WATCH, KEEP_ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
XDS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
ROOT = {"name": "root", "password": "secret"}

LIMITS_OF = {"Compressed bodies": "Body of a Consul request"}
"""Rows that refer to another limit."""
NOT_SIZES = {
    # Times and numbers, whose value does not change the work.
    *("TTL", "Check interval", "Check timeout", "Check thresholds", "`wait`", "Idle time"),
    *("`DeregisterCriticalServiceAfter`", "Lifetime of a token that expires"),
    *("Time to receive a request", "Time that a response stays unread"),
    "Time for the connect request and a required login",
    # Totals of many requests.
    *("Connections", "Partly received requests, and memory for parsing large ones"),
    *("Concurrent `?recurse` reads per member", "Keys in a member's memory"),
    *("Tokens, roles and policies together", "Changes in `apps/delta`", "Rebuilding lists"),
    *("Requests in progress on a connection", "Unread watch events on a connection"),
    *("Watches on a connection", "Identities on a connection"),
}


def documented_limits() -> dict[str, list[int]]:
    """Returns the numbers in each row's limit, in bytes if they have a unit."""
    rows = {}
    for page, heading in TABLES.items():
        text = (REFERENCE / f"{page}.md").read_text()
        sections = re.findall(rf"(?ms)^## {heading}$(.*?)(?=^## |\Z)", text)
        assert sections, page
        for name, limit in re.findall(r"(?m)^\| (.+?) \| (.+?) \|", "".join(sections)):
            numbers = re.findall(r"(\d[\d,]*(?:\.\d+)?)(?: ([KM])iB)?", limit)
            if limit != "Limit":
                rows[name] = [
                    int(float(number.replace(",", "")) * {"": 1, "K": 2**10, "M": 2**20}[unit])
                    for number, unit in numbers
                ]
    return rows


class Client:
    """Sends requests to a metered member. The methods return whether it accepted them, and fail
    if it rejected one without blaming the client."""

    def __init__(self, member: Member, meter: Meter) -> None:
        self.member, self.meter = member, meter
        self.body = b""
        self.token = ""

    @contextmanager
    def within_budget(self, *, counts: bool) -> Iterator[None]:
        meter = self.meter
        meter.counts = counts
        self._next_samples()
        meter.cpu_s = meter.calls = 0
        yield
        self._next_samples()
        meter.counts = False
        assert meter.calls < BUDGET_CALLS
        assert meter.cpu_s < (10 * BUDGET_S if counts else within_s(BUDGET_S))

    def _next_samples(self) -> None:
        samples = self.meter.samples
        until(lambda: self.meter.samples > samples + 2, "the loop runs its timers")

    def http(self, listener: str, method: str, path: str, body: Any = None, **headers: str) -> bool:
        status = self.status(listener, method, path, body, **headers)
        assert status < 500, self.body[:200]
        return status < 300

    def status(
        self, listener: str, method: str, path: str, body: Any = None, **headers: str
    ) -> int:
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body, separators=(",", ":")).encode()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        port = self.member.ports[listener]
        with closing(
            http.client.HTTPConnection("127.0.0.1", port, within_s(REQUEST_TIMEOUT_S))
        ) as connection:
            with suppress(ConnectionError):  # the response may precede the end of the body
                connection.request(
                    method, path, body, {"Content-Type": "application/json", **headers}
                )
            response = connection.getresponse()
            self.body = response.read()
        return response.status

    def consul(self, path: str, body: Any = None) -> bool:
        token = {"X_Consul_Token": self.token} if self.token else {}
        return self.http(CONSUL, "GET" if body is None else "PUT", f"/v1/{path}", body, **token)

    def rpc(self, path: str, /, **fields: Any) -> bool:
        request, response = message_types(path)
        call = self.member.channel().unary_unary(path, None, response.FromString)
        try:
            result = call(
                request(**fields).SerializeToString(), timeout=within_s(REQUEST_TIMEOUT_S)
            )
        except grpc.RpcError as error:
            if error.code().name != "INVALID_ARGUMENT":
                raise
            return False
        return bool(getattr(result, "accepted", True))

    def stream(self, path: str, requests: list[Any], responses: int = 1) -> bool:
        """Sends messages on one stream, and keeps the last of a number of responses."""
        payloads = iter([each.SerializeToString() for each in requests])
        done = threading.Event()
        open_until_done = chain(payloads, iter(lambda: done.wait() and None, None))
        call = self.member.channel().stream_stream(path)(
            open_until_done, timeout=within_s(REQUEST_TIMEOUT_S)
        )
        try:
            (self.body,) = islice(call, responses - 1, responses)
        except grpc.RpcError as error:
            if error.code().name not in ("RESOURCE_EXHAUSTED", "INVALID_ARGUMENT"):
                raise
            return False
        finally:
            call.cancel()
            done.set()
        return True

    def zookeeper(self, request: bytes) -> bool:
        with RawZooKeeper(self.member.ports[ZOOKEEPER]) as session:
            try:
                reply = session.call(request)
            except ConnectionError:  # as in ZooKeeper
                return False
        is_multi = request.startswith(zk.multi([])[:4])
        return not (reply.error or (is_multi and any(code for code, _ in reply.results())))


@contextmanager
def metered(directory: Path) -> Iterator[Client]:
    (file := directory / "meter").write_bytes(bytes(ctypes.sizeof(Meter)))
    argv = sys.executable, "-m", "tests.contract.metered_server", "serve"
    flags = *STABLE_LEADER, "--enable-agentless-checks", "--audit-log=audit.log"
    cluster = make_cluster(directory, argv=argv, extra=flags)
    cluster.servers[0].variables = {"METER": str(file)}
    with running(cluster) as (member,):
        yield Client(member, open_meter(file))


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A member with authentication, whose client has a token for Consul's API."""
    with metered(tmp_path_factory.mktemp("secured")) as client:
        assert client.rpc("/etcdserverpb.Auth/UserAdd", **ROOT)
        assert client.rpc("/etcdserverpb.Auth/UserGrantRole", user="root", role="root")
        assert client.rpc("/etcdserverpb.Auth/AuthEnable")
        client.token = client.member.rpc("/etcdserverpb.Auth/Authenticate", **ROOT).token
        yield client


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with metered(tmp_path_factory.mktemp("budget")) as client:
        digits = random.Random(1)
        for node in "abc":
            checks = [
                {"CheckID": f"c{at}", "ServiceID": "web", "Output": digits.randbytes(2000).hex()}
                for at in range(2)
            ]
            body = {"Node": node, "Address": "127.0.0.1", "Service": {"Service": "web"}}
            assert client.consul("catalog/register", body | {"Checks": checks})
        assert client.consul("kv/large", bytes(512 * 1024))
        assert client.rpc(MESH + "Lint")  # loads the mesh's code
        assert xds_names(client, 1)
        yield client


# ---- the cases -----------------------------------------------------------------------------------


class Case(NamedTuple):
    row: str
    listener: str
    send: Callable[[Client, int], bool]
    """Sends an expensive request of a size."""
    number: int
    """Which of the row's numbers is the limit."""
    overhead: int
    """The most that counts toward the limit in addition to the size."""
    is_slow: bool
    fixture: str


CASES: list[Case] = []


def case(
    row: str,
    listener: str,
    number: int = 0,
    overhead: int = 0,
    *,
    slow: bool = False,
    on: str = "client",
) -> Any:
    def add(send: Callable[[Client, int], bool]) -> Callable[[Client, int], bool]:
        CASES.append(Case(row, listener, send, number, overhead, slow, on))
        return send

    return add


def names(number: int) -> list[str]:
    return [f"n{at:x}" for at in range(number)]


def metadata(size: int) -> dict[str, str]:
    """Returns many entries that have this size together."""
    return {f"k{at:03x}": "" for at in range(size // 4 - 1)} | {"z": "z" * (3 + size % 4)}


def encoded(size: int) -> str:
    return base64.b64encode(bytes(size)).decode()


def padded(body: Any, size: int) -> bytes:
    return json.dumps(body).encode().ljust(size)


@case("etcd write, over gRPC or JSON", GRPC, overhead=100)
def etcd_key(c: Client, size: int) -> bool:
    return c.rpc("/etcdserverpb.KV/Put", key=b"k" * size)


@case("etcd write, over gRPC or JSON", HTTP, overhead=100)
def etcd_json_value(c: Client, size: int) -> bool:
    return c.http(HTTP, "POST", "/v3/kv/put", {"key": "YQ==", "value": encoded(size)})


@case("Operations per etcd transaction", GRPC)
def etcd_operations(c: Client, size: int) -> bool:
    puts = [{"request_put": {"key": each.encode(), "value": bytes(9000)}} for each in names(size)]
    return c.rpc("/etcdserverpb.KV/Txn", success=puts)


@case("Operations per etcd transaction", HTTP)
def etcd_json_operations(c: Client, size: int) -> bool:
    assert etcd_operations(c, 128)
    ranges = [{"request_range": {"key": "bg==", "range_end": "bw==", "keys_only": True}}] * size
    return c.http(HTTP, "POST", "/v3/kv/txn", {"success": ranges})


def register(c: Client, **fields: Any) -> bool:
    instance = {"name": {"service": new_name(), "id": "1"}, "address": "127.0.0.1:80", "ttl_s": 600}
    return c.rpc(REGISTRY + "Register", instance=instance | fields)


@case("Tags of an instance", GRPC)
def tags(c: Client, size: int) -> bool:
    return register(c, tags=[each.ljust(128, "x") for each in names(size)])


@case("Metadata of an instance", GRPC)
def registry_metadata(c: Client, size: int) -> bool:
    return register(c, metadata=metadata(size))


@case("Metadata of an instance", HTTP)
def ui_metadata(c: Client, size: int) -> bool:
    instance = {"id": "1", "address": "127.0.0.1:80", "metadata": metadata(size)}
    return c.http(HTTP, "POST", f"/api/v1/services/{new_name()}/instances", instance)


@case("Registration, lookup or explanation over gRPC", GRPC, overhead=100)
def lookup_tags(c: Client, size: int) -> bool:
    selection = {"tags": [f"{at:04x}" for at in range(size // 6 + 1)]}
    return c.rpc(REGISTRY + "GetInstances", service={"service": "web"}, selection=selection)


def message(path: str, **fields: Any) -> Any:
    return message_types(path)[0](**fields)


@case("Message on a gRPC stream", GRPC, overhead=100)
def watch_key(c: Client, size: int) -> bool:
    return c.stream(
        WATCH, [message(WATCH, create_request={"key": bytes(size), "start_revision": 1})]
    )


@case("Filters of a watch", GRPC)
def watch_filters(c: Client, size: int) -> bool:
    assert c.stream(WATCH, [message(WATCH, create_request={"key": b"w", "filters": [0] * size})])
    return not message_types(WATCH)[1].FromString(c.body).canceled


@case("Message on a gRPC stream", GRPC, overhead=100, slow=True)
def streamed_heartbeats(c: Client, size: int) -> bool:
    path = REGISTRY + "HeartbeatStream"
    return c.stream(path, [message(path, leases=[2**62] * (size // 9 + 1))])


def discovery(kind: Any, resource: str, **fields: Any) -> Any:
    url = f"type.googleapis.com/envoy.{resource}"
    return kind(node={"id": new_name(), "cluster": "web"}, type_url=url, **fields)


@case("Resources of one type that an xDS client names", GRPC, slow=True)
def xds_names(c: Client, size: int) -> bool:
    kind = discovery_pb2.DiscoveryRequest
    request = discovery(kind, "config.listener.v3.Listener", resource_names=names(size))
    return c.stream(XDS + "StreamAggregatedResources", [request])


@case("Resources of one type that an xDS client names", GRPC, slow=True)
def xds_delta_names(c: Client, size: int) -> bool:
    return xds_delta(c, "config.cluster.v3.Cluster", resource_names_subscribe=names(size))


def xds_delta(c: Client, kind: str, responses: int = 1, **fields: Any) -> bool:
    request = discovery(discovery_pb2.DeltaDiscoveryRequest, kind, **fields)
    return c.stream(XDS + "DeltaAggregatedResources", [request], responses)


def xds_metadata(c: Client, metadata: dict[str, Any]) -> bool:
    request = discovery(discovery_pb2.DiscoveryRequest, "config.listener.v3.Listener")
    request.node.metadata.update(metadata)
    return c.stream(XDS + "StreamAggregatedResources", [request])


@case("xDS request, without its resource names", GRPC, overhead=200, slow=True)
def xds_foreign_metadata(c: Client, size: int) -> bool:
    return xds_metadata(c, {f"{at:04x}": True for at in range(size // 12 + 1)})


@case("Values in the `kvstore` metadata of an xDS node", GRPC, slow=True)
def xds_own_metadata(c: Client, size: int) -> bool:
    return xds_metadata(c, {"kvstore": dict.fromkeys(names(size - 1), True)})


def xds_secrets(c: Client, size: int) -> bool:
    kind = "extensions.transport_sockets.tls.v3.Secret"
    return xds_delta(c, kind, size, resource_names_subscribe=names(size))


@case("Unauthenticated request size, with authentication enabled", HTTP, slow=True, on="secured")
def login(c: Client, size: int) -> bool:
    return c.http(HTTP, "POST", "/v3/auth/authenticate", padded(ROOT, size))


@case("Rules of one policy", CONSUL, slow=True, on="secured")
def policy_rules(c: Client, size: int) -> bool:
    text = "".join(f'key "{at:04x}"{{policy="read"}}\n' for at in range(size // 27))
    return c.consul("acl/policy", {"Name": new_name(), "Rules": text.ljust(size)})


@case("Snapshot", CONSUL, overhead=2**19, slow=True, on="secured")
def snapshot(c: Client, size: int) -> bool:
    """The archive around the records may take another MiB."""
    count = size // 2**19 + 2 * (size % 2)
    records = [encode_record(Record(KEY, each.encode(), bytes(2**19))) for each in names(count)]
    return c.consul("snapshot", write_archive(records, 1, 1, 0))


@case("Body of a web UI request", HTTP)
def ui_body(c: Client, size: int) -> bool:
    body = padded({"id": "1", "address": "127.0.0.1:80"}, size)
    return c.http(HTTP, "POST", f"/api/v1/services/{new_name()}/instances", body)


@case("HTTP/1 request line", CONSUL, overhead=1)
def request_line(c: Client, size: int) -> bool:
    target = "/v1/catalog/service/web?" + "tag=a&" * size
    return c.http(CONSUL, "GET", target[: size - len("GET  HTTP/1.1")])


@case("HTTP/1 headers", CONSUL)
def header_count(c: Client, size: int) -> bool:
    """The client adds Host, Accept-Encoding and Content-Type."""
    return c.http(CONSUL, "GET", "/v1/status/leader", **dict.fromkeys(names(size - 3), "a," * 900))


@case("HTTP/1 headers", CONSUL, number=1, overhead=200)
def header_bytes(c: Client, size: int) -> bool:
    return c.http(CONSUL, "GET", "/v1/status/leader", Cookie=("a=b; " * size)[:size])


@case("Words in a web UI filter", HTTP)
def ui_filter(c: Client, size: int) -> bool:
    return c.http(HTTP, "GET", "/api/v1/services?filter=" + "+".join(names(size)))


@case("Name in a DNS query", DNS)
def dns_name(c: Client, size: int) -> bool:
    labels, extra = divmod(size - len(suffix := b"\3svc\2kv\5local\0") - 2, 2)
    name = b"\1a" * labels + (b"\2aa" if extra else b"\1a") + suffix
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(within_s(5))
        udp.connect(("127.0.0.1", c.member.ports[DNS]))
        udp.send(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + name + b"\0\1\0\1")
        code = udp.recv(512)[3] & 15
    assert code in (0, 1, 3)
    return code != 1  # FORMERR


def rules(number: int) -> dict[str, Any]:
    kind = {"apiVersion": "networking.istio.io/v1", "kind": "DestinationRule"}
    found = [kind | {"metadata": {"name": each}, "spec": {"host": each}} for each in names(number)]
    return {"name": "rules.yaml", "content": "\n---\n".join(map(json.dumps, found)).encode()}


@case("Resources per mesh file", GRPC, slow=True)
def mesh_resources(c: Client, size: int) -> bool:
    return c.rpc(MESH + "Apply", files=[rules(size)], dry_run=True)


@case("Services or quotas per gateway plan", GRPC)
def plan_quotas(c: Client, size: int) -> bool:
    services = [f"default/{each}" for each in names(size)]
    quotas = [{"service": each, "per_minute": 1} for each in services]
    return c.rpc(GATEWAY + "PutPlan", plan={"name": "p", "services": services, "quotas": quotas})


@case("Values in a JSON body", CONSUL, overhead=20, slow=True)
def json_values(c: Client, size: int) -> bool:
    lists = [[0] * 999] * (size // 1000) + [[0] * (size % 1000)]
    body = {"Node": "values", "Address": "127.0.0.1", "Locality": {"Unused": lists}}
    return c.consul("catalog/register", body)


@case("Compressed bodies", CONSUL)
def compressed(c: Client, size: int) -> bool:
    body = gzip.compress(padded({"Node": "none"}, size), 1)
    return c.http(CONSUL, "PUT", "/v1/catalog/deregister", body, Content_Encoding="gzip")


@case("Body of a Consul request", CONSUL, overhead=200)
def consul_body(c: Client, size: int) -> bool:
    id_ = new_name()
    assert consul_service(c, Check={"CheckID": id_, "TTL": "10m"})
    return c.consul(f"agent/check/update/{id_}", {"Status": "passing", "Output": "x" * size})


@case("List or object in a Consul node, service or check", CONSUL, overhead=100)
def consul_field(c: Client, size: int) -> bool:
    return c.consul("catalog/deregister", {"Node": "none", "ServiceID": "%" * size})


def consul_service(c: Client, **fields: Any) -> bool:
    return c.consul("agent/service/register", {"Name": new_name(), **fields})


@case("Checks per service", CONSUL)
def consul_checks(c: Client, size: int) -> bool:
    return consul_service(c, Checks=[{"TTL": "10m", "Notes": "x" * 3000}] * size)


@case("Service size, with tags, metadata and checks", CONSUL, overhead=2000)
def consul_tags(c: Client, size: int) -> bool:
    return consul_service(c, Tags=[f"{at:04x}" for at in range(size // 7 + 1)])


def probe(c: Client, **fields: Any) -> bool:
    url = f"{c.member.server.http}/health"
    return consul_service(c, Check={"HTTP": url, "Interval": "1h", **fields})


@case("Check request", CONSUL)
def check_body(c: Client, size: int) -> bool:
    return probe(c, Method="POST", Body="x" * size)


@case("Check request", CONSUL, number=1, overhead=2)
def check_headers(c: Client, size: int) -> bool:
    return probe(c, Header={each: ["x" * 50] for each in names(size)})


def filtered(c: Client, text: str) -> bool:
    return c.consul("health/service/web?filter=" + quote(text, safe="=+").replace("%20", "+"))


@case("`filter`", CONSUL)
def filter_length(c: Client, size: int) -> bool:
    return filtered(c, " or ".join(["z in Checks.Output"] * (size // 22)).ljust(size))


@case("`filter`", CONSUL, number=1)
def filter_patterns(c: Client, size: int) -> bool:
    patterns = [f'Checks.Output matches "[0-7][0-9a-f]{{{200 + at}}}x"' for at in range(size)]
    return filtered(c, " or ".join(patterns))


@case("`filter`", CONSUL, number=2)
def filter_pattern_length(c: Client, size: int) -> bool:
    return filtered(c, f"Checks.Output matches `{'(.?){1000}[0-7].{999}'.ljust(size, 'x')}`")


@case("`filter`", CONSUL, number=3)
def filter_repetitions(c: Client, size: int) -> bool:
    pattern = "a{0,1000}" * (size // 1000) + f"a{{0,{size % 1000}}}"
    return filtered(c, f"Checks.Output matches `{pattern}`")


@case("Value size, in `kv/` and `txn`", CONSUL)
def consul_value(c: Client, size: int) -> bool:
    return c.consul("kv/value", bytes(size))


@case("Total writes of a transaction", CONSUL, overhead=30_000)
def consul_writes(c: Client, size: int) -> bool:
    prefix, value = new_name(), encoded(size // 128 + 1)
    sets = [{"Verb": "set", "Key": prefix + each, "Value": value} for each in names(128)]
    return c.consul("txn", [{"KV": each} for each in sets])


@case("Operations per transaction", CONSUL)
def consul_large_results(c: Client, size: int) -> bool:
    return c.consul("txn", [{"KV": {"Verb": "get", "Key": "large"}}] * size)


@case("Operations per transaction", CONSUL, slow=True)
def consul_nodes(c: Client, size: int) -> bool:
    nodes = [{"Node": each + "%" * 1000, "Address": "127.0.0.1"} for each in names(size)]
    return c.consul("txn", [{"Node": {"Verb": "set", "Node": each}} for each in nodes])


@case("Size", EUREKA)
def eureka_body(c: Client, size: int) -> bool:
    return c.http(EUREKA, "POST", "/eureka/apps/A", padded({"instance": record("A")}, size))


@case("Size", EUREKA, number=2)
def eureka_metadata(c: Client, size: int) -> bool:
    body = {"instance": record("A", metadata=metadata(size))}
    return c.http(EUREKA, "POST", "/eureka/apps/A", body)


@case("Request size", ZOOKEEPER, overhead=100)
def zookeeper_data(c: Client, size: int) -> bool:
    return c.zookeeper(zk.create(f"/{new_name()}", bytes(size)))


@case("Request size", ZOOKEEPER, overhead=100)
def zookeeper_path(c: Client, size: int) -> bool:
    return c.zookeeper(zk.create(f"/{new_name()}".ljust(size, "a")))


def multi(size: int, operation: Callable[[int], bytes], encode: Any = zk.multi) -> bytes:
    """Returns a multi of at least this size, and less than one operation more."""
    return encode(map(operation, range(size // (len(operation(0)) + 5) + 1)))


def new_node(c: Client, data: bytes = b"") -> str:
    path = f"/{new_name()}"
    assert c.zookeeper(zk.create(path, data))
    return path


def addresses(count: int, first: int = 0) -> zk.Acl:
    """Returns an ACL whose last entry is for the tests' own address."""
    others = [(zk.ALL, "ip", f"1{first:02}.0.{at >> 8}.{at & 255}") for at in range(count - 1)]
    return (*others, (zk.ALL, "ip", "127.0.0.1"))


@case("Request size", ZOOKEEPER, overhead=100, slow=True)
def zookeeper_checks(c: Client, size: int) -> bool:
    return c.zookeeper(multi(size, lambda _: zk.check("/")))


@case("Request size", ZOOKEEPER, overhead=100, slow=True)
def zookeeper_sets(c: Client, size: int) -> bool:
    c.zookeeper(zk.create("/s"))
    return c.zookeeper(multi(size, lambda _: zk.set_data("/s", b"")))


@case("Request size", ZOOKEEPER, overhead=25_000, slow=True)
def zookeeper_acls(c: Client, size: int) -> bool:
    path = new_node(c)
    return c.zookeeper(
        multi(size, lambda at: zk.create(f"{path}/{at:02}", acl=addresses(1024, at)))
    )


@case("Request size", ZOOKEEPER, overhead=200, slow=True)
def zookeeper_repeated_acl_entries(c: Client, size: int) -> bool:
    return c.zookeeper(zk.create(f"/{new_name()}", acl=zk.OPEN_ACL * (size // 23 + 1)))


@case("Request size", ZOOKEEPER, overhead=100, slow=True)
def zookeeper_small_reads(c: Client, size: int) -> bool:
    return c.zookeeper(multi(size, lambda _: zk.get_data("/"), zk.multi_read))


@case("Request size", ZOOKEEPER, overhead=100, slow=True)
def zookeeper_watches(c: Client, size: int) -> bool:
    paths = [f"/{at:05x}" for at in range(size // 10 + 1)]
    return c.zookeeper(zk.set_watches2(0, (), (), paths, ()))


@case(
    "Data and ACLs that a `multi` stores, counting a node each time it is written",
    ZOOKEEPER,
    overhead=2**15,
    slow=True,
)
def zookeeper_stored_bytes(c: Client, size: int) -> bool:
    path = f"/{new_name()}"
    assert c.zookeeper(zk.create(path, acl=addresses(1024)))
    stored = 50 + len(msgpack.packb(addresses(1024)))
    return c.zookeeper(zk.multi([zk.set_data(path, b"")] * (size // stored + 1)))


@case("Entries in a ZooKeeper ACL", ZOOKEEPER)
def zookeeper_acl(c: Client, size: int) -> bool:
    return c.zookeeper(zk.create(f"/{new_name()}", acl=addresses(size)))


@case("Response to a read-only multi", ZOOKEEPER, slow=True)
def zookeeper_reads(c: Client, size: int) -> bool:
    path = new_node(c, bytes(2**16 - 100))
    return c.zookeeper(zk.multi_read([zk.get_data(path)] * (size // 2**16 + size % 2)))


# ---- the tests -----------------------------------------------------------------------------------


def test_every_limit_and_listener_has_a_case() -> None:
    assert {each.row for each in CASES} | NOT_SIZES == set(documented_limits())
    assert {each.listener for each in CASES} == set(LISTENERS)


@sized("counts", True, False)
@pytest.mark.parametrize(
    "case",
    [nightly(each) if each.is_slow else each for each in CASES],
    ids=lambda each: each.send.__name__,
)
def test_both_sides_of_a_limit(request: pytest.FixtureRequest, case: Case, counts: bool) -> None:
    client = request.getfixturevalue(case.fixture)
    limit = documented_limits()[LIMITS_OF.get(case.row, case.row)][case.number]
    with client.within_budget(counts=counts):
        assert case.send(client, limit - case.overhead), client.body[:200]
    with client.within_budget(counts=counts):
        assert not case.send(client, limit + 1)


LONG = "a%" * 2_000_000
MANY = 150_000
FAR_BEYOND: dict[str, Callable[[Client], bool]] = {
    "service name": lambda c: consul_service(c, Name=LONG),
    "check ID": lambda c: consul_service(c, Check={"CheckID": LONG, "TTL": "10m"}),
    "duration": lambda c: consul_service(c, Checks=[{"TTL": "1s" * 30_000}] * 16),
    "node name": lambda c: c.consul("catalog/register", {"Node": LONG, "Address": "127.0.0.1"}),
    "repetitions": lambda c: filtered(c, f"Checks.Output matches `{'a{0,1000}' * 28}`"),
    "watch filters": lambda c: watch_filters(c, 10 * MANY),
    "xDS names": lambda c: xds_names(c, MANY),
    "xDS delta names": lambda c: xds_delta_names(c, MANY),
    "xDS secrets": lambda c: xds_secrets(c, MANY),
    "xDS versions": lambda c: xds_delta(
        c, "config.cluster.v3.Cluster", initial_resource_versions=dict.fromkeys(names(MANY), "1")
    ),
    "ACL": lambda c: c.zookeeper(zk.create(f"/{new_name()}", acl=addresses(40_000))),
    "quotas": lambda c: c.rpc(GATEWAY + "Apply", plans=[{"name": "p", "quotas": [{}] * MANY}]),
    "headers": lambda c: c.rpc(
        MESH + "Explain", service="a", request={"headers": dict.fromkeys(names(MANY), "")}
    ),
    "metadata": lambda c: register(c, metadata=dict.fromkeys(names(MANY), "")),
}


@sized("counts", True, False)
@pytest.mark.parametrize("name", FAR_BEYOND)
def test_sizes_are_checked_before_processing(client: Client, name: str, counts: bool) -> None:
    with client.within_budget(counts=counts):
        assert not FAR_BEYOND[name](client)


def prepared_query(c: Client, size: int) -> bool:
    query = {"Name": new_name(), "Service": {"Service": "web", "Tags": names(size)}}
    return c.http(CONSUL, "POST", "/v1/query", query)


MANY_ITEMS: dict[str, Callable[[Client, int], bool]] = {
    "mesh files": lambda c, size: c.rpc(
        MESH + "Apply", files=[*[{"name": each} for each in names(size)], rules(1)], dry_run=True
    ),
    "session name": lambda c, size: c.consul("session/create", {"Name": "x" * 10 * size}),
    "query tags": prepared_query,
    "xDS secrets": xds_secrets,
    "keep-alives": lambda c, size: c.stream(KEEP_ALIVE, [message(KEEP_ALIVE, ID=1)] * size, size),
    "watchers": lambda c, size: c.stream(
        WATCH, [message(WATCH, create_request={"key": each.encode()}) for each in names(size)], size
    ),
}


@pytest.mark.parametrize(
    ("name", "size", "counts"),
    [
        *[(name, 10_001, True) for name in ("mesh files", "session name", "query tags")],
        *[nightly(name, 20_000, False) for name in ("mesh files", "session name", "query tags")],
        *[nightly(name, 5_000, False) for name in ("keep-alives", "watchers")],
        nightly("xDS secrets", 20_000, False),
    ],
)
def test_many_items_are_accepted(client: Client, name: str, size: int, counts: bool) -> None:
    with client.within_budget(counts=counts):
        assert MANY_ITEMS[name](client, size), client.body[:200]


@pytest.mark.parametrize(("unknown", "counts"), [(11_000, True), nightly(MANY, False)])
def test_many_heartbeats(client: Client, unknown: int, counts: bool) -> None:
    name = {"service": new_name(), "id": "1"}
    assert register(client, name=name)
    fields = {"leases": range(1, 6001), "instances": [name, *[{"id": "2"}] * unknown, name]}
    call = client.member.channel().unary_unary(REGISTRY + "Heartbeat")
    with client.within_budget(counts=counts):
        body = call(message(REGISTRY + "Heartbeat", **fields).SerializeToString())
    ttls_s = message_types(REGISTRY + "Heartbeat")[1].FromString(body).ttl_s
    assert list(ttls_s) == [0] * 6000 + [600] + [0] * unknown + [600]


@pytest.mark.parametrize(("nodes", "counts"), [(1500, True), nightly(14_000, False)])
def test_watched_zookeeper_multi(client: Client, nodes: int, counts: bool) -> None:
    """The events precede the response, and a pipelined write follows it."""
    parent = new_node(client)
    paths = [f"{parent}/{at:x}" for at in range(nodes)]
    with RawZooKeeper(client.member.ports[ZOOKEEPER]) as session:
        assert not session.call(zk.add_persistent_watch(parent, recursive=True)).error
        for operation, kind in ((zk.create, zk.CREATED), (zk.delete, zk.DELETED)):
            requests = zk.multi(map(operation, paths)), zk.set_data(parent, b"")
            with client.within_budget(counts=counts):
                session.socket.sendall(b"".join(map(zk.frame, requests, (1, 2))))
                *events, response, later, last = [session.receive() for _ in range(nodes + 3)]
            assert [event_of(each) for each in events] == [(kind, path) for path in paths]
            assert response.results() == [
                (0, path if kind == zk.CREATED else None) for path in paths
            ]
            assert (event_of(later), last.xid) == ((zk.DATA_CHANGED, parent), 2)


@sized("counts", True, False)
def test_longest_key_and_its_neighbors(client: Client, counts: bool) -> None:
    neighbor = new_name().encode()
    key = neighbor.ljust(documented_limits()["etcd write, over gRPC or JSON"][0] - 100, b"k")
    for method in ("Put", "Put", "Range", "DeleteRange"):
        with client.within_budget(counts=counts):
            assert client.rpc(KV + method, key=key)
    span = {"key": neighbor, "range_end": neighbor + b"z", "count_only": True}
    revision = client.member.rpc(KV + "Range", **span).header.revision
    with client.within_budget(counts=counts):
        assert client.rpc(KV + "Range", **span, revision=revision - 1)
    reads = [{"request_range": {"key": neighbor + b"/%d" % at}} for at in range(128)]
    with client.within_budget(counts=counts):
        assert client.rpc(KV + "Txn", success=reads)


LARGE_VALUES = pytest.mark.parametrize(("keys", "counts"), [(4, True), nightly(64, False)])


def unlimited_channel(c: Client) -> grpc.Channel:
    options = [("grpc.max_receive_message_length", -1)]
    return grpc.insecure_channel(f"127.0.0.1:{c.member.ports[GRPC]}", options)


def large_values(c: Client, keys: int) -> tuple[dict[bytes, bytes], dict[str, bytes]]:
    """Stores values of almost the largest size. Returns them and their range."""
    prefix = new_name().encode()
    stored = {prefix + b"/%02d" % at: bytes([keys - at]) * 1_500_000 for at in range(keys)}
    for key, value in stored.items():
        assert c.rpc(KV + "Put", key=key, value=value)
    return stored, {"key": prefix, "range_end": prefix + b"0"}


@LARGE_VALUES
def test_small_requests_for_large_values(client: Client, keys: int, counts: bool) -> None:
    stored, span = large_values(client, keys)
    pairs, first = list(stored.items()), next(iter(stored))
    write = {"request_put": {"key": b"a"}}
    gets = [{"request_range": {"key": key}} for key in stored]
    differs = {"key": first, "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}

    def call(method: str, **fields: Any) -> Any:
        with unlimited_channel(client) as channel, client.within_budget(counts=counts):
            body = channel.unary_unary(KV + method)(
                message(KV + method, **fields).SerializeToString()
            )
        return message_types(KV + method)[1].FromString(body)

    def of(kvs: Any) -> list[tuple[bytes, bytes]]:
        return [(each.key, each.value) for each in kvs]

    assert of(call("Range", **span).kvs) == pairs
    page = call("Range", **span, limit=keys - 1)
    assert (of(page.kvs), page.more, page.count) == (pairs[:-1], True, keys)
    assert of(call("Range", **span, sort_order="DESCEND").kvs) == pairs[::-1]
    assert of(call("Range", **span, sort_target="VALUE", sort_order="ASCEND").kvs) == pairs[::-1]
    for more in ([], [write]):
        responses = call("Txn", success=gets + more).responses[:keys]
        assert of(each.response_range.kvs[0] for each in responses) == pairs
        assert call("Txn", compare=[differs] * keys, success=more).succeeded
        # Only the last value differs.
        greater = {**span, "target": "VALUE", "result": "GREATER", "value": b"\2"}
        assert not call("Txn", compare=[greater], success=more).succeeded
    nested = {
        "compare": [differs] * 4,
        "success": [{"request_range": span}, write],
        "failure": [{"request_delete_range": span}],
    }
    outer = call("Txn", success=[{"request_txn": nested}])
    (inner,) = outer.responses
    assert of(inner.response_txn.responses[0].response_range.kvs) == pairs
    puts = [{"request_put": {"key": key, "ignore_value": True, "prev_kv": True}} for key in stored]
    result = call("Txn", success=puts)
    assert of(each.response_put.prev_kv for each in result.responses) == pairs
    deleted = call("DeleteRange", **span, prev_kv=True)
    assert (deleted.deleted, of(deleted.prev_kvs)) == (keys, pairs)

    def recorded() -> list[dict[str, Any]]:
        revisions = [each.header.revision for each in (outer, result, deleted)]
        lines = [each for each in client.member.audit_lines() if each.get("revision") in revisions]
        return lines if len(lines) == 3 else []

    of_nested, of_txn, of_deletion = until(recorded, "the writes are recorded")
    assert [each["action"] for each in of_nested["changes"]] == ["put"]
    assert (len(of_txn["changes"]), of_txn["succeeded"], of_deletion["deleted"]) == (
        keys,
        True,
        keys,
    )


@LARGE_VALUES
def test_watched_deletion_of_large_values(client: Client, keys: int, counts: bool) -> None:
    stored, span = large_values(client, keys)
    with unlimited_channel(client) as channel:
        watch = channel.stream_stream(WATCH, None, message_types(WATCH)[1].FromString)
        streams = []
        for fragment in (True, False):
            create = message(WATCH, create_request={**span, "prev_kv": True, "fragment": fragment})
            streams.append(watch(iter([create.SerializeToString()]), timeout=within_s(60)))
            assert next(streams[-1]).created
        with client.within_budget(counts=counts):
            assert client.rpc(KV + "DeleteRange", **span)
            assert client.rpc(KV + "Put", key=span["key"])
            for responses in streams:
                events = islice((e for each in responses for e in each.events), keys + 1)
                seen = [(each.kv.key, each.prev_kv.value) for each in events]
                assert seen == [*stored.items(), (span["key"], b"")]


@pytest.mark.parametrize("requests", [nightly(300)])
def test_concurrent_compares_of_a_large_value(client: Client, requests: int) -> None:
    (key,), _ = large_values(client, 1)
    differs = {"key": key, "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}
    txn = message(KV + "Txn", compare=[differs], success=[{"request_put": {"key": b"a"}}])
    call = client.member.channel().unary_unary(KV + "Txn")
    with client.within_budget(counts=False):
        futures = [call.future(txn.SerializeToString()) for _ in range(requests)]
        assert all(each.result() for each in futures)


@pytest.mark.parametrize(("keys", "size"), [nightly(256, 30_000), nightly(50_000, 0)])
def test_lease_with_many_or_long_keys(client: Client, keys: int, size: int) -> None:
    leases, prefix = "/etcdserverpb.Lease/", new_name().encode()
    lease = client.member.rpc(leases + "LeaseGrant", TTL=600).ID
    stored = [(prefix + b"/%05d" % at).ljust(size, b"k") for at in range(keys)]
    step = 16 if size else 128
    for at in range(0, keys, step):
        puts = [{"request_put": {"key": key, "lease": lease}} for key in stored[at : at + step]]
        assert client.rpc(KV + "Txn", success=puts)
    span = {"key": prefix, "range_end": prefix + b"0", "limit": 1, "min_mod_revision": 1}
    with unlimited_channel(client) as channel, client.within_budget(counts=False):
        newest = client.member.rpc(KV + "Range", **span, sort_target="CREATE", sort_order="DESCEND")
        path = leases + "LeaseTimeToLive"
        body = channel.unary_unary(path)(message(path, ID=lease, keys=True).SerializeToString())
        assert client.rpc(leases + "LeaseRevoke", ID=lease)
    assert newest.kvs[0].key == stored[(keys - 1) // step * step]
    assert list(message_types(path)[1].FromString(body).keys) == stored
    assert client.member.rpc(KV + "Range", **span).count == 0


@pytest.mark.parametrize(
    ("nodes", "entries"), [nightly(2, 1024), nightly(16, 1024), nightly(63, 20)]
)
def test_small_multi_on_large_znodes(client: Client, nodes: int, entries: int) -> None:
    paths = [f"/{new_name()}" for _ in range(nodes)]
    for path in paths:  # A node with a long ACL is not cached.
        assert client.zookeeper(zk.create(path, bytes(1_000_000), acl=addresses(entries)))
    with client.within_budget(counts=False):
        assert client.zookeeper(zk.multi(map(zk.check, paths)))


@pytest.mark.parametrize(("keys", "counts"), [(384, True), nightly(4096, False)])
def test_transaction_with_many_results(client: Client, keys: int, counts: bool) -> None:
    prefix = new_name()
    stored = sorted(prefix + each for each in names(keys))
    for at in range(0, keys, 128):
        assert client.consul("txn", [{"KV": {"Verb": "set", "Key": k}} for k in stored[at:][:128]])
    reads = [{"KV": {"Verb": "get-tree", "Key": prefix}}] * 127
    with client.within_budget(counts=counts):
        assert client.consul("txn", [*reads, {"KV": {"Verb": "delete-tree", "Key": prefix}}])
    assert [each["KV"]["Key"] for each in json.loads(client.body)["Results"]] == stored * 127


@pytest.mark.parametrize(("keys", "counts"), [(12, True), nightly(128, False)])
@pytest.mark.parametrize("small_keys", [0, 128])
def test_tree_of_large_values(client: Client, small_keys: int, keys: int, counts: bool) -> None:
    """Pages grow while the values are small."""
    prefix = new_name()
    sets = [{"KV": {"Verb": "set", "Key": f"{prefix}/a{at:03}"}} for at in range(small_keys)]
    assert client.consul("txn", sets)
    for at in range(keys):
        assert client.consul(f"kv/{prefix}/b{at:03}", bytes([at]) * 512 * 1024)
    with client.within_budget(counts=counts):
        assert client.consul("txn", [{"KV": {"Verb": "get-tree", "Key": prefix}}])
    values = [each["KV"]["Value"] for each in json.loads(client.body)["Results"]]
    assert [base64.b64decode(each)[0] for each in values[small_keys:]] == list(range(keys))
    assert client.consul("txn", [{"KV": {"Verb": "delete-tree", "Key": prefix}}])


@sized("counts", True, False)
def test_repetitions_in_a_query_template(client: Client, counts: bool) -> None:
    """Consul rejects an invalid query with status 500."""
    template = {"Type": "name_prefix_match", "Regexp": "a{0,1000}" * 7}
    query = {"Template": template, "Service": {"Service": "a"}}
    with client.within_budget(counts=counts):
        assert client.status(CONSUL, "POST", "/v1/query", query) == 500
    assert b"7000 optional repetitions" in client.body


def test_audit_log_counts_the_operations_that_it_omits(client: Client) -> None:
    path = new_node(client)
    assert client.zookeeper(zk.multi([zk.check(path), zk.set_data(path, b"")] * 300))

    def recorded() -> list[dict[str, Any]]:
        lines = client.member.audit_lines()
        return [each for each in lines if (each.get("nodes") or [{}])[0].get("path") == path]

    (line,) = until(recorded, "the multi is recorded")
    assert (len(line["nodes"]), line["nodes_omitted"]) == (256, 44)


def test_audit_log_describes_a_request_that_its_error_quotes(client: Client) -> None:
    address = "request is too large"
    assert not register(client, address=address)
    until(
        lambda: any(each.get("address") == address for each in client.member.audit_lines()),
        "the registration is recorded with its fields",
    )


def test_audit_log_records_the_key_of_an_oversized_put(client: Client) -> None:
    key = new_name()
    assert not client.rpc(KV + "Put", key=key.encode(), value=bytes(1_600_000))
    until(
        lambda: any(each.get("key") == key for each in client.member.audit_lines()),
        "the put is recorded with its key",
    )


def test_audit_log_counts_the_acl_entries_that_it_omits(client: Client) -> None:
    path = f"/{new_name()}"
    assert client.zookeeper(zk.create(path, acl=addresses(300)))
    (line,) = until(
        lambda: [each for each in client.member.audit_lines() if each.get("path") == path],
        "the node is recorded",
    )
    assert (len(line["acl"]), line["acl_omitted"]) == (256, 44)


def test_pretty_transaction_results(client: Client) -> None:
    node = {"Node": {"Verb": "get", "Node": {"Node": "a"}}}
    assert client.consul("txn?pretty", [node, {"KV": {"Verb": "get-or-empty", "Key": "k"}}, node])
    response = json.loads(client.body)
    assert [next(iter(each)) for each in response["Results"]] == ["Node", "KV", "Node"]
    assert client.body.decode() == json.dumps(response, indent=4) + "\n"


@pytest.mark.parametrize(
    "path", ["health/state/any", "health/checks/web", "health/node/a", "health/service/web"]
)
def test_expensive_filters_select_the_right_rows(client: Client, path: str) -> None:
    field = "Checks.Output" if "service" in path else "Output"
    for pattern, matches in ((r"^[\pL\d]{20}", True), (r"^\pL+:", False)):
        with client.within_budget(counts=True):
            assert client.consul(f"{path}?filter=" + quote(f"{field} matches `{pattern}`"))
        assert bool(json.loads(client.body)) is matches
