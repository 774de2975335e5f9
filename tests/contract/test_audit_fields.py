"""The audit log of a real member, used through every API."""

from __future__ import annotations

import base64
import json
import stat
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import grpc
import pytest

from kvstore.extensions.ui.request import BASE
from kvstore.extensions.ui.routes import ROUTES
from kvstore.frontends.grpc.service import message_types
from kvstore.pb import registry_pb2, rpc_pb2, v3lock_pb2  # noqa: F401 - for message_types
from tests.support.ports import free_ports
from tests.support.servers import READY, Server, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

SECRET = "hunter2-never-logged"
ENCODED = base64.b64encode(SECRET.encode()).decode()
KV, AUTH = "/etcdserverpb.KV/", "/etcdserverpb.Auth/"
REGISTRY = "/kvstore.registry.v1.Registry/"
EUREKA_INSTANCE = {
    "instanceId": "e1",
    "app": "BILLING",
    "hostName": "10.0.0.9",
    "ipAddr": "10.0.0.9",
    "port": {"$": 80, "@enabled": "true"},
    "dataCenterInfo": {
        "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
        "name": "MyOwn",
    },
    "metadata": {"password": SECRET},
}


class Audited:
    """A member with all APIs, and the lines of its audit log."""

    def __init__(self, server: Server, path: Path, ports: list[int]) -> None:
        self.path = path
        self.main = f"http://127.0.0.1:{ports[3]}"
        self.consul, self.eureka = (f"http://127.0.0.1:{port}" for port in ports[:2])
        self.dns_port = ports[2]
        self.channel = grpc.insecure_channel(server.endpoint)
        self._seen = 1

    def rpc(self, path: str, token: str = "", **fields: Any) -> Any:
        request, response = message_types(path)
        call = self.channel.unary_unary(path, request.SerializeToString, response.FromString)
        metadata = [("token", token)] if token else []
        try:
            return call(request(**fields), timeout=within_s(10), metadata=metadata)
        except grpc.RpcError as error:
            return error

    def http(self, method: str, url: str, body: Any = None, **headers: str) -> int:
        data = None if body is None else json.dumps(body).encode()
        headers["Content-Type"] = "application/json"
        request = urllib.request.Request(url, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=within_s(10)) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.path.read_text().split("\n")[:-1]]

    def expect(self, *expected: dict[str, Any]) -> None:
        """Asserts that the next lines have these fields."""
        end = self._seen + len(expected)
        until(lambda: len(self.lines()) >= end, "audit lines")
        lines, self._seen = self.lines()[self._seen : end], end
        found = [{name: a.get(name) for name in b} for a, b in zip(lines, expected, strict=True)]
        assert found == list(expected), lines
        assert SECRET not in self.path.read_text()
        assert ENCODED not in self.path.read_text()


@pytest.fixture
def audited(tmp_path: Path) -> Iterator[Audited]:
    ports, path = free_ports(4), tmp_path / "audit.log"
    flags = [
        f"--audit-log={path}",
        "--audit-log-exclude-prefixes=/noise/,/kvstore/consul/",
        f"--listen-consul=127.0.0.1:{ports[0]}",
        f"--listen-eureka=127.0.0.1:{ports[1]}",
        f"--listen-dns=127.0.0.1:{ports[2]}",
        f"--listen-client-http-urls=http://127.0.0.1:{ports[3]}",
        "--dns-user=bob",
        "--bcrypt-cost=4",
    ]
    with make_cluster(tmp_path, extra=flags) as cluster:
        (server,) = cluster.servers
        until(lambda: READY in server.log(), "all listeners are open")
        member = Audited(server, path, ports)
        with member.channel:
            yield member


def test_every_api_is_audited(audited: Audited) -> None:
    """One member serves all steps, because starting it is most of the cost."""
    check_etcd_changes(audited)
    check_registry_changes(audited)
    check_what_changed(audited)
    token = enable_authentication(audited)
    check_denials(audited, token)
    check_http_api(audited)
    assert stat.S_IMODE(audited.path.stat().st_mode) == 0o600
    assert audited.lines()[0]["kind"] == "start"
    assert token not in audited.path.read_text()


def check_etcd_changes(a: Audited) -> None:
    a.rpc(KV + "Put", key=b"/noise/1")
    a.rpc(KV + "Range", key=b"a")
    a.rpc(KV + "Txn", success=[{"request_range": {"key": b"a"}}])
    a.http("POST", f"{a.main}/v3/kv/range", {"key": "YQ=="})
    revision = a.rpc(KV + "Put", key=b'a"\n\xff', value=SECRET.encode()).header.revision
    a.rpc(KV + "Put", key=b"a", lease=255)
    a.rpc(
        KV + "Txn",
        compare=[{"key": b"none", "version": 7}],
        success=[{"request_put": {"key": b"skipped"}}],
        failure=[{"request_txn": {"success": [{"request_put": {"key": b"b", "value": b"1"}}]}}],
    )
    a.rpc(KV + "DeleteRange", key=b"b", range_end=b"c")
    a.http("POST", f"{a.main}/v3/kv/put", {"key": "YQ==", "value": ENCODED})
    list(a.channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b""))
    a.expect(
        {"kind": "change", "api": "grpc", "key": 'a"\n\\xff', "revision": revision, "auth": "none"},
        {"result": "failed", "lease": "ff", "error": "etcdserver: requested lease not found"},
        {"changes": [{"action": "put", "key": "b"}], "succeeded": False},
        {"operation": "KV/DeleteRange", "range_end": "c", "deleted": 1, "result": "ok"},
        {"api": "etcd-json", "operation": "KV/Put", "key": "a", "result": "ok"},
        {"kind": "read", "operation": "Maintenance/Snapshot", "result": "ok"},
    )
    assert a.lines()[1]["source"].startswith("127.0.0.1:")


def check_registry_changes(a: Audited) -> None:
    instance = registry_pb2.Instance(
        name={"service": "web", "id": "w1"},
        address="10.0.0.1",
        ports=[{"name": "http", "number": 1}],
    )
    a.rpc(REGISTRY + "Register", instance=instance)
    a.http("PUT", f"{a.consul}/v1/kv/app/x?token={SECRET}", SECRET)
    a.http("PUT", f"{a.consul}/v1/kv/app/x?cas=0", SECRET)
    a.http("PUT", f"{a.consul}/v1/txn", [{"KV": {"Verb": "get", "Key": "app/x"}}])
    a.http("PUT", f"{a.consul}/v1/txn", [{"KV": {"Verb": "delete-tree", "Key": "app/"}}])
    a.http("PUT", f"{a.consul}/v1/agent/service/register", {"Name": "db", "Port": 1})
    a.http("PUT", f"{a.consul}/v1/acl/destroy/{SECRET}")
    a.http("PUT", f"{a.main}/v1/acl/destroy/{SECRET}")
    a.http("PUT", f"{a.consul}/v1/kv/acl/a/b")
    a.http("PUT", f"{a.consul}/v1/session/create")
    assert a.http("POST", f"{a.eureka}/eureka/apps/BILLING", {"instance": EUREKA_INSTANCE}) == 204
    assert a.http("PUT", f"{a.eureka}/eureka/apps/BILLING/e1") == 200
    a.http("PUT", f"{a.eureka}/eureka/apps/BILLING/e1/metadata?password={SECRET}")
    a.expect(
        {"operation": "Registry/Register", "namespace": "default", "service": "web"},
        {"api": "consul", "key": "/consul/kv/app/x", "result": "ok", "succeeded": True},
        {"operation": "PUT /v1/kv/app/x", "action": "cas", "succeeded": False},
        {"operation": "PUT /v1/txn", "key": "/consul/kv/app/", "prefix": True},
        {"operation": "PUT /v1/agent/service/register", "service": "db", "result": "ok"},
        {"operation": "PUT /v1/acl/destroy/…"},
        {"operation": "PUT /v1/acl/destroy/…", "api": "http"},
        {"operation": "PUT /v1/kv/acl/a/b"},
        {"operation": "PUT /v1/session/create", "result": "ok", "key": None},
        {"api": "eureka", "service": "billing", "instance": "e1", "result": "ok"},
        {"operation": "PUT /eureka/apps/BILLING/e1/metadata", "service": "billing"},
    )


def check_what_changed(a: Audited) -> None:
    """Requests with the same target, which differ only in what they do to it."""
    name = {"service": "web", "id": "w1"}
    a.rpc(REGISTRY + "SetStatus", name=name, override="OUT_OF_SERVICE", reason=SECRET)
    a.rpc(REGISTRY + "SetStatus", name=name, release=True)
    a.rpc(KV + "Put", key=b"a", ignore_lease=True)
    a.expect({"override": "OUT_OF_SERVICE"}, {"release": True}, {"ignore_lease": True})

    def check(method: str, url: str, body: Any = None, **fields: Any) -> None:
        a.http(method, url, body)
        a.expect({"result": "ok", **fields})

    v1, text = f"{a.consul}/v1", 'x","result":"denied"}\n\u2028'
    for enable in ("true", "false"):
        for path in ("maintenance", "service/maintenance/db"):
            check("PUT", f"{v1}/agent/{path}?enable={enable}&reason={SECRET}", enable=enable)
    service = {"name": "db", "address": "10.0.0.2", "port": 2, "tags": [SECRET]}
    check("PUT", f"{v1}/agent/service/register", service, address="10.0.0.2", ports=[2])
    check("PUT", f"{v1}/agent/check/register", {"Name": "c", "TTL": "1h"}, check="c")
    for status in ("passing", "critical"):
        update = {"Status": status, "Output": SECRET}
        check("PUT", f"{v1}/agent/check/update/c", update, check_status=status)
        node = {"Node": "n", "Address": "10.0.0.3", "Checks": [{"CheckID": "d", **update}]}
        check("PUT", f"{v1}/catalog/register", node, checks=["d"], check_statuses=[status])
        operation = {"Verb": "set", "Check": {"Node": "n", "CheckID": "d", **update}}
        check("PUT", f"{v1}/txn", [{"Check": operation}], object_id="d", check_status=status)
    check("PUT", f"{v1}/agent/check/update/c", {"Status": SECRET}, result="failed")
    check("PUT", f"{v1}/catalog/deregister", {"Node": "n", "CheckID": "d"}, node="n", check="d")
    check("PUT", f"{v1}/catalog/deregister", {"Node": "n"}, node="n", check=None)
    check("PUT", f"{v1}/session/create", {"Behavior": SECRET}, result="unknown", status=500)
    check("PUT", f"{v1}/session/create", {"Name": text}, name=text)
    session = a.lines()[-1]["internal_key"].rpartition("/")[2]
    check("PUT", f"{v1}/kv/lock?acquire={session}", action="lock", session=session)
    check("POST", f"{v1}/query", {"Name": "q", "Service": {"Service": "db"}}, target_service="db")
    writes = [{"KV": {"Verb": verb, "Key": "k"}} for verb in ("set", "delete", "set")]
    changes = [{"action": verb, "key": "/consul/kv/k"} for verb in ("delete", "set")]
    check("PUT", f"{v1}/txn", writes, changes=changes)

    application = f"{a.eureka}/eureka/apps/BILLING"
    for status in ("DOWN", "UP"):
        instance = {"instance": {**EUREKA_INSTANCE, "status": status}}
        check("POST", application, instance, reported=status, address="10.0.0.9", ports=[80])
    for status in ("OUT_OF_SERVICE", "UP"):
        check("PUT", f"{application}/e1/status?value={status}", override=status)
        url = f"{a.main}{BASE}/services/web/instances/w1/status"
        check("POST", url, {"status": status, "reason": SECRET}, override=status)
    check("DELETE", f"{application}/e1/status?value=DOWN", reported="DOWN")
    check("PUT", f"{application}/e1/metadata?rack={SECRET}", metadata=["rack"])
    instance = {"id": "w2", "address": "10.0.0.4", "ports": {"http": 4}, "lasting": True}
    check("POST", f"{a.main}{BASE}/services/web/instances", instance, ports=[4], persistent=True)


def enable_authentication(a: Audited) -> str:
    """Returns the token of bob, who has no permissions."""
    a.rpc(AUTH + "UserAdd", name="root", password=SECRET)
    a.rpc(AUTH + "UserAdd", name="bob", password=SECRET)
    a.rpc(AUTH + "UserGrantRole", user="root", role="root")
    a.rpc(AUTH + "AuthEnable")
    a.rpc(AUTH + "Authenticate", name="bob", password="wrong")
    a.rpc(AUTH + "Authenticate", name=SECRET, password="bob")
    token = a.rpc(AUTH + "Authenticate", name="bob", password=SECRET).token
    a.expect(
        {"operation": "Auth/UserAdd", "target_user": "root"},
        {"operation": "Auth/UserAdd", "target_user": "bob"},
        {"target_user": "root", "role": "root"},
        {"operation": "Auth/AuthEnable", "result": "ok"},
        {"kind": "login", "user": "bob", "result": "denied"},
        {"kind": "login", "user": "", "result": "denied"},
        {"kind": "login", "user": "bob", "result": "ok"},
    )
    return token


def check_denials(a: Audited, token: str) -> None:
    a.rpc(KV + "Put", token, key=b"/noise/1")
    a.rpc(KV + "Range", token, key=b"a")
    a.rpc(KV + "Put", key=b"large", value=bytes(1 << 20))
    a.rpc("/v3lockpb.Lock/Unlock", token, key=b"lock")
    watch = rpc_pb2.WatchRequest(create_request={"key": b"w"}).SerializeToString()
    responses = a.channel.stream_stream("/etcdserverpb.Watch/Watch")(
        iter([watch]), metadata=[("token", token)]
    )
    next(responses)
    responses.cancel()
    ads = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
    with pytest.raises(grpc.RpcError):
        next(a.channel.stream_stream(ads)(iter([b""]), metadata=[("token", SECRET)]))
    a.http("POST", f"{a.main}/v3/kv/range", {"key": "YQ=="}, Authorization=token)
    a.http("GET", f"{a.consul}/v1/kv/app/x?token={token}")
    a.http("PUT", f"{a.consul}/v1/txn?token={token}", [{"KV": {"Verb": "set", "Key": "k"}}])
    a.http("GET", f"{a.eureka}/eureka/apps")
    for _ in range(2):  # the second answer must not come from the cache
        query = dns.message.make_query("web.service.consul", "A")
        dns.query.udp(query, "127.0.0.1", within_s(10), a.dns_port)
    bob = {"kind": "denied", "result": "denied", "user": "bob"}
    anonymous = {**bob, "user": ""}
    a.expect(
        {**bob, "operation": "KV/Put", "key": "/noise/1", "auth": "password"},
        {**bob, "operation": "KV/Range", "key": "a"},
        {**anonymous, "operation": "KV/Put"},
        {**bob, "operation": "Lock/Unlock"},
        {**bob, "operation": "Watch/Watch", "key": "w"},
        {**anonymous, "api": "xds"},
        {**bob, "api": "etcd-json", "key": "a"},
        {**bob, "operation": "GET /v1/kv/app/x", "status": 403},
        {**bob, "operation": "PUT /v1/txn", "key": "/consul/kv/k"},
        {**anonymous, "api": "eureka", "status": 401},
        *[{**bob, "api": "dns", "service": "web", "source": "127.0.0.1"}] * 2,
    )


def check_http_api(a: Audited) -> None:
    """Every write in the route table must be audited, or be listed as changing nothing."""
    a.http("POST", f"{a.main}{BASE}/login", {"user": "root", "password": SECRET})
    a.expect({"kind": "login", "api": "http", "user": "root", "result": "ok"})
    basic = "Basic " + base64.b64encode(f"root:{SECRET}".encode()).decode()
    assert a.http("GET", f"{a.main}{BASE}/services", Authorization=basic) == 200
    a.expect({"kind": "login", "request": f"GET {BASE}/services"})
    bodies = {"register": {"id": "w1", "address": "10.0.0.1", "ports": {"http": 1}}}
    for route in ROUTES:
        if route.method != "GET" and route.name not in ("login", "logout", "heartbeat"):
            path = route.path.format(service="web", id="w1", key="k")
            body = bodies.get(route.name, {"value": SECRET})
            a.http(route.method, f"{a.main}{BASE}{path}", body, Authorization=basic)
            target = {"key": "k"} if "{key}" in route.path else {"service": "web"}
            a.expect({"kind": "change", "api": "http", "user": "root", **target})
