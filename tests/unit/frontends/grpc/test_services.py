"""Tests that need access to the server's internals: interceptors, quota, failures and stream
termination."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from prometheus_client import CollectorRegistry, generate_latest

from kvstore import errors
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.pb import health_pb2, reflection_pb2, rpc_pb2, v3lock_pb2
from tests.support.time_limits import until
from tests.unit.frontends.grpc.client import Client, create, op_delete, op_put, op_txn
from tests.unit.frontends.grpc.conftest import Local
from tests.unit.frontends.grpc.local_node import LocalNode
from tests.unit.frontends.grpc.test_semantics import raises

# Interceptors


def test_a_learner_serves_status_local_reads_and_snapshots_only(local: Local, wire: Client) -> None:
    wire.put(b"a", b"1")
    local.member.cluster.is_learner = True
    assert wire.maintenance("Status").version
    assert wire.range(b"a", serializable=True).count == 1
    assert len(list(wire.snapshot())) > 1
    refused = errors.NOT_SUPPORTED_FOR_LEARNER
    with raises(refused):
        wire.range(b"a")
    with raises(refused):
        wire.put(b"a")
    with raises(refused):
        wire.cluster("MemberList")
    with raises(refused):
        wire.watch_stream().receive()
    with raises(refused):
        next(wire.observe(b"x"))


def test_hasleader_is_rejected_without_a_leader(local: Local) -> None:
    local.member.leader_id = 0
    demanding = Client(local.channel, metadata=[("hasleader", "true")])
    with raises(errors.NO_LEADER):
        demanding.put(b"a")
    with raises(errors.NO_LEADER):
        demanding.range(b"a", serializable=True)
    with raises(errors.NO_LEADER):
        demanding.watch_stream().receive()
    Client(local.channel).range(b"a", serializable=True)


@pytest.fixture
def impatient() -> Iterator[Local]:
    """A server that checks for a leader every 30 ms."""
    server = Local(election_ms=30)
    yield server
    server.close()


def be_without_leader(node: Any, seconds: float) -> None:
    node.leader_id = 0
    asyncio.get_running_loop().call_later(seconds, setattr, node, "leader_id", 1)


def test_hasleader_streams_close_after_three_checks_without_leader(impatient: Local) -> None:
    demanding = Client(impatient.channel, metadata=[("hasleader", "true")])
    content = Client(impatient.channel)
    watch, keep_alive = demanding.watch_stream(), demanding.keep_alive_stream()
    other = content.watch_stream()
    observe = demanding.observe(b"vacant")
    for stream in (watch, other):
        stream.send(create(b"a"))
        assert stream.receive().created
    keep_alive.send(rpc_pb2.LeaseKeepAliveRequest(ID=1))
    keep_alive.receive()
    # Run on the server's loop, so that at most two checks occur however slow it is.
    impatient.thread.call(be_without_leader, impatient.member, 0.04)
    until(lambda: impatient.member.leader_id, "the leader is back")
    time.sleep(0.1)
    content.put(b"a", b"1")
    assert watch.receive().events, "a brief loss of the leader closes nothing"
    impatient.member.leader_id = 0
    for stream in (watch, keep_alive):
        with raises(errors.NO_LEADER):
            stream.receive()
    with raises(errors.NO_LEADER):
        next(observe)
    content.put(b"a", b"2")
    assert [one.kv.value for one in other.receive().events] == [b"1"]
    assert other.receive().events[0].kv.value == b"2", "a stream without hasleader stays open"
    other.cancel()


def test_unavailable_member_closes_all_sessions(impatient: Local) -> None:
    client = Client(impatient.channel)
    watch, keep_alive = client.watch_stream(), client.keep_alive_stream()
    watch.send(create(b"a"))
    assert watch.receive().created
    keep_alive.send(rpc_pb2.LeaseKeepAliveRequest(ID=1))
    keep_alive.receive()
    impatient.member.maintenance.disk.fenced_error = errors.MEMBER_FENCED
    for stream in (watch, keep_alive, client.watch_stream()):
        with raises(errors.MEMBER_FENCED):
            stream.receive()


def test_client_versions_are_counted(local: Local) -> None:
    for version in ("3.6", "3.6", "3.5"):
        Client(local.channel, metadata=[("client-api-version", version)]).range(b"a")
    Client(local.channel).range(b"a")
    for number in range(100):
        Client(local.channel, metadata=[("client-api-version", f"x{number}")]).range(b"a")
    registry = CollectorRegistry()
    registry.register(local.api.collector)
    text = generate_latest(registry).decode()
    line = 'etcd_server_client_requests_total{client_api_version="%s",type="unary"} %s'
    for version, count in (("3.6", "2.0"), ("3.5", "1.0"), ("unknown", "1.0")):
        assert line % (version, count) in text
    assert text.count("etcd_server_client_requests_total{") < 80, "labels are bounded"


def test_cached_metadata_of_one_call_does_not_affect_another() -> None:
    node = LocalNode()
    interceptors = Interceptors(node)
    plain, demanding = {"client-api-version": "3.5"}, {"hasleader": "true"}
    assert [interceptors.admit("unary", plain) for _ in range(3)] == [False] * 3
    assert interceptors.admit("stream", plain) is False
    assert [interceptors.admit("unary", demanding) for _ in range(2)] == [True] * 2
    assert interceptors.clients == {
        ("unary", "3.5"): 3,
        ("stream", "3.5"): 1,
        ("unary", "unknown"): 2,
    }
    for metadata, named in ((plain, False), ({"token": "x"}, True), (demanding, False)) * 2:
        assert interceptors.admit("unary", metadata) is (metadata is demanding)
        assert interceptors._has_token is named
    node.leader_id = 0
    assert interceptors.admit("unary", plain) is False
    with pytest.raises(errors.EtcdError, match=errors.NO_LEADER.message):
        interceptors.admit("unary", demanding)


def test_calls_are_counted_per_method_and_code(local: Local, wire: Client) -> None:
    wire.put(b"a")
    with raises(errors.EMPTY_KEY):
        wire.put(b"")
    stream = wire.watch_stream()
    stream.send(create(b"a"))
    stream.receive()
    stream.cancel()
    registry = CollectorRegistry()
    registry.register(local.api.collector)

    def value(name: str, **labels: str) -> float:
        sample: float | None = registry.get_sample_value(name, labels)
        assert sample is not None, (name, labels)
        return sample

    put = {"grpc_type": "unary", "grpc_service": "etcdserverpb.KV", "grpc_method": "Put"}
    assert value("grpc_server_started_total", **put) == 2
    assert value("grpc_server_handled_total", **put, grpc_code="OK") == 1
    assert value("grpc_server_handled_total", **put, grpc_code="InvalidArgument") == 1
    assert value("grpc_server_msg_sent_total", **put) == 1
    watch = {
        "grpc_type": "bidi_stream",
        "grpc_service": "etcdserverpb.Watch",
        "grpc_method": "Watch",
    }
    assert value("grpc_server_msg_received_total", **watch) == 1
    until(lambda: value("grpc_server_handled_total", **watch, grpc_code="Canceled") == 1)
    assert value("etcd_network_client_grpc_received_bytes_total") > 0
    snapshot = dict(put, grpc_type="server_stream", grpc_service="etcdserverpb.Maintenance")
    snapshot["grpc_method"] = "Snapshot"
    assert value("grpc_server_started_total", **snapshot) == 0, "exported before its first call"


# Requests rejected before Raft


def test_quota_rejects_requests_that_add_data(local: Local, wire: Client) -> None:
    wire.put(b"a")
    local.member.full = True
    for call in (
        lambda: wire.put(b"a"),
        lambda: wire.put(b""),  # the quota is checked first, as in etcd
        lambda: wire.txn([], [op_put(b"a")]),
        lambda: wire.txn([], [op_put(b"a", bytes(limits.TXN_INLINE_BYTES))]),
        lambda: wire.txn([], [], [op_txn([], [op_put(b"a")])]),
        lambda: wire.grant(5),
    ):
        waits = local.member.waits_for_alarm
        with raises(errors.NO_SPACE):
            call()  # type: ignore[no-untyped-call]
        assert local.member.waits_for_alarm == waits + 1, "rejected before the alarm was raised"
    wire.range(b"a")
    wire.txn([], [op_delete(b"b")])
    assert wire.delete(b"a").deleted == 1


def test_undecodable_requests(local: Local, wire: Client) -> None:
    for path in ("KV/Put", "KV/Range", "Lease/LeaseGrant", "Cluster/MemberList"):
        with pytest.raises(grpc.RpcError) as raised:
            local.unary(f"/etcdserverpb.{path}", b"\xff\xff\xff")
        error: Any = raised.value
        assert error.code() == grpc.StatusCode.INTERNAL
        assert error.details().startswith("grpc: error unmarshalling request: ")
    stream = local.channel.stream_stream("/etcdserverpb.Watch/Watch")
    with pytest.raises(grpc.RpcError) as raised:
        list(stream(iter([b"\xff\xff\xff"]), timeout=5))
    error = raised.value
    assert error.code() == grpc.StatusCode.INTERNAL
    assert error.details().startswith("grpc: failed to unmarshal the received message")


def test_canceled_put_is_still_applied(local: Local, wire: Client) -> None:
    held: list[Any] = []
    local.member.held_writes = held
    call = local.channel.unary_unary("/etcdserverpb.KV/Put").future(
        rpc_pb2.PutRequest(key=b"late", value=b"1").SerializeToString()
    )
    until(lambda: held)
    call.cancel()
    time.sleep(0.1)
    local.member.held_writes = None
    local.thread.call(held[0])
    assert wire.range(b"late").kvs[0].value == b"1"


def test_lock_canceled_before_its_write_is_applied_leaves_no_key(
    local: Local, wire: Client
) -> None:
    lease = wire.grant(60).ID
    held: list[Any] = []
    local.member.held_writes = held
    call = local.channel.unary_unary("/v3lockpb.Lock/Lock").future(
        v3lock_pb2.LockRequest(name=b"l", lease=lease).SerializeToString()
    )
    until(lambda: held)
    call.cancel()
    time.sleep(0.1)
    local.member.held_writes = None
    local.thread.call(held[0])
    until(lambda: wire.range(b"l/", b"l0").count == 0)


@pytest.mark.parametrize("path", ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"])
def test_late_cleanup_spares_the_key_of_a_retry(local: Local, wire: Client, path: str) -> None:
    """The member of the first attempt was paused or partitioned, and its undo arrives late."""
    holder = wire.lock(b"l", wire.grant(60).ID)
    request = v3lock_pb2.LockRequest(name=b"l", lease=wire.grant(60).ID).SerializeToString()
    first = local.channel.unary_unary(path).future(request)  # Campaign has the same fields
    until(lambda: wire.range(b"l/", b"l0").count == 2)
    held: list[Any] = []
    local.member.held_writes = held
    first.cancel()
    until(lambda: held)
    local.member.held_writes = None
    wire.unlock(holder.key)
    local.channel.unary_unary(path)(request)
    local.thread.call(held[0])
    assert wire.range(b"l/", b"l0").count == 1


# Streams


def test_snapshot_is_sector_aligned_and_ends_with_a_hash(wire: Client) -> None:
    chunks = list(wire.snapshot())
    content, digest = b"".join(chunk.blob for chunk in chunks[:-1]), chunks[-1].blob
    assert len(content) % 512 == 0
    assert content.rstrip(b"\0").endswith(b"tail")
    assert hashlib.sha256(content).digest() == digest
    remaining = len(content)
    for chunk in chunks[:-1]:
        remaining -= len(chunk.blob)
        assert chunk.remaining_bytes == remaining
        assert chunk.version == "3.6.0"
    assert chunks[-1].remaining_bytes == 0
    assert not any(chunk.HasField("header") for chunk in chunks)


def test_keep_alive_stream_fails_with_the_lessors_error(local: Local, wire: Client) -> None:
    local.member.leases.keep_alive = (  # type: ignore[method-assign]
        lambda lease_id, done: done(None, errors.TIMEOUT)
    )
    stream = wire.keep_alive_stream()
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=1))
    with raises(errors.TIMEOUT):
        stream.receive()


def test_keep_alives_completed_out_of_order_are_sent_in_order(local: Local, wire: Client) -> None:
    pending: list[Any] = []
    local.member.leases.keep_alive = (  # type: ignore[method-assign]
        lambda lease_id, done: pending.append((lease_id, done))
    )
    stream = wire.keep_alive_stream()
    for lease_id in (1, 2, 3):
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
    stream.finish()
    until(lambda: len(pending) == 3)
    for lease_id, done in reversed(pending):
        local.thread.call(done, lease_id * 10, None)
    responses = [stream.receive() for _ in range(3)]
    assert [(one.ID, one.TTL) for one in responses] == [(1, 10), (2, 20), (3, 30)]
    assert stream.receive() is None


def test_fast_keep_alive_does_not_overtake_pending_ones(local: Local, wire: Client) -> None:
    quick = wire.grant(60).ID
    pending: list[Any] = []
    local.member.leases.keep_alive = lambda lease_id, done: pending.append(done)
    stream = wire.keep_alive_stream()
    for lease_id in (quick, 404, quick, 405):
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
    until(lambda: len(pending) == 2)
    for done in pending:
        local.thread.call(done, 7, None)
    responses = [stream.receive() for _ in range(4)]
    assert [(one.ID, one.TTL) for one in responses] == [
        (quick, 60),
        (404, 7),
        (quick, 60),
        (405, 7),
    ]


def test_repeated_keep_alive_returns_current_state(wire: Client) -> None:
    stream = wire.keep_alive_stream()

    def renewed(lease_id: int) -> tuple[int, int, int]:
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
        response = stream.receive()
        return response.ID, response.TTL, response.header.revision

    wire.grant(60, 7)
    wire.grant(60, 8)
    assert [renewed(each) for each in (7, 7, 8, 0)] == [
        (7, 60, 1),
        (7, 60, 1),
        (8, 60, 1),
        (0, 0, 1),
    ]
    assert renewed(7) == (7, 60, 1)
    wire.put(b"a")
    assert renewed(7) == (7, 60, 2)
    wire.revoke(7)
    assert renewed(7) == (7, 0, 2)
    wire.grant(90, 7)
    assert renewed(7) == (7, 90, 2)


# Other services


def test_move_leader_is_empty_and_downgrade_unimplemented(local: Local, wire: Client) -> None:
    assert not wire.maintenance("MoveLeader", targetID=local.member.member_id).HasField("header")
    assert local.member.moved_to == local.member.member_id
    with pytest.raises(grpc.RpcError) as raised:
        wire.maintenance("Downgrade", version="3.5")
    assert raised.value.code() == grpc.StatusCode.UNIMPLEMENTED


def test_alarms(wire: Client) -> None:
    act = rpc_pb2.AlarmRequest
    wire.maintenance("Alarm", action=act.ACTIVATE, memberID=5, alarm=rpc_pb2.NOSPACE)
    for alarm_type in (rpc_pb2.NONE, rpc_pb2.NOSPACE):
        (alarm,) = wire.maintenance("Alarm", alarm=alarm_type).alarms
        assert (alarm.memberID, alarm.alarm) == (5, rpc_pb2.NOSPACE)
    assert not wire.maintenance("Alarm", alarm=rpc_pb2.CORRUPT).alarms
    with raises(errors.NO_SPACE):
        wire.put(b"a", b"1")
    wire.maintenance("Alarm", action=act.DEACTIVATE, memberID=5, alarm=rpc_pb2.NOSPACE)
    wire.put(b"a", b"1")


def test_member_calls(wire: Client) -> None:
    added = wire.cluster("MemberAdd", peerURLs=["http://b:2", " http://a:1 "], isLearner=True)
    assert list(added.member.peerURLs) == ["http://a:1", "http://b:2"]
    assert added.member.isLearner
    assert [member.ID for member in added.members] == sorted(member.ID for member in added.members)
    assert added.header.revision == 0
    (member,) = wire.cluster("MemberList").members
    updated = wire.cluster("MemberUpdate", ID=member.ID, peerURLs=["anything"])
    assert list(updated.members[0].peerURLs) == ["anything"]
    with raises(errors.MEMBER_NOT_LEARNER):
        wire.cluster("MemberPromote", ID=member.ID)


def health(wire: Client, service: str = "") -> Any:
    request = health_pb2.HealthCheckRequest(service=service)
    return wire.unary("/grpc.health.v1.Health/Check", request, health_pb2.HealthCheckResponse)


def test_health(local: Local, wire: Client) -> None:
    serving, not_serving, unknown = 1, 2, 3
    assert health(wire).status == serving
    with pytest.raises(grpc.RpcError) as raised:
        health(wire, "no.such")
    assert raised.value.code() == grpc.StatusCode.NOT_FOUND
    watch = "/grpc.health.v1.Health/Watch"
    request = health_pb2.HealthCheckRequest(service="no.such")
    stream = wire.stream(watch, request, health_pb2.HealthCheckResponse)
    assert next(stream).status == unknown
    stream.cancel()
    stream = wire.stream(watch, health_pb2.HealthCheckRequest(), health_pb2.HealthCheckResponse)
    assert next(stream).status == serving
    local.thread.call(local.api.health.stopping.set)
    assert next(stream).status == not_serving
    assert health(wire).status == not_serving
    stream.cancel()


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_reflection_describes_every_service(wire: Client, version: str) -> None:
    stream = wire.bidi(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        reflection_pb2.ServerReflectionRequest,
        reflection_pb2.ServerReflectionResponse,
    )

    def query(**fields: Any) -> Any:
        stream.send(reflection_pb2.ServerReflectionRequest(host="h", **fields))
        response = stream.receive()
        assert response.valid_host == "h"
        return response

    listed = query(list_services="*").list_services_response.service
    names = {service.name for service in listed}
    assert {"etcdserverpb.KV", "v3lockpb.Lock", "grpc.health.v1.Health"} <= names
    for name in names:
        files = query(file_containing_symbol=name).file_descriptor_response.file_descriptor_proto
        pool = descriptor_pool.DescriptorPool()
        for content in files:  # imports come first, as the pool requires
            pool.Add(FileDescriptorProto.FromString(content))
        assert pool.FindServiceByName(name)
    assert query(file_by_filename="kv.proto").HasField("file_descriptor_response")
    assert query(file_containing_symbol="no.Such").error_response.error_code == 5
    assert query(file_by_filename="no.proto").error_response.error_code == 5
    assert query().error_response.error_code == 3
    kind = "etcdserverpb.PutRequest"
    numbers = query(all_extension_numbers_of_type=kind).all_extension_numbers_response
    assert numbers.base_type_name == kind
    stream.finish()
    assert stream.receive() is None
