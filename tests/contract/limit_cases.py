"""The limits in the manual's tables, and an expensive request of any size for each."""

from __future__ import annotations

import base64
import gzip
import json
import re
import socket
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import msgpack
from envoy.service.discovery.v3 import discovery_pb2

from kvstore.extensions.consul.snapshot.archive import KEY, Record, encode_record, write_archive
from kvstore.frontends.grpc.service import message_types
from tests.contract.declarations import DNS, GRPC, HTTP
from tests.contract.drivers import new_name
from tests.contract.metered_client import (
    CONSUL,
    EUREKA,
    GATEWAY,
    MESH,
    REGISTRY,
    ROOT,
    WATCH,
    XDS,
    ZOOKEEPER,
    Client,
)
from tests.support.time_limits import within_s
from tests.support.zookeeper import frames as zk
from tests.unit.extensions.eureka.eureka import record

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
TABLES = {
    REFERENCE / "limits.md": "Request (?:limits|sizes)",
    REFERENCE / "consul-api.md": "Limits",
    REFERENCE / "consul-acls.md": "Limits",
    REFERENCE / "eureka-api.md": "Limits",
    REFERENCE / "zookeeper-api.md": "Limits",
}
"""The heading of each page's table."""
LIMITS_OF = {"Compressed bodies": "Body of a Consul request"}
"""Rows that refer to another limit."""
NOT_SIZES = {
    # Times and numbers, whose value does not change the work.
    *("TTL", "Check interval", "Check timeout", "Check thresholds", "`wait`", "Idle time"),
    *("`DeregisterCriticalServiceAfter`", "Lifetime of a token that expires"),
    *("Time to receive a request", "Time that a response stays unread"),
    "Time for the connect request and a required login",
    # Totals of many requests.
    "Connections",
    *("Result of `?recurse`, `?keys` or a transaction", "Keys in a member's memory"),
    *("Tokens, roles and policies together", "Changes in `apps/delta`", "Rebuilding lists"),
    *("Requests in progress on a connection", "Unread watch events on a connection"),
    *("Watches on a member", "Identities on a connection"),
}


def documented_limits() -> dict[str, list[int]]:
    """Returns the numbers in each row's limit, in bytes if they have a unit."""
    rows = {}
    for page, heading in TABLES.items():
        sections = re.findall(rf"(?ms)^## {heading}$(.*?)(?=^## |\Z)", page.read_text())
        assert sections, page
        for name, limit in re.findall(r"(?m)^\| (.+?) \| (.+?) \|", "".join(sections)):
            numbers = re.findall(r"(\d[\d,]*(?:\.\d+)?)(?: ([KM])iB)?", limit)
            if limit != "Limit":
                rows[name] = [
                    int(float(number.replace(",", "")) * {"": 1, "K": 2**10, "M": 2**20}[unit])
                    for number, unit in numbers
                ]
    return rows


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


@case("Nesting of an instance", GRPC)
def nested_extra(c: Client, size: int) -> bool:
    return register(c, extra='{"e":' + "[" * (size - 1) + "]" * (size - 1) + "}")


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


def apply_route(c: Client, route: dict[str, Any], hosts: Sequence[str] = ("web",)) -> bool:
    resource = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": "web"},
        "spec": {"hosts": hosts, "http": [route]},
    }
    file = {"name": "route.yaml", "content": json.dumps(resource).encode()}
    return c.rpc(MESH + "Apply", files=[file], dry_run=True)


@case("Destinations of a mesh route", GRPC)
def route_destinations(c: Client, size: int) -> bool:
    targets = [{"destination": {"host": each}, "weight": 1} for each in names(size)]
    return apply_route(c, {"route": targets})


@case("HTTP matches of a mesh resource", GRPC)
def route_matches(c: Client, size: int) -> bool:
    matches = [{"uri": {"prefix": f"/{each}"}} for each in names(size)]
    return apply_route(c, {"match": matches, "route": [{"destination": {"host": "web"}}]})


@case("HTTP routes of a mesh resource, with one copy for each match and host", GRPC, overhead=2**21)
def route_copies(c: Client, size: int) -> bool:
    hosts, values, value_bytes = 4, 4, 16_000
    matches = names(-(-size // (hosts * values * value_bytes)))
    route = {
        "match": [{"uri": {"prefix": f"/{each}"}} for each in matches],
        "route": [{"destination": {"host": "web"}}],
        "headers": {"request": {"add": dict.fromkeys(names(values), "x" * value_bytes)}},
    }
    return apply_route(c, route, [*names(hosts)])


@case("Headers that a mesh route adds to a request or response", GRPC)
def route_headers(c: Client, size: int) -> bool:
    headers = {"request": {"add": dict.fromkeys(names(size), "x" * 1000)}}
    return apply_route(c, {"route": [{"destination": {"host": "web"}}], "headers": headers})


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
