"""No request holds the event loop for long, whether it is just within a limit or just beyond it.

The cases are generated from the manual's tables of limits, and take their sizes from there. A row
without a case fails. Every run counts the calls in each loop iteration, and allows ten times the
CPU time, which covers work in C. Nightly runs allow no more than the budget.
"""

from __future__ import annotations

import base64
import json
import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any
from urllib.parse import quote

import grpc
import pytest

from kvstore.frontends.grpc.service import message_types
from tests.contract.declarations import GRPC, LISTENERS
from tests.contract.drivers import new_name
from tests.contract.limit_cases import (
    CASES,
    LIMITS_OF,
    NOT_SIZES,
    Case,
    addresses,
    consul_service,
    documented_limits,
    filtered,
    message,
    names,
    new_node,
    register,
    rules,
    watch_filters,
    xds_delta,
    xds_delta_names,
    xds_names,
    xds_secrets,
)
from tests.contract.metered_client import (
    CONSUL,
    GATEWAY,
    KEEP_ALIVE,
    KV,
    MESH,
    REGISTRY,
    ROOT,
    WATCH,
    ZOOKEEPER,
    Client,
    metered,
)
from tests.support.sizes import nightly, sized
from tests.support.time_limits import until, within_s
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.zookeeper.sessions import event_of

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(600)]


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
                session.socket.sendall(b"".join(map(zk.frame, requests, (1, 2), strict=False)))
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
    copied = pairs[:44]  # One write may copy 64 MiB.
    puts = [
        {"request_put": {"key": key, "ignore_value": True, "prev_kv": True}} for key, _ in copied
    ]
    result = call("Txn", success=puts)
    assert of(each.response_put.prev_kv for each in result.responses) == copied
    deleted = call("DeleteRange", **span, prev_kv=True)
    assert (deleted.deleted, of(deleted.prev_kvs)) == (keys, pairs)

    def recorded() -> list[dict[str, Any]]:
        revisions = [each.header.revision for each in (outer, result, deleted)]
        lines = [each for each in client.member.audit_lines() if each.get("revision") in revisions]
        return lines if len(lines) == 3 else []

    of_nested, of_txn, of_deletion = until(recorded, "the writes are recorded")
    assert [each["action"] for each in of_nested["changes"]] == ["put"]
    assert (len(of_txn["changes"]), of_txn["succeeded"], of_deletion["deleted"]) == (
        len(copied),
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
