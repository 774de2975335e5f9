"""Tests DNS answers in their text form."""

# ruff: noqa: E501 - expected records are long

from __future__ import annotations

from textwrap import dedent
from typing import Any

import pytest

from kvstore.model.instances import Reason, Status
from kvstore.model.names import InstanceName
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

NOTHING = "kv.local. 5 IN SOA ns.kv.local. hostmaster.kv.local. {} 3600 600 86400 5"


def fake_catalog() -> FakeCatalog:
    return FakeCatalog(
        instance("payment-1", "10.0.1.6", zone="north", tags=("Blue", "v1.2"), weight=3),
        instance("payment-2", "10.0.1.7", zone="south", ports={"http": 8081, "admin": 9000}),
        instance("Payment:3", "fd00::1", zone="south"),
        instance("payment-4", "10.0.1.9", reported=Status.DOWN),
        instance("db-1", "db.example.org", service="db", ports={"sql": 5432}),
        instance("mail-1", "10.9.0.1", namespace="team", service="mail", ttl_s=9),
    )


GOLDEN = {
    "payment.default.svc.kv.local A": """
        NOERROR
        payment.default.svc.kv.local. 5 IN A 10.0.1.6
        payment.default.svc.kv.local. 5 IN A 10.0.1.7""",
    "payment.default.svc.kv.local AAAA": """
        NOERROR
        payment.default.svc.kv.local. 5 IN AAAA fd00::1""",
    "payment.default.svc.kv.local SRV": """
        NOERROR
        payment.default.svc.kv.local. 5 IN SRV 1 1 8080 fd00--1.payment.default.svc.kv.local.
        payment.default.svc.kv.local. 5 IN SRV 1 1 8081 10-0-1-7.payment.default.svc.kv.local.
        payment.default.svc.kv.local. 5 IN SRV 1 3 8080 10-0-1-6.payment.default.svc.kv.local.
        additional 10-0-1-6.payment.default.svc.kv.local. 5 IN A 10.0.1.6
        additional 10-0-1-7.payment.default.svc.kv.local. 5 IN A 10.0.1.7
        additional fd00--1.payment.default.svc.kv.local. 5 IN AAAA fd00::1""",
    "payment.mesh.kv.local A": """
        NOERROR
        payment.mesh.kv.local. 5 IN A 127.83.12.1""",
    "payment.default.mesh.kv.local AAAA": """
        NOERROR
        authority SOA""",
    "mail.team.mesh.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "mesh.kv.local A": """
        NOERROR
        authority SOA""",
    "a.b.c.mesh.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "_admin._tcp.payment.default.svc.kv.local SRV": """
        NOERROR
        _admin._tcp.payment.default.svc.kv.local. 5 IN SRV 1 1 9000 10-0-1-7.payment.default.svc.kv.local.
        additional 10-0-1-7.payment.default.svc.kv.local. 5 IN A 10.0.1.7""",
    "_admin._udp.payment.default.svc.kv.local A": """
        NOERROR
        authority SOA""",
    "_nothing._tcp.payment.default.svc.kv.local SRV": """
        NXDOMAIN
        authority SOA""",
    "_tcp.payment.default.svc.kv.local A": """
        NOERROR
        authority SOA""",
    "payment-1.payment.default.svc.kv.local A": """
        NOERROR
        payment-1.payment.default.svc.kv.local. 5 IN A 10.0.1.6""",
    "10-0-1-6.payment.default.svc.kv.local A": """
        NOERROR
        10-0-1-6.payment.default.svc.kv.local. 5 IN A 10.0.1.6""",
    "10-0-1-6.payment.default.svc.kv.local AAAA": """
        NOERROR
        authority SOA""",
    "fd00--1.payment.default.svc.kv.local AAAA": """
        NOERROR
        fd00--1.payment.default.svc.kv.local. 5 IN AAAA fd00::1""",
    "payment-3.payment.default.svc.kv.local ANY": """
        NOERROR
        payment-3.payment.default.svc.kv.local. 5 IN AAAA fd00::1
        payment-3.payment.default.svc.kv.local. 5 IN SRV 1 1 8080 fd00--1.payment.default.svc.kv.local.
        payment-3.payment.default.svc.kv.local. 5 IN TXT "id=Payment:3" "address=fd00::1" "port=8080" "status=UP" "zone=south" "port.http=8080" "weight=1"
        additional fd00--1.payment.default.svc.kv.local. 5 IN AAAA fd00::1""",
    "payment-4.payment.default.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "10-0-1-99.payment.default.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "payment.default.svc.kv.local MX": """
        NOERROR
        authority SOA""",
    "unknown.default.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "payment.team.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "mail.team.svc.kv.local TXT": """
        NOERROR
        mail.team.svc.kv.local. 3 IN TXT "id=mail-1" "address=10.9.0.1" "port=8080" "status=UP\"""",
    "default.svc.kv.local A": """
        NOERROR
        authority SOA""",
    "team.svc.kv.local A": """
        NOERROR
        authority SOA""",
    "elsewhere.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "svc.kv.local TXT": """
        NOERROR
        authority SOA""",
    "kv.local SOA": """
        NOERROR
        kv.local. 5 IN SOA ns.kv.local. hostmaster.kv.local. 2 3600 600 86400 5""",
    "kv.local NS": """
        NOERROR
        kv.local. 5 IN NS ns.kv.local.
        additional ns.kv.local. 5 IN A 127.0.0.1""",
    "kv.local A": """
        NOERROR
        authority SOA""",
    "ns.kv.local A": """
        NOERROR
        ns.kv.local. 5 IN A 127.0.0.1""",
    "dns-version.kv.local TXT": """
        NOERROR
        dns-version.kv.local. 5 IN TXT "1.1.0\"""",
    "a.b.c.d.e.svc.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "payment.default.pod.kv.local A": """
        NXDOMAIN
        authority SOA""",
    "db.default.svc.kv.local A": """
        NOERROR
        db.default.svc.kv.local. 5 IN CNAME db.example.org.""",
    "_sql._tcp.db.default.svc.kv.local SRV": """
        NOERROR
        _sql._tcp.db.default.svc.kv.local. 5 IN SRV 1 1 5432 db.example.org.""",
    "payment.service.consul A": """
        NOERROR
        payment.service.consul. 5 IN A 10.0.1.6
        payment.service.consul. 5 IN A 10.0.1.7""",
    "blue.payment.service.dc1.consul A": """
        NOERROR
        blue.payment.service.dc1.consul. 5 IN A 10.0.1.6""",
    "v1.2.payment.service.consul SRV": """
        NOERROR
        v1.2.payment.service.consul. 5 IN SRV 1 3 8080 0a000106.addr.dc1.consul.
        additional 0a000106.addr.dc1.consul. 5 IN A 10.0.1.6""",
    "red.payment.service.consul A": """
        NXDOMAIN
        authority SOA""",
    "payment.service.dc2.consul A": """
        NXDOMAIN
        authority SOA""",
    "_payment._tcp.service.consul SRV": """
        NOERROR
        _payment._tcp.service.consul. 5 IN SRV 1 1 8080 fd000000000000000000000000000001.addr.dc1.consul.
        _payment._tcp.service.consul. 5 IN SRV 1 1 8081 0a000107.addr.dc1.consul.
        _payment._tcp.service.consul. 5 IN SRV 1 3 8080 0a000106.addr.dc1.consul.
        additional 0a000106.addr.dc1.consul. 5 IN A 10.0.1.6
        additional 0a000107.addr.dc1.consul. 5 IN A 10.0.1.7
        additional fd000000000000000000000000000001.addr.dc1.consul. 5 IN AAAA fd00::1""",
    "_payment._blue.consul SRV": """
        NOERROR
        _payment._blue.consul. 5 IN SRV 1 3 8080 0a000106.addr.dc1.consul.
        additional 0a000106.addr.dc1.consul. 5 IN A 10.0.1.6""",
    "mail.service.team.ns.dc1.dc.consul A": """
        NOERROR
        mail.service.team.ns.dc1.dc.consul. 3 IN A 10.9.0.1""",
    "0a000106.addr.dc1.consul A": """
        NOERROR
        0a000106.addr.dc1.consul. 5 IN A 10.0.1.6""",
    "service.consul A": """
        NOERROR
        authority SOA""",
    "node1.node.consul A": """
        NXDOMAIN
        authority SOA""",
    "6.1.0.10.in-addr.arpa PTR": """
        NOERROR
        6.1.0.10.in-addr.arpa. 5 IN PTR payment-1.payment.default.svc.kv.local.""",
    "1.0.9.10.in-addr.arpa PTR": """
        NOERROR
        1.0.9.10.in-addr.arpa. 3 IN PTR mail-1.mail.team.svc.kv.local.""",
    "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa PTR": """
        NOERROR
        1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa. 5 IN PTR payment-3.payment.default.svc.kv.local.""",
    "9.1.0.10.in-addr.arpa PTR": """
        NXDOMAIN
        authority SOA""",
    "1.0.10.in-addr.arpa PTR": """
        NOERROR
        authority SOA""",
    "x.1.0.10.in-addr.arpa PTR": """
        NXDOMAIN
        authority SOA""",
    "example.org A": "REFUSED",
    "local A": "REFUSED",
}  # fmt: skip


@pytest.mark.parametrize("query", GOLDEN)
def test_golden(query: str) -> None:
    desk = ResponderHarness(fake_catalog(), own_addresses=(b"\x7f\0\0\1",))
    text = desk.text(query)
    head, soa, _ = text.partition("authority ")
    if soa:
        # The SOA's owner is tested separately.
        text = head + "authority SOA"
    assert text == dedent(GOLDEN[query]).strip()
    assert desk.text(query).split("\n")[0] == text.split("\n")[0], "from the cache"


@pytest.mark.parametrize(
    "name",
    [
        "_http._tcp.payment.default.svc.kv.local",
        "10-9-0-1.mail.team.svc.kv.local",
        "v1.2.payment.service.consul",
        "v1.2.payment.service.default.ns.dc1.dc.consul",
        "_payment._tcp.service.consul",
        "_payment._blue.service.dc1.dc.consul",
        "_payment._tcp.consul",
        "_mail._tcp.team.ns.dc1.consul",
        "mail.service.team.ns.consul",
        "0a000106.addr.dc1.consul",
        "6.1.0.10.in-addr.arpa",
    ],
)
def test_ancestors_of_existing_names_exist(name: str) -> None:
    """Resolvers query ancestors first (RFC 9156) and stop at an NXDOMAIN (RFC 8020)."""
    desk = ResponderHarness(fake_catalog())
    labels = name.split(".")
    assert desk.query(name, "ANY").answer
    rcodes = {
        ".".join(labels[at:]): desk.query(".".join(labels[at:])).rcode()
        for at in range(len(labels) - (2 if name.endswith(("local", "arpa")) else 1))
    }
    assert {each for each, rcode in rcodes.items() if rcode != 0} == set()


@pytest.mark.parametrize(
    "name",
    [
        *("dc2.dc.consul", "nowhere.ns.consul", "service.nowhere.ns.consul", "x.dc1.consul"),
        *("1.payment.service.consul", "_a._b._c.consul", "default.ns.dc2.dc.consul"),
    ],
)
def test_other_consul_names_do_not_exist(name: str) -> None:
    assert ResponderHarness(fake_catalog()).query(name).rcode() == 3


@pytest.mark.parametrize(
    ("query", "zone"),
    [
        ("x.kv.local", "kv.local."),
        ("x.consul", "consul."),
        ("9.9.9.9.in-addr.arpa PTR", "in-addr.arpa."),
        ("x.ip6.arpa PTR", "ip6.arpa."),
    ],
)
def test_nxdomain_carries_soa_of_its_zone(query: str, zone: str) -> None:
    text = ResponderHarness(FakeCatalog()).text(query)
    requested = f"NXDOMAIN\nauthority {NOTHING.format(2)}".replace("kv.local.", zone, 1)
    assert text == requested


@pytest.mark.parametrize(
    ("fields", "ttl"),
    [
        ({"ttl_s": 30}, 5),
        ({"ttl_s": 10}, 3),
        ({"ttl_s": 2}, 0),
        ({"ttl_s": 0}, 5),
    ],
)
def test_ttl_is_a_third_of_instance_ttl_capped_by_zone_ttl(
    fields: dict[str, Any], ttl: int
) -> None:
    desk = ResponderHarness(
        FakeCatalog(instance("a", "10.0.0.1", **fields), instance("b", "10.0.0.2"))
    )
    assert {each.ttl for each in desk.query("payment.default.svc.kv.local").answer} == {ttl}


def test_draining_instance_is_omitted_and_ttl_is_0() -> None:
    there = FakeCatalog(
        instance("a", "10.0.0.1"), instance("b", "10.0.0.2", reported=Status.DRAINING)
    )
    desk = ResponderHarness(there)
    assert desk.text("payment.default.svc.kv.local A") == (
        "NOERROR\npayment.default.svc.kv.local. 0 IN A 10.0.0.1"
    )
    there.put(instance("a", "10.0.0.1", reported=Status.DRAINING))
    removed = desk.query("payment.default.svc.kv.local")
    assert (removed.rcode(), removed.authority[0].ttl) == (3, 0)
    there.remove(InstanceName("default", "payment", "b"))
    there.put(instance("a", "10.0.0.1"))
    assert desk.query("payment.default.svc.kv.local").answer[0].ttl == 5


@pytest.mark.parametrize("status", list(Status))
def test_only_routable_statuses_are_returned(status: Status) -> None:
    desk = ResponderHarness(FakeCatalog(instance(reported=status)))
    found = desk.query("payment.default.svc.kv.local").answer
    assert bool(found) == (status in (Status.UP, Status.DEGRADED))


def test_override_missed_heartbeat_and_stale_instances() -> None:
    there = FakeCatalog(instance(override=Status.OUT_OF_SERVICE))
    desk = ResponderHarness(there)
    name = "payment.default.svc.kv.local"
    assert not desk.query(name).answer
    there.put(instance(silent=True))
    assert not desk.query(name).answer
    there.put(instance(stale=True))
    assert desk.query(name).answer
    assert '"stale=true"' in desk.text(f"{name} TXT")


def test_local_zone_comes_first() -> None:
    desk = ResponderHarness(fake_catalog(), own_zone="south")
    lines = desk.text("payment.default.svc.kv.local SRV").split("\n")[1:4]
    assert [(line.split()[4], line.split()[7][:8]) for line in lines] == [
        ("1", "fd00--1."),
        ("1", "10-0-1-7"),
        ("2", "10-0-1-6"),
    ]
    for _ in range(4):
        response = desk.query("payment.default.svc.kv.local").answer[0]
        assert [each.address for each in response] == ["10.0.1.7", "10.0.1.6"]


def test_weight_0_is_omitted_while_other_instances_exist() -> None:
    there = FakeCatalog(instance("a", "10.0.0.1", weight=0), instance("b", "10.0.0.2"))
    desk = ResponderHarness(there)
    name = "payment.default.svc.kv.local"
    assert [each.address for each in desk.query(name).answer[0]] == ["10.0.0.2"]
    assert {each.weight for each in desk.query(name, "SRV").answer[0]} == {1}
    there.remove(InstanceName("default", "payment", "b"))
    assert [each.address for each in desk.query(name).answer[0]] == ["10.0.0.1"]


def test_instances_at_one_address_are_one_record_and_two_ports() -> None:
    there = FakeCatalog(
        instance("a", "10.0.0.1", ports={"http": 1000}),
        instance("b", "10.0.0.1", ports={"http": 2000}),
    )
    desk = ResponderHarness(there)
    assert len(desk.query("payment.default.svc.kv.local").answer[0]) == 1
    response = desk.query("payment.default.svc.kv.local", "SRV")
    assert {each.port for each in response.answer[0]} == {1000, 2000}
    assert len(response.additional) == 1
    found = desk.query("1.0.0.10.in-addr.arpa", "PTR").answer[0]
    assert sorted(str(each)[:2] for each in found) == ["a.", "b."]


def test_address_takes_precedence_over_similar_id() -> None:
    there = FakeCatalog(instance("10-0-0-1", "10.0.0.9"), instance("b", "10.0.0.1"))
    desk = ResponderHarness(there)
    response = desk.query("10-0-0-1.payment.default.svc.kv.local").answer[0]
    assert [each.address for each in response] == ["10.0.0.1"]
    there.remove(InstanceName("default", "payment", "b"))
    response = desk.query("10-0-0-1.payment.default.svc.kv.local").answer[0]
    assert [each.address for each in response] == ["10.0.0.9"]


def test_host_names_rotate_and_addresses_take_precedence() -> None:
    there = FakeCatalog(instance("a", "a.example"), instance("b", "b.example"))
    desk = ResponderHarness(there)
    name = "payment.default.svc.kv.local"
    seen = {str(desk.query(name).answer[0][0]) for _ in range(40)}
    assert seen == {"a.example.", "b.example."}
    there.put(instance("c", "10.0.0.1"))
    assert desk.text(f"{name} A").endswith("IN A 10.0.0.1")


@pytest.mark.parametrize("address", ["a..b", "-a-.b", "x" * 64, "10.0.0.1:80", "@", "a%b"])
def test_invalid_host_name_has_no_record(address: str) -> None:
    desk = ResponderHarness(FakeCatalog(instance("a", address), instance("b", "10.0.0.2")))
    assert len(desk.query("payment.default.svc.kv.local").answer[0]) == 1
    assert len(desk.query("payment.default.svc.kv.local", "SRV").answer[0]) == 1


def test_invalid_instance_is_omitted() -> None:
    there = fake_catalog()
    there.write((InstanceName("default", "payment", "odd"), b"no JSON"))
    assert len(ResponderHarness(there).query("payment.default.svc.kv.local").answer[0]) == 2


def test_answer_reflects_changes_immediately() -> None:
    there = fake_catalog()
    desk = ResponderHarness(there)
    name = "payment.default.svc.kv.local"
    assert len(desk.query(name).answer[0]) == 2
    there.put(instance("payment-1", "10.0.1.6", reported=Status.DOWN, reason=Reason("status")))
    assert [each.address for each in desk.query(name).answer[0]] == ["10.0.1.7"]
    assert not desk.query("6.1.0.10.in-addr.arpa", "PTR").answer
    there.put(instance("payment-9", "10.0.1.99"))
    assert str(desk.query("99.1.0.10.in-addr.arpa", "PTR").answer[0][0]).startswith("payment-9.")
    there.remove(InstanceName("default", "payment", "payment-9"))
    assert not desk.query("99.1.0.10.in-addr.arpa", "PTR").answer


def test_longest_name_has_srv_target_and_ptr() -> None:
    longest = "s" * 63
    there = FakeCatalog(
        instance("i" * 63, "2001:db8:1111:2222:3333:4444:5555:6666", service=longest,
                 namespace="n" * 63)
    )  # fmt: skip
    there.namespaces.add("n" * 63)
    desk = ResponderHarness(there, zone="z" * 60 + "." + "y" * 17)
    zone = "z" * 60 + "." + "y" * 17
    response = desk.query(f"{longest}.{'n' * 63}.svc.{zone}", "SRV")
    target = response.answer[0][0].target
    assert desk.query(target.to_text(), "AAAA").answer
    reverse = "6.6.6.6.5.5.5.5.4.4.4.4.3.3.3.3.2.2.2.2.1.1.1.1.8.b.d.0.1.0.0.2.ip6.arpa"
    assert desk.query(reverse, "PTR").answer[0][0].target == target


def test_long_txt_values_are_split() -> None:
    desk = ResponderHarness(FakeCatalog(instance(metadata={"long": "é" * 300})))
    strings = desk.query("payment-1.payment.default.svc.kv.local", "TXT").answer[0][0].strings
    assert b"meta.long=" + ("é" * 300).encode() in b"".join(strings)
