"""Every protocol returns the same instances at the same revision.

Random changes are made through each API, and all APIs are queried after each change. To cover a new
protocol, add a function to FACES.
"""

from __future__ import annotations

import json
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import dns.asyncquery
import dns.message
import dns.rdatatype
import pytest

from kvstore.api.context import ExtensionContext
from kvstore.api.dns_names import DnsNames
from kvstore.extensions.consul.app import make_app as consul
from kvstore.extensions.consul.dns import add_zone
from kvstore.extensions.consul.model.instance_data import consul_status
from kvstore.extensions.eureka.app import make_app as eureka
from kvstore.extensions.eureka.model import eureka_status
from kvstore.extensions.ui.mount import WebUiMount
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import make_settings
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.app import make_app
from kvstore.frontends.http.health import HealthChecks
from kvstore.frontends.http.server import HttpServer
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName
from kvstore.pb import registry_pb2 as registry
from kvstore.pb import rpc_pb2 as etcd
from kvstore.server.binding import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import member_of
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.unit.extensions.consul.api import ConsulClient
from tests.unit.extensions.eureka.eureka import Eureka, record

pytestmark = pytest.mark.integration


SERVICES = ("payment", "Web_App", "cart")
LABELS = ("payment", "web-app", "cart")
ROOT = b"/kvstore/services/default/"


class Seen(NamedTuple):
    """An instance as a client sees it, with its status in the protocol's own terms."""

    service: str
    address: str
    port: int
    status: str


def words(status: Status) -> str:
    """Returns an instance's status as Consul and Eureka report it."""
    return f"{consul_status(status) or 'passing'} {eureka_status(status)}"


class Protocols:
    """One member with all of its front ends."""

    def __init__(self, opened: Frontends, eureka_url: str, web_url: str, dns_port: int) -> None:
        self.web_url = web_url
        self.consul = ConsulClient(opened)
        other = Frontends(opened.world, opened.session)
        other.urls = {"a": eureka_url}
        self.eureka = Eureka(other)
        self.dns_port = dns_port
        self.api = opened.apis["a"]
        self.registry = opened.world.registries["a"].service

    async def call(self, path: str, request: Any, answer: Any) -> Any:
        """Calls a gRPC method in process."""
        method: Any = self.api.table.get(path)
        payload = request.SerializeToString()
        anonymous = CallerInfo({}, "", None)
        return answer.FromString(
            await InProcessCalls(self.api.table).unary(method, payload, anonymous)
        )


async def by_etcd(frontends: Protocols) -> set[Seen]:
    request = etcd.RangeRequest(key=ROOT, range_end=ROOT[:-1] + b"0")
    found = await frontends.call("/etcdserverpb.KV/Range", request, etcd.RangeResponse)
    data = [json.loads(kv.value) for kv in found.kvs]
    return {
        Seen(each["service"], each["address"], each["port"], words(Status(each["status"])))
        for each in data
    }


async def by_the_registry(frontends: Protocols) -> set[Seen]:
    seen = set()
    for label in LABELS:
        request = registry.GetInstancesRequest(
            service=registry.ServiceName(service=label),
            selection=registry.Selection(health=registry.Selection.ALL),
        )
        path = "/kvstore.registry.v1.Registry/GetInstances"
        for each in (await frontends.call(path, request, registry.GetInstancesResponse)).instances:
            status = Status(registry.Status.Name(each.status))
            seen.add(Seen(label, each.address, each.ports[0].number, words(status)))
    return seen


async def by_consul(frontends: Protocols) -> set[Seen]:
    seen = set()
    for label, name in zip(LABELS, SERVICES, strict=True):
        for each in await frontends.consul.get(f"health/service/{name}"):
            address = each["Service"]["Address"] or each["Node"]["Address"]
            found = {check["Status"] for check in each["Checks"]}
            worst = next(s for s in ("critical", "warning", "passing") if s in found | {"passing"})
            seen.add(Seen(label, address, each["Service"]["Port"], worst))
    return seen


async def by_eureka(frontends: Protocols) -> set[Seen]:
    seen = set()
    for each in (await frontends.eureka.json("apps"))["applications"]["application"]:
        for data in each["instance"]:
            label = each["name"].lower().replace("_", "-")
            port = data["port"]["$"] if data["port"]["@enabled"] == "true" else 0
            seen.add(Seen(label, data["ipAddr"], port, data["status"]))
    return seen


async def by_dns(frontends: Protocols) -> set[Seen]:
    """DNS returns only routable instances."""
    seen = set()
    for label in LABELS:
        query = dns.message.make_query(f"{label}.service.consul", "SRV", use_edns=0)
        answer = await dns.asyncquery.tcp(query, "127.0.0.1", port=frontends.dns_port, timeout=5)
        places = {
            each.name: each[0].address
            for each in answer.additional
            if each.rdtype == dns.rdatatype.A
        }
        for found in answer.answer:
            seen |= {Seen(label, places[each.target], each.port, "") for each in found}
    return seen


Lookup = Callable[[Protocols], Awaitable[set[Seen]]]
PROTOCOLS: dict[str, tuple[Lookup, Callable[[Seen], Seen | None]]] = {
    "etcd": (by_etcd, lambda each: each),
    "registry": (by_the_registry, lambda each: each),
    "consul": (by_consul, lambda each: each._replace(status=each.status.split()[0])),
    "eureka": (by_eureka, lambda each: each._replace(status=each.status.split()[1])),
    "dns": (by_dns, lambda each: each._replace(status="") if " UP" in each.status else None),
}
"""For each protocol, its query function and how it maps a stored instance (None: not returned)."""


async def change(frontends: Protocols, rng: random.Random) -> str:
    """Makes a random change through a random API, and returns a description of it."""
    number = rng.randrange(4)
    place = rng.randrange(len(SERVICES))
    name, address = SERVICES[place], f"10.0.{place}.{number + 1}"
    present = [
        entry
        for service in frontends.registry.catalog.services.values()
        for entry in service.entries.values()
    ]
    kind = rng.choice(("consul", "eureka", "etcd", "status", "override", "check", "remove"))
    if not present or kind in ("consul", "eureka", "etcd"):
        port = rng.randrange(8000, 8003)
        if kind == "eureka":
            host = f"{name}-{number}"
            data = record(name.upper(), host, ipAddr=address, port={"$": port, "@enabled": "true"})
            data["status"] = rng.choice(("UP", "DOWN", "STARTING"))
            assert (await frontends.eureka.post(data)).status == 204
            return f"{data['status']} by Eureka: {name} {number}"
        if kind == "etcd":
            status = rng.choice(list(Status))
            value = {"address": address, "port": port, "status": status}
            value |= {"service": LABELS[place], "reported": status}
            key = ROOT + f"{LABELS[place]}/plain-{number}".encode()
            put = etcd.PutRequest(key=key, value=json.dumps(value).encode())
            await frontends.call("/etcdserverpb.KV/Put", put, etcd.PutResponse)
            return f"{status} by etcd: {name} {number}"
        data = {"ID": f"{name} {number}", "Address": address, "Port": port, "Tags": ["a b", "é"]}
        check = {"TTL": "60s", "Status": rng.choice(("passing", "warning", "critical"))}
        await frontends.consul.register(name, **data, Check=check)
        return f"{check['Status']} by Consul: {name} {number}"
    victim: InstanceName = rng.choice(sorted(entry.name for entry in present))
    status = rng.choice((Status.UP, Status.DEGRADED, Status.DOWN, Status.STARTING))
    match kind:
        case "status":
            await frontends.registry.report(victim, status)
        case "override":
            decided = rng.choice((None, Status.OUT_OF_SERVICE, Status.DRAINING))
            await frontends.registry.override(victim, decided)
        case "check":
            result = {"name": "service:any", "output": "text"}
            await frontends.registry.check_result(victim, status, result)
        case _:
            await frontends.registry.deregister(victim)
    return f"{kind} {status}: {victim}"


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Protocols]:
    inside: list[ExtensionContext] = []

    def keep(context: ExtensionContext) -> Any:
        inside.append(context)
        return consul(context)

    async with http_frontends(directory, keep) as opened:
        eureka_server = HttpServer(eureka(inside[0]))
        await eureka_server.prepare()
        listener = socket.create_server(("127.0.0.1", 0))
        await eureka_server.start([listener])
        context, node = inside[0], member_of(inside[0])
        pages = WebUiMount(context)
        checks = HealthChecks(node, node.status.metrics, 1.0)
        site = HttpServer(make_app(node, node.status.metrics, checks, extra_routes=pages.handlers))
        await site.prepare()
        web_listener = socket.create_server(("127.0.0.1", 0))
        await site.start([web_listener])
        bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
        settings = make_settings("kv.local", ttl_s=5, consul_domain="consul")
        names = DnsServer(settings, opened.world.registries["a"].catalog)
        add_zone(DnsNames(names))
        await names.start(bound.udp, bound.tcp)
        try:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            web_url = f"http://127.0.0.1:{web_listener.getsockname()[1]}"
            yield Protocols(opened, url, web_url, bound.udp[0].getsockname()[1])
        finally:
            await names.stop()
            pages.stop()
            await site.stop()
            await eureka_server.stop()


@pytest.mark.parametrize("changes", [25, pytest.param(200, marks=pytest.mark.nightly)])
@on_loop
async def test_all_protocols_agree_after_every_change(changes: int, tmp_path: Path) -> None:
    rng = random.Random(20)
    async with serving(tmp_path) as frontends:
        for number in range(changes):
            what = f"change {number}, {await change(frontends, rng)}"
            stored = await by_etcd(frontends)
            for protocol, (ask, data) in PROTOCOLS.items():
                expected = {shown for each in stored if (shown := data(each)) is not None}
                assert await ask(frontends) == expected, f"{protocol} after {what}"
