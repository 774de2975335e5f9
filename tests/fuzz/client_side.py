"""Fuzz targets for the client's handling of malicious responses, and for the CLI's output of
them."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.cli.exits import CliError
from kvstore.cli.printers import FORMATS, Printer
from kvstore.client import operations, recipes
from kvstore.client.call import Unary
from kvstore.client.errors import KvError, from_status
from kvstore.client.keepalive import KeepAliveSchedule
from kvstore.client.recipes import Bounded, claim, disarm, health, leader, move_leader
from kvstore.client.snapshots import SnapshotCheck
from kvstore.client.txn import Get, Put, Txn
from kvstore.client.values import AlarmType
from kvstore.client.watching import WatchCursor
from kvstore.pb import kv_pb2
from kvstore.pb import rpc_pb2 as pb
from tests.fuzz.protobuf import WORDS, repairer
from tests.fuzz.registry import Feed, Target, stateless
from tests.support.client.recipe_actors import FakeLease

__all__ = ("TARGETS",)

_HEADER = pb.ResponseHeader(cluster_id=1, member_id=2**63, revision=9, raft_term=3)
_PAIR = kv_pb2.KeyValue(
    key=b"k", value=b"v\xff\n", create_revision=3, mod_revision=9, version=2, lease=7
)
_MEMBER = pb.Member(ID=2**63, name="n", peerURLs=["http://a:1"], clientURLs=["http://a:2"])


def _txn_response() -> pb.TxnResponse:
    response = pb.TxnResponse(header=_HEADER, succeeded=True)
    response.responses.add().response_put.header.CopyFrom(_HEADER)
    response.responses.add().response_range.kvs.add().CopyFrom(_PAIR)
    response.responses.add().response_delete_range.deleted = 1
    response.responses.add().response_txn.responses.add().response_range.count = 1
    return response


_RESPONSES: dict[str, Any] = {
    "get": pb.RangeResponse(header=_HEADER, kvs=[_PAIR, _PAIR], more=True, count=2),
    "put": pb.PutResponse(header=_HEADER, prev_kv=_PAIR),
    "del": pb.DeleteRangeResponse(header=_HEADER, deleted=1, prev_kvs=[_PAIR]),
    "txn": _txn_response(),
    "compaction": pb.CompactionResponse(header=_HEADER),
    "grant": pb.LeaseGrantResponse(header=_HEADER, ID=7, TTL=60),
    "revoke": pb.LeaseRevokeResponse(header=_HEADER),
    "keep_alive": pb.LeaseKeepAliveResponse(header=_HEADER, ID=7, TTL=60),
    "time_to_live": pb.LeaseTimeToLiveResponse(
        header=_HEADER, ID=7, TTL=59, grantedTTL=60, keys=[b"k"]
    ),
    "leases": pb.LeaseLeasesResponse(header=_HEADER, leases=[pb.LeaseStatus(ID=7)]),
    "alarms": pb.AlarmResponse(header=_HEADER, alarms=[pb.AlarmMember(memberID=1, alarm=1)]),  # type: ignore[arg-type]
    "members": pb.MemberListResponse(header=_HEADER, members=[_MEMBER]),
    "member_add": pb.MemberAddResponse(header=_HEADER, member=_MEMBER, members=[_MEMBER]),
    "member_remove": pb.MemberRemoveResponse(header=_HEADER, members=[_MEMBER]),
    "member_update": pb.MemberUpdateResponse(header=_HEADER, members=[_MEMBER]),
    "member_promote": pb.MemberPromoteResponse(header=_HEADER, members=[_MEMBER]),
    "status": pb.StatusResponse(
        header=_HEADER, version="3.6.0", dbSize=4096, leader=2**63, raftTerm=3, errors=["bad"]
    ),
    "hash": pb.HashKVResponse(header=_HEADER, hash=2**32 - 1, compact_revision=3),
    "watch": pb.WatchResponse(
        header=_HEADER,
        events=[kv_pb2.Event(kv=_PAIR, prev_kv=_PAIR), kv_pb2.Event(type=1, kv=_PAIR)],  # type: ignore[arg-type]
    ),
    "move_leader": pb.MoveLeaderResponse(header=_HEADER),
    "defragment": pb.DefragmentResponse(header=_HEADER),
    "authenticate": pb.AuthenticateResponse(header=_HEADER, token="t"),
}
"""A valid response for each RPC, keyed by the name that the printers use."""


def _calls() -> dict[str, list[Unary[Any]]]:
    """Returns the client's operations, grouped by response type."""
    txn = Txn().then(Put("k", "v"), Get("k"))
    return {
        "get": [operations.get("k"), operations.range("k", prefix=True), leader("e")],
        "put": [operations.put("k", "v")],
        "del": [operations.delete("k")],
        "txn": [txn.build()],
        "compaction": [operations.compact(3)],
        "grant": [operations.lease_grant(60)],
        "revoke": [operations.lease_revoke(7)],
        "keep_alive": [operations.keep_alive_once(7)],
        "time_to_live": [operations.lease_time_to_live(7)],
        "leases": [operations.leases()],
        "alarms": [operations.alarms()],
        "members": [operations.member_list()],
        "member_add": [operations.member_add(["http://a:1"])],
        "member_remove": [operations.member_remove(1)],
        "member_update": [operations.member_update(1, ["http://a:1"])],
        "member_promote": [operations.member_promote(1)],
        "status": [operations.status(endpoint="a")],
        "hash": [operations.hash_kv()],
        "move_leader": [operations.move_leader_at("a", 1)],
        "defragment": [operations.defragment()],
        "authenticate": [operations.authenticate("u", "p")],
    }


_SIMPLE_FORMAT_ARGS: dict[str, dict[str, Any]] = {
    "compaction": {"revision": 3},
    "revoke": {"lease_id": 7},
    "time_to_live": {"keys": True},
    "member_remove": {"member_id": 1},
    "member_update": {"member_id": 1},
    "member_promote": {"member_id": 1},
    "move_leader": {"old": 1, "new": 2},
}
"""Extra arguments that the `simple` output format needs."""


def _response_feed(kind: str) -> Feed:
    """Returns a feed that converts a response to client values and prints it in every format."""
    message = type(_RESPONSES[kind])
    calls = _calls().get(kind, [])

    def feed(data: bytes) -> None:
        response = message.FromString(data)
        for call in calls:
            call.convert(response)
        printed: Any = [("endpoint", response)] if kind in ("status", "hash") else response
        for form in FORMATS:
            for hexadecimal in (False, True):
                _show(Printer(form, hex=hexadecimal), kind, printed)

    return feed


def _show(printer: Printer, kind: str, response: Any) -> None:
    details = _SIMPLE_FORMAT_ARGS.get(kind, {})
    with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(CliError):
        printer.show(kind, response, **details)


# ---- Streams ----


def _split(data: bytes) -> list[bytes]:
    """Splits an input into stream messages at a separator that no seed contains."""
    return data.split(b"\xfe\xfd")


def _joined(*messages: Any) -> bytes:
    return b"\xfe\xfd".join(each.SerializeToString() for each in messages)


def _feed_watch(data: bytes) -> None:
    """Feeds a watch stream and checks that events with earlier revisions are never delivered."""
    cursor = WatchCursor(pb.WatchCreateRequest(key=b"k", start_revision=4))
    cursor.open_request()
    last = 0
    for chunk in _split(data):
        before = cursor.next_revision
        found = cursor.feed(pb.WatchResponse.FromString(chunk))
        if found is not None and not found.is_progress:
            assert all(event.kv.mod_revision >= before for event in found.events)
            last = max(last, found.revision)
    cursor.open_request()


def _watch_seeds() -> list[bytes]:
    created = pb.WatchResponse(header=_HEADER, created=True)
    event = kv_pb2.Event(kv=_PAIR)
    fragment = pb.WatchResponse(header=_HEADER, events=[event], fragment=True)
    last = pb.WatchResponse(header=_HEADER, events=[event])
    progress = pb.WatchResponse(header=_HEADER)
    over = pb.WatchResponse(header=_HEADER, canceled=True, cancel_reason="no")
    compacted = pb.WatchResponse(canceled=True, compact_revision=7)
    return [
        _joined(created, last, progress),
        _joined(created, fragment, fragment, last),
        _joined(created, over),
        _joined(compacted),
    ]


def _feed_snapshot(data: bytes) -> None:
    check = SnapshotCheck()
    for chunk in _split(data):
        check.feed(pb.SnapshotResponse.FromString(chunk))
    check.finish()


def _snapshot_seeds() -> list[bytes]:
    import hashlib

    content = bytes(1024)
    content += hashlib.sha256(content).digest()
    whole = pb.SnapshotResponse(blob=content, version="3.6.0")
    first = pb.SnapshotResponse(blob=content[:600], remaining_bytes=len(content) - 600)
    return [_joined(whole), _joined(first, pb.SnapshotResponse(blob=content[600:]))]


def _feed_keep_alive(data: bytes) -> None:
    schedule = KeepAliveSchedule()
    schedule.add(7, 60, 0.0)
    for number, chunk in enumerate(_split(data)):
        response = pb.LeaseKeepAliveResponse.FromString(chunk)
        schedule.take_due(100.0 * number)
        schedule.renewed(7, response.TTL, 100.0 * number)
        schedule.next_wake()
        schedule.expired(100.0 * number + 50)


# ---- Operations with several RPCs ----


def _feed_recipes(data: bytes) -> None:
    """Runs lock, election and maintenance recipes, cycling through the input's responses."""
    chunks = _split(data)
    factories: Sequence[Callable[[], Any]] = (
        lambda: claim("lock", 7),
        *_leased_recipes(),
        lambda: health("a", None, lambda: 0.0),
        lambda: disarm(AlarmType.NONE, 0, None),
        lambda: move_leader(["a", "b"], 1, None),
    )
    errors = [_run_recipe(generator(), chunks) for generator in factories]
    first = next((each for each in errors if each is not None), None)
    if all(errors) and first is not None:
        raise first


def _leased_recipes() -> list[Callable[[], Any]]:
    """Returns factories for recipes that use an existing lease."""

    def clock() -> float:
        return 0.0

    lease = FakeLease(7)
    held: dict[str, Any] = {"ttl": 60, "lease": lease}
    return [
        lambda: recipes.WriteLockRecipe("rw", clock, **held).acquire(),
        lambda: recipes.SemaphoreRecipe("s", clock, max_leases=2, **held).acquire(),
        lambda: recipes.DoubleBarrierRecipe("b", clock, count=2, **held).begin(),
        lambda: recipes.QueueRecipe("q", clock, **held).get(),
        lambda: recipes.LockingQueueRecipe("q", clock, **held).get(),
        lambda: recipes.QueueRecipe("q", clock, **held).put("v"),
        lambda: recipes.CounterRecipe("c").add(1),
        lambda: recipes.PartyRecipe("p", clock, **held).join(),
        lambda: recipes.read_tree(b"t/"),
        lambda: _partitioned(recipes.PartitionerRecipe("i", clock, items=["a", "b"], **held)),
    ]


def _partitioned(partitioner: recipes.PartitionerRecipe) -> Any:
    yield from partitioner.join()
    yield from partitioner.acquire()
    yield from partitioner.release()


def _run_recipe(generator: Any, chunks: list[bytes]) -> Exception | None:
    sent: Any = None
    for number in range(12):
        try:
            step = generator.send(sent)
        except StopIteration:
            return None
        except (KvError, DecodeError) as error:
            return error
        sent = None
        while isinstance(step, Bounded):
            step = step.step
        if isinstance(step, Unary):
            try:
                response = step.method.response.FromString(chunks[number % len(chunks)])
            except DecodeError as error:
                return error
            sent = step.convert(response)
    generator.close()
    return None


def _recipe_seeds() -> list[bytes]:
    responses = _RESPONSES
    queue = pb.TxnResponse(header=_HEADER, succeeded=True)
    queue.responses.add().response_put.header.CopyFrom(_HEADER)
    queue.responses.add().response_range.kvs.add().CopyFrom(_PAIR)
    return [
        _joined(queue, pb.RangeResponse(header=_HEADER)),
        _joined(responses["get"], responses["alarms"]),
        _joined(responses["alarms"]),
        _joined(responses["status"], responses["move_leader"]),
        b"",
    ]


def _feed_status(data: bytes) -> None:
    """Converts a gRPC status code and message to an exception."""
    if not data:
        return  # status OK
    error = from_status(data[0] % 16 + 1, data[1:].decode("utf-8", "replace"), write=True)
    raise error


def _repair_each(message: Any) -> Callable[[bytes], bytes]:
    repair = repairer(message)
    return lambda data: b"\xfe\xfd".join(map(repair, _split(data)))


def _stream(name: str, feed: Feed, seeds: Callable[[], list[bytes]], message: Any) -> Target:
    return Target(
        name,
        stateless(feed),
        (KvError, DecodeError),
        seeds,
        (*WORDS, b"\xfe\xfd"),
        repair=None if message is None else _repair_each(message),
        cost=2,
        rejects=name != "",
    )


TARGETS = (
    *(
        Target(
            f"response {kind}",
            stateless(_response_feed(kind)),
            (KvError, DecodeError),
            lambda kind=kind: [_RESPONSES[kind].SerializeToString(), b""],  # type: ignore[misc]
            WORDS,
            repair=repairer(type(_RESPONSES[kind])),
            cost=10,
        )
        for kind in _RESPONSES
    ),
    _stream("watch stream", _feed_watch, _watch_seeds, pb.WatchResponse),
    _stream("snapshot stream", _feed_snapshot, _snapshot_seeds, pb.SnapshotResponse),
    _stream(
        "keep-alive stream",
        _feed_keep_alive,
        lambda: [_joined(_RESPONSES["keep_alive"], _RESPONSES["keep_alive"])],
        pb.LeaseKeepAliveResponse,
    ),
    _stream("recipes", _feed_recipes, _recipe_seeds, pb.TxnResponse),
    Target(
        "RPC status",
        stateless(_feed_status),
        (KvError,),
        lambda: [b"\x0eetcdserver: no leader", b"\x02raft proposal dropped", b"\0", b"\x0bx"],
        (b"rpc error: code = X desc = ", b"etcdserver: ", b"failed to connect to all addresses"),
        cost=4,
    ),
)
