"""kvstore.registry.v1 over gRPC, on a real member."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.model.instances import to_json
from kvstore.pb import pool, reflection_pb2, rpc_pb2
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.registry import Registry
from tests.support.event_loops import in_real_time
from tests.support.in_process.apis import build_api
from tests.support.time_limits import until_async
from tests.unit.frontends.grpc.serving import UNLIMITED, transport
from tests.unit.registry.cluster import registry_cluster

SERVICE = "/kvstore.registry.v1.Registry/"
NAME = pb.InstanceName(service="payment", id="payment-1")
PAYMENT = pb.ServiceName(service="payment")


class Caller:
    """Makes registry calls by method name."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel

    async def unary(self, path: str, request: Any, response: Any) -> Any:
        method = self.channel.unary_unary(path)
        return response.FromString(await method(request.SerializeToString(), timeout=10))

    async def __call__(self, name: str, /, **fields: Any) -> Any:
        request = getattr(pb, f"{name}Request")(**fields)
        return await self.unary(SERVICE + name, request, getattr(pb, f"{name}Response"))

    async def error_of(self, name: str, /, **fields: Any) -> tuple[grpc.StatusCode, str]:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await self(name, **fields)
        return raised.value.code(), raised.value.details() or ""

    def watch(self, **fields: Any) -> Watch:
        method = self.channel.unary_stream(SERVICE + "Watch")
        return Watch(method(pb.WatchRequest(**fields).SerializeToString()))

    async def get(self, key: str, end: str = "") -> Any:
        request = rpc_pb2.RangeRequest(key=key.encode(), range_end=end.encode())
        return await self.unary("/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse)

    async def put(self, key: str, value: bytes) -> None:
        request = rpc_pb2.PutRequest(key=key.encode(), value=value)
        await self.unary("/etcdserverpb.KV/Put", request, rpc_pb2.PutResponse)


class Watch:
    def __init__(self, call: Any) -> None:
        self._call = call

    async def next(self) -> Any:
        message = await asyncio.wait_for(self._call.read(), 5)
        assert message is not grpc.aio.EOF
        return pb.WatchResponse.FromString(message)

    def cancel(self) -> None:
        self._call.cancel()


@asynccontextmanager
async def served(
    directory: Path, check_networks: Any = None
) -> AsyncIterator[tuple[Registry, Caller]]:
    async with registry_cluster(directory, "a", check_networks=check_networks) as made:
        registry = made.registries["a"]
        api = build_api(registry.member, registry.service)
        front = transport(api.table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        try:
            async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:
                yield registry, Caller(channel)
        finally:
            await front.stop(0)


def instance(number: int = 1, **fields: Any) -> Any:
    values: dict[str, Any] = {
        "name": pb.InstanceName(service="payment", id=f"payment-{number}"),
        "address": f"10.0.0.{number}",
        "ports": [pb.Port(name="http", number=8080), pb.Port(name="admin", number=81)],
        "zone": "west",
        "tags": ["a"],
        "metadata": {"k": "v"},
        "ttl_s": 20,
        **fields,
    }
    return pb.Instance(**values)


@in_real_time("uses grpcio")
async def test_instance_lifecycle_from_registration_to_history(tmp_path: Path) -> None:
    async with served(tmp_path) as (_, call):
        watch = call.watch(service=PAYMENT, subscriber_id="me")
        first = await watch.next()
        assert (first.is_snapshot, list(first.snapshot)) == (True, [])
        registered = await call("Register", instance=instance())
        assert registered.created
        result = registered.instance
        assert (result.status, result.routable, result.grace_s, result.weight) == (
            pb.UP,
            True,
            30,
            1,
        )
        assert result.mod_revision == result.create_revision == registered.header.revision
        (event,) = (await watch.next()).events
        assert (event.event, event.revision) == ("registered", result.mod_revision)
        assert event.instance == result
        beat = await call("Heartbeat", leases=[result.lease, 5], instances=[NAME])
        assert list(beat.ttl_s) == [20, 0, 20]
        status = await call("SetStatus", name=NAME, override=pb.OUT_OF_SERVICE, reason="disk")
        assert status.instance.override == pb.OUT_OF_SERVICE
        result = await watch.next()
        assert (result.events[0].left, result.events[0].reason.text) == (True, "disk")
        ack = await call("Ack", subscriber_id="me", service=PAYMENT, revision=result.revision)
        assert ack.known
        released = await call("SetStatus", name=NAME, release=True)
        assert released.instance.status == pb.UP
        result = await watch.next()
        await call("Ack", subscriber_id="me", service=PAYMENT, revision=result.revision)
        wait = pb.WaitForSubscribers(timeout_ms=100)
        drained = await call("Drain", name=NAME, wait=wait)
        assert [each.status for each in drained.instances] == [pb.DRAINING]
        assert [each.id for each in drained.acknowledged.laggards] == ["me"]
        assert [each.member_name for each in drained.acknowledged.laggards] == ["a"]
        gone = await call("Deregister", name=NAME, reason="bye")
        assert (gone.existed, gone.last.status) == (True, pb.DRAINING)
        assert not (await call("Deregister", name=NAME)).existed
        past = await call("History", name=NAME, newest_first=True)
        assert [each.event.event for each in past.events] == [
            "deregistered",
            "drained",
            "updated",
            "updated",
            "registered",
        ]
        assert past.oldest_revision == registered.header.revision
        then = await call("History", name=NAME, revision=registered.header.revision)
        assert [each.status for each in then.instances] == [pb.UP]
        explained = await call("Explain", name=NAME)
        assert explained.recent[0].time_ms > 0
        assert "bye" in explained.verdict
        watch.cancel()


@in_real_time("uses grpcio")
async def test_streamed_heartbeats_get_responses_in_order(tmp_path: Path) -> None:
    async with served(tmp_path) as (_, call):
        leases = [
            (await call("Register", instance=instance(n, ttl_s=10 + n))).instance.lease
            for n in range(1, 4)
        ]
        stream = call.channel.stream_stream(SERVICE + "HeartbeatStream")()
        for turn in range(30):
            # Unknown leases take longer to process, but the responses must stay in order.
            lease_ids = [leases[turn % 3]] if turn % 5 else [leases[0], 99, leases[2]]
            await stream.write(pb.HeartbeatRequest(leases=lease_ids).SerializeToString())
        for turn in range(30):
            response = pb.HeartbeatResponse.FromString(await asyncio.wait_for(stream.read(), 5))
            expected = [11 + turn % 3] if turn % 5 else [11, 0, 13]
            assert list(response.ttl_s) == expected
        await stream.done_writing()
        assert await asyncio.wait_for(stream.read(), 5) is grpc.aio.EOF


INVALID_REQUESTS: list[tuple[str, dict[str, Any], str, str]] = [
    ("Register", {}, "INVALID_ARGUMENT", "the request has no instance"),
    ("Register", {"instance": instance(ports=[])}, "INVALID_ARGUMENT", "has no port"),
    (
        "Register",
        {"instance": instance(ports=[pb.Port(name="x", number=1)] * 2)},
        "INVALID_ARGUMENT",
        "duplicate port name 'x'",
    ),
    ("Register", {"instance": instance(ttl_s=2**31)}, "INVALID_ARGUMENT", "invalid TTL"),
    (
        "Register",
        {"instance": instance(metadata={"k": "x" * 2**17})},
        "INVALID_ARGUMENT",
        "metadata is too large",
    ),
    (
        "Register",
        {"instance": instance(metadata={"k": "x" * 2**20})},
        "INVALID_ARGUMENT",
        "request is too large",
    ),
    (
        "Register",
        {"instance": instance(name=pb.InstanceName(service="Pay ment"))},
        "INVALID_ARGUMENT",
        "is not a DNS label",
    ),
    (
        "Register",
        {"instance": instance(name=pb.InstanceName(namespace="nowhere", service="payment"))},
        "NOT_FOUND",
        "there is no namespace 'nowhere'",
    ),
    ("Register", {"instance": instance(reported=77)}, "INVALID_ARGUMENT", "status is required"),
    (
        "Register",
        {"instance": instance(checks=[pb.Check(name="x")])},
        "INVALID_ARGUMENT",
        "exactly one of http, tcp or grpc",
    ),
    (
        "Register",
        {"instance": instance(checks=[pb.Check(tcp=pb.TcpCheck())])},
        "FAILED_PRECONDITION",
        "no member runs checks",
    ),
    ("Deregister", {}, "INVALID_ARGUMENT", "service name is required"),
    ("Deregister", {"name": pb.InstanceName(service="a")}, "INVALID_ARGUMENT", "ID is required"),
    ("SetStatus", {"name": NAME}, "INVALID_ARGUMENT", "one of reported, override"),
    ("SetStatus", {"name": NAME, "release": False}, "INVALID_ARGUMENT", "one of reported"),
    ("SetStatus", {"name": NAME, "reported": 0}, "INVALID_ARGUMENT", "status is required"),
    ("SetStatus", {"name": NAME, "reported": pb.UP}, "NOT_FOUND", "no instance default/payment"),
    ("Drain", {"name": NAME}, "NOT_FOUND", "no instance default/payment"),
    (
        "GetInstances",
        {"service": PAYMENT, "selection": pb.Selection(health=9)},  # type: ignore[arg-type]
        "INVALID_ARGUMENT",
        "selection.health 9",
    ),
    (
        "GetInstances",
        {"service": pb.ServiceName(namespace="nowhere", service="a")},
        "NOT_FOUND",
        "no namespace",
    ),
    ("Ack", {"service": PAYMENT}, "INVALID_ARGUMENT", "subscriber_id is required"),
    ("Explain", {"name": NAME}, "NOT_FOUND", "no instance default/payment"),
    ("History", {"limit": 10_001}, "INVALID_ARGUMENT", "maximum of 10000"),
    ("History", {"name": NAME, "revision": 999}, "OUT_OF_RANGE", "in the future"),
    (
        "SetSettings",
        {"service": PAYMENT, "settings": pb.Settings(guard_percent=101)},
        "INVALID_ARGUMENT",
        "between 0 and 100",
    ),
    ("CreateNamespace", {"namespace": "A"}, "INVALID_ARGUMENT", "is not a DNS label"),
    ("DeleteNamespace", {"namespace": "default"}, "INVALID_ARGUMENT", "cannot be deleted"),
]


@in_real_time("uses grpcio")
async def test_invalid_requests_are_rejected_and_store_nothing(tmp_path: Path) -> None:
    async with served(tmp_path) as (registry, call):
        before = registry.member.revision
        for name, fields, code, fragment in INVALID_REQUESTS:
            found, details = await call.error_of(name, **fields)
            assert (found.name, fragment in details) == (code, True), (name, details)
        watch = call.watch(service=pb.ServiceName(namespace="nowhere", service="a"))
        with pytest.raises(grpc.aio.AioRpcError, match="there is no namespace"):
            await watch.next()
        watch = call.watch(service=PAYMENT, subscriber_id="x" * 129)
        with pytest.raises(grpc.aio.AioRpcError, match="129 characters"):
            await watch.next()
        assert registry.member.revision == before
        assert registry.member.leases.ids() == []


@in_real_time("uses grpcio")
async def test_registry_and_kv_apis_return_the_same_instances(tmp_path: Path) -> None:
    async with served(tmp_path) as (registry, call):
        await call("CreateNamespace", namespace="team")
        await call("Register", instance=instance(1))
        name = pb.InstanceName(namespace="team", service="payment", id="x")
        await call("Register", instance=instance(2, name=name))
        prefix = "/kvstore/services/default/"
        await call.put(prefix + "payment/odd", b"[1]")
        await call.put(
            prefix + "payment/hand", b'{"address": "h", "port": 5, "status": "DEGRADED"}'
        )
        kvs = (await call.get(prefix, prefix[:-1] + "0")).kvs
        selection = pb.Selection(health=pb.Selection.ALL)
        response = await call("GetInstances", service=PAYMENT, selection=selection)
        assert [each.name.id for each in response.instances] == ["hand", "payment-1"]
        by_key = {kv.key.decode(): kv for kv in kvs}
        for each in response.instances:
            kv = by_key[f"{prefix}payment/{each.name.id}"]
            assert (kv.mod_revision, kv.create_revision, kv.lease) == (
                each.mod_revision,
                each.create_revision,
                each.lease,
            )
            stored = json.loads(kv.value)
            assert stored["status"] == pb.Status.Name(each.status)
            assert stored["address"] == each.address
        (stray,) = response.strays
        assert (stray.key, stray.problem) == (
            f"{prefix}payment/odd",
            "value is not a JSON object",
        )
        entry = registry.catalog.on_lease(response.instances[1].lease)
        assert entry is not None
        assert json.loads(by_key[f"{prefix}payment/payment-1"].value) == to_json(
            entry.valid_instance
        )
        # Watchers see a direct key deletion as a deregistration.
        watch = call.watch(service=PAYMENT)
        await watch.next()
        request = rpc_pb2.DeleteRangeRequest(key=f"{prefix}payment/hand".encode())
        path = "/etcdserverpb.KV/DeleteRange"
        await call.unary(path, request, rpc_pb2.DeleteRangeResponse)
        (event,) = (await watch.next()).events
        assert (event.event, event.reason.text) == ("deregistered", "deleted by a client")
        watch.cancel()
        listed = await call("ListServices")
        assert [(each.name.namespace, each.instances) for each in listed.services] == [
            ("default", 1),
            ("team", 1),
        ]
        assert list((await call("ListNamespaces")).namespaces) == ["default", "team"]


@in_real_time("uses grpcio")
async def test_settings_checks_and_results_round_trip(tmp_path: Path) -> None:
    # No network is allowed, so each check fails immediately without connecting.
    async with served(tmp_path, ()) as (registry, call):
        await until_async(lambda: registry.catalog.checkers)
        checks = [
            pb.Check(
                name="ready",
                http=pb.HttpCheck(url="/healthz", method="GET", headers={"a": "b"}),
                interval_ms=5_000,
                timeout_ms=1_000,
                healthy_after=2,
                unhealthy_after=4,
            ),
            pb.Check(
                name="tcp",
                tcp=pb.TcpCheck(target="127.0.0.1:1"),
                interval_ms=1_000,
                timeout_ms=500,
                healthy_after=1,
                unhealthy_after=3,
            ),
            pb.Check(
                name="grpc",
                grpc=pb.GrpcCheck(service="x"),
                interval_ms=1_000,
                timeout_ms=500,
                healthy_after=1,
                unhealthy_after=3,
            ),
        ]
        registered = await call("Register", instance=instance(checks=checks, drain_s=7, weight=0))
        assert list(registered.instance.checks) == checks
        assert (registered.instance.drain_s, registered.instance.weight) == (7, 0)
        result = pb.CheckResult(
            name="ready", status=pb.DOWN, output="é" * 4_000, checked_at_ms=1_700_000_000_123
        )
        status = await call("SetStatus", name=NAME, check=result)
        (ready,) = [each for each in status.instance.check_results if each.name == "ready"]
        assert (ready.name, ready.status, ready.checked_at_ms) == (
            "ready",
            pb.DOWN,
            1_700_000_000_123,
        )
        assert ready.output == "é" * 2_048
        assert status.instance.reason.code == "check_failed"
        given = pb.Settings(guard_percent=50, guard_hold_s=9)
        await call("SetSettings", service=PAYMENT, settings=given)
        settings = await call("GetSettings", service=PAYMENT)
        assert settings.stored
        assert (settings.settings.guard_percent, settings.settings.guard_hold_s) == (50, 9)
        assert settings.settings.guard_at_least == 3
        assert not settings.settings.HasField("guard_enabled")
        assert (await call("EndGuard", service=PAYMENT)).held == 0


@in_real_time("uses grpcio")
async def test_registry_appears_in_reflection_and_metrics(tmp_path: Path) -> None:
    async with served(tmp_path) as (registry, call):
        await call("ListServices")
        stream = call.channel.stream_stream(
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        )()
        request = reflection_pb2.ServerReflectionRequest(list_services="")
        await stream.write(request.SerializeToString())
        response = reflection_pb2.ServerReflectionResponse.FromString(await stream.read())
        listed = [each.name for each in response.list_services_response.service]
        assert "kvstore.registry.v1.Registry" in listed
        stream.cancel()
        table = build_api(registry.member, registry.service).table
        served_methods = {m.name for m in table if m.path.startswith(SERVICE)}
        declared = pool.Default().FindServiceByName("kvstore.registry.v1.Registry").methods
        assert served_methods == {method.name for method in declared}


@in_real_time("uses grpcio")
async def test_deeply_nested_instance_does_not_fail_other_clients(tmp_path: Path) -> None:
    """A value that the parser only just accepted could not be serialized from a deeper stack."""
    async with served(tmp_path) as (_, call):
        deepest = '{"e": ' + "[" * 899 + "]" * 899 + "}"
        await call("Register", instance=instance(extra=deepest))
        watch = call.watch(service=PAYMENT)
        assert [each.extra for each in (await watch.next()).snapshot] == [deepest]
        key = "/kvstore/services/default/payment/deep"
        for levels in (900, *range(920, 1000)):
            value = '{"e":' + "[" * levels + "]" * levels
            code, _ = await call.error_of("Register", instance=instance(2, extra=value + "}"))
            assert code is grpc.StatusCode.INVALID_ARGUMENT, levels
            await call.put(key, f'{value},"address":"h","port":80}}'.encode())
            response = await call("GetInstances", service=PAYMENT)
            assert [each.extra for each in response.instances] == [deepest]
            assert [each.key for each in response.strays] == [key]
        await call("Deregister", name=NAME)
        while not (events := (await watch.next()).events):
            pass
        assert [(each.event, each.instance.extra) for each in events] == [("deregistered", deepest)]
        watch.cancel()


@in_real_time("uses grpcio")
async def test_unpaired_surrogate_does_not_fail_other_clients(tmp_path: Path) -> None:
    """JSON can escape half of an emoji, but a protobuf string cannot contain one."""
    async with served(tmp_path) as (_, call):
        await call("Register", instance=instance())
        key = "/kvstore/services/default/payment/half"
        await call.put(key, rb'{"address":"h","port":80,"tags":["\ud83d"]}')
        await call.put("/kvstore/guards/default/payment", rb'{"state":"\ud83d"}')
        response = await call("GetInstances", service=PAYMENT)
        assert [each.name.id for each in response.instances] == ["payment-1"]
        assert [each.key for each in response.strays] == [key]
        assert len((await call("ListServices")).services) == 1
        watch = call.watch(service=PAYMENT)
        assert [each.name.id for each in (await watch.next()).snapshot] == ["payment-1"]
        watch.cancel()
