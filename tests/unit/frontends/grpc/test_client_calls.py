"""Replays the calls that real etcd clients make, and checks what each expects in the responses.

Each function models one client at the version whose source was studied. Set KVSTORE_API_TARGET to
run the calls against another server, such as etcd.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc
import pytest

from kvstore.client.keys import prefix_end
from kvstore.pb import rpc_pb2, v3election_pb2
from tests.unit.frontends.grpc.client import (
    Bidi,
    Client,
    create,
    created,
    event,
    op_delete,
    op_put,
    op_range,
    op_txn,
    pairs,
)

R, C = rpc_pb2.RangeRequest, rpc_pb2.Compare
PUTS, DELETES = [rpc_pb2.WatchCreateRequest.NODELETE], [rpc_pb2.WatchCreateRequest.NOPUT]
VERSION = {"client-api-version": "3.8.0"}
WITH_LEADER = {"hasleader": "true"}
OLD = 10**9
"""Higher than any revision that a test reaches."""

CLIENTS: dict[str, Callable[[Client], None]] = {}


def calls(name: str, **headers: str) -> Callable[[Callable[[Client], None]], None]:
    """Registers a client that sends these headers with every call."""

    def add(client: Callable[[Client], None]) -> None:
        CLIENTS[name] = lambda wire: client(Client(wire.channel, tuple(headers.items())))

    return add


def top(prefix: bytes, target: int, order: int = R.ASCEND, **more: Any) -> dict[str, Any]:
    """Returns the range arguments for the first key of a prefix in some order, as the Go client
    builds them."""
    found = {"range_end": prefix_end(prefix), "limit": 1}
    return {"key": prefix, **found, "sort_target": target, "sort_order": order, **more}


def unchanged(key: bytes, revision: int) -> C:
    return C(key=key, target=C.MOD, mod_revision=revision)


def keep_alive(stream: Bidi, lease: int) -> int:
    """Renews a lease and returns its TTL."""
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
    response = stream.receive()
    assert lease == response.ID
    return int(response.TTL)


def cancel(stream: Bidi, watch_id: int) -> None:
    stream.send(rpc_pb2.WatchRequest(cancel_request={"watch_id": watch_id}))
    last = stream.receive()
    assert (last.canceled, last.created, last.watch_id) == (True, False, watch_id)


def progress(stream: Bidi) -> Any:
    stream.send(rpc_pb2.WatchRequest(progress_request={}))
    message = stream.receive()
    assert not (message.events or message.created or message.canceled)
    return message


# ---- Go: etcd's own client 3.8.0-alpha.0 --------------------------------------------------------


@calls("Go, etcd 3.8: endpoints and versions", **VERSION)
def _go_endpoints(wire: Client) -> None:
    members = wire.cluster("MemberList", linearizable=True).members
    assert all(member.clientURLs and member.name for member in members)
    major, minor, *_ = wire.maintenance("Status").version.split(".")
    assert (int(major), int(minor)) >= (3, 4), "`reject-old-cluster` rejects older versions"


@calls("Go, etcd 3.8: watch and keep-alive", **VERSION, **WITH_LEADER)
def _go_streams(wire: Client) -> None:
    revision = wire.put(b"go/a", b"1").header.revision
    stream = wire.watch_stream()
    stream.send(create(b"go/", prefix_end(b"go/"), start_revision=revision, prev_kv=True))
    first = stream.receive()
    assert first.created and not first.canceled and first.header.revision >= revision
    assert event(stream.receive()) == (0, b"go/a", b"1")
    assert progress(stream).watch_id == -1, "-1 addresses every watch on the stream"
    stream.send(create(b"go/a", fragment=True, progress_notify=True))
    second = stream.receive()
    assert second.created and second.watch_id != first.watch_id
    cancel(stream, second.watch_id)
    stream.finish()
    alive = wire.keep_alive_stream()
    lease = wire.grant(60).ID
    assert keep_alive(alive, lease) == 60
    assert wire.time_to_live(lease, keys=True).grantedTTL == 60
    wire.revoke(lease)
    assert keep_alive(alive, lease) == 0, "TTL 0 means that the lease is gone"
    assert wire.time_to_live(lease).TTL == -1


@calls("Go, etcd 3.8: concurrency.Mutex", **VERSION)
def _go_mutex(wire: Client) -> None:
    owner = op_range(**top(b"mutex/", R.CREATE))

    def acquire(lease: int) -> tuple[bytes, Any]:
        mine = b"mutex/%x" % lease
        put, get = op_put(mine, lease=lease), op_range(mine)
        return mine, wire.txn([created(mine, 0)], [put, owner], [get, owner])

    lease, other = (wire.grant(60).ID for _ in range(2))
    mine, first = acquire(lease)
    assert first.responses[1].response_range.kvs[0].create_revision == first.header.revision
    _, again = acquire(lease)
    assert not again.succeeded
    assert again.responses[0].response_range.kvs[0].create_revision == first.header.revision
    theirs, second = acquire(other)
    assert second.responses[1].response_range.kvs[0].key == mine
    before = top(b"mutex/", R.CREATE, R.DESCEND, max_create_revision=second.header.revision - 1)
    found = wire.range(**before)
    assert [kv.key for kv in found.kvs] == [mine]
    stream = wire.watch_stream()
    stream.send(create(mine, start_revision=found.header.revision))
    assert stream.receive().created
    wire.revoke(lease)
    assert event(stream.receive())[:2] == (1, mine)
    assert wire.range(**before).kvs == []
    assert len(wire.range(theirs).kvs) == 1
    assert wire.delete(theirs).deleted == 1


@calls("Go, etcd 3.8: concurrency.Election", **VERSION)
def _go_election(wire: Client) -> None:
    lease = wire.grant(60).ID
    mine = b"election/%x" % lease
    stream = wire.watch_stream()
    unclaimed = wire.range(**top(b"election/", R.CREATE))
    assert unclaimed.kvs == []
    from_now = {"start_revision": unclaimed.header.revision}
    stream.send(create(b"election/", prefix_end(b"election/"), **from_now))
    assert stream.receive().created
    put = op_put(mine, b"one", lease=lease)
    won = wire.txn([created(mine, 0)], [put], [op_range(mine)])
    assert event(stream.receive()) == (0, mine, b"one")
    ours = created(mine, won.header.revision)
    assert wire.txn([ours], [op_put(mine, b"two", lease=lease)]).succeeded
    assert pairs(wire.range(**top(b"election/", R.CREATE))) == [(mine, b"two")]
    assert wire.txn([ours], [op_delete(mine)]).succeeded
    assert not wire.txn([ours], [op_put(mine, b"three", lease=lease)]).succeeded


@calls("Go, etcd 3.8: concurrency.STM", **VERSION)
def _go_stm(wire: Client) -> None:
    first = wire.txn(success=[op_range(b"stm/a"), op_range(b"stm/b")])
    revision = first.header.revision
    assert [each.response_range.kvs[:] for each in first.responses] == [[], []]
    late = {"revision": revision, "serializable": True}
    assert wire.range(b"stm/c", **late).kvs == []
    reads = [unchanged(key, 0) for key in (b"stm/a", b"stm/b")]
    written = C(key=b"stm/a", target=C.MOD, result=C.LESS, mod_revision=revision + 1)
    assert wire.txn([*reads, written], [op_put(b"stm/a", b"1")]).succeeded
    conflict = wire.txn([*reads, written], [op_put(b"stm/a", b"2")], [op_range(b"stm/a")])
    assert (conflict.succeeded, pairs(conflict.responses[0].response_range)) == (
        False,
        [(b"stm/a", b"1")],
    )


@calls("Go, etcd 3.8: recipes", **VERSION)
def _go_recipes(wire: Client) -> None:
    """Queues, barriers and the read-write lock."""

    def put_new(key: bytes, **fields: Any) -> bool:
        absent = C(key=key, target=C.VERSION, version=0)
        return bool(wire.txn([absent], [op_put(key, **fields)]).succeeded)

    assert put_new(b"queue/1", value=b"a") and put_new(b"queue/2", value=b"b")
    assert not put_new(b"queue/1")
    found = wire.range(**top(b"queue", R.MOD))
    assert (pairs(found), found.more) == ([(b"queue/1", b"a")], True)
    claim = [unchanged(b"queue/1", found.kvs[0].mod_revision)], [op_delete(b"queue/1")]
    assert [wire.txn(*claim).succeeded for _ in range(2)] == [True, False]

    def enqueue(text: bytes) -> bytes:
        last = wire.range(**top(b"priority/00007", R.KEY, R.DESCEND))
        number = int(last.kvs[0].key.split(b"/")[-1]) + 1 if last.kvs else 0
        key, base = b"priority/00007/%016d" % number, b"__priority/00007"
        older = C(key=base, target=C.MOD, result=C.LESS, mod_revision=last.header.revision + 1)
        assert wire.txn([older], [op_put(base), op_put(key, text)]).succeeded
        return key

    assert enqueue(b"x") < enqueue(b"y")
    assert pairs(wire.range(**top(b"priority/", R.KEY)))[0][1] == b"x"

    lease = wire.grant(60).ID
    assert put_new(b"rw/read/1", lease=lease) and put_new(b"rw/write/2", lease=lease)
    mine = wire.range(b"rw/write/2").kvs[0].mod_revision
    blocking = top(b"rw/", R.MOD, R.DESCEND, max_mod_revision=mine - 1)
    assert [kv.key for kv in wire.range(**blocking).kvs] == [b"rw/read/1"]
    waiters = {"sort_target": R.CREATE, "sort_order": R.ASCEND}
    entered = wire.range(b"rw/", prefix_end(b"rw/"), **waiters)
    assert [kv.key for kv in entered.kvs] == [b"rw/read/1", b"rw/write/2"]


@calls("Go, etcd 3.8: leasing", **VERSION)
def _go_leasing(wire: Client) -> None:
    """The leasing client caches keys and is asked to release them."""
    lease = wire.grant(60).ID
    wire.put(b"cached", b"1")
    unleased = C(key=b"cached", target=C.LEASE, lease=0)
    taken = wire.txn(
        [created(b"leasing/cached", 0), unleased],
        [op_range(b"cached"), op_put(b"leasing/cached", lease=lease)],
        [op_range(b"cached"), op_range(b"leasing/cached")],
    )
    assert taken.succeeded and pairs(taken.responses[0].response_range) == [(b"cached", b"1")]
    unclaimed = C(
        key=b"leasing/cached", target=C.CREATE, result=C.LESS, create_revision=taken.header.revision
    )
    revoke = op_put(b"leasing/cached", b"REVOKE", ignore_lease=True)
    assert not wire.txn([unclaimed], [op_put(b"cached", b"2")], [revoke]).succeeded
    asked = wire.range(b"leasing/cached").kvs[0]
    assert (asked.value, asked.lease) == (b"REVOKE", lease)
    all_of_them = C(
        key=b"leasing/", range_end=prefix_end(b"leasing/"), target=C.CREATE, result=C.LESS,
        create_revision=OLD,
    )  # fmt: skip
    whole = [op_range(b"cached", prefix_end(b"cached"), keys_only=True), op_delete(b"cached")]
    assert wire.txn([all_of_them], whole).responses[1].response_delete_range.deleted == 1


@calls("Go, etcd 3.8: mirror.Syncer", **VERSION)
def _go_mirror(wire: Client) -> None:
    for number in range(3):
        wire.put(b"mirror/%d" % number)
    now = wire.range(b"mirror/").header.revision
    key, seen = b"mirror/", []
    while key:
        how = {"revision": now, "sort_order": R.ASCEND, "limit": 2}
        page = wire.range(key, prefix_end(b"mirror/"), **how)
        seen += [kv.key for kv in page.kvs]
        key = seen[-1] + b"\0" if page.more else b""
    assert seen == [b"mirror/0", b"mirror/1", b"mirror/2"]


@calls("Go, etcd 3.8: naming.resolver", **VERSION, **WITH_LEADER)
def _go_resolver(wire: Client) -> None:
    """gRPC's `etcd:///shop` resolver and the endpoint manager."""
    message = b'{"Op":0,"Addr":"127.0.0.1:1","Metadata":null}'
    put = op_put(b"shop/1", message, lease=wire.grant(60).ID)
    assert wire.txn(success=[put]).succeeded, "a transaction without comparisons"
    found = wire.range(b"shop/", prefix_end(b"shop/"), serializable=True)
    assert pairs(found) == [(b"shop/1", message)]
    stream = wire.watch_stream()
    after = found.header.revision + 1
    stream.send(create(b"shop/", prefix_end(b"shop/"), start_revision=after))
    assert stream.receive().created
    wire.txn(success=[op_delete(b"shop/1")])
    assert event(stream.receive()) == (1, b"shop/1", b"")


# ---- Applications built on the Go client --------------------------------------------------------


@calls("Kubernetes' API server 0.37", **VERSION, **WITH_LEADER)
def _kubernetes(wire: Client) -> None:
    pods = b"/registry/pods/"
    wire.maintenance("Status")
    assert wire.range(b"/registry/health").count == 0

    def write(key: bytes, value: bytes, revision: int, lease: int = 0) -> Any:
        put = [op_put(key, value, lease=lease)]
        return wire.txn([unchanged(key, revision)], put, [op_range(key)])

    made = write(pods + b"shop/a", b"1", 0, wire.grant(60).ID)
    assert made.succeeded
    stale = write(pods + b"shop/a", b"2", 0)
    assert stale.responses[0].response_range.kvs[0].mod_revision == made.header.revision
    write(pods + b"shop/b", b"1", 0)
    assert wire.range(pods + b"shop/a", limit=1).kvs[0].value == b"1"
    page = wire.range(pods, prefix_end(pods), limit=1)
    assert (page.count, page.more, len(page.kvs)) == (2, True, 1)
    revision = page.header.revision
    rest = wire.range(page.kvs[0].key + b"\0", prefix_end(pods), limit=1, revision=revision)
    assert (rest.count, rest.more, rest.kvs[0].key) == (1, False, pods + b"shop/b")
    assert wire.range(pods, prefix_end(pods), count_only=True).count == 2
    assert wire.range(pods, prefix_end(pods), keys_only=True).kvs[0].value == b""

    stream = wire.watch_stream()
    how = {"start_revision": revision + 1, "prev_kv": True, "progress_notify": True}
    stream.send(create(pods, prefix_end(pods), **how))
    assert stream.receive().created
    stream.send(rpc_pb2.WatchRequest(progress_request={}))
    # As in etcd since 3.6.2. Older versions send progress below the start revision.
    assert stream.receives_nothing(), "no progress notification may precede the start revision"
    gone = wire.txn(
        [unchanged(pods + b"shop/a", made.header.revision)], [op_delete(pods + b"shop/a")]
    )
    assert gone.succeeded
    message = stream.receive().events[0]
    assert (message.type, message.prev_kv.value, message.kv.mod_revision) == (
        1,
        b"1",
        gone.header.revision,
    )
    assert progress(stream).header.revision >= gone.header.revision

    key = b"compact_rev_key"
    count = C(key=key, target=C.VERSION, version=0)
    mark = op_put(key, b"%d" % revision)
    assert wire.txn([count], [mark], [op_range(key)]).succeeded
    lost = wire.txn([count], [mark], [op_range(key)])
    assert pairs(lost.responses[0].response_range) == [(key, b"%d" % revision)]


@calls("CoreDNS 1.14, plugin etcd", **VERSION)
def _coredns(wire: Client) -> None:
    lease = wire.grant(60).ID
    wire.put(b"/skydns/test/shop/x1", b'{"host":"10.0.0.1"}', lease=lease)
    found = wire.range(b"/skydns/test/shop/", prefix_end(b"/skydns/test/shop/"))
    assert (found.count, found.kvs[0].lease) == (1, lease)
    assert 0 < wire.time_to_live(lease).TTL <= 60
    below = b"/skydns/test/shop/x1/"
    assert wire.range(below, prefix_end(below)).count == 0
    assert wire.range(below[:-1]).count == 1


@calls("valkeyrie etcdv3 1.0, as used by Traefik", **VERSION, **WITH_LEADER)
def _valkeyrie(wire: Client) -> None:
    assert wire.txn(success=[op_put(b"traefik/http/a", b"1")]).succeeded
    backwards = {"sort_target": R.KEY, "sort_order": R.DESCEND}
    both = b"traefik", prefix_end(b"traefik")
    found = wire.range(*both, serializable=True, **backwards)
    assert (pairs(found), found.count) == ([(b"traefik/http/a", b"1")], 1)
    stream = wire.watch_stream()
    stream.send(create(*both, start_revision=found.header.revision + 1))
    assert stream.receive().created
    old = unchanged(b"traefik/http/a", found.kvs[0].mod_revision)
    assert wire.txn([old], [op_put(b"traefik/http/a", b"2")]).succeeded
    assert event(stream.receive()) == (0, b"traefik/http/a", b"2")
    assert wire.txn([old], [op_delete(b"traefik/http/a")]).responses == []
    assert (wire.delete(*both).deleted, wire.delete(*both).deleted) == (1, 0)


@calls("confd's main branch, backend etcdv3", **VERSION, **WITH_LEADER)
def _confd(wire: Client) -> None:
    """confd reads 128 prefixes per transaction, and later batches at the revision of the first."""
    wire.put(b"confd/shop/url", b"1")
    many = [b"confd/%d" % number for number in range(127)]
    sorting = {"sort_target": R.KEY, "sort_order": R.DESCEND}

    def read(*prefixes: bytes, revision: int = 0) -> Any:
        how = {**sorting, "revision": revision}
        return wire.txn(success=[op_range(each, prefix_end(each), **how) for each in prefixes])

    first = read(b"confd/shop", *many)
    assert pairs(first.responses[0].response_range) == [(b"confd/shop/url", b"1")]
    revision = first.header.revision
    wire.put(b"confd/shop/url", b"2")
    later = read(b"confd/shop", revision=revision)
    assert pairs(later.responses[0].response_range) == [(b"confd/shop/url", b"1")]
    stream = wire.watch_stream()
    stream.send(create(b"confd/shop", prefix_end(b"confd/shop"), start_revision=revision + 1))
    assert stream.receive().header.revision > revision
    assert event(stream.receive()) == (0, b"confd/shop/url", b"2")


@calls("Vault 1.21, storage etcd", **VERSION)
def _vault(wire: Client) -> None:
    """Vault's lock is a `concurrency.Mutex` whose key holds a value."""
    wire.cluster("MemberList", linearizable=True)
    wire.put(b"/vault/core/seal-config", b"{}")
    wire.put(b"/vault/core/hsm/x", b"1")
    names = wire.range(b"/vault/core/", b"/vault/core0", keys_only=True)
    assert pairs(names) == [(b"/vault/core/hsm/x", b""), (b"/vault/core/seal-config", b"")]
    lease = wire.grant(15).ID
    wire.put(b"/vault/core/lock/%x" % lease, b"node-1", lease=lease)
    holders = {"sort_target": R.CREATE, "sort_order": R.ASCEND}
    held = wire.range(b"/vault/core/lock", b"/vault/core/locl", **holders)
    assert held.kvs[0].value == b"node-1"


# ---- Other languages ----------------------------------------------------------------------------


@calls("Java, jetcd 0.8.6", **WITH_LEADER)
def _jetcd(wire: Client) -> None:
    kept = wire.put(b"jetcd/a", b"1", prev_kv=True)
    assert not kept.HasField("prev_kv")
    assert wire.put(b"jetcd/a", b"2", prev_kv=True).prev_kv.value == b"1"
    how = {"sort_order": R.NONE, "sort_target": R.KEY, "limit": 0, "revision": 0}
    assert wire.range(b"jetcd/a", **how).kvs[0].version == 2
    # jetcd sends a one-off keep-alive twice.
    lease = wire.grant(60).ID
    alive = wire.keep_alive_stream()
    request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
    alive.send(request)
    alive.send(request)
    alive.finish()
    assert [alive.receive().TTL, alive.receive().TTL, alive.receive()] == [60, 60, None]
    held = wire.lock(b"jetcd/lock", lease)
    assert held.key.startswith(b"jetcd/lock/")
    wire.unlock(held.key)
    leader = wire.election("Campaign", name=b"jetcd/boss", value=b"me", lease=lease).leader
    assert leader.name == b"jetcd/boss" and leader.lease == lease and leader.rev
    observed = next(iter(wire.observe(b"jetcd/boss")))
    assert observed.kv.value == b"me"
    wire.election("Proclaim", leader=leader, value=b"still me")
    assert wire.election("Leader", name=b"jetcd/boss").kv.value == b"still me"
    wire.election("Resign", leader=leader)
    with pytest.raises(grpc.RpcError, match="election: no leader"):
        wire.election("Leader", name=b"jetcd/boss")
    assert wire.maintenance("Alarm", action="GET", alarm="NONE", memberID=0).alarms == []


@calls("Node, etcd3 1.1.2")
def _node(wire: Client) -> None:
    """All watches share one stream, and each is created after the previous one has its ID."""
    both = b"node/", b"node0"
    stream = wire.watch_stream()
    ids = []
    for filters in ([], DELETES):
        stream.send(create(*both, progress_notify=True, filters=filters))
        first = stream.receive()
        assert first.created and not first.canceled
        ids.append(first.watch_id)
    lease = wire.grant(30).ID
    mine = created(b"node/lock", 0)
    assert wire.txn([mine], [op_put(b"node/lock", lease=lease)]).succeeded
    assert not wire.txn([mine], [op_put(b"node/lock", lease=lease)]).succeeded
    assert (message := stream.receive()).watch_id == ids[0] and event(message)[0] == 0
    cancel(stream, ids[0])
    wire.revoke(lease)
    assert (message := stream.receive()).watch_id == ids[1] and event(message)[0] == 1
    oldest = {"sort_target": R.CREATE, "sort_order": R.ASCEND, "limit": 1}
    assert wire.range(*both, **oldest).kvs == []
    with pytest.raises(grpc.RpcError, match="requested lease not found"):
        wire.revoke(lease)


def _lock_of_python(wire: Client, key: bytes) -> int:
    """Takes a lock as etcd3 and aetcd do. Both read the revision from the nested response."""
    put = op_put(key, b"\x01\xff", lease=wire.grant(60).ID)
    taken = wire.txn([created(key, 0)], [put], [op_range(key)])
    assert taken.responses[0].response_put.header.revision == taken.header.revision
    lost = wire.txn([created(key, 0)], [put], [op_range(key)])
    revision = lost.responses[0].response_range.kvs[0].mod_revision
    assert revision == taken.header.revision
    return revision


@calls("Python, etcd3 0.12.0")
def _python(wire: Client) -> None:
    revision = _lock_of_python(wire, b"/locks/etcd3")
    stream = wire.watch_stream()
    stream.send(create(b"/locks/etcd3", start_revision=revision + 1))
    watch = stream.receive()
    assert watch.created and not watch.compact_revision
    mine = C(key=b"/locks/etcd3", target=C.VALUE, value=b"\x01\xff")
    assert wire.txn([mine], [op_delete(b"/locks/etcd3")]).succeeded
    assert event(stream.receive())[0] == 1
    inner = op_txn(success=[op_range(b"/locks/etcd3")])
    assert wire.txn(success=[inner]).responses[0].response_txn.succeeded
    status = wire.maintenance("Status")
    assert status.leader in {member.ID for member in wire.cluster("MemberList").members}


@calls("Python, aetcd 1.0.0rc3")
def _aetcd(wire: Client) -> None:
    revision = _lock_of_python(wire, b"aetcd/lock")
    stream = wire.watch_stream()
    how = {"start_revision": revision + 1, "filters": DELETES, "watch_id": 7}
    stream.send(create(b"aetcd/lock", **how))
    assert (stream.receive().watch_id, wire.delete(b"aetcd/lock", prev_kv=True).deleted) == (7, 1)
    assert event(stream.receive())[0] == 1


@calls("Rust, etcd-client 0.19", **WITH_LEADER)
def _rust(wire: Client) -> None:
    lease = wire.grant(60).ID
    assert keep_alive(wire.keep_alive_stream(), lease) == 60
    assert lease in {each.ID for each in wire.leases().leases}
    held = wire.lock(b"rust/lock", lease)
    wire.unlock(held.key)
    key = wire.election("Campaign", name=b"rust/boss", value=b"1", lease=lease).leader
    assert isinstance(key, v3election_pb2.LeaderKey)
    wire.election("Resign", leader=key)
    stream = wire.watch_stream()
    stream.send(create(b"rust/", b"\0"))
    assert stream.receive().created
    progress(stream)


@calls("Lua, lua-resty-etcd 1.10.5 over gRPC")
def _lua(wire: Client) -> None:
    """Like grpcurl, this client half-closes the watch after the request and keeps reading."""
    stream = wire.watch_stream()
    stream.send(create(b"/apisix/", prefix_end(b"/apisix/"), filters=PUTS))
    stream.finish()
    assert stream.receive().created
    wire.put(b"/apisix/routes/1", b"{}")
    assert event(stream.receive()) == (0, b"/apisix/routes/1", b"{}")
    stream.cancel()


@pytest.mark.parametrize("name", CLIENTS)
def test_client_gets_expected_responses(client: Client, name: str) -> None:
    CLIENTS[name](client)
