"""Tests DNS answers from other datacenters against a fake Consul API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

import dns.message
import dns.rcode
import pytest
from aiohttp import web

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.dns import add_zone
from kvstore.extensions.consul.dns.other_datacenters import RemoteAnswerBuilder
from kvstore.extensions.consul.dns.remote_cache import RemoteCache
from kvstore.extensions.consul.federation.datacenters import Datacenters, DatacentersSettings
from kvstore.extensions.consul.limits import PROBE_INTERVAL_S
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import make_settings
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName
from kvstore.server.binding import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.consul.fake import FakeConsul, fake_consul, unreachable_url
from tests.support.event_loops import on_loop
from tests.support.ports import free_ports
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until_async
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance, names_of
from tests.unit.frontends.dns.test_authorization import users
from tests.unit.frontends.dns.test_server import DnsClient

HERE = "payment.service.consul"
THERE = "payment.service.dc2.consul"
OURS = "payment.default.svc.kv.local"


def enable_remote(responder: Responder, datacenters: Datacenters, cache: RemoteCache) -> None:
    may_read = responder.authorized_catalog.may_read
    remote = RemoteAnswerBuilder(responder._settings, datacenters, cache, may_read)
    responder.remote_sources.append(remote)
    add_zone(names_of(responder), cache.remotes)


class RemoteHarness(ResponderHarness):
    """A test responder that waits for deferred queries and retries them."""

    def __init__(self, shelf: FakeCatalog, datacenters: Datacenters, **settings: Any) -> None:
        super().__init__(shelf, **settings)
        self.spent: list[float] = []
        self.supervisor = new_supervisor()
        self.cache = RemoteCache(
            datacenters.remotes, self.supervisor, self._run_inline, self.spent.append
        )
        enable_remote(self.responder, datacenters, self.cache)

    def _run_inline(self, work: Iterator[None]) -> None:
        for _ in work:
            pass

    async def resolve(self, name_and_type: str) -> str:
        name, _, kind = name_and_type.partition(" ")
        query = dns.message.make_query(name, kind or "A").to_wire()
        while isinstance(later := self.responder.respond(query, udp=False), Deferred):
            data = asyncio.get_running_loop().create_future()
            assert self.responder.when_loaded(later, lambda data=data: data.set_result(None))
            await data
        return self.text(name_and_type)

    async def addresses(self, name: str) -> list[str]:
        return sorted(
            line.split()[-1] for line in (await self.resolve(name)).split("\n")[1:] if " A " in line
        )


@asynccontextmanager
async def datacenter_setup(
    *failover: str,
    shelf: FakeCatalog | None = None,
    urls: dict[str, str] | None = None,
    **settings: Any,
) -> AsyncIterator[tuple[RemoteHarness, FakeConsul, FakeConsul]]:
    """Yields a responder in dc1, and fake servers for dc2 and dc3."""
    async with fake_consul() as dc2, fake_consul() as dc3:
        existing = {"dc2": (dc2.url,), "dc3": (dc3.url,)}
        existing.update({name: (url,) for name, url in (urls or {}).items()})
        datacenters = Datacenters(DatacentersSettings("dc1", existing, failover), new_supervisor())
        desk = RemoteHarness(shelf or FakeCatalog(), datacenters, **settings)
        try:
            yield desk, dc2, dc3
        finally:
            await desk.supervisor.stop()
            await datacenters.close()


@on_loop
async def test_names_in_another_datacenter() -> None:
    async with datacenter_setup(shelf=FakeCatalog(instance())) as (desk, dc2, _):
        dc2.put(
            "payment",
            dc2.instance(
                "a", "10.2.0.1", 8080, Tags=["blue"], Weights={"Passing": 10, "Warning": 3}
            ),
            dc2.instance(
                "b", "", 8081, "passing", "warning", Weights={"Passing": 10, "Warning": 3}
            ),
            dc2.instance("c", "10.2.0.3", 8080, "passing", "critical"),
            dc2.instance("d", "fd00::2", 70_000, Tags=None, Weights=None),
        )
        assert await desk.resolve(f"{THERE} A") == (
            "NOERROR\n"
            "payment.service.dc2.consul. 5 IN A 10.2.0.1\n"
            "payment.service.dc2.consul. 5 IN A 10.2.9.9"
        )
        assert await desk.resolve("payment.service.dc2.dc.consul SRV") == (
            "NOERROR\npayment.service.dc2.dc.consul. 5 IN SRV 1 1 0 "
            "fd000000000000000000000000000002.addr.dc2.consul.\npayment.service.dc2.dc.consul. 5 "
            "IN SRV 1 10 8080 0a020001.addr.dc2.consul.\npayment.service.dc2.dc.consul. 5 IN SRV "
            "1 3 8081 0a020909.addr.dc2.consul.\nadditional 0a020001.addr.dc2.consul. 5 IN A "
            "10.2.0.1\nadditional 0a020909.addr.dc2.consul. 5 IN A 10.2.9.9\nadditional "
            "fd000000000000000000000000000002.addr.dc2.consul. 5 IN AAAA fd00::2"
        )
        for name in ("blue.payment.service.dc2.consul", "_payment._blue.service.dc2.consul"):
            assert await desk.addresses(name) == ["10.2.0.1"]
        assert (await desk.resolve("red.payment.service.dc2.consul")).startswith("NXDOMAIN")
        assert (await desk.resolve("0a020001.addr.dc2.consul")).endswith("IN A 10.2.0.1")
        for name in ("dc2.consul", "service.dc2.consul", "dc2.dc.consul", "ns.dc2.dc.consul"):
            assert (await desk.resolve(name)).startswith("NOERROR"), name
        for name in ("payment.service.dc4.consul", "payment.service.team.ns.dc2.dc.consul"):
            assert (await desk.resolve(name)).startswith("NXDOMAIN"), name
        assert dc2.count("payment") == 1, "the service must be cached"
        assert await desk.addresses(HERE) == ["10.0.1.6"]


def executed(service: str, *instances: dict[str, Any], ttl: str = "") -> web.Response:
    """Returns a Consul API response to executing a prepared query."""
    data = {"Service": service, "Nodes": list(instances), "DNS": {"TTL": ttl}, "Failovers": 0}
    return web.json_response(data)


@on_loop
async def test_remote_prepared_queries_run_in_their_datacenter() -> None:
    name = "readers.query.dc2.consul"
    async with datacenter_setup(user="dns") as (desk, dc2, _):
        path = "/v1/query/readers/execute"
        ignored = dc2.instance("b", "10.2.0.2", 81, "critical")
        dc2.pages[path] = executed("Pay_Ment", dc2.instance("a"), ignored, ttl="1m")
        assert await desk.resolve(f"{name} SRV") == (
            "NOERROR\n"
            f"{name}. 60 IN SRV 1 1 80 0a020001.addr.dc2.consul.\n"
            f"{name}. 60 IN SRV 1 1 81 0a020002.addr.dc2.consul.\n"
            "additional 0a020001.addr.dc2.consul. 60 IN A 10.2.0.1\n"
            "additional 0a020002.addr.dc2.consul. 60 IN A 10.2.0.2"
        )
        assert await desk.addresses(name) == ["10.2.0.1", "10.2.0.2"]
        assert [each.path for each in dc2.requests] == [path], "the result must be cached"
        dc2.pages[path] = executed("Pay_Ment", dc2.instance("a"))
        await asyncio.sleep(limits.REMOTE_UNWATCHED_S + 1)
        assert await desk.resolve(name) == f"NOERROR\n{name}. 5 IN A 10.2.0.1"

        desk.responder.update_permissions(users("finder"))
        assert (await desk.resolve(name)).startswith("NXDOMAIN"), (
            "the DNS user may not read the service"
        )
        dc2.pages[path] = executed("payment", dc2.instance("a"))
        await asyncio.sleep(limits.REMOTE_UNWATCHED_S + 1)
        assert await desk.addresses(name) == ["10.2.0.1"]

        dc2.pages["/v1/query/none/execute"] = web.Response(status=404, text="Query not found")
        assert (await desk.resolve("none.query.dc2.consul")).startswith("NXDOMAIN")
        dc2.pages["/v1/query/bad/execute"] = web.Response(status=500, text="no")
        assert await desk.resolve("bad.query.dc2.consul") == "SERVFAIL"
        for other in ("readers.query.dc4.consul", "readers.query.team.ns.dc2.consul"):
            assert (await desk.resolve(other)).startswith("NXDOMAIN"), other


@on_loop
async def test_remote_lookup_uses_original_service_name() -> None:
    async with datacenter_setup(
        "dc2", shelf=FakeCatalog(instance(service="my-app", address="10.0.0.1"))
    ) as (
        desk,
        dc2,
        _,
    ):
        dc2.put("my_app", dc2.instance("a"))
        assert await desk.addresses("my_app.service.dc2.consul") == ["10.2.0.1"]
        assert await desk.addresses("My_App.service.consul") == ["10.0.0.1"]
        desk.catalog.remove(InstanceName("default", "my-app", "payment-1"))
        assert await desk.addresses("my_app.service.consul") == ["10.2.0.1"]


@on_loop
async def test_remote_service_is_watched_while_in_use() -> None:
    async with datacenter_setup() as (desk, dc2, _):
        dc2.put("payment", dc2.instance("a"))
        assert await desk.addresses(THERE) == ["10.2.0.1"]
        await until_async(lambda: dc2.waiting)
        dc2.put("payment", dc2.instance("a"), dc2.instance("b", "10.2.0.2"))
        await until_async(lambda: dc2.waiting == 1 and dc2.count("payment") == 3)
        hits = desk.counts.hits
        assert await desk.addresses(THERE) == ["10.2.0.1", "10.2.0.2"]
        assert desk.counts.hits == hits + 1, "the response must be cached"
        dc2.put("payment")
        await until_async(lambda: dc2.waiting == 1 and dc2.count("payment") == 4)
        assert (await desk.resolve(THERE)).startswith("NXDOMAIN")
        assert desk.cache.watched == {"dc2": 1, "dc3": 0}
        await asyncio.sleep(limits.REMOTE_IDLE_S + 2 * limits.REMOTE_BLOCKING_WAIT_S)
        assert (desk.cache.watched, dc2.waiting) == ({"dc2": 0, "dc3": 0}, 0)
        assert not desk.cache._entries


@on_loop
async def test_missing_remote_service_is_cached_briefly() -> None:
    async with datacenter_setup() as (desk, dc2, _):
        for _ in range(3):
            assert (await desk.resolve(THERE)).startswith("NXDOMAIN")
        assert (dc2.count("payment"), dc2.waiting) == (1, 0)
        dc2.put("payment", dc2.instance("a"))
        await asyncio.sleep(limits.REMOTE_UNWATCHED_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.1"]
        assert len(desk.spent) == 2, "each lookup is charged to the budget"


@on_loop
async def test_stale_data_is_served_while_datacenter_fails() -> None:
    async with datacenter_setup() as (desk, dc2, _):
        dc2.put("payment", dc2.instance("a"))
        await desk.resolve(THERE)
        dc2.error_response = 500, "No cluster leader"
        dc2.put("payment")
        await asyncio.sleep(limits.REMOTE_RETRY_S)
        assert await desk.resolve(THERE) == f"NOERROR\n{THERE}. 1 IN A 10.2.0.1", (
            "stale data is served"
        )
        for _ in range(10):
            await asyncio.sleep(limits.REMOTE_MAX_STALE_S / 10)
            await desk.resolve(THERE)
        assert await desk.resolve(THERE) == "SERVFAIL"
        dc2.error_response = None
        dc2.put("payment", dc2.instance("b", "10.2.0.2"))
        await asyncio.sleep(limits.REMOTE_UNWATCHED_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.2"]


@on_loop
async def test_queries_do_not_wait_long_for_remote_datacenters() -> None:
    (port,) = free_ports(1)
    async with datacenter_setup(urls={"dc3": f"http://127.0.0.1:{port}"}) as (desk, dc2, _):
        loop = asyncio.get_running_loop()
        assert await desk.resolve("payment.service.dc3.consul") == "SERVFAIL"
        spent = len(desk.spent)
        assert desk.text("other.service.dc3.consul") == "SERVFAIL", "must fail without waiting"
        assert len(desk.spent) == spent
        async with fake_consul(port) as dc3:
            dc3.put("other", dc3.instance("a"))
            await asyncio.sleep(PROBE_INTERVAL_S + 1)
            assert desk.text("other.service.dc3.consul") == "SERVFAIL", (
                "the probe runs in the background"
            )
            await asyncio.sleep(1)
            assert await desk.addresses("other.service.dc3.consul") == ["10.2.0.1"]
        dc2.delay_s = 2 * limits.REMOTE_FIRST_WAIT_S
        dc2.put("payment", dc2.instance("a"))
        started = loop.time()
        assert await desk.resolve(THERE) == "SERVFAIL"
        assert limits.REMOTE_FIRST_WAIT_S <= loop.time() - started < limits.REMOTE_FIRST_WAIT_S + 1
        await asyncio.sleep(limits.REMOTE_FIRST_WAIT_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.1"], "the late response is cached"


@on_loop
async def test_waiting_queries_and_cached_services_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "REMOTE_WAITING_MAX", 3)
    monkeypatch.setattr(limits, "REMOTE_UNWATCHED_MAX", 2)
    monkeypatch.setattr(limits, "REMOTE_WATCHED_MAX", 1)
    async with datacenter_setup() as (desk, dc2, _):
        for name in ("a", "b", "c"):
            dc2.put(name, dc2.instance(name))
        dc2.delay_s = 0.02
        pending = [
            asyncio.create_task(desk.resolve(f"a.service.dc2.consul {kind}"))
            for kind in ("A", "SRV", "TXT")
        ]
        await asyncio.sleep(0)
        assert desk.text("a.service.dc2.consul ANY") == "SERVFAIL"
        assert [each.partition("\n")[0] for each in await asyncio.gather(*pending)] == [
            "NOERROR"
        ] * 3
        assert (await desk.resolve("b.service.dc2.consul")).startswith("NOERROR")
        assert (await desk.resolve("c.service.dc2.consul")).startswith("NOERROR")
        assert desk.cache.watched["dc2"] == 1
        assert await desk.resolve("d.service.dc2.consul") == "SERVFAIL", (
            "too many unwatched services"
        )


@on_loop
async def test_failover_to_first_datacenter_with_instances() -> None:
    there = FakeCatalog(
        instance(), instance("down", "10.0.1.7", service="web", reported=Status.DOWN)
    )
    async with datacenter_setup("dc2", "dc3", shelf=there) as (desk, dc2, dc3):
        for each in (dc2, dc3):
            each.put("payment", each.instance("a", "10.2.0.1"))
        dc3.put("web", dc3.instance("w", "10.3.0.1", 8080, Tags=["blue"]))
        assert await desk.addresses(HERE) == await desk.addresses(OURS) == ["10.0.1.6"]
        assert (await desk.resolve("red.payment.service.consul")).startswith("NXDOMAIN"), (
            "a locally healthy service must not fail over"
        )
        assert not (dc2.requests or dc3.requests)
        assert await desk.resolve("web.service.consul SRV") == (
            "NOERROR\n"
            "web.service.consul. 5 IN SRV 1 1 8080 0a030001.addr.dc3.consul.\n"
            "additional 0a030001.addr.dc3.consul. 5 IN A 10.3.0.1"
        )
        assert await desk.resolve("web.default.svc.kv.local SRV") == (
            "NOERROR\n"
            "web.default.svc.kv.local. 5 IN SRV 1 1 8080 10-3-0-1.web.default.svc.kv.local.\n"
            "additional 10-3-0-1.web.default.svc.kv.local. 5 IN A 10.3.0.1"
        )
        assert await desk.addresses("10-3-0-1.web.default.svc.kv.local") == ["10.3.0.1"]
        assert await desk.addresses("blue.web.service.consul") == ["10.3.0.1"]
        for name in (
            "red.web.service.consul",
            "w.web.default.svc.kv.local",
            "web.team.svc.kv.local",
            "missing.service.consul",
            "web.service.dc2.consul",
        ):
            assert (await desk.resolve(name)).startswith("NXDOMAIN"), name
        there.put(instance("up", "10.0.1.8", service="web"))
        assert await desk.addresses("web.service.consul") == ["10.0.1.8"], (
            "must fail back immediately"
        )
        there.remove(InstanceName("default", "payment", "payment-1"))
        assert await desk.addresses(HERE) == ["10.2.0.1"]


@on_loop
async def test_fresh_data_takes_precedence_over_stale_data() -> None:
    with unreachable_url() as away:
        async with datacenter_setup("dc3", "dc2", urls={}) as (desk, dc2, dc3):
            dc3.put("payment", dc3.instance("a", "10.3.0.1"))
            assert await desk.addresses(HERE) == ["10.3.0.1"]
            dc3.error_response = 500, "no"
            dc3.put("payment")
            await asyncio.sleep(limits.REMOTE_RETRY_S)
            assert await desk.resolve(HERE) == f"NOERROR\n{HERE}. 1 IN A 10.3.0.1"
            dc2.put("payment", dc2.instance("a", "10.2.0.1"))
            await asyncio.sleep(limits.REMOTE_UNWATCHED_S + 1)
            assert await desk.addresses(HERE) == ["10.3.0.1"], (
                "must not wait for the other datacenter"
            )
            await asyncio.sleep(0.1)
            assert await desk.addresses(HERE) == ["10.2.0.1"]
        async with datacenter_setup("dc3", urls={"dc3": away}) as (desk, _, _):
            assert (await desk.resolve(HERE)).startswith("NXDOMAIN"), (
                "the local negative answer is used"
            )


@on_loop
async def test_permissions_apply_to_remote_services() -> None:
    async with datacenter_setup("dc2", user="dns") as (desk, dc2, _):
        for name in ("payment", "vault"):
            dc2.put(name, dc2.instance("a"))
        desk.responder.update_permissions(users("finder"))
        assert await desk.addresses(HERE) == await desk.addresses(THERE) == ["10.2.0.1"]
        for name in ("vault.service.consul", "vault.service.dc2.consul"):
            assert (await desk.resolve(name)).startswith("NXDOMAIN"), name


@on_loop
async def test_over_udp_and_tcp() -> None:
    async with fake_consul() as dc2:
        dc2.put("payment", dc2.instance("a"))
        dc2.responding.clear()
        datacenters = Datacenters(DatacentersSettings("dc1", {"dc2": (dc2.url,)}), new_supervisor())
        bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
        settings = make_settings("kv.local", ttl_s=5, consul_domain="consul")
        server = DnsServer(settings, FakeCatalog(instance()))  # type: ignore[arg-type]
        supervisor = new_supervisor()
        cache = RemoteCache(
            datacenters.remotes, supervisor, server.worker.run, server.scheduler.spend
        )
        enable_remote(server.responder, datacenters, cache)
        await server.start(bound.udp, bound.tcp)
        client = DnsClient(server, bound.udp[0].getsockname()[1])
        slow = asyncio.gather(client.udp(THERE), client.tcp(THERE))
        assert await client.addresses(OURS) == {"10.0.1.6"}
        assert not slow.done(), "local queries must not wait for remote ones"
        dc2.responding.set()
        for response in await slow:
            assert [each.address for each in response.answer[0]] == ["10.2.0.1"]
        dc2.responding.clear()
        reader, writer = await asyncio.open_connection(client.host, client.port)
        for number in range(20):
            name = f"s{number}.service.dc2.consul"
            requested = dns.message.make_query(name, "A", id=number).to_wire()
            writer.write(len(requested).to_bytes(2, "big") + requested)
        requested = dns.message.make_query(OURS, "A", id=4711).to_wire()
        writer.write(len(requested).to_bytes(2, "big") + requested)
        codes = []
        for _ in range(21):
            size = int.from_bytes(await reader.readexactly(2), "big")
            data = dns.message.from_wire(await reader.readexactly(size))
            codes.append((data.id == 4711, dns.rcode.to_text(data.rcode())))
            if data.id == 4711:
                dc2.responding.set()
        ours = codes.index((True, "NOERROR"))
        assert all(code == "SERVFAIL" for _, code in codes[:ours]), (
            "the local query must overtake the waiting ones"
        )
        assert [code for _, code in codes].count("NXDOMAIN") == 8
        writer.close()
        await server.stop()
        await supervisor.stop()
        await datacenters.close()


@on_loop
async def test_answers_without_a_leader_are_stale_until_there_is_one() -> None:
    async with datacenter_setup() as (desk, dc2, _):
        dc2.put("payment", row := dc2.instance("a"))
        headers = {"X-Consul-Knownleader": "false", "X-Consul-Index": str(dc2.index)}
        dc2.pages["/v1/health/service/payment"] = web.json_response([row], headers=headers)
        assert (await desk.resolve(THERE)).endswith(" 1 IN A 10.2.0.1")
        dc2.pages.clear()
        await asyncio.sleep(limits.REMOTE_UNWATCHED_S)
        await until_async(lambda: desk.text(THERE).endswith(" 5 IN A 10.2.0.1"))


@on_loop
async def test_a_failed_watch_is_reported_and_replaced(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with datacenter_setup() as (desk, dc2, _):
        dc2.put("payment", dc2.instance("a"))
        with monkeypatch.context() as patch:
            patch.setattr(desk.cache, "_fetch", AsyncMock(side_effect=RuntimeError("injected")))
            desk.responder.respond(dns.message.make_query(THERE, "A").to_wire(), udp=False)
            await until_async(lambda: "task 'remote services' failed" in caplog.text)
        assert await desk.addresses(THERE) == ["10.2.0.1"]
