"""Populates a member with sample data and dumps its contents as text.

An old version writes the data once, and every later version must read it. Both steps use only
the APIs, so they work with any version.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import socket
import time
from collections.abc import Iterator
from typing import Any
from urllib.request import Request, urlopen

import grpc
from google.protobuf.json_format import MessageToJson

from kvstore.client import Client
from kvstore.client.registry import Instance, Settings, Status
from kvstore.pb import registry_pb2, rpc_pb2
from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper

LEASES = {0x101: 900_000_000, 0x102: 8_000_000_000, 0x103: 500_000_000}
"""TTLs by lease ID. They last decades, because leases age while a member runs."""
TTL_S = 2_592_000
"""The TTL of instances, which is the maximum allowed."""


def fill(endpoint: str) -> None:
    """Writes every kind of data that a member can store, including a removed member."""
    with Client(endpoint) as client:
        for key in ("a", "b c", "ünïcode", "empty"):
            client.put(f"plain/{key}", "" if key == "empty" else f"value of {key}\n")
        client.put(b"bin/\x00\x01\xff", b"\xfe\x00")
        client.put(b"long/" + b"k" * 1500, "a key in two parts")
        client.put("big", b"0123456789abcdef" * 5000)
        for number in range(40):
            client.put(f"many/{number:02}", "x")
        client.delete_prefix("many/1")
        for number in range(5):
            client.put("versions", f"v{number}")
        client.put("gone", "there")
        compacted = client.put("versions", "v5").header.revision
        client.delete("gone")
        for lease, ttl in LEASES.items():
            client.lease_grant(ttl, lease_id=lease)
        client.put("leased/1", "1", lease=0x101)
        client.put("leased/2", "2", lease=0x101)
        client.put("leased/3", "3", lease=0x103)
        client.lease_revoke(0x103)
        client.compact(compacted - 3)
        _remove_a_member(client)
        _fill_registry(client)


def _remove_a_member(client: Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # the learner's peer address
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        added = client.member_add([url], is_learner=True).member
        client.member_remove(added.id)


def _fill_registry(client: Client) -> None:
    registry = client.registry
    registry.create_namespace("shop")
    registry.create_namespace("empty")
    for number in range(1, 5):
        instance = Instance(
            service="payment",
            id=f"payment-{number}",
            address=f"10.9.0.{number}",
            ports={"http": 8080, "grpc": 9090},
            tags=("blue",) if number == 1 else (),
            metadata={"owner": "Grüße"} if number == 1 else {},
            zone="a",
            version="1.2.3",
            weight=number,
            ttl_s=TTL_S,
        )
        registry.register_instance(instance)
    cart = Instance(
        service="cart", namespace="shop", id="c", address="10.9.1.1", ports={"m": 80}, ttl_s=TTL_S
    )
    registry.register_instance(cart)
    registry.set_status("payment", "payment-2", reported=Status.DEGRADED, reason="slow disk")
    registry.drain("payment", "payment-3", reason="new kernel")
    registry.deregister("payment", "payment-4", reason="moved")
    registry.set_settings("payment", Settings(guard_percent=70))


def raise_alarm(endpoint: str) -> None:
    """Raises the NOSPACE alarm, which blocks writes until it is disarmed."""
    with Rpc(endpoint) as rpc:
        member = rpc.status().header.member_id
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member, alarm=rpc_pb2.NOSPACE
        )
        rpc.call("Maintenance", "Alarm", request)


def start(server: Server) -> None:
    """Starts a member with an active alarm, which serves reads but reports itself unhealthy."""
    server.start(wait=False)
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline and server.running:
        with contextlib.suppress(grpc.RpcError), Rpc(server.endpoint, timeout_s=1) as rpc:
            rpc.range("a linearizable read")
            return
        time.sleep(0.05)
    raise RuntimeError(f"{server.name} did not start serving:\n{server.log()[-4000:]}")


def consul_call(port: int, method: str, path: str, body: Any = None) -> bytes:
    """Sends a request to Consul's API, and returns the body of its successful response."""
    data = json.dumps(body).encode() if isinstance(body, dict) else body
    with urlopen(Request(f"http://127.0.0.1:{port}/v1/{path}", data, method=method)) as response:
        return response.read()


def znodes(client: RawZooKeeper) -> str:
    """Dumps the data and status of each child of ZooKeeper's node `/app`, or the error code."""
    lines = []
    for name in sorted(client.call(frames.get_children("/app")).texts()):
        reply = client.call(frames.get_data(f"/app/{name}"))
        lines.append(f"{name}: {reply.error or (reply.buffer(), tuple(reply.stat()))}\n")
    return "".join(lines)


def read(endpoint: str) -> str:
    """Dumps all client-visible data, except values that vary: ports, terms and remaining TTLs."""
    with Rpc(endpoint) as rpc:
        return "\n".join([*_keys(rpc), *_leases(rpc), *_cluster(rpc), *_registry(rpc), ""])


def _keys(rpc: Rpc) -> Iterator[str]:
    now = rpc.range(b"\0", b"\0")
    revision = now.header.revision
    hashed = rpc.hash_kv()
    yield f"revision {revision}, compacted {hashed.compact_revision}, HashKV {hashed.hash}"
    for past in range(max(hashed.compact_revision, 1), revision + 1):
        kvs = rpc.range(b"\0", b"\0", revision=past).kvs
        content = b"".join(kv.SerializeToString(deterministic=True) for kv in kvs)
        yield f"  as of {past}: {len(kvs)} keys, {hashlib.sha256(content).hexdigest()[:16]}"
    for kv in now.kvs:
        revisions = f"created {kv.create_revision}, changed {kv.mod_revision}, version {kv.version}"
        lease = f", lease {kv.lease:x}" if kv.lease else ""
        yield f"{_short(kv.key)} = {_short(kv.value)} ({revisions}{lease})"


def _short(data: bytes) -> str:
    if len(data) <= 100:
        return ascii(data)
    return f"{len(data)} bytes, {hashlib.sha256(data).hexdigest()[:16]}"


def _leases(rpc: Rpc) -> Iterator[str]:
    leases = rpc.call("Lease", "LeaseLeases", rpc_pb2.LeaseLeasesRequest()).leases
    for lease in sorted(leases, key=lambda lease: lease.ID):
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease.ID, keys=True)
        found = rpc.call("Lease", "LeaseTimeToLive", request)
        assert 0 < found.TTL <= found.grantedTTL
        keys = ", ".join(_short(key) for key in found.keys)
        yield f"lease {lease.ID:x}: {found.grantedTTL} s, {keys or 'no keys'}"


def _cluster(rpc: Rpc) -> Iterator[str]:
    found = rpc.call("Cluster", "MemberList", rpc_pb2.MemberListRequest())
    yield f"cluster {found.header.cluster_id:x}"
    for member in found.members:
        kind = "learner" if member.isLearner else "voter"
        yield f"member {member.ID:x}: {member.name}, {kind}, {', '.join(member.peerURLs)}"
    alarms = rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms
    for alarm in alarms:
        yield f"alarm {rpc_pb2.AlarmType.Name(alarm.alarm)} of {alarm.memberID:x}"


def _registry(rpc: Rpc) -> Iterator[str]:
    namespaces = _call(rpc, "ListNamespaces").namespaces
    yield f"namespaces {', '.join(namespaces)}"
    for namespace in namespaces:
        for service in _call(rpc, "ListServices", namespace=namespace).services:
            name = service.name
            yield f"service {name.namespace}/{name.service}"
            selection = registry_pb2.Selection(health=registry_pb2.Selection.ALL)
            found = _call(rpc, "GetInstances", service=name, selection=selection)
            yield from map(_json, found.instances)
            settings = _call(rpc, "GetSettings", service=name).settings
            settings.ClearField("guard_enabled")  # It is not stored, and its default differs.
            yield f"settings {_json(settings)}"
            whose = registry_pb2.InstanceName(namespace=name.namespace, service=name.service)
            for event in _call(rpc, "History", name=whose).events:
                event.event.ClearField("time_ms")  # redundant, and absent in early versions
                event.event.instance.ClearField("lease")  # not reported before 2.0.0
                yield f"past {_json(event)}"


def _call(rpc: Rpc, method: str, **fields: Any) -> Any:
    stub = rpc.channel.unary_unary(
        f"/kvstore.registry.v1.Registry/{method}",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=getattr(registry_pb2, f"{method}Response").FromString,
    )
    for attempt in range(100):
        try:
            return stub(getattr(registry_pb2, f"{method}Request")(**fields), timeout=5)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE or attempt == 99:
                raise
    raise AssertionError


def _json(message: Any) -> str:
    return MessageToJson(message, indent=None, sort_keys=True, ensure_ascii=False)
