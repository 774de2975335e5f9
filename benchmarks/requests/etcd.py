"""The etcd requests of Kubernetes, Vault, Traefik and Patroni, compared with etcd."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from google.protobuf.json_format import MessageToDict

from benchmarks.calls import value_of
from benchmarks.comparison.session import Session
from benchmarks.generator.requests import key_of
from benchmarks.requests.loads import HOT, Http, Rpc, after_change, sequential, stream
from benchmarks.requests.targets import FLAGS, Members, Row, Target, measure
from benchmarks.sides import kinds, version_of
from kvstore.pb import rpc_pb2 as pb
from tests.support.servers import Cluster, make_cluster

_KV, _LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/"
_VALUE = value_of(512)
_LEASE_ID = 1
_PAGE = 500
_LOAD_BATCH = 50
_ALL = {"key": key_of(0), "range_end": key_of(10**9)}


class Store(Members, Target):
    def __init__(self, session: Session, cluster: Cluster, *, is_etcd: bool) -> None:
        super().__init__(session, cluster, b"bench/")
        self._http_offset = 0 if is_etcd else 2
        self.call(_LEASE + "LeaseGrant", pb.LeaseGrantRequest(ID=_LEASE_ID, TTL=86400))

    def grow(self, size: int) -> None:
        with self.caller() as call:
            for first in range(self.size, size, _LOAD_BATCH):
                keys = map(key_of, range(first, first + _LOAD_BATCH))
                puts = [{"request_put": {"key": key, "value": _VALUE}} for key in keys]
                call(_KV + "Txn", pb.TxnRequest(success=puts).SerializeToString())

    def change(self) -> None:
        self.call(_PUT.path, _PUT.message(0))

    def http(self, _path: str) -> tuple[int, dict[str, str]]:
        credentials = {"Authorization": self.token} if self.token else {}
        return self.port + self._http_offset, {"Content-Type": "application/json", **credentials}


def _key(number: int) -> bytes:
    return key_of(number % (10 * HOT))


def _range(fields: Callable[[int], dict[str, Any]], check: Callable[[Any, int], object]) -> Rpc:
    return Rpc(_KV + "Range", lambda n: pb.RangeRequest(**fields(n)), pb.RangeResponse, check)


def _conditional(key: bytes, result: str, *operations: dict[str, Any]) -> Any:
    """Returns a transaction that compares the key's mod revision with 0."""
    return pb.TxnRequest(
        compare=[{"key": key, "target": "MOD", "result": result, "mod_revision": 0}],
        success=operations,
        failure=[{"request_range": {"key": key}}],
    )


def _update(number: int) -> Any:
    key = _key(number)
    return _conditional(key, "GREATER", {"request_put": {"key": key, "value": _VALUE}})


class _Lock:
    """Acquires and releases a lock as the Go client's mutex does, which Vault uses."""

    @contextmanager
    def connect(self, target: Store) -> Iterator[Callable[[int], bytes]]:
        key = b"bench/lock/1"
        owner = pb.RangeRequest(
            key=b"bench/lock/", range_end=b"bench/lock0", limit=1,
            sort_target="CREATE", sort_order="ASCEND",
        )  # fmt: skip
        put = {"request_put": {"key": key, "lease": _LEASE_ID}}
        acquire = _conditional(key, "EQUAL", put, {"request_range": owner}).SerializeToString()
        release = pb.DeleteRangeRequest(key=key).SerializeToString()

        def send(_number: int) -> bytes:
            response = call(_KV + "Txn", acquire)
            call(_KV + "DeleteRange", release)
            return response

        with target.caller() as call:
            yield send

    def is_valid(self, _target: Store, response: bytes) -> bool:
        txn = pb.TxnResponse.FromString(response)
        return bool(txn.succeeded and txn.responses[1].response_range.count == 1)


class _Watch:
    """Puts a key, and waits for its event in a watch of all keys such as Kubernetes has."""

    @contextmanager
    def connect(self, target: Store) -> Iterator[Callable[[int], bytes]]:
        def send(number: int) -> bytes:
            put(number)
            return receive()

        create = pb.WatchRequest(create_request={**_ALL, "prev_kv": True})
        with (
            stream(target, "/etcdserverpb.Watch/Watch", create, last=False) as receive,
            _PUT.connect(target) as put,
        ):
            receive()
            yield send

    def is_valid(self, _target: Store, response: bytes) -> bool:
        events = pb.WatchResponse.FromString(response).events
        return [event.prev_kv.value for event in events] == [_VALUE]


def _json(path: str, rpc: Rpc, marker: bytes, count: int = 1) -> Row:
    """Returns a row for the same request through the JSON gateway, which Patroni uses."""

    def body(number: int) -> object:
        return MessageToDict(rpc.message(number), preserving_proto_field_name=True)

    return Row(Http(f"/v3/{path}", marker, count, "POST", body).rate)


_GET = _range(lambda n: {"key": _key(n)}, lambda r, _: [kv.value for kv in r.kvs] == [_VALUE])
_PREFIX = _range(
    lambda n: {"key": key_of(n % HOT * 10), "range_end": key_of(n % HOT * 10 + 10)},
    lambda r, _: len(r.kvs) == 10,
)
_FIRST_PAGE = _range(
    lambda _: {**_ALL, "limit": _PAGE}, lambda r, size: (len(r.kvs), r.count) == (_PAGE, size)
)
_COUNT = _range(lambda _: {**_ALL, "count_only": True}, lambda r, size: r.count == size)
_KEYS = _range(lambda _: {**_ALL, "keys_only": True}, lambda r, size: len(r.kvs) == size)
_LIST = _range(lambda _: _ALL, lambda r, size: len(r.kvs) == size)
_PUT = Rpc(
    _KV + "Put",
    lambda n: pb.PutRequest(key=_key(n), value=_VALUE),
    pb.PutResponse,
    lambda r, _: r.header.revision,
)
_UPDATE = Rpc(_KV + "Txn", _update, pb.TxnResponse, lambda r, _: r.succeeded)
_GRANT = Rpc(
    _LEASE + "LeaseGrant",
    lambda _: pb.LeaseGrantRequest(TTL=86400),
    pb.LeaseGrantResponse,
    lambda r, _: r.ID,
)
_KEEP_ALIVE = Rpc(
    _LEASE + "LeaseKeepAlive",
    lambda _: pb.LeaseKeepAliveRequest(ID=_LEASE_ID),
    pb.LeaseKeepAliveResponse,
    lambda r, _: r.TTL > 0,
)
ROWS = {
    "etcd-get": Row(_GET.rate),
    "etcd-get-1": sequential(_GET),
    "etcd-prefix": Row(_PREFIX.rate),
    "etcd-page": after_change(_FIRST_PAGE),
    "etcd-count": after_change(_COUNT),
    "etcd-keys": after_change(_KEYS),
    "etcd-list": after_change(_LIST),
    "etcd-keepalive": Row(_KEEP_ALIVE.rate),
    "etcd-json-prefix": _json("kv/range", _PREFIX, b'"key"', 10),
    "etcd-json-keepalive": _json("lease/keepalive", _KEEP_ALIVE, b'"TTL"'),
    "etcd-json-update": _json("kv/txn", _UPDATE, b'"succeeded"'),
    "etcd-put": Row(_PUT.rate),
    "etcd-update": Row(_UPDATE.rate),
    "etcd-update-1": sequential(_UPDATE),
    "etcd-lock-1": sequential(_Lock()),
    "etcd-watch-1": sequential(_Watch()),
    "etcd-grant-1": sequential(_GRANT),
}


def run(session: Session) -> None:
    with session.scratch() as scratch, ExitStack() as stack:
        clusters = {build: session.members(build, scratch, FLAGS) for build in session.builds}
        if not session.alone:
            _, etcd = kinds()
            session.document.versions["etcd"] = ".".join(map(str, version_of(etcd.version())))
            clusters["etcd"] = make_cluster(scratch / "etcd", size=3, argv=etcd.argv, extra=FLAGS)
        targets = {
            name: Store(session, stack.enter_context(cluster), is_etcd=name == "etcd")
            for name, cluster in clusters.items()
        }
        measure(session, ROWS, targets, "keys")
