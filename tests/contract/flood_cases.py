"""For each operation that can be expensive, the smallest request with the largest effect."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice
from random import Random
from typing import Any, NamedTuple
from urllib.parse import quote

import dns.message
import dns.query
from envoy.service.discovery.v3 import discovery_pb2

from kvstore.base.protobuf_wire import bytes_field
from kvstore.pb import rpc_pb2
from tests.contract.declarations import DNS, HTTP
from tests.contract.flood_client import (
    INSTANCE_BYTES,
    REJECTED,
    TIMEOUT_S,
    VALUE_BYTES,
    FloodClient,
    request_of,
    span,
    total,
)
from tests.contract.limit_cases import discovery, encoded
from tests.contract.metered_client import CONSUL, EUREKA
from tests.contract.operations import RPC_PATHS
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk

Send = Callable[[FloodClient], int]
SERVED, SOME_REJECTED, ANY = "served", "some rejected", "any"
"""What must become of the requests: all succeed in turn, the member reaches a limit, or either."""
LEASE = 1
WIDE = {"service": "wide"}
LONG_NAME_BYTES = 10_000
MAX_VALUE_BYTES = 1_000_000


class Flood(NamedTuple):
    name: str
    operations: tuple[str, ...]
    send: Send
    expected: str
    prepare: Callable[[FloodClient], None]
    """Stores what the requests need. It runs once for all floods that share it."""
    share: float
    """The least size of a response that is served, as a share of `Size.data_bytes`."""
    is_quick: bool
    """Whether its small size is part of every run."""


FLOODS: list[Flood] = []


def flood(
    *operations: str,
    on: Callable[[FloodClient], None] = lambda _: None,
    expected: str = SERVED,
    share: float = 0.0,
    quick: bool = True,
) -> Callable[[Send], Send]:
    def add(send: Send) -> Send:
        FLOODS.append(Flood(send.__name__, operations, send, expected, on, share, quick))
        return send

    return add


# ---- data ----------------------------------------------------------------------------------------


def _keys(c: FloodClient, prefix: str) -> list[bytes]:
    return [f"{prefix}/{at:05}".encode() for at in range(c.size.values)]


def values(c: FloodClient) -> None:
    c.put_all(_keys(c, "values"), bytes(VALUE_BYTES))


def doomed_values(c: FloodClient) -> None:
    c.put_all(_keys(c, "doomed"), bytes(VALUE_BYTES))


def history(c: FloodClient) -> None:
    """Deletes large values in one revision."""
    c.put_all(_keys(c, "history"), bytes(VALUE_BYTES))
    c.member.rpc(RPC_PATHS["KV/DeleteRange"], **span("history"))


def long_keys(c: FloodClient) -> None:
    """Attaches long keys to a lease."""
    c.member.rpc(RPC_PATHS["Lease/LeaseGrant"], ID=LEASE, TTL=86_400)
    count = c.size.data_bytes // 4 // LONG_NAME_BYTES
    c.put_all(
        [(b"long/%05d" % at).ljust(LONG_NAME_BYTES, b"k") for at in range(count)], lease=LEASE
    )


def large_leader(c: FloodClient) -> None:
    c.member.rpc(RPC_PATHS["KV/Put"], key=b"large/leader", value=bytes(MAX_VALUE_BYTES))


def _entries(c: FloodClient) -> list[dict[str, bytes]]:
    """Returns a configuration that cannot be compressed. At full size, it is the largest."""
    values = Random(c.number)
    count = c.size.data_bytes // 5_000
    return [{"name": b"%05d" % at, "value": values.randbytes(200)} for at in range(count)]


def configuration(c: FloodClient) -> None:
    assert c.rpc("Config/Apply", prefix=b"config/", entries=_entries(c)) != REJECTED


def leases(c: FloodClient) -> None:
    for _ in range(c.size.values * 10):
        c.member.rpc(RPC_PATHS["Lease/LeaseGrant"], TTL=86_400)


def consul_values(c: FloodClient) -> None:
    for at in range(c.size.values):
        assert c.consul(f"kv/tree/{at:05}", bytes(VALUE_BYTES)) != REJECTED


def consul_records(c: FloodClient) -> None:
    for at in range(min(c.size.values, 256)):
        assert c.consul("event/fire/e", bytes(60_000)) != REJECTED
        assert c.consul("session/create", {"Name": "x" * VALUE_BYTES, "NodeChecks": []}) != REJECTED
        query = {"Name": f"q{at}", "Service": {"Service": "wide", "Tags": [f"!t{at}"]}}
        assert c.http(CONSUL, "POST", "/v1/query", query) != REJECTED


def instances(c: FloodClient) -> None:
    metadata = {f"k{at}": "x" * 500 for at in range(INSTANCE_BYTES // 510)}
    for at in range(c.size.instances):
        body = {"Name": "wide", "ID": f"w{at}", "Address": "127.0.0.1", "Port": at + 1}
        assert c.consul("agent/service/register", body | {"Meta": metadata}) != REJECTED


def znodes(c: FloodClient) -> None:
    count = c.size.data_bytes // 4 // LONG_NAME_BYTES
    children = [zk.create(f"/wide/{at}".ljust(LONG_NAME_BYTES, "n")) for at in range(count)]
    assert c.zookeeper(zk.create("/wide", bytes(1_000_000)), *children) != REJECTED


# ---- reads of keys -------------------------------------------------------------------------------


@flood("grpc KV/Range", on=values, share=1)
def list_values(c: FloodClient) -> int:
    return c.rpc("KV/Range", **span("values"))


@flood("grpc KV/Range", on=values)
def sort_by_value(c: FloodClient) -> int:
    return c.rpc("KV/Range", **span("values"), sort_target="VALUE", sort_order="DESCEND", limit=1)


@flood("grpc KV/RangeStream", on=values, share=1)
def stream_values(c: FloodClient) -> int:
    order = {"sort_target": "MOD"} if c.number % 2 else {}
    return c.rpc("KV/RangeStream", **span("values"), **order)


@flood("grpc KV/Txn", on=values, share=2)
def read_ranges(c: FloodClient) -> int:
    return c.rpc("KV/Txn", success=[{"request_range": span("values")}] * 2)


@flood("grpc KV/Txn", on=values, expected=SOME_REJECTED)
def read_too_many_ranges(c: FloodClient) -> int:
    return c.rpc("KV/Txn", success=[{"request_range": span("values")}] * 128)


def _compare(c: FloodClient) -> dict[str, Any]:
    return {**span("values"), "target": "VALUE", "result": "NOT_EQUAL", "value": b"%d" % c.number}


@flood("grpc KV/Txn", on=values)
def compare_ranges(c: FloodClient) -> int:
    return c.rpc("KV/Txn", compare=[_compare(c)] * 2)


@flood("grpc Watch/Watch", on=history, share=1)
def replay_previous_values(c: FloodClient) -> int:
    create = {**span("history"), "start_revision": 1, "prev_kv": True, "filters": ["NOPUT"]}
    request = request_of("Watch/Watch", create_request=create | {"watch_id": c.number + 1})
    return total(islice(c.stream("Watch/Watch", [request]), 2))


@flood("grpc Lease/LeaseTimeToLive", on=long_keys, share=0.24)
def list_keys_of_lease(c: FloodClient) -> int:
    return c.rpc("Lease/LeaseTimeToLive", ID=LEASE, keys=True)


@flood("grpc Config/Apply", quick=False)
def apply_configurations(c: FloodClient) -> int:
    return c.rpc("Config/Apply", prefix=b"apply/%d/" % c.number, entries=_entries(c))


@flood("grpc Config/Apply", expected=SOME_REJECTED, quick=False)
def apply_empty_entries(c: FloodClient) -> int:
    call = c.channel.unary_stream(RPC_PATHS["Config/Apply"], None, len)
    return total(call(bytes_field(2, b"") * 1_500_000, timeout=TIMEOUT_S))


@flood("grpc Config/Export", "grpc Config/GetVersion", "grpc Config/Rollback", on=configuration)
def read_configuration(c: FloodClient) -> int:
    if c.number % 3 == 0:
        return c.rpc("Config/Rollback", prefix=b"config/", options={"dry_run": True})
    return c.rpc("Config/Export" if c.number % 3 == 1 else "Config/GetVersion", prefix=b"config/")


@flood("ui GET /config/changes", on=configuration, quick=False)
def browse_configuration(c: FloodClient) -> int:
    return c.http(HTTP, "GET", "/api/v1/config/changes?prefix=config/&limit=1000")


@flood("grpc Lease/LeaseLeases", on=leases, quick=False)
def list_leases(c: FloodClient) -> int:
    return c.rpc("Lease/LeaseLeases")


@flood("grpc LeaseOwners/ListLeases", on=leases, quick=False)
def list_leases_with_owners(c: FloodClient) -> int:
    return c.rpc("LeaseOwners/ListLeases")


@flood("grpc Quotas/GetUsage", "ui GET /usage", on=leases, quick=False)
def report_usage(c: FloodClient) -> int:
    if c.number % 2:
        return c.http(HTTP, "GET", "/api/v1/usage")
    return c.rpc("Quotas/GetUsage")


@flood("grpc Election/Leader", on=values)
def find_leader(c: FloodClient) -> int:
    return c.rpc("Election/Leader", name=b"values")


@flood("grpc Maintenance/Hash", "grpc Maintenance/HashKV", on=values, expected=ANY, quick=False)
def hash_store(c: FloodClient) -> int:
    return c.rpc("Maintenance/Hash" if c.number % 2 else "Maintenance/HashKV")


@flood("ui GET /keys", on=long_keys, share=0.24)
def browse_long_keys(c: FloodClient) -> int:
    return c.http(HTTP, "GET", "/api/v1/keys?prefix=long/&limit=10000")


@flood("consul GET kv/", on=consul_values, share=1)
def consul_recurse(c: FloodClient) -> int:
    return c.consul(f"kv/tree?recurse&index={c.number % 2}&client={c.number}")


@flood("consul PUT txn", on=consul_values, expected=SOME_REJECTED, share=1)
def consul_trees(c: FloodClient) -> int:
    """Half of the transactions can never fit. The others also write."""
    trees = [{"KV": {"Verb": "get-tree", "Key": "tree"}}] * (127 if c.number % 2 else 1)
    return c.consul(
        "txn", [*trees, {"KV": {"Verb": "set", "Key": f"t{c.number}", "Value": encoded(1)}}]
    )


@flood(
    *("consul GET event/list", "consul GET session/list", "consul GET session/node/"),
    "consul GET query",
    on=consul_records,
    quick=False,
)
def consul_lists(c: FloodClient) -> int:
    paths = "event/list", "session/list", f"session/node/{c.node_name()}", "query"
    return c.consul(paths[c.number % len(paths)])


@flood("zookeeper GET_CHILDREN", "zookeeper GET_CHILDREN2", on=znodes, share=0.24)
def zookeeper_children(c: FloodClient) -> int:
    return c.zookeeper(zk.get_children("/wide"))


@flood("zookeeper MULTI_READ", on=znodes, share=0.1)
def zookeeper_multi_read(c: FloodClient) -> int:
    return c.zookeeper(zk.multi_read([zk.get_data("/wide")] * min(16, c.size.data_bytes // 10**6)))


# ---- reads of the registry. Each client has its own variant, so that none is cached. ------------


@flood("grpc Registry/GetInstances", on=instances, share=0.2)
def get_instances(c: FloodClient) -> int:
    return c.rpc("Registry/GetInstances", service=WIDE, selection={"prefer_zone": f"z{c.number}"})


@flood("grpc Registry/Watch", on=instances, share=0.2)
def watch_instances(c: FloodClient) -> int:
    request = request_of("Registry/Watch", service=WIDE, selection={"prefer_zone": f"z{c.number}"})
    return total(islice(c.start("Registry/Watch", request.SerializeToString()), 1))


@flood("grpc Registry/History", "ui GET /services/{service}/history", on=instances, share=0.2)
def read_history(c: FloodClient) -> int:
    if c.number % 2:
        return c.http(HTTP, "GET", "/api/v1/services/wide/history?limit=10000")
    return c.rpc("Registry/History", name=WIDE, limit=10_000)


@flood("ui GET /services/{service}", "ui GET /find/{service}", on=instances, share=0.2)
def browse_instances(c: FloodClient) -> int:
    path = "services/wide?limit=10000" if c.number % 2 else f"find/wide?zone=z{c.number}"
    return c.http(HTTP, "GET", f"/api/v1/{path}")


CONSUL_LOOKUPS = {
    "health/service/": ("wide", "Service.ID"),
    "catalog/service/": ("wide", "ServiceID"),
    "catalog/node/": ("{node}", "ID"),
    "catalog/node-services/": ("{node}", "ID"),
    "agent/services": ("", "ID"),
    "agent/health/service/name/": ("wide", "ID"),
}
CONSUL_SUMMARIES = {
    "health/checks/": ("wide", "Name"),
    "health/node/": ("{node}", "Name"),
    "health/state/": ("any", "Name"),
    "agent/checks": ("", "Name"),
    "catalog/services": ("", "ServiceID"),
    "catalog/nodes": ("", "Node"),
}


def _consul_lookup(c: FloodClient, routes: dict[str, tuple[str, str]]) -> int:
    route, (name, field) = list(routes.items())[c.number % len(routes)]
    expression = quote(f'{field} != "{c.number}"')
    return c.consul(f"{route}{name.format(node=c.node_name())}?filter={expression}")


@flood(*(f"consul GET {each}" for each in CONSUL_LOOKUPS), on=instances, share=0.2)
def consul_instances(c: FloodClient) -> int:
    return _consul_lookup(c, CONSUL_LOOKUPS)


@flood(*(f"consul GET {each}" for each in CONSUL_SUMMARIES), on=instances, quick=False)
def consul_summaries(c: FloodClient) -> int:
    return _consul_lookup(c, CONSUL_SUMMARIES)


EUREKA_LISTS = "apps", "apps/delta", "apps/*", "vips/*", "svips/*"


@flood(*(f"eureka GET {each}" for each in EUREKA_LISTS), on=instances)
def eureka_lists(c: FloodClient) -> int:
    path = EUREKA_LISTS[c.number % len(EUREKA_LISTS)].replace("*", "wide")
    return c.http(EUREKA, "GET", f"/eureka/{path}")


@flood("dns query", on=instances)
def dns_records(c: FloodClient) -> int:
    query = dns.message.make_query("wide.service.consul", "SRV")
    response = dns.query.tcp(query, "127.0.0.1", TIMEOUT_S, c.member.ports[DNS])
    return len(response.answer) or REJECTED


# ---- state that clients leave. Together, they ask for twice the account's share. ----------------


def _names(c: FloodClient, size: int) -> list[str]:
    count = c.size.account_bytes // 3 // c.size.clients // size + 1
    return [f"/{c.number}-{at}".ljust(size, "k") for at in range(count)]


@flood("grpc Watch/Watch", expected=SOME_REJECTED)
def leave_watchers(c: FloodClient) -> int:
    keys = _names(c, LONG_NAME_BYTES)
    requests = [request_of("Watch/Watch", create_request={"key": key.encode()}) for key in keys]
    responses = c.stream("Watch/Watch", requests, rpc_pb2.WatchResponse.FromString)
    reasons = {each.cancel_reason for each in islice(responses, len(keys))} - {""}
    assert all("too many watchers" in each for each in reasons), reasons
    return REJECTED if reasons else 0


@flood(
    "grpc Lease/LeaseKeepAlive",
    "grpc Registry/HeartbeatStream",
    expected=SOME_REJECTED,
    quick=False,
)
def leave_streams(c: FloodClient) -> int:
    """Each stream has large headers."""
    name = "Lease/LeaseKeepAlive" if c.number % 2 else "Registry/HeartbeatStream"
    return c.open_streams(name, _names(c, 7000))


@flood("grpc Election/Observe", on=values, expected=SOME_REJECTED)
def leave_observers(c: FloodClient) -> int:
    """Each request is padded with a field that the member does not know."""
    request = request_of("Election/Observe", name=b"values").SerializeToString()
    padded = [request + bytes_field(15, each.encode()) for each in _names(c, 100_000)]
    return min(total(islice(c.start("Election/Observe", each), 1)) for each in padded)


def _calls_to_exhaust(c: FloodClient) -> int:
    """Returns enough calls per client to exhaust the memory if each of them kept a large value."""
    return c.size.growth_bytes // c.size.clients // MAX_VALUE_BYTES + 1


@flood("grpc Election/Observe", on=large_leader)
def observe_large_value(c: FloodClient) -> int:
    request = request_of("Election/Observe", name=b"large").SerializeToString()
    calls = (c.start("Election/Observe", request) for _ in range(_calls_to_exhaust(c)))
    return min(total(islice(call, 1)) for call in calls)


@flood("grpc Lock/Lock", on=large_leader)
def wait_behind_large_value(c: FloodClient) -> int:
    for _ in range(_calls_to_exhaust(c)):
        lease = c.member.rpc(RPC_PATHS["Lease/LeaseGrant"], TTL=600).ID
        until(partial(_join_queue, c, lease), "a Lock call is admitted", TIMEOUT_S)
    return 0


def _join_queue(c: FloodClient, lease: int) -> bool:
    """Returns False if the call is rejected. Reading the owner's value makes it an expensive write,
    and on a slow host those wait too long for their turn."""
    request = request_of("Lock/Lock", name=b"large", lease=lease)
    call = c.start("Lock/Lock", request.SerializeToString())
    read = partial(c.member.rpc, RPC_PATHS["KV/Range"], key=b"large/%x" % lease)
    until(lambda: call.done() or read().count, "the waiter is queued", TIMEOUT_S)
    if not call.done():
        return True
    assert total(call) == REJECTED
    return False


@flood("grpc Lock/Lock", "grpc Election/Campaign", expected=SOME_REJECTED)
def leave_waiters(c: FloodClient) -> int:
    """Adds waiters, padded like observers, until one is rejected."""
    name = "Lock/Lock" if c.number % 2 else "Election/Campaign"
    request = request_of(name, name=b"queue").SerializeToString() + bytes_field(15, bytes(100_000))
    calls = []

    def is_rejected() -> bool:
        calls.append(c.start(name, request))
        return any(each.done() and total(each) == REJECTED for each in calls)

    until(is_rejected, timeout_s=TIMEOUT_S)
    return REJECTED


@flood(
    "grpc AggregatedDiscoveryService/StreamAggregatedResources",
    "grpc AggregatedDiscoveryService/DeltaAggregatedResources",
    expected=SOME_REJECTED,
    quick=False,
)
def leave_subscriptions(c: FloodClient) -> int:
    names, kind = [each[1:] for each in _names(c, 100)][:15_000], "config.cluster.v3.Cluster"
    if c.number % 2:
        request = discovery(
            discovery_pb2.DeltaDiscoveryRequest, kind, resource_names_subscribe=names
        )
        call = c.stream("AggregatedDiscoveryService/DeltaAggregatedResources", [request])
    else:
        request = discovery(discovery_pb2.DiscoveryRequest, kind, resource_names=names)
        call = c.stream("AggregatedDiscoveryService/StreamAggregatedResources", [request])
    return total(islice(call, 1))


@flood(
    *("zookeeper EXISTS", "zookeeper ADD_WATCH", "zookeeper SET_WATCHES2"), expected=SOME_REJECTED
)
def leave_zookeeper_watches(c: FloodClient) -> int:
    kinds: tuple[Callable[[str], bytes], ...] = (
        lambda path: zk.exists(path, watch=True),
        zk.add_persistent_watch,
        lambda path: zk.set_watches2(0, [], [], [path], []),
    )
    # Closed connections return their memory, so each asks for more.
    paths = [path + suffix for path in _names(c, LONG_NAME_BYTES) for suffix in "ab"]
    return c.zookeeper(*map(kinds[c.number % len(kinds)], paths))


# ---- writes --------------------------------------------------------------------------------------

_WRITE = {"request_put": {"key": b"written"}}


@flood("grpc KV/Txn", "grpc KV/Put", on=values, expected=ANY)
def rewrite_values(c: FloodClient) -> int:
    puts = [{"key": key, "ignore_value": True, "prev_kv": True} for key in _keys(c, "values")[:16]]
    if c.number % 2:
        return c.rpc("KV/Put", **puts[0])
    return c.rpc("KV/Txn", success=[{"request_put": each} for each in puts])


@flood("grpc KV/Txn", on=values, expected=SOME_REJECTED)
def nest_range_compares(c: FloodClient) -> int:
    nested = {"request_txn": {"compare": [_compare(c)] * 32}}
    return c.rpc("KV/Txn", success=[_WRITE, *[nested] * 32])


@flood("grpc KV/Txn", on=values, expected=ANY, share=1)
def read_ranges_and_write(c: FloodClient) -> int:
    ranges = [{"request_range": span("values")}] * (127 if c.number % 2 else 1)
    return c.rpc("KV/Txn", success=[*ranges, _WRITE])


@flood("grpc KV/DeleteRange", on=doomed_values, expected=ANY)
def delete_with_previous_values(c: FloodClient) -> int:
    return c.rpc("KV/DeleteRange", **span("doomed"), prev_kv=True)


@flood("grpc Lease/LeaseRevoke", expected=ANY, quick=False)
def revoke_many_keys(c: FloodClient) -> int:
    lease = c.member.rpc(RPC_PATHS["Lease/LeaseGrant"], TTL=86_400).ID
    c.put_all([b"leased/%d/%d" % (c.number, at) for at in range(c.size.values)], lease=lease)
    return c.rpc("Lease/LeaseRevoke", ID=lease)


@flood("zookeeper MULTI", "zookeeper SET_ACL", on=znodes, expected=ANY)
def rewrite_znode(c: FloodClient) -> int:
    """A change of its ACL stores a node's data again, and a check reads it."""
    if c.number % 4:
        return c.zookeeper(zk.multi([zk.check("/wide")] * 1000))
    return c.zookeeper(zk.set_acl("/wide", zk.OPEN_ACL))
