"""Replays the requests of real Consul clients against one member."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from aiohttp import web

from kvstore.model.checks.target_policy import network
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import json_of, serving


class Call(NamedTuple):
    """A request and a predicate for the response that the client needs."""

    client: str
    method: str
    path: str
    body: Any
    accepts: Callable[[Any], bool]


def accepts(call: Call, data: Any) -> bool:
    """Returns whether the response has what the client needs."""
    try:
        return call.accepts(data)
    except LookupError, TypeError:
        return False


def _nothing(data: Any) -> bool:
    return data is None


def _yes(data: Any) -> bool:
    return data is True


def registrations(page: str) -> Iterator[Call]:
    """Yields the clients' registration requests. `page` is the URL of their HTTP checks."""
    register = "agent/service/register"
    yield Call("Spring Boot", "PUT", register, {
        "ID": "shop-8080", "Name": "shop", "Tags": [], "Address": "127.0.0.1", "Port": 8080,
        "Meta": {"secure": "false"}, "EnableTagOverride": None, "Checks": None,
        "Check": {
            "HTTP": f"{page}/actuator/health", "Interval": "10s", "Timeout": None,
            "DeregisterCriticalServiceAfter": "30m", "TLSSkipVerify": True,
        },
    }, _nothing)  # fmt: skip
    yield Call("Patroni", "PUT", register, {
        "name": "batman", "id": "batman/pg1", "address": "127.0.0.1", "port": 5432,
        "tags": ["primary"], "enabletagoverride": True,
        "check": {
            "http": f"{page}/primary", "interval": "5s", "TLSServerName": "pg1.example.com",
            "DeregisterCriticalServiceAfter": "150.0s",
        },
    }, _nothing)  # fmt: skip
    check = {"Name": "alive", "Interval": "10s", "Timeout": "2s", "HTTP": f"{page}/"}
    yield Call("Nomad", "PUT", register, {
        "ID": "_nomad-task-1-web", "Name": "web", "Tags": ["Traefik.Enable=true", "v1"],
        "Port": 80, "Address": "127.0.0.1", "Meta": {"external-source": "nomad"}, "Check": None,
        "Checks": [{"CheckID": "_nomad-check-1", **check}],
    }, _nothing)  # fmt: skip
    again = {"ID": "_nomad-check-1", "ServiceID": "_nomad-task-1-web", **check}
    yield Call("Nomad", "PUT", "agent/check/register", again, _nothing)
    script = {"ID": "_nomad-check-2", "Name": "script", "ServiceID": "_nomad-task-1-web"}
    script |= {"Timeout": "2s", "TTL": "41s"}
    yield Call("Nomad", "PUT", "agent/check/register", script, _nothing)
    passing = {"Status": "passing", "Output": "ok"}
    yield Call("Nomad", "PUT", "agent/check/update/_nomad-check-2", passing, _nothing)
    # Fabio puts brackets around every address, and Go's clients accept that.
    yield Call("Fabio", "PUT", register, {
        "ID": "fabio-box-9998", "Name": "fabio", "Port": 9998, "Address": "127.0.0.1",
        "Check": {
            "HTTP": f"{page.replace('127.0.0.1', '[127.0.0.1]')}/health", "Interval": "1s",
            "Timeout": "3s",
        },
        "Checks": None,
    }, _nothing)  # fmt: skip
    ttl = {"DeregisterCriticalServiceAfter": "30m", "TTL": "30s"}
    yield Call("Steeltoe", "PUT", register, {
        "ID": "orders-1", "Name": "orders", "Tags": [], "Port": 5000, "Address": "127.0.0.1",
        "EnableTagOverride": False, "Meta": {"secure": "false"},
        "Check": {**ttl, "TLSSkipVerify": False},
    }, _nothing)  # fmt: skip
    yield Call("Steeltoe", "PUT", "agent/check/pass/service:orders-1?note=ttl", None, _nothing)
    yield Call("Micronaut", "PUT", register, {
        "Name": "cart", "Address": "127.0.0.1", "Port": 8081, "Tags": ["zone=north"],
        "ID": "cart:8081", "Meta": {}, "Checks": [{"Status": "passing", **ttl}],
    }, _nothing)  # fmt: skip
    yield Call("Micronaut", "PUT", "agent/check/pass/service:cart:8081", None, _nothing)
    yield Call("Vault", "PUT", register, {
        "ID": "vault:127.0.0.1:8200", "Name": "vault", "Tags": ["active", "initialized"],
        "Port": 8200, "Address": "127.0.0.1", "Check": None, "Checks": None,
    }, _nothing)  # fmt: skip
    sealed = {"ID": "vault:127.0.0.1:8200:vault-sealed-check", "Name": "Vault Sealed Status"}
    sealed |= {"ServiceID": "vault:127.0.0.1:8200", "TTL": "5s", "Status": "passing"}
    yield Call("Vault", "PUT", "agent/check/register", sealed, _nothing)
    unsealed = {"Status": "passing", "Output": "Vault Unsealed"}
    yield Call("Vault", "PUT", f"agent/check/update/{sealed['ID']}", unsealed, _nothing)
    yield Call("PuppetDB", "PUT", register, {
        "name": "puppetdb", "id": "db1", "port": 8080, "address": "127.0.0.1",
        "checks": [{
            "http": f"{page}/status/v1/services/puppetdb-status", "interval": "10s",
            "deregister_critical_service_after": "10m",
        }],
    }, _nothing)  # fmt: skip
    yield Call("Puppet", "PUT", register, {
        "name": "puppet", "id": "p1", "port": 8140, "address": "127.0.0.1",
        "checks": [{
            "http": "https://127.0.0.1:8140/status/v1/simple", "tls_skip_verify": True,
            "interval": "1s", "deregister_critical_service_after": "5m",
        }],
    }, _nothing)  # fmt: skip
    yield Call("Go's client", "PUT", "catalog/register", {
        "Node": "k8s-sync", "Address": "127.0.0.1", "NodeMeta": {"external-source": "kubernetes"},
        "Service": {
            "ID": "api-1", "Service": "api", "Tags": ["k8s"], "Meta": {"scrape": "yes"},
            "Ports": [{"Name": "http", "Port": 8080, "Default": True}], "Port": 0,
            "Address": "127.0.0.1", "Weights": {"Passing": 1, "Warning": 1},
            "EnableTagOverride": False,
        },
        "Check": None, "Checks": None, "SkipNodeUpdate": True,
    }, _yes)  # fmt: skip


LOCK = 0x2DDCCBC058A50C18
"""The flag value with which the Go client marks its locks."""

READS = (
    Call("Spring Boot", "GET", "health/service/shop?passing=false", None,
         lambda rows: rows[0]["Service"]["Meta"]["secure"] == "false"),
    Call("Spring Boot", "GET", "catalog/services?wait=2s", None, lambda names: "shop" in names),
    Call("Nomad", "GET", "agent/self", None, lambda data: data["Config"]["Version"] == "1.22.0"),
    Call("Nomad", "GET", "agent/services?filter=", None,
         lambda data: data["_nomad-task-1-web"]["Meta"] == {"external-source": "nomad"}),
    Call("Nomad", "GET", "agent/checks?filter=", None,
         lambda data: data["_nomad-check-2"]["ServiceID"] == "_nomad-task-1-web"),
    Call("Prometheus", "GET", "agent/self", None, lambda data: data["Config"]["Datacenter"]),
    Call("Prometheus", "GET",
         "catalog/services?filter=ServiceMeta.scrape+%3D%3D+%22yes%22&stale=&wait=120000ms", None,
         lambda names: names == {"api": ["k8s"]}),
    Call("Prometheus", "GET",
         "catalog/services?node-meta=external-source%3Akubernetes&stale=&wait=120000ms", None,
         lambda names: list(names) == ["api"]),
    Call("Prometheus", "GET", "health/service/api?stale=&tag=k8s&wait=120000ms", None,
         lambda rows: (rows[0]["Service"]["Port"], rows[0]["Node"]["Node"]) == (8080, "k8s-sync")),
    Call("Traefik", "GET", "catalog/services", None,
         lambda names: names["web"] == ["Traefik.Enable=true", "v1"]),
    Call("Traefik", "GET", "catalog/service/web?tag=traefik.enable%3Dtrue", None,
         lambda rows: [row["ServicePort"] for row in rows] == [80]),
    Call("Traefik", "GET", "health/service/web?tag=traefik.enable%3Dtrue", None,
         lambda rows: len(rows[0]["Checks"]) == 3),
    Call("Fabio", "GET", "health/state/any?consistent=", None,
         lambda rows: {"web", "shop", "batman"} <= {row["ServiceName"] for row in rows}),
    Call("Fabio", "GET", "catalog/service/web?consistent=", None,
         lambda rows: rows[0]["ServiceID"] == "_nomad-task-1-web"),
    Call("consul-template", "GET", "health/service/api?passing=1&stale=&wait=60000ms", None,
         lambda rows: [row["Service"]["Address"] for row in rows] == ["127.0.0.1"]),
    Call("consul-template", "GET", "catalog/nodes?stale=&wait=60000ms", None,
         lambda rows: "k8s-sync" in [row["Node"] for row in rows]),
    Call("consul-template", "GET", "catalog/datacenters", None, bool),
    Call("Fabio", "GET", "agent/services", None,
         lambda data: data["fabio-box-9998"]["Port"] == 9998),
    Call("APISIX", "GET", "catalog/services?wait=60s&index=0", None, lambda names: names["web"]),
    Call("APISIX", "GET", "health/state/any?wait=60s&index=0", None, bool),
    Call("APISIX", "GET", "health/service/web?passing=true", None,
         lambda rows: all(row["Service"]["Port"] for row in rows)),
    Call("Steeltoe", "GET", "health/service/orders?passing=1", None,
         lambda rows: rows[0]["Service"]["Meta"] == {"secure": "false"}),
    Call("Steeltoe", "PUT",
         "agent/service/maintenance/orders-1?enable=true&reason=OUT_OF_SERVICE", None, _nothing),
    Call("Steeltoe", "GET", "health/checks/orders", None,
         lambda rows: "Service Maintenance Mode" in [row["Name"] for row in rows]),
    Call("Steeltoe", "PUT", "agent/service/maintenance/orders-1?enable=false", None, _nothing),
    Call("Micronaut", "GET", "status/leader", None, lambda data: ":" in data),
    Call("Micronaut", "GET", "health/service/cart?passing=true", None,
         lambda rows: "service:cart:8081" in [each["CheckID"] for each in rows[0]["Checks"]]),
    Call("Micronaut", "GET", "catalog/nodes?dc=dc1", None, bool),
    Call("Micronaut", "PUT", "kv/config/application/shop.url", b"1", _yes),
    Call("Micronaut", "GET", "kv/config/application?recurse=true", None,
         lambda rows: rows[0]["Key"] == "config/application/shop.url"),
    Call("Vault", "GET", "catalog/service/vault?stale=", None,
         lambda rows: rows[0]["ServiceTags"] == ["active", "initialized"]),
    Call("Vault", "PUT", "txn", [
        {"KV": {"Verb": "set", "Key": "vault/core/a", "Value": "MQ==", "Flags": 0, "Index": 0,
                "Session": ""}},
        {"KV": {"Verb": "delete", "Key": "vault/none", "Value": None, "Flags": 0, "Index": 0,
                "Session": ""}},
    ], lambda data: not data["Errors"]),
    Call("Vault", "GET", "kv/vault/core/?keys=&separator=%2F", None,
         lambda keys: keys == ["vault/core/a"]),
    Call("Vault", "PUT", "session/create", {"Name": "Vault Lock", "TTL": "15s"},
         lambda data: len(data["ID"]) == 36),
    Call("Vault", "PUT", f"kv/vault/core/lock?acquire=SESSION&flags={LOCK}", b"node-1", _yes),
    Call("Vault", "GET", "kv/vault/core/lock?consistent=", None,
         lambda rows: (rows[0]["Flags"], rows[0]["Value"]) == (LOCK, "bm9kZS0x")),
    Call("Vault", "PUT", "session/renew/SESSION", None, lambda data: data[0]["TTL"] == "15s"),
    Call("Vault", "PUT", f"kv/vault/core/lock?flags={LOCK}&release=SESSION", b"node-1", _yes),
    Call("Vault", "PUT", "session/destroy/SESSION", None, _yes),
    Call("Patroni", "PUT", "session/create",
         {"name": "batman-pg1", "lockdelay": "0.001s", "behavior": "delete", "ttl": "15.0s"},
         lambda data: len(data["ID"]) == 36),
    Call("Patroni", "PUT", "kv/service/batman/initialize?cas=0", b"7", _yes),
    Call("Patroni", "GET", "kv/service/batman/?recurse=1", None,
         lambda rows: rows[0]["Value"] == "Nw=="),
    Call("Patroni", "PUT", "agent/service/deregister/batman/pg1", None, _nothing),
)  # fmt: skip


SIDECAR = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": {"Upstreams": []}}}}
UDP_CHECKED = {
    "Name": "api", "Port": 80,
    "Check": {"UDP": "127.0.0.1:9", "Interval": "9s"},
}  # fmt: skip


@on_loop
async def test_unsupported_features_are_reported(tmp_path: Path) -> None:
    """No field is dropped silently."""
    async with serving(tmp_path) as api:
        status, text = await api.rejected("agent/service/register", UDP_CHECKED)
        assert (status, "(UDP)" in text) == (400, True), text
        assert await api.get("agent/services") == {}
        # Nomad jobs that use Consul Connect are still registered, without their sidecar.
        response = await api.request("PUT", "agent/service/register", SIDECAR)
        assert (response.status, "SidecarService" in response.headers["Warning"]) == (200, True)
        assert (await api.get("agent/services"))["web"]["Port"] == 80


@on_loop
async def test_responses_satisfy_real_clients(tmp_path: Path) -> None:
    async def healthy(_request: web.Request) -> web.Response:
        return web.Response()

    app = web.Application()
    app.router.add_get("/{path:.*}", healthy)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    page = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        async with serving(tmp_path, check_networks=[network("127.0.0.0/8")]) as api:
            (registry,) = api.opened.world.registries.values()
            await until_async(lambda: registry.catalog.checkers)
            wrong, session = [], ""
            for call in (*registrations(page), *READS):
                path = call.path.replace("SESSION", session)
                response = await api.request(call.method, path, call.body)
                data = json_of(response) if response.status == 200 and response.body else None
                if call.path == "session/create" and data:
                    session = data["ID"]
                if response.status != 200 or not accepts(call, data):
                    wrong.append(
                        f"{call.client}: {call.path}: {response.status} {response.text:.300}"
                    )
            assert not wrong, "\n".join(wrong)
    finally:
        await runner.cleanup()
