"""Tests DNS answers from other datacenters against a fake Consul API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import dns.message
import dns.rcode
import pytest
from aiohttp import web

from kvstore.doors.datacenters.datacenters import Datacenters
from kvstore.doors.datacenters.limits import AWAY_S
from kvstore.doors.datacenters.settings import DatacentersSettings
from kvstore.doors.dns import limits
from kvstore.doors.dns.mirrors import Mirrors
from kvstore.doors.dns.responder import Later
from kvstore.doors.dns.server import DnsServer
from kvstore.doors.dns.settings import make_settings
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName
from kvstore.server.dns import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.fake_consul import FakeConsul, fake_consul, nobody
from tests.support.servers import free_ports
from tests.unit.doors.dns.shelf import Desk, Shelf, instance
from tests.unit.doors.dns.test_permitted import users
from tests.unit.doors.dns.test_server import Door
from tests.unit.store.node.nodes import until
from tests.unit.store.node.on_loop import on_leaping_loop, on_loop

HERE = "payment.service.consul"
THERE = "payment.service.dc2.consul"
OURS = "payment.default.svc.kv.local"


class FarDesk(Desk):
    """A test responder that waits for deferred queries and retries them."""

    def __init__(self, shelf: Shelf, datacenters: Datacenters, **settings: Any) -> None:
        super().__init__(shelf, others=datacenters.remotes, **settings)
        self.spent: list[float] = []
        self.mirrors = Mirrors(datacenters.remotes, self._at_once, self.spent.append)
        self.responder.know(datacenters, self.mirrors)

    def _at_once(self, work: Iterator[None]) -> None:
        for _ in work:
            pass

    async def tell(self, question: str) -> str:
        name, _, kind = question.partition(" ")
        query = dns.message.make_query(name, kind or "A").to_wire()
        while isinstance(later := self.responder.respond(query, udp=False), Later):
            told = asyncio.get_running_loop().create_future()
            assert self.responder.when_read(later, lambda told=told: told.set_result(None))
            await told
        return self.text(question)

    async def addresses(self, name: str) -> list[str]:
        return sorted(
            line.split()[-1] for line in (await self.tell(name)).split("\n")[1:] if " A " in line
        )


@asynccontextmanager
async def world(
    *failover: str, shelf: Shelf | None = None, urls: dict[str, str] | None = None, **settings: Any
) -> AsyncIterator[tuple[FarDesk, FakeConsul, FakeConsul]]:
    """Yields a responder in dc1, and fake servers for dc2 and dc3."""
    async with fake_consul() as dc2, fake_consul() as dc3:
        known = {"dc2": (dc2.url,), "dc3": (dc3.url,)}
        known.update({name: (url,) for name, url in (urls or {}).items()})
        datacenters = Datacenters(DatacentersSettings("dc1", known, failover))
        desk = FarDesk(shelf or Shelf(), datacenters, **settings)
        try:
            yield desk, dc2, dc3
        finally:
            desk.mirrors.stop()
            await datacenters.close()


@on_loop
async def test_names_in_another_datacenter() -> None:
    async with world(shelf=Shelf(instance())) as (desk, dc2, _):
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
        assert await desk.tell(f"{THERE} A") == (
            "NOERROR\n"
            "payment.service.dc2.consul. 5 IN A 10.2.0.1\n"
            "payment.service.dc2.consul. 5 IN A 10.2.9.9"
        )
        assert await desk.tell("payment.service.dc2.dc.consul SRV") == (
            "NOERROR\npayment.service.dc2.dc.consul. 5 IN SRV 1 1 0 "
            "fd000000000000000000000000000002.addr.dc2.consul.\npayment.service.dc2.dc.consul. 5 "
            "IN SRV 1 10 8080 0a020001.addr.dc2.consul.\npayment.service.dc2.dc.consul. 5 IN SRV "
            "1 3 8081 0a020909.addr.dc2.consul.\nadditional 0a020001.addr.dc2.consul. 5 IN A "
            "10.2.0.1\nadditional 0a020909.addr.dc2.consul. 5 IN A 10.2.9.9\nadditional "
            "fd000000000000000000000000000002.addr.dc2.consul. 5 IN AAAA fd00::2"
        )
        for name in ("blue.payment.service.dc2.consul", "_payment._blue.service.dc2.consul"):
            assert await desk.addresses(name) == ["10.2.0.1"]
        assert (await desk.tell("red.payment.service.dc2.consul")).startswith("NXDOMAIN")
        assert (await desk.tell("0a020001.addr.dc2.consul")).endswith("IN A 10.2.0.1")
        for name in ("dc2.consul", "service.dc2.consul", "dc2.dc.consul", "ns.dc2.dc.consul"):
            assert (await desk.tell(name)).startswith("NOERROR"), name
        for name in ("payment.service.dc4.consul", "payment.service.team.ns.dc2.dc.consul"):
            assert (await desk.tell(name)).startswith("NXDOMAIN"), name
        assert dc2.count("payment") == 1, "the service must be cached"
        assert await desk.addresses(HERE) == ["10.0.1.6"]


def executed(service: str, *instances: dict[str, Any], ttl: str = "") -> web.Response:
    """Returns a Consul API response to executing a prepared query."""
    told = {"Service": service, "Nodes": list(instances), "DNS": {"TTL": ttl}, "Failovers": 0}
    return web.json_response(told)


@on_leaping_loop
async def test_remote_prepared_queries_run_in_their_datacenter() -> None:
    name = "readers.query.dc2.consul"
    async with world(user="dns") as (desk, dc2, _):
        path = "/v1/query/readers/execute"
        ignored = dc2.instance("b", "10.2.0.2", 81, "critical")
        dc2.pages[path] = executed("Pay_Ment", dc2.instance("a"), ignored, ttl="1m")
        assert await desk.tell(f"{name} SRV") == (
            "NOERROR\n"
            f"{name}. 60 IN SRV 1 1 80 0a020001.addr.dc2.consul.\n"
            f"{name}. 60 IN SRV 1 1 81 0a020002.addr.dc2.consul.\n"
            "additional 0a020001.addr.dc2.consul. 60 IN A 10.2.0.1\n"
            "additional 0a020002.addr.dc2.consul. 60 IN A 10.2.0.2"
        )
        assert await desk.addresses(name) == ["10.2.0.1", "10.2.0.2"]
        assert [each.path for each in dc2.asked] == [path], "the result must be cached"
        dc2.pages[path] = executed("Pay_Ment", dc2.instance("a"))
        await asyncio.sleep(limits.AFAR_BRIEF_S + 1)
        assert await desk.tell(name) == f"NOERROR\n{name}. 5 IN A 10.2.0.1"

        desk.responder.judge(users("finder"))
        assert (await desk.tell(name)).startswith("NXDOMAIN"), (
            "the DNS user may not read the service"
        )
        dc2.pages[path] = executed("payment", dc2.instance("a"))
        await asyncio.sleep(limits.AFAR_BRIEF_S + 1)
        assert await desk.addresses(name) == ["10.2.0.1"]

        dc2.pages["/v1/query/none/execute"] = web.Response(status=404, text="Query not found")
        assert (await desk.tell("none.query.dc2.consul")).startswith("NXDOMAIN")
        dc2.pages["/v1/query/bad/execute"] = web.Response(status=500, text="no")
        assert await desk.tell("bad.query.dc2.consul") == "SERVFAIL"
        for other in ("readers.query.dc4.consul", "readers.query.team.ns.dc2.consul"):
            assert (await desk.tell(other)).startswith("NXDOMAIN"), other


@on_loop
async def test_remote_lookup_uses_original_service_name() -> None:
    async with world("dc2", shelf=Shelf(instance(service="my-app", address="10.0.0.1"))) as (
        desk,
        dc2,
        _,
    ):
        dc2.put("my_app", dc2.instance("a"))
        assert await desk.addresses("my_app.service.dc2.consul") == ["10.2.0.1"]
        assert await desk.addresses("My_App.service.consul") == ["10.0.0.1"]
        desk.shelf.remove(InstanceName("default", "my-app", "payment-1"))
        assert await desk.addresses("my_app.service.consul") == ["10.2.0.1"]


@on_leaping_loop
async def test_remote_service_is_watched_while_in_use() -> None:
    async with world() as (desk, dc2, _):
        dc2.put("payment", dc2.instance("a"))
        assert await desk.addresses(THERE) == ["10.2.0.1"]
        await until(lambda: dc2.waiting)
        dc2.put("payment", dc2.instance("a"), dc2.instance("b", "10.2.0.2"))
        await until(lambda: dc2.waiting == 1 and dc2.count("payment") == 3)
        hits = desk.counts.hits
        assert await desk.addresses(THERE) == ["10.2.0.1", "10.2.0.2"]
        assert desk.counts.hits == hits + 1, "the response must be cached"
        dc2.put("payment")
        await until(lambda: dc2.waiting == 1 and dc2.count("payment") == 4)
        assert (await desk.tell(THERE)).startswith("NXDOMAIN")
        assert desk.mirrors.followed == {"dc2": 1, "dc3": 0}
        await asyncio.sleep(limits.AFAR_QUIET_S + 2 * limits.AFAR_WAIT_S)
        assert (desk.mirrors.followed, dc2.waiting) == ({"dc2": 0, "dc3": 0}, 0)
        assert not desk.mirrors._mirrors


@on_leaping_loop
async def test_missing_remote_service_is_cached_briefly() -> None:
    async with world() as (desk, dc2, _):
        for _ in range(3):
            assert (await desk.tell(THERE)).startswith("NXDOMAIN")
        assert (dc2.count("payment"), dc2.waiting) == (1, 0)
        dc2.put("payment", dc2.instance("a"))
        await asyncio.sleep(limits.AFAR_BRIEF_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.1"]
        assert len(desk.spent) == 2, "each lookup is charged to the budget"


@on_leaping_loop
async def test_stale_data_is_served_while_datacenter_fails() -> None:
    async with world() as (desk, dc2, _):
        dc2.put("payment", dc2.instance("a"))
        await desk.tell(THERE)
        dc2.refusal = 500, "No cluster leader"
        dc2.put("payment")
        await asyncio.sleep(limits.AFAR_RETRY_S)
        assert await desk.tell(THERE) == f"NOERROR\n{THERE}. 1 IN A 10.2.0.1", (
            "stale data is served"
        )
        for _ in range(10):
            await asyncio.sleep(limits.AFAR_KNOWN_S / 10)
            await desk.tell(THERE)
        assert await desk.tell(THERE) == "SERVFAIL"
        dc2.refusal = None
        dc2.put("payment", dc2.instance("b", "10.2.0.2"))
        await asyncio.sleep(limits.AFAR_BRIEF_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.2"]


@on_leaping_loop
async def test_queries_do_not_wait_long_for_remote_datacenters() -> None:
    (port,) = free_ports(1)
    async with world(urls={"dc3": f"http://127.0.0.1:{port}"}) as (desk, dc2, _):
        loop = asyncio.get_running_loop()
        assert await desk.tell("payment.service.dc3.consul") == "SERVFAIL"
        spent = len(desk.spent)
        assert desk.text("other.service.dc3.consul") == "SERVFAIL", "must fail without waiting"
        assert len(desk.spent) == spent
        async with fake_consul(port) as dc3:
            dc3.put("other", dc3.instance("a"))
            await asyncio.sleep(AWAY_S + 1)
            assert desk.text("other.service.dc3.consul") == "SERVFAIL", (
                "the probe runs in the background"
            )
            await asyncio.sleep(1)
            assert await desk.addresses("other.service.dc3.consul") == ["10.2.0.1"]
        dc2.delay_s = 2 * limits.AFAR_FIRST_S
        dc2.put("payment", dc2.instance("a"))
        began = loop.time()
        assert await desk.tell(THERE) == "SERVFAIL"
        assert limits.AFAR_FIRST_S <= loop.time() - began < limits.AFAR_FIRST_S + 1
        await asyncio.sleep(limits.AFAR_FIRST_S + 1)
        assert await desk.addresses(THERE) == ["10.2.0.1"], "the late response is cached"


@on_loop
async def test_waiting_queries_and_cached_services_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "AFAR_WAITING_MAX", 3)
    monkeypatch.setattr(limits, "AFAR_BRIEF_MAX", 2)
    monkeypatch.setattr(limits, "AFAR_FOLLOWED_MAX", 1)
    async with world() as (desk, dc2, _):
        for name in ("a", "b", "c"):
            dc2.put(name, dc2.instance(name))
        dc2.delay_s = 0.02
        asking = [
            asyncio.create_task(desk.tell(f"a.service.dc2.consul {kind}"))
            for kind in ("A", "SRV", "TXT")
        ]
        await asyncio.sleep(0)
        assert desk.text("a.service.dc2.consul ANY") == "SERVFAIL"
        assert [each.partition("\n")[0] for each in await asyncio.gather(*asking)] == [
            "NOERROR"
        ] * 3
        assert (await desk.tell("b.service.dc2.consul")).startswith("NOERROR")
        assert (await desk.tell("c.service.dc2.consul")).startswith("NOERROR")
        assert desk.mirrors.followed["dc2"] == 1
        assert await desk.tell("d.service.dc2.consul") == "SERVFAIL", "too many unwatched services"


@on_loop
async def test_failover_to_first_datacenter_with_instances() -> None:
    there = Shelf(instance(), instance("down", "10.0.1.7", service="web", reported=Status.DOWN))
    async with world("dc2", "dc3", shelf=there) as (desk, dc2, dc3):
        for each in (dc2, dc3):
            each.put("payment", each.instance("a", "10.2.0.1"))
        dc3.put("web", dc3.instance("w", "10.3.0.1", 8080, Tags=["blue"]))
        assert await desk.addresses(HERE) == await desk.addresses(OURS) == ["10.0.1.6"]
        assert (await desk.tell("red.payment.service.consul")).startswith("NXDOMAIN"), (
            "a locally healthy service must not fail over"
        )
        assert not (dc2.asked or dc3.asked)
        assert await desk.tell("web.service.consul SRV") == (
            "NOERROR\n"
            "web.service.consul. 5 IN SRV 1 1 8080 0a030001.addr.dc3.consul.\n"
            "additional 0a030001.addr.dc3.consul. 5 IN A 10.3.0.1"
        )
        assert await desk.tell("web.default.svc.kv.local SRV") == (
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
            assert (await desk.tell(name)).startswith("NXDOMAIN"), name
        there.put(instance("up", "10.0.1.8", service="web"))
        assert await desk.addresses("web.service.consul") == ["10.0.1.8"], (
            "must fail back immediately"
        )
        there.remove(InstanceName("default", "payment", "payment-1"))
        assert await desk.addresses(HERE) == ["10.2.0.1"]


@on_leaping_loop
async def test_fresh_data_takes_precedence_over_stale_data() -> None:
    with nobody() as away:
        async with world("dc3", "dc2", urls={}) as (desk, dc2, dc3):
            dc3.put("payment", dc3.instance("a", "10.3.0.1"))
            assert await desk.addresses(HERE) == ["10.3.0.1"]
            dc3.refusal = 500, "no"
            dc3.put("payment")
            await asyncio.sleep(limits.AFAR_RETRY_S)
            assert await desk.tell(HERE) == f"NOERROR\n{HERE}. 1 IN A 10.3.0.1"
            dc2.put("payment", dc2.instance("a", "10.2.0.1"))
            await asyncio.sleep(limits.AFAR_BRIEF_S + 1)
            assert await desk.addresses(HERE) == ["10.3.0.1"], (
                "must not wait for the other datacenter"
            )
            await asyncio.sleep(0.1)
            assert await desk.addresses(HERE) == ["10.2.0.1"]
        async with world("dc3", urls={"dc3": away}) as (desk, _, _):
            assert (await desk.tell(HERE)).startswith("NXDOMAIN"), (
                "the local negative answer is used"
            )


@on_loop
async def test_permissions_apply_to_remote_services() -> None:
    async with world("dc2", user="dns") as (desk, dc2, _):
        for name in ("payment", "vault"):
            dc2.put(name, dc2.instance("a"))
        desk.responder.judge(users("finder"))
        assert await desk.addresses(HERE) == await desk.addresses(THERE) == ["10.2.0.1"]
        for name in ("vault.service.consul", "vault.service.dc2.consul"):
            assert (await desk.tell(name)).startswith("NXDOMAIN"), name


@on_loop
async def test_over_udp_and_tcp() -> None:
    async with fake_consul() as dc2:
        dc2.put("payment", dc2.instance("a"))
        dc2.delay_s = 0.5
        datacenters = Datacenters(DatacentersSettings("dc1", {"dc2": (dc2.url,)}))
        bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
        settings = make_settings("kv.local", ttl_s=5, consul_domain="consul", others=["dc2"])
        server = DnsServer(settings, Shelf(instance()), datacenters)  # type: ignore[arg-type]
        await server.start(bound.udp, bound.tcp)
        door = Door(server, bound.udp[0].getsockname()[1])
        slow = asyncio.gather(door.udp(THERE), door.tcp(THERE))
        assert await door.addresses(OURS) == {"10.0.1.6"}
        assert not slow.done(), "local queries must not wait for remote ones"
        for answer in await slow:
            assert [each.address for each in answer.answer[0]] == ["10.2.0.1"]
        reader, writer = await asyncio.open_connection(door.host, door.port)
        for number in range(20):
            asked = dns.message.make_query(f"s{number}.service.dc2.consul", "A").to_wire()
            writer.write(len(asked).to_bytes(2, "big") + asked)
        asked = dns.message.make_query(OURS, "A", id=4711).to_wire()
        writer.write(len(asked).to_bytes(2, "big") + asked)
        codes = []
        for _ in range(21):
            size = int.from_bytes(await reader.readexactly(2), "big")
            told = dns.message.from_wire(await reader.readexactly(size))
            codes.append((told.id == 4711, dns.rcode.to_text(told.rcode())))
        ours = codes.index((True, "NOERROR"))
        assert all(code == "SERVFAIL" for _, code in codes[:ours]), (
            "the local query must overtake the waiting ones"
        )
        assert [code for _, code in codes].count("NXDOMAIN") == 8
        writer.close()
        await server.stop()
        await datacenters.close()
