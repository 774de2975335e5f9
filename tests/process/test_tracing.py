"""Tests distributed tracing with real servers, an instrumented client and an OTLP receiver."""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
import statistics
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from opentelemetry.instrumentation.grpc import client_interceptor
from opentelemetry.instrumentation.grpc.grpcext import intercept_channel
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from kvstore.pb import rpc_pb2
from tests.support.external.collectors import OtlpCollector
from tests.support.external.spans import received_spans, wait_for_trace
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until, within_s

PUT = "etcdserverpb.KV/Put"
RANGE = "etcdserverpb.KV/Range"
WRITE_STAGES = ("queue", "replicate", "fsync", "apply")
PARENT_ID = "00f067aa0ba902b7"
DELAY_S = 0.05
SLOW_DISK = {"KVSTORE_FAULTS": "wal.before_sync=sleep:50ms"}
A_PUT = rpc_pb2.PutRequest(key=b"private-key", value=b"private-value")


def flags(address: str, rate: int = 0) -> list[str]:
    return [
        "--enable-distributed-tracing",
        f"--distributed-tracing-address={address.removeprefix('http://')}",
        f"--distributed-tracing-sampling-rate={rate}",
    ]


def send(channel: Any, method: str, request: Any, *metadata: tuple[str, str]) -> bytes:
    stub = channel.unary_unary(f"/{method}", lambda message: message.SerializeToString())
    return bytes(stub(request, timeout=within_s(10), metadata=metadata))


def traced(server: Server, method: str, request: Any, *metadata: Any, flag: str = "01") -> str:
    """Makes a call in a new trace, and returns the trace ID even if the call fails."""
    trace_id = secrets.token_hex(16)
    header = ("traceparent", f"00-{trace_id}-{PARENT_ID}-{flag}")
    with grpc.insecure_channel(server.endpoint) as channel, contextlib.suppress(grpc.RpcError):
        send(channel, method, request, header, *metadata)
    return trace_id


def traced_http(method: str, url: str, body: bytes, header: str = "traceparent") -> str:
    trace_id = secrets.token_hex(16)
    headers = {header: f"00-{trace_id}-{PARENT_ID}-01", "Content-Type": "application/json"}
    request = urllib.request.Request(url, body, headers, method=method)
    urllib.request.urlopen(request, timeout=within_s(10)).close()
    return trace_id


def metric(server: Server, name: str) -> float:
    with urllib.request.urlopen(f"{server.http}/metrics", timeout=within_s(10)) as response:
        lines = response.read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


class Traced(NamedTuple):
    server: Server
    collector: OtlpCollector
    consul: str


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Traced]:
    """A member with a slow disk that samples only when its caller does."""
    collector = OtlpCollector()
    consul = f"http://127.0.0.1:{free_ports(1)[0]}"
    extra = [
        *flags(collector.url),
        "--distributed-tracing-instance-id=one",
        f"--listen-consul={consul}",
    ]
    cluster = make_cluster(tmp_path_factory.mktemp("tracing"), extra=extra)
    cluster.servers[0].variables |= SLOW_DISK
    try:
        with cluster:
            yield Traced(cluster.servers[0], collector, consul)
    finally:
        collector.stop()


def test_put_continues_the_clients_trace_and_shows_a_slow_fsync(member: Traced) -> None:
    client_spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(client_spans))
    with grpc.insecure_channel(member.server.endpoint) as channel:
        send(intercept_channel(channel, client_interceptor(provider)), PUT, A_PUT)
    (client,) = client_spans.get_finished_spans()
    assert client.start_time is not None
    spans = wait_for_trace(member.collector, f"{client.context.trace_id:032x}", PUT, *WRITE_STAGES)
    put = spans[PUT]
    assert put.parent_id == f"{client.context.span_id:016x}"
    assert put.began_s > client.start_time / 1e9
    assert put.message.kind == put.message.SPAN_KIND_SERVER
    assert put.attributes["rpc.grpc.status_code"] == 0
    assert (put.resource["service.name"], put.resource["service.instance.id"]) == ("etcd", "one")
    assert {spans[name].parent_id for name in WRITE_STAGES} == {put.span_id}
    assert DELAY_S <= spans["fsync"].duration_s <= spans["replicate"].duration_s <= put.duration_s
    assert spans["apply"].began_s >= spans["fsync"].began_s + DELAY_S
    assert spans["queue"].attributes == {"raft.role": "leader"}


def test_reads_errors_and_http_requests(member: Traced) -> None:
    server, collector, consul = member
    unsampled = traced(server, PUT, A_PUT, flag="00")
    key = A_PUT.key
    linear = traced(server, RANGE, rpc_pb2.RangeRequest(key=key), ("tracestate", "vendor=a"))
    local = traced(server, RANGE, rpc_pb2.RangeRequest(key=key, serializable=True))
    invalid = traced(server, PUT, rpc_pb2.PutRequest())
    add_user = "etcdserverpb.Auth/RoleAdd"
    coroutine = traced(server, add_user, rpc_pb2.AuthRoleAddRequest(name="private-role"))
    service = json.dumps({"Name": "private-service", "Port": 80}).encode()
    put_url, put_body = f"http://{server.endpoint}/v3/kv/put", b'{"key": "YQ=="}'
    writes = [
        ("POST /v3/kv/put", traced_http("POST", put_url, put_body)),
        ("POST /v3/kv/put", traced_http("POST", put_url, put_body, "Grpc-Metadata-Traceparent")),
        ("PUT /v1/kv", traced_http("PUT", f"{consul}/v1/kv/private?flags=1", b"private")),
        ("PUT /v1/agent", traced_http("PUT", f"{consul}/v1/agent/service/register", service)),
        (add_user, coroutine),
    ]
    for name, trace_id in writes:
        spans = wait_for_trace(collector, trace_id, name, *WRITE_STAGES)
        assert spans[name].parent_id == PARENT_ID
        assert spans["fsync"].parent_id == spans[name].span_id
    spans = wait_for_trace(collector, linear, RANGE, "read_index", "read")
    assert spans[RANGE].message.trace_state == "vendor=a"
    assert wait_for_trace(collector, local, RANGE).keys() == {RANGE, "read"}
    (rejected,) = wait_for_trace(collector, invalid, PUT).values()
    assert rejected.attributes["rpc.grpc.status_code"] == 3
    assert unsampled not in {span.trace_id for span in received_spans(collector)}
    assert all(span.parent_id for span in received_spans(collector)), "the rate is 0"
    assert b"private" not in b"".join(collector.messages)


@pytest.mark.slow
def test_every_member_reports_its_own_stages(tmp_path: Path) -> None:
    collector = OtlpCollector()
    cluster = make_cluster(tmp_path, size=3, extra=flags(collector.url))
    slow = cluster.servers[0]
    slow.variables |= SLOW_DISK
    roles = []
    try:
        with cluster:
            for server in cluster.servers:
                spans = wait_for_trace(collector, traced(server, PUT, A_PUT), PUT, *WRITE_STAGES)
                assert spans[PUT].resource["kvstore.member.name"] == server.name
                assert server is not slow or spans["fsync"].duration_s >= DELAY_S
                roles.append(spans["queue"].attributes["raft.role"])
                read = traced(server, RANGE, rpc_pb2.RangeRequest(key=b"a"))
                wait_for_trace(collector, read, RANGE, "read_index", "read")
            assert sorted(roles) == ["follower", "follower", "leader"]
            # Without a quorum, the trace shows the stage in which the write timed out.
            for server in cluster.servers[:2]:
                server.kill()
            spans = wait_for_trace(collector, traced(cluster.servers[2], PUT, A_PUT), PUT)
            failed = {name for name, span in spans.items() if span.message.status.code == 2}
            assert failed in ({PUT, "replicate"}, {PUT, "queue"})
    finally:
        collector.stop()


@pytest.mark.slow
@pytest.mark.parametrize("listens", [True, False], ids=["unresponsive", "absent"])
def test_a_broken_collector_delays_neither_requests_nor_shutdown(
    tmp_path: Path, listens: bool
) -> None:
    with socket.socket() as collector:
        collector.bind(("127.0.0.1", 0))
        if listens:
            collector.listen()
        extra = [*flags(f"127.0.0.1:{collector.getsockname()[1]}", 10**6), "--unsafe-no-fsync"]
        with make_cluster(tmp_path, extra=extra) as cluster:
            (server,) = cluster.servers
            slowest_s = 0.0
            with grpc.insecure_channel(server.endpoint) as channel:
                for _ in range(4000):
                    began = time.monotonic()
                    send(channel, PUT, A_PUT)
                    slowest_s = max(slowest_s, time.monotonic() - began)
            assert slowest_s < within_s(0.5)
            until(lambda: metric(server, "kvstore_tracing_dropped_spans_total") > 0)
            began = time.monotonic()
            assert server.stop() == 0
            assert time.monotonic() - began < within_s(1.5)
            assert server.log().count("cannot export spans") <= 1
            assert "Traceback" not in server.log()


def cpu_s(server: Server) -> float:
    assert server.process is not None
    threads = Path(f"/proc/{server.process.pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def cpu_per_put_us(server: Server, *metadata: tuple[str, str]) -> float:
    """Sends 2,000 puts, 50 at a time."""
    with grpc.insecure_channel(server.endpoint) as channel:
        put, payload = channel.unary_unary(f"/{PUT}"), A_PUT.SerializeToString()
        before_s = cpu_s(server)
        for _ in range(40):
            for future in [put.future(payload, metadata=metadata) for _ in range(50)]:
                future.result()
        return (cpu_s(server) - before_s) / 2000 * 1e6


@pytest.mark.slow
def test_unsampled_requests_are_cheap(tmp_path: Path) -> None:
    """Run with `-s` to print the server's CPU time per put."""
    collector = OtlpCollector()
    parent = ("traceparent", f"00-{'1' * 32}-{PARENT_ID}-00")
    off = make_cluster(tmp_path / "off")
    on = make_cluster(tmp_path / "on", extra=flags(collector.url))
    some = make_cluster(tmp_path / "some", extra=flags(collector.url, 10_000))
    cases = {
        "off": (off, ()),
        "unsampled": (on, ()),
        "off, with traceparent": (off, (parent,)),
        "unsampled, with traceparent": (on, (parent,)),
        "1% sampled": (some, ()),
    }
    try:
        with off, on, some:
            rounds = [
                [cpu_per_put_us(each.servers[0], *metadata) for each, metadata in cases.values()]
                for _ in range(9)
            ]
    finally:
        collector.stop()
    costs = dict(zip(cases, map(statistics.median, zip(*rounds, strict=True)), strict=True))
    print({name: f"{cost:.1f} µs" for name, cost in costs.items()})
    assert costs["unsampled"] < 1.5 * costs["off"]
