"""Tests host names that lie in the server's own zones."""

from __future__ import annotations

from pathlib import Path

from kvstore.frontends.dns.limits import ALIAS_LOOKUPS_MAX, ALIAS_RECORDS_MAX, UNPARSED_MAX
from kvstore.model.instances import Instance, Status
from kvstore.model.names import ServiceName
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.dns.test_other_datacenters import THERE, datacenter_setup
from tests.unit.extensions.consul.dns.test_prepared_queries import register, serving
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance
from tests.unit.frontends.dns.test_authorization import PAYMENT, SECRET, opened, users
from tests.unit.frontends.dns.test_consul_services import service


def alias(name: str, target: str) -> Instance:
    return service(name, Address=f"{target}.service.consul")


def answers(dns: ResponderHarness, name: str, kind: str = "A") -> list[str]:
    response = dns.query(f"{name}.service.consul", kind)
    assert response.rcode() == 0
    return [str(each) for rrset in response.answer for each in rrset]


def test_addresses_follow_the_alias_and_its_target_changes() -> None:
    dns = ResponderHarness(FakeCatalog(alias("db", "PG")))
    assert answers(dns, "db") == ["PG.service.consul."]
    dns.catalog.put(service("pg"), service("pg", 2, Address="fd00::2"))
    assert answers(dns, "db") == ["PG.service.consul.", "10.0.0.1"]
    assert answers(dns, "db", "AAAA") == ["PG.service.consul.", "fd00::2"]
    assert answers(dns, "db", "CNAME") == ["PG.service.consul."]
    assert answers(dns, "db", "ANY")[-2:] == ["10.0.0.1", "fd00::2"]
    assert dns.responder.ttl_tracker.clients(ServiceName("default", "pg")) == 1
    dns.catalog.put(service("unrelated"))
    assert (answers(dns, "db")[-1], dns.counts.hits) == ("10.0.0.1", 1)
    dns.catalog.put(service("pg", reported=Status.DOWN))
    assert answers(dns, "db") == ["PG.service.consul."]


def test_srv_target_is_resolved_in_the_additional_section() -> None:
    dns = ResponderHarness(FakeCatalog(alias("db", "sql"), alias("sql", "pg"), service("pg")))
    assert dns.text("db.service.consul SRV").split("\n")[1:] == [
        "db.service.consul. 5 IN SRV 1 1 8001 sql.service.consul.",
        "additional pg.service.consul. 5 IN A 10.0.0.1",
        "additional sql.service.consul. 5 IN CNAME pg.service.consul.",
    ]
    dns.catalog.put(service("pg", Address="10.0.0.2"))
    assert "IN A 10.0.0.2" in dns.text("db.service.consul SRV")


def test_loops_and_long_chains_end() -> None:
    chain = (alias(f"s{each}", f"s{each + 1}") for each in range(4))
    dns = ResponderHarness(FakeCatalog(alias("a", "b"), alias("b", "a"), service("s4"), *chain))
    assert answers(dns, "a") == ["b.service.consul.", "a.service.consul."]
    assert answers(dns, "s1")[-1] == "10.0.0.1"
    assert answers(dns, "s0")[-1] == "s4.service.consul."


def test_lookups_per_answer_are_limited() -> None:
    many = (service("web", n, Address=f"0a0000{n:02x}.addr.consul") for n in range(1, 50))
    response = ResponderHarness(FakeCatalog(*many)).query("web.service.consul", "SRV")
    assert (len(response.answer[0]), len(response.additional)) == (49, ALIAS_LOOKUPS_MAX // 2)


def test_additional_records_per_answer_are_limited() -> None:
    count = ALIAS_RECORDS_MAX // 2
    targets = (service(f"t{t}", n, Address=f"10.1.{t}.{n}") for t in range(3) for n in range(count))
    aliases = (service("web", t, Address=f"t{t}.service.consul") for t in range(3))
    dns = ResponderHarness(FakeCatalog(*targets, *aliases))
    assert all(len(answers(dns, f"t{t}")) == count for t in range(3))
    response = dns.query("web.service.consul", "SRV", udp=False)
    assert (len(response.answer[0]), len(response.additional)) == (3, 2)


def test_large_target_is_loaded_first() -> None:
    count = UNPARSED_MAX + 1
    many = (service("pg", n, Address=f"10.1.{n // 256}.{n % 256}") for n in range(count))
    assert len(answers(ResponderHarness(FakeCatalog(alias("db", "pg"), *many)), "db")) == 1 + count


def test_service_that_advertises_its_own_name_resolves_to_its_node() -> None:
    dns = ResponderHarness(FakeCatalog(service("web", node="n1", Address="web.service.consul")))
    for address in ("10.0.7.7", "10.0.7.8"):
        dns.catalog.nodes = {"n1": (b"", b'{"address": "%b"}' % address.encode())}
        dns.catalog.nodes_version += 1
        assert answers(dns, "web") == [address]
    assert answers(dns, "web", "SRV") == ["1 1 8001 n1.node.dc1.consul."]


def test_alias_does_not_reveal_an_unreadable_service() -> None:
    dns = opened(user="dns")
    dns.catalog.put(instance(address=SECRET))
    queries = (PAYMENT, f"{PAYMENT} SRV")
    assert all("10.0.9.9" in dns.text(each) for each in queries)
    dns.responder.update_permissions(users("finder"))
    assert all(SECRET in dns.text(each) and "10.0.9.9" not in dns.text(each) for each in queries)


@on_loop
async def test_target_in_another_datacenter() -> None:
    async with datacenter_setup(shelf=FakeCatalog(service("db", Address=THERE))) as (dns, dc2, _):
        dc2.put("payment", dc2.instance("a", "10.2.0.1", 8080))
        assert await dns.addresses("db.service.consul") == ["10.2.0.1"]


@on_loop
async def test_node_changes_and_prepared_queries_reach_aliases(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:

        async def resolve(name: str, kind: str = "A") -> list[str]:
            response = await client.dns_client.tcp(name, kind)
            return [str(each) for rrset in response.answer for each in rrset]

        await register(client, 1)
        node = {"Node": "n1", "Address": "all.query.consul"}
        await client.put("catalog/register", {**node, "Service": {"Service": "db"}})
        assert await resolve("n1.node.consul") == ["all.query.consul."]
        assert await resolve("db.service.consul") == ["all.query.consul."]
        await client.create("all")
        for name in ("n1.node.consul", "db.service.consul"):
            assert await resolve(name) == ["all.query.consul.", "10.0.0.1"]
        for address in ("fd00::1", "fd00::2"):
            node |= {"Address": "10.0.7.7", "TaggedAddresses": {"lan_ipv6": address}}
            await client.put("catalog/register", node)
            for name in ("n1.node.consul", "db.service.consul"):
                assert (await resolve(name), await resolve(name, "AAAA")) == (
                    ["10.0.7.7"],
                    [address],
                )
