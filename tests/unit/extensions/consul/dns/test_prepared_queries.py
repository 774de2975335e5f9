"""Tests DNS resolution of prepared queries created through the Consul API."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dns.rcode

from kvstore.api.context import ExtensionContext
from kvstore.api.dns_names import DnsNames
from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.dns import serving_names
from kvstore.extensions.consul.federation.datacenters import Datacenters, DatacentersSettings
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import make_settings
from kvstore.server.binding import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.consul.fake import fake_consul
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, json_of
from tests.unit.frontends.dns.test_authorization import users
from tests.unit.frontends.dns.test_server import DnsClient


class HttpAndDnsClient(ConsulClient):
    """A Consul API client that can also send DNS queries."""

    dns_client: DnsClient

    async def create(self, name: str, service: str = "web", **fields: Any) -> str:
        """Creates a prepared query and waits until DNS has loaded it."""
        more = {key: fields.pop(key) for key in ("Template", "DNS") if key in fields}
        data = {"Name": name, "Service": {"Service": service, **fields}, **more}
        (queries,) = self.dns_client.server.responder.query_sources
        before = queries.current_version()
        response = await self.request("POST", "query", data)
        assert response.status == 200, response.text
        await until_async(lambda: queries.current_version() > before)
        id_: str = json_of(response)["ID"]
        return id_

    async def by_dns(self, name: str) -> list[str]:
        response = await self.dns_client.tcp(f"{name}.query.consul")
        return [each.address for found in response.answer for each in found]

    async def by_http(self, name: str) -> list[str]:
        data = await self.get(f"query/{name}/execute")
        return [each["Service"]["Address"] for each in data["Nodes"]]


@asynccontextmanager
async def serving_dns(context: ExtensionContext, **more: Any) -> AsyncIterator[DnsClient]:
    """Runs a DNS server with Consul's names."""
    settings = make_settings("kv.local", ttl_s=5, consul_domain="consul", **more)
    server = DnsServer(settings, context.registry._catalog)
    async with serving_names(DnsNames(server), context):
        bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
        await server.start(bound.udp, bound.tcp)
        try:
            (queries,) = server.responder.query_sources
            await until_async(queries.current_version)
            yield DnsClient(server, bound.udp[0].getsockname()[1])
        finally:
            await server.stop()


@asynccontextmanager
async def serving(
    directory: Path, datacenters: Datacenters | None = None, **more: Any
) -> AsyncIterator[HttpAndDnsClient]:
    async with http_frontends(directory, make_app, shared=[datacenters]) as frontends:
        both = HttpAndDnsClient(frontends)
        async with serving_dns(frontends.apis["a"].context, **more) as both.dns_client:
            yield both


async def register(client: HttpAndDnsClient, number: int, **fields: Any) -> None:
    data = {"ID": f"w{number}", "Address": f"10.0.0.{number}", "Port": 80, **fields}
    await client.register("web", **data)


@on_loop
async def test_prepared_query_names(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:
        dns_client = client.dns_client
        await register(client, 1, Tags=["primary"])
        await register(client, 2, Tags=["replica"])
        assert (await dns_client.udp("readers.query.consul")).rcode() == dns.rcode.NXDOMAIN
        id_ = await client.create("Readers", Tags=["replica"], DNS={"TTL": "1m"})
        for name in (
            "readers.query.consul",
            "READERS.Query.dc1.consul",
            "readers.query.dc1.dc.consul",
            "_readers._tcp.query.consul",
            f"{id_}.query.consul",
        ):
            (found,) = (await dns_client.udp(name)).answer
            assert (found.ttl, [each.address for each in found]) == (60, ["10.0.0.2"]), name
        response = await dns_client.udp("_readers._tcp.query.consul", "SRV")
        (record,) = response.answer[0]
        assert (record.port, str(record.target)) == (80, "0a000002.addr.dc1.consul.")
        assert len(response.additional) == 1

        # The answer tracks changes to both the service and the query.
        await register(client, 3, Tags=["replica"])
        assert sorted(await client.by_dns("readers")) == ["10.0.0.2", "10.0.0.3"]
        hits = dns_client.server.counts.hits
        await client.by_dns("readers")
        assert dns_client.server.counts.hits == hits + 1, "the response must be cached"
        assert (await client.request("DELETE", f"query/{id_}")).status == 200
        await until_async(lambda: _is_gone(client, "readers"))

        await client.create("geo.", "${name.suffix}", Template={"Type": "name_prefix_match"})
        assert len(await client.by_dns("geo.web")) == 3
        (found,) = (await dns_client.udp("geo.web.query.consul")).answer
        assert found.ttl == 5, "the zone's"
        assert (await dns_client.udp("query.consul")).rcode() == dns.rcode.NOERROR
        for name in ("geo.missing.query.consul", "geo.web.query.dc2.consul", "x.query.a.ns.consul"):
            assert (await dns_client.udp(name)).rcode() == dns.rcode.NXDOMAIN, name


async def _is_gone(client: HttpAndDnsClient, name: str) -> bool:
    return not await client.by_dns(name)


@on_loop
async def test_dns_and_http_select_the_same_instances(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:
        for number, status in enumerate(("passing", "warning", "critical"), 1):
            check = {"TTL": "60s", "Status": status, "CheckID": f"c{number}"}
            tags = ["v1", "blue"] if number == 2 else ["v1"]
            await register(client, number, Tags=tags, Meta={"of": f"w{number}"}, Check=check)
        node = {"Node": "n2", "Address": "10.0.0.9", "NodeMeta": {"rack": "r1"}}
        service = {"Service": "web", "ID": "w4", "Address": "10.0.0.4", "Port": 80}
        await client.put("catalog/register", {**node, "Service": service})
        for number, (fields, found) in enumerate(
            (
                ({}, "124"),
                ({"OnlyPassing": True}, "14"),
                ({"Tags": ["V1", "!blue"]}, "1"),
                ({"ServiceMeta": {"of": "w2"}}, "2"),
                ({"NodeMeta": {"rack": "r1"}}, "4"),
                ({"NodeMeta": {"rack": "r2"}}, ""),
                ({"IgnoreCheckIDs": ["c3"]}, "1234"),
                ({"IgnoreCheckIDs": ["c2"], "OnlyPassing": True}, "124"),
            )
        ):
            await client.create(f"q{number}", **fields)
            requested = [f"10.0.0.{each}" for each in found]
            assert sorted(await client.by_http(f"q{number}")) == requested, fields
            assert sorted(await client.by_dns(f"q{number}")) == requested, fields

        await client.create("near", Near="n2")
        await client.create("here", Near="_agent")
        for _ in range(6):
            assert (await client.by_dns("near"))[0] == "10.0.0.4"
            assert (await client.by_http("near"))[0] == "10.0.0.4"
            assert (await client.by_dns("here"))[-1] == "10.0.0.4", (
                "the other instances are on this host"
            )
        records = (await client.dns_client.udp("near.query.consul", "SRV")).answer[0]
        assert sorted((each.priority, str(each.target)[:8]) for each in records) == [
            (1, "0a000004"),
            (2, "0a000001"),
            (2, "0a000002"),
        ]


@on_loop
async def test_failover_to_another_datacenter(tmp_path: Path) -> None:
    async with fake_consul() as dc2, fake_consul() as dc3:
        urls = {"dc2": (dc2.url,), "dc3": (dc3.url,)}
        datacenters = Datacenters(DatacentersSettings("dc1", urls), new_supervisor())
        async with serving(tmp_path, datacenters) as client:
            blue = dc3.instance("b", "10.3.0.2", 80, Tags=["blue"], Meta={"a": "1"})
            dc3.put("web", dc3.instance("a", "10.3.0.1"), blue)
            await client.create("plain")
            failover = {"Datacenters": ["dc9", "dc2", "dc3"]}
            await client.create("far", Failover=failover, DNS={"TTL": "7s"})
            await client.create("blue", Failover=failover, Tags=["blue"], ServiceMeta={"a": "1"})
            for name, found in (
                ("plain", []),
                ("far", ["10.3.0.1", "10.3.0.2"]),
                ("blue", ["10.3.0.2"]),
            ):
                assert sorted(await client.by_http(name)) == found, name
                assert sorted(await client.by_dns(name)) == found, name
            data = await client.get("query/far/execute")
            assert (data["Datacenter"], data["Failovers"]) == ("dc3", 2)
            response = await client.dns_client.udp("far.query.consul", "SRV")
            assert {(each.priority, str(each.target)[9:]) for each in response.answer[0]} == {
                (1, "addr.dc3.consul.")
            }
            assert response.answer[0].ttl == 7
            await register(client, 1)
            assert await client.by_dns("far") == await client.by_http("far") == ["10.0.0.1"]
        await datacenters.close()


@on_loop
async def test_dns_user_permissions_apply_to_prepared_queries(tmp_path: Path) -> None:
    async with serving(tmp_path, user="dns") as client:
        await register(client, 1)
        await client.register("payment", Address="10.0.0.2", Port=80)
        for name in ("web", "payment"):
            await client.create(name, name)
        client.dns_client.server.responder.update_permissions(users("finder"))
        assert (await client.by_dns("web"), await client.by_dns("payment")) == ([], ["10.0.0.2"])


@on_loop
async def test_ignored_critical_check_gives_weight_0(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:
        await register(client, 1, Check={"CheckID": "slow", "TTL": "60s", "Status": "critical"})
        await register(client, 2)
        await client.create("all", IgnoreCheckIDs=["slow"])
        response = await client.dns_client.tcp("all.query.consul", "SRV")
        assert sorted(each.weight for each in response.answer[0]) == [0, 1]
