"""Invalid input returns etcd's error codes and messages and never crashes the server."""

from __future__ import annotations

import itertools
import os
import random
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2, v3election_pb2, v3lock_pb2
from tests.support.faults.attacks import (
    OPENINGS,
    PREFACE,
    SETTINGS,
    Bystander,
    garbage,
    h2_frame,
    open_files,
    rss_mib,
    send_raw,
)
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, Server, make_cluster
from tests.support.sizes import nightly, sized
from tests.support.time_limits import QUIET, until, within_s
from tests.support.traffic import disarm_all
from tests.unit.frontends.grpc.client import Client, op_delete, op_put, op_range, op_txn

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

BYSTANDER_P99_S = within_s(0.5)
TIMEOUT_S = within_s(5)
"""Allows for two busy cores. On an idle host it takes a few milliseconds."""
MEMORY_MIB = 150
"""Maximum memory growth that may remain after abusive traffic."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """One server shared by all tests of this module."""
    directory = tmp_path_factory.mktemp("bad")
    # The fuzzed requests hash dozens of passwords.
    with make_cluster(directory, extra=("--bcrypt-cost=4",)) as cluster:
        yield cluster.servers[0]
        log = cluster.servers[0].log()
        assert "Traceback" not in log, log[log.index("Traceback") - 500 :][:3000]


@pytest.fixture
def rpc(server: Server) -> Iterator[Rpc]:
    """Yields a client, then asserts that the same server process is still serving."""
    assert server.process is not None
    before = server.process.pid
    with Rpc(server.endpoint) as caller:
        yield caller
        assert server.running
        assert server.process.pid == before
        disarm_all(caller)
        caller.put("still", "alive")
        assert caller.get("still") == b"alive"


def assert_rejected(error: EtcdError, call: Any, *arguments: Any, **fields: Any) -> None:
    with pytest.raises(grpc.RpcError) as raised:
        call(*arguments, **fields)
    got = (raised.value.code().value[0], raised.value.details())
    assert got == (int(error.code), error.message)


# Requests that etcd rejects


def test_invalid_requests_return_etcd_errors(rpc: Rpc) -> None:
    client = Client(rpc.channel)
    assert_rejected(errors.EMPTY_KEY, client.put, b"")
    assert_rejected(errors.EMPTY_KEY, client.range, b"")
    assert_rejected(errors.EMPTY_KEY, client.delete, b"")
    assert_rejected(errors.EMPTY_KEY, client.txn, success=[op_txn(success=[op_put(b"")])])
    assert_rejected(errors.EMPTY_KEY, client.txn, compare=[rpc_pb2.Compare()])
    assert_rejected(errors.KEY_NOT_FOUND, client.txn, success=[rpc_pb2.RequestOp()])
    assert_rejected(
        errors.KEY_NOT_FOUND, client.txn, success=[op_put(b"absent", ignore_value=True)]
    )
    assert_rejected(errors.LEASE_NOT_FOUND, client.put, b"k", lease=12345)
    assert_rejected(errors.LEASE_NOT_FOUND, client.txn, success=[op_put(b"k", lease=12345)])
    assert_rejected(errors.LEASE_NOT_FOUND, client.put, b"k", lease=-1)
    assert_rejected(errors.LEASE_NOT_FOUND, client.revoke, 12345)
    assert_rejected(errors.LEASE_TTL_TOO_LARGE, client.grant, 9_000_000_001)
    lease = client.grant(60).ID
    assert_rejected(errors.LEASE_EXISTS, client.grant, 60, lease)
    assert_rejected(errors.INVALID_SORT_OPTION, client.range, b"k", sort_order=7)
    assert_rejected(errors.INVALID_SORT_OPTION, client.range, b"k", sort_target=-1)


def test_invalid_revisions_return_etcd_errors(rpc: Rpc) -> None:
    client = Client(rpc.channel)
    first = client.put(b"rev", b"1").header.revision
    now = client.put(b"rev", b"2").header.revision
    for future in (now + 1, 2**63 - 1):
        assert_rejected(errors.FUTURE_REVISION, client.range, b"rev", revision=future)
        assert_rejected(
            errors.FUTURE_REVISION, client.txn, success=[op_range(b"rev", revision=future)]
        )
        assert_rejected(errors.FUTURE_REVISION, client.compact, future)
        assert_rejected(errors.FUTURE_REVISION, client.maintenance, "HashKV", revision=future)
    client.compact(now)
    assert_rejected(errors.COMPACTED, client.range, b"rev", revision=first)
    assert_rejected(errors.COMPACTED, client.txn, success=[op_range(b"rev", revision=first)])
    assert_rejected(errors.COMPACTED, client.compact, now)
    assert_rejected(errors.COMPACTED, client.compact, -5)
    assert_rejected(errors.COMPACTED, client.maintenance, "HashKV", revision=first)
    assert client.range(b"rev", revision=-9).kvs[0].value == b"2"


def test_invalid_transactions_return_etcd_errors(rpc: Rpc) -> None:
    client = Client(rpc.channel)
    puts = [op_put(b"t%d" % i) for i in range(129)]
    assert_rejected(errors.TOO_MANY_OPS, client.txn, success=puts)
    assert_rejected(errors.TOO_MANY_OPS, client.txn, failure=puts)
    assert_rejected(errors.TOO_MANY_OPS, client.txn, compare=[rpc_pb2.Compare(key=b"k")] * 129)
    client.txn(success=puts[:128])
    # A nested transaction gets the remainder of its parent's 128 operations.
    nested = op_txn(success=puts[100:128])
    client.txn(success=[*puts[:99], nested])
    assert_rejected(errors.TOO_MANY_OPS, client.txn, success=[*puts[:100], nested])
    assert_rejected(errors.DUPLICATE_KEY, client.txn, success=[op_put(b"a"), op_put(b"a")])
    assert_rejected(errors.DUPLICATE_KEY, client.txn, success=[op_put(b"b"), op_delete(b"a", b"c")])
    assert_rejected(
        errors.DUPLICATE_KEY, client.txn, success=[op_put(b"a"), op_txn(failure=[op_put(b"a")])]
    )
    client.txn(success=[op_txn([], [op_put(b"a")], [op_put(b"a")])])


def test_invalid_membership_and_maintenance_requests_return_etcd_errors(rpc: Rpc) -> None:
    client = Client(rpc.channel)
    assert_rejected(errors.MEMBER_NOT_FOUND, client.cluster, "MemberRemove", ID=7)
    assert_rejected(errors.MEMBER_NOT_FOUND, client.cluster, "MemberPromote", ID=7)
    assert_rejected(
        errors.MEMBER_NOT_FOUND, client.cluster, "MemberUpdate", ID=7, peerURLs=["http://h:1"]
    )
    for bad in ([], ["nonsense"], ["http://host"], ["ftp://host:1"], ["http://host:1/path"]):
        assert_rejected(errors.MEMBER_BAD_URLS, client.cluster, "MemberAdd", peerURLs=bad)
    assert_rejected(errors.BAD_LEADER_TRANSFEREE, client.maintenance, "MoveLeader", targetID=7)


def test_request_size_limit(rpc: Rpc) -> None:
    client = Client(rpc.channel)
    client.put(b"big", bytes(1_572_864 - 200))
    assert_rejected(errors.REQUEST_TOO_LARGE, client.put, b"big", bytes(1_572_864))
    assert_rejected(errors.REQUEST_TOO_LARGE, client.put, bytes(1_572_864))
    half = bytes(800_000)
    assert_rejected(
        errors.REQUEST_TOO_LARGE, client.txn, success=[op_put(b"x", half), op_put(b"y", half)]
    )
    with pytest.raises(grpc.RpcError) as raised:
        client.put(b"big", bytes(4 * 1024**2))
    assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    client.delete(b"big")


def nested_txn(levels: int) -> bytes:
    """Returns a TxnRequest nested `levels` deep, with a range in the innermost one."""
    innermost = op_range(b"deep").SerializeToString()
    size, heads = len(innermost), []
    # Build from the inside out: each level is an operation in the `success` list of the next.
    for number in (*(2, 4) * levels, 2):
        head = bytes((number << 3 | 2,)) + varint(size)
        heads.append(head)
        size += len(head)
    return b"".join(reversed(heads)) + innermost


def varint(number: int) -> bytes:
    """Encodes a protobuf varint."""
    low = bytearray()
    while number > 127:
        low.append(number & 127 | 128)
        number >>= 7
    return bytes((*low, number))


@pytest.mark.parametrize("deepest", [5000, pytest.param(100_000, marks=pytest.mark.nightly)])
def test_transactions_nested_too_deeply(rpc: Rpc, deepest: int) -> None:
    """More than 128 levels exceed the operation limit; protobuf's own limit is 100 messages."""
    txn = rpc.channel.unary_unary("/etcdserverpb.KV/Txn")
    rpc.put("deep", "well")
    for levels in (1, 10, 40, 46, 47, 48, 49, 50, 51, 127, 128, 1000, deepest):
        try:
            txn(nested_txn(levels), timeout=10)
            assert levels <= 127
        except grpc.RpcError as error:
            code = error.code()
            assert levels > 40, error
            assert code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.INVALID_ARGUMENT), error
            assert "internal error" not in (error.details() or "")


def test_huge_nested_transaction_does_not_fail_other_clients(server: Server, rpc: Rpc) -> None:
    """The limit of 128 is per level, so nesting allows tens of thousands of operations in 1.5 MiB.

    They take seconds, which on a busy host can exceed the request timeout.
    """
    client = Client(rpc.channel)
    side = 42 if os.environ.get(QUIET) else 14
    places = itertools.product(range(side), repeat=3)
    leaves = [op_put(b"%d/%d/%d" % place) for place in places]
    middle = [op_txn(success=leaves[i : i + side]) for i in range(0, len(leaves), side)]
    outer = [op_txn(success=middle[i : i + side]) for i in range(0, len(middle), side)]
    with Bystander(server.endpoint) as bystander:
        began = time.monotonic()
        client.txn(success=outer)
        took = time.monotonic() - began
    print(f"{len(leaves)} puts in {took:.2f} s; slowest concurrent put {max(bystander.puts):.2f} s")
    # Concurrent writes are delayed, but must not fail.
    assert not bystander.failures
    assert max(bystander.puts) < within_s(4)
    assert client.range(b"0", b":", count_only=True).count == len(leaves)


# Malformed messages


def unary_methods() -> list[tuple[str, Any]]:
    """Returns (path, request class) for every unary method in the schema."""
    found = []
    for module in (rpc_pb2, v3lock_pb2, v3election_pb2):
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                if not (method.server_streaming or method.client_streaming):
                    kind = getattr(module, method.input_type.name, None)
                    found.append((f"/{service.full_name}/{method.name}", kind))
    return found


@sized("random_messages", 4, 10)
def test_malformed_messages_to_every_unary_method(rpc: Rpc, random_messages: int) -> None:
    methods = unary_methods()
    assert len(methods) > 40, methods
    rng = random.Random(7)
    rejections = 0
    for path, _ in methods:
        call = rpc.channel.unary_unary(path)
        # An invalid wire type (7), a length past the end, and an unterminated varint.
        for data in (b"\x0f", b"\x0a\xff\x01x", b"\x08" + b"\xff" * 11):
            with pytest.raises(grpc.RpcError) as raised:
                call(data, timeout=TIMEOUT_S)
            assert raised.value.code() in (
                grpc.StatusCode.INTERNAL,
                grpc.StatusCode.UNIMPLEMENTED,
            ), (path, raised.value)
            assert "internal error in" not in (raised.value.details() or ""), (path, data)
        for _ in range(random_messages):
            rejections += is_rejected(call, path, rng.randbytes(rng.randrange(1, 64)))
    assert rejections > 100


def is_rejected(call: Any, path: str, data: bytes) -> bool:
    """Sends the data and returns whether it was rejected. Fails on a handler crash or timeout."""
    try:
        call(data, timeout=TIMEOUT_S)
    except grpc.RpcError as error:
        details = error.details() or ""
        assert "internal error" not in details, (path, data.hex(), details)
        assert error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED, (path, data.hex())
        return True
    return False


WAIT_FOREVER = ("Lock", "Campaign")  # these block by design
CHANGES_CLUSTER = ("MemberAdd", "AuthEnable", "Downgrade")


@sized("messages", 3, 6)
def test_messages_with_random_fields(rpc: Rpc, messages: int) -> None:
    """Sends well-formed messages with extreme values, with and without a flipped bit."""
    rng = random.Random(11)
    for path, kind in unary_methods():
        if kind is None or path.endswith((*WAIT_FOREVER, *CHANGES_CLUSTER)):
            continue
        call = rpc.channel.unary_unary(path)
        for _ in range(messages):
            data = bytearray(fill_randomly(kind(), rng).SerializeToString())
            is_rejected(call, path, bytes(data))
            if data:
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
                is_rejected(call, path, bytes(data))


NUMBERS = (0, 1, -1, 2, 3, 127, 128, 2**31 - 1, -(2**31), 2**63 - 1, -(2**63))


def fill_randomly(message: Any, rng: random.Random, depth: int = 0) -> Any:
    """Fills about two thirds of the fields."""
    for field in message.DESCRIPTOR.fields:
        if rng.random() < 0.35:
            continue
        many = field.is_repeated if hasattr(field, "is_repeated") else field.label == 3
        for _ in range(rng.randrange(3) if many else 1):
            if field.cpp_type == field.CPPTYPE_MESSAGE:
                if depth < 3:
                    inner = getattr(message, field.name)
                    inner = inner.add() if many else inner
                    inner.SetInParent()
                    fill_randomly(inner, rng, depth + 1)
                continue
            value: Any
            if field.type == field.TYPE_BYTES:
                value = rng.choice((b"", b"\0", b"\xff" * 3, rng.randbytes(700)))
            elif field.cpp_type == field.CPPTYPE_STRING:
                value = rng.choice(("", "\0", "é" * 9, "x" * 700))
            elif field.cpp_type == field.CPPTYPE_BOOL:
                value = True
            elif field.cpp_type == field.CPPTYPE_ENUM:
                value = rng.choice((0, 1, 2, 3, 99, -1))
            elif field.cpp_type in (field.CPPTYPE_DOUBLE, field.CPPTYPE_FLOAT):
                value = rng.choice((0.0, float("nan"), -1e300))
            else:
                bits = 32 if field.cpp_type in (field.CPPTYPE_INT32, field.CPPTYPE_UINT32) else 64
                value = rng.choice(NUMBERS) % 2**bits
                signed = field.cpp_type in (field.CPPTYPE_INT32, field.CPPTYPE_INT64)
                if signed and value >= 2 ** (bits - 1):
                    value -= 2**bits
            if many:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)
    return message


def test_malformed_messages_on_streams(rpc: Rpc) -> None:
    for path in ("/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"):
        call = rpc.channel.stream_stream(path)
        for data in (b"\x0f", garbage(9, 100)):
            with pytest.raises(grpc.RpcError) as raised:
                list(call(iter([data]), timeout=TIMEOUT_S))
            assert raised.value.code() is grpc.StatusCode.INTERNAL
    for path in ("/etcdserverpb.Maintenance/Snapshot", "/v3electionpb.Election/Observe"):
        with pytest.raises(grpc.RpcError) as raised:
            list(rpc.channel.unary_stream(path)(b"\x0f", timeout=TIMEOUT_S))
        assert raised.value.code() is grpc.StatusCode.INTERNAL


def test_unknown_methods_are_unimplemented(rpc: Rpc) -> None:
    for path in ("/etcdserverpb.KV/Nothing", "/no.such.Service/Method", "/", "/x", "//", "/a/b/c"):
        for call in (rpc.channel.unary_unary(path), rpc.channel.unary_stream(path)):
            with pytest.raises(grpc.RpcError) as raised:
                list(call(b"", timeout=TIMEOUT_S))
            assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED, (path, raised.value)


def test_unusual_metadata_is_tolerated(rpc: Rpc) -> None:
    put = rpc.channel.unary_unary("/etcdserverpb.KV/Put")
    request = rpc_pb2.PutRequest(key=b"meta").SerializeToString()
    for metadata in (
        [("token", "not.a.token")],
        [("authorization", "x" * 4000)],
        [("hasleader", "maybe")],
        [("client-api-version", "9" * 1000)],
        [(f"x-{i}", "y") for i in range(50)],
        [("bin-bin", bytes(range(256)))],
    ):
        put(request, metadata=metadata, timeout=TIMEOUT_S)


# Protocol violations


def assert_survives_garbage(server: Server, port: int) -> None:
    """Sends all invalid openings to a port, keeps the connections open, and checks a bystander."""
    memory, files = rss_mib(server), open_files(server)
    held = []
    with Bystander(server.endpoint) as bystander:
        for data in OPENINGS.values():
            held += [send_raw(port, data) for _ in range(4)]
        for seed in range(20):
            held.append(send_raw(port, PREFACE + SETTINGS + garbage(100 + seed, 500)))
        bystander.wait_for_samples(10, timeout_s=TIMEOUT_S)
    assert not bystander.failures
    assert bystander.worst_p99_s() < BYSTANDER_P99_S
    for sock in held:
        if sock is not None:
            sock.close()
    assert rss_mib(server) < memory + MEMORY_MIB
    until(lambda: open_files(server) <= files + 5, "abandoned connections are closed")


def test_garbage_on_the_client_port(server: Server, rpc: Rpc) -> None:
    assert_survives_garbage(server, server.client_port)


def test_garbage_on_the_peer_port(server: Server, rpc: Rpc) -> None:
    assert_survives_garbage(server, server.peer_port)


def test_garbage_on_the_http_port(server: Server, rpc: Rpc) -> None:
    assert_survives_garbage(server, server.http_port)
    assert server.healthy()


def test_a_thousand_half_open_connections(server: Server, rpc: Rpc) -> None:
    held = []
    try:
        for number in range(500):
            for port in (server.client_port, server.peer_port):
                held += [send_raw(port, PREFACE if number % 2 else b"")]
        with Rpc(server.endpoint, timeout_s=TIMEOUT_S) as another:
            another.put("late", "comer")
    finally:
        for sock in held:
            if sock is not None:
                sock.close()


def test_rapid_resets_do_not_affect_other_clients(server: Server, rpc: Rpc) -> None:
    """Opens and resets thousands of streams (CVE-2023-44487)."""
    # Indexed :method POST and :scheme http; :path and content-type as literals, not indexed.
    path = b"/etcdserverpb.KV/Range"
    block = b"\x83\x86" + b"\x04" + bytes((len(path),)) + path + b"\x01\x01x"
    block += b"\x0f\x10\x10application/grpc"
    frames = bytearray(PREFACE + SETTINGS)
    for stream in range(1, 20_001, 2):
        frames += h2_frame(1, 4, stream, block) + h2_frame(3, 0, stream, b"\0\0\0\x08")
    memory = rss_mib(server)
    with Bystander(server.endpoint) as bystander:
        sock = send_raw(server.client_port, bytes(frames))
        bystander.wait_for_samples(20, timeout_s=TIMEOUT_S)
        if sock is not None:
            sock.close()
    assert not bystander.failures
    assert bystander.worst_p99_s() < BYSTANDER_P99_S
    assert rss_mib(server) < memory + MEMORY_MIB


@pytest.mark.parametrize(("size_mib", "calls"), [(2.1, 3), (100, 1), nightly(100, 3)])
def test_oversized_messages_do_not_affect_other_clients(
    server: Server, rpc: Rpc, size_mib: float, calls: int
) -> None:
    body = bytes(int(size_mib * 1024**2))
    memory = rss_mib(server)
    options = [("grpc.max_send_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    with (
        Bystander(server.endpoint) as bystander,
        grpc.insecure_channel(server.endpoint, options=options) as channel,
    ):
        began = time.monotonic()
        for _ in range(calls):
            with pytest.raises(grpc.RpcError) as raised:
                channel.unary_unary("/etcdserverpb.KV/Put")(body, timeout=TIMEOUT_S)
            assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED, raised.value
        print(f"{calls} x {size_mib} MiB: {time.monotonic() - began:.2f} s")
        # The same on a stream.
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch")
        with pytest.raises(grpc.RpcError) as raised:
            list(watch(iter([body]), timeout=TIMEOUT_S))
        assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED, raised.value
    assert not bystander.failures
    held_up_s = bystander.worst_p99_s()
    print(
        f"the bystander was held up for {held_up_s:.3f} s, memory {rss_mib(server) - memory:+.0f}"
    )
    assert held_up_s < BYSTANDER_P99_S
    assert rss_mib(server) < memory + MEMORY_MIB


def test_stalled_messages_do_not_affect_other_clients(server: Server, rpc: Rpc) -> None:
    """Clients that announce large messages and then stall must not hold shared resources."""
    path = b"/etcdserverpb.KV/Put"
    block = b"\x83\x86" + b"\x04" + bytes((len(path),)) + path + b"\x01\x01x"
    block += b"\x0f\x10\x10application/grpc"
    start = PREFACE + SETTINGS + h2_frame(1, 4, 1, block)
    start += h2_frame(0, 0, 1, b"\0\x7f\xff\xff\xff" + bytes(10_000))
    held = [send_raw(server.client_port, start) for _ in range(100)]
    with Bystander(server.endpoint) as bystander:
        bystander.wait_for_samples(20, timeout_s=TIMEOUT_S)
    assert not bystander.failures
    assert bystander.worst_p99_s() < BYSTANDER_P99_S
    for sock in held:
        if isinstance(sock, socket.socket):
            sock.close()


def test_every_member_returns_the_same_errors(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        for server in cluster.servers:
            with Rpc(server.endpoint) as rpc:
                test_invalid_requests_return_etcd_errors(rpc)
                test_invalid_transactions_return_etcd_errors(rpc)
