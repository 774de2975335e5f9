"""Tests DNS for services registered through the Consul API."""

from __future__ import annotations

import json
from typing import Any

import dns.flags
import pytest

from kvstore.extensions.consul.model.services import instance_of
from kvstore.model.instances import Instance, Status
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance


def service(name: str, number: int = 1, node: str = "10.0.9.9", **fields: Any) -> Instance:
    """Returns a service on a node. `fields` are instance fields or Consul service fields."""
    ours = {key: fields.pop(key) for key in ("reported",) if key in fields}
    data = {
        "Service": name,
        "ID": f"{name}-{number}",
        "Address": f"10.0.0.{number}",
        "Port": 8000 + number,
        **fields,
    }
    return instance_of(data, node, fields.pop("At", ""))._replace(**ours)


def desk(*instances: Instance) -> ResponderHarness:
    return ResponderHarness(FakeCatalog(*instances))


def test_udp_truncation_and_full_answer_over_tcp() -> None:
    five = desk(*(service("s5", each) for each in range(1, 6)))
    for edns in (False, 0):
        response = five.query("s5.service.consul", udp=True, use_edns=edns)
        assert (len(response.answer[0]), response.flags & dns.flags.TC) == (5, 0)
    response = five.query("s5.service.consul", "SRV", udp=True, use_edns=0, payload=1232)
    assert (len(response.answer[0]), len(response.additional)) == (5, 5)
    hundred = desk(*(service("s100", each) for each in range(1, 101)))
    cut = hundred.query("s100.service.consul", udp=True, use_edns=0, payload=1232)
    assert (len(cut.answer[0]) > 70, bool(cut.flags & dns.flags.TC)) == (True, True)
    assert len(hundred.query("s100.service.consul").answer[0]) == 100


def test_critical_instances_are_omitted_with_negative_ttl_0() -> None:
    there = desk(service("web", 1), service("web", 2, reported=Status.DOWN))
    assert there.text("web.service.consul").endswith("IN A 10.0.0.1")
    there.catalog.put(service("web", 1, reported=Status.DOWN))
    assert there.text("web.service.consul") == (
        "NXDOMAIN\nauthority consul. 0 IN SOA ns.kv.local. hostmaster.kv.local. 3 3600 600 86400 0"
    )


def test_other_address_family_returns_no_data() -> None:
    response = desk(service("web")).query("web.service.consul", "AAAA")
    assert (response.rcode(), response.answer, len(response.authority)) == (0, [], 1)


def test_warning_instances_use_warning_weight() -> None:
    weights = {"Passing": 10, "Warning": 3}
    there = desk(
        service("web", 1, Weights=weights),
        service("web", 2, Weights=weights, reported=Status.DEGRADED),
        service("web", 3, Weights={"Passing": 10}, reported=Status.DEGRADED),
        instance("x", "10.0.0.4", service="web", weight=7, reported=Status.DEGRADED),
    )
    found = there.query("web.service.consul", "SRV").answer[0]
    assert sorted((each.port, each.weight) for each in found) == [
        (8001, 10),
        (8002, 3),
        (8003, 1),
        (8080, 7),
    ]


def test_case_is_preserved_and_underscores_resolve() -> None:
    there = desk(service("My_App"))
    assert "MY_app.Service.CONSUL. 5 IN A 10.0.0.1" in there.text("MY_app.Service.CONSUL")
    assert there.text("my-app.service.consul").endswith("10.0.0.1")
    assert there.text("_my_app._tcp.service.consul SRV").startswith("NOERROR")


@pytest.mark.parametrize(
    "query",
    ["_s5._t0.service.consul SRV", "t0.s5.service.consul A", "v1.2.s5.service.consul A"],
)
def test_tags(query: str) -> None:
    there = desk(service("s5", 1, Tags=["t0", "v1.2"]), service("s5", 2, Tags=["t1"]))
    text = there.text(query)
    assert "10.0.0.1" in text
    assert "10.0.0.2" not in text


def test_service_without_address_uses_node_address() -> None:
    there = desk(
        service("web", 1, node="N1", At="10.0.7.7", Address=""),
        service("web", 2, node="10.0.9.9", Address=""),
    )
    assert there.text("web.service.consul SRV") == (
        "NOERROR\n"
        "web.service.consul. 5 IN SRV 1 1 8001 n1.node.dc1.consul.\n"
        "web.service.consul. 5 IN SRV 1 1 8002 0a000909.addr.dc1.consul.\n"
        "additional 0a000909.addr.dc1.consul. 5 IN A 10.0.9.9\n"
        "additional n1.node.dc1.consul. 5 IN A 10.0.7.7"
    )
    for name in ("n1.node.dc1.consul", "n1.node.dc1.dc.consul", "N1.node.consul"):
        assert there.text(name).endswith("IN A 10.0.7.7"), name
    assert there.text("10.0.9.9.node.consul").endswith("IN A 10.0.9.9")
    assert there.query("n1.node.consul", "AAAA").rcode() == 0
    for name in ("n2.node.consul", "10.0.9.8.node.consul", "n1.node.dc2.consul"):
        assert there.query(name).rcode() == 3, name
    assert "n1" not in there.text("web.default.svc.kv.local SRV"), (
        "SRV targets must stay in the queried zone"
    )


def test_node_address_and_metadata() -> None:
    there = desk(service("web", 1, node="N1", At="10.0.7.7", Address=""))
    data = {"address": "10.0.7.8", "meta": {"rack": "r1", "rfc1035-x": "plain"}}
    there.catalog.nodes = {
        "n1": (b"", json.dumps(data).encode()),
        "alone": (b"", b'{"address": "fd00::1"}'),
        "odd": (b"", b'{"address": 5, "meta": 7}'),
        "broken": (b"", b"{"),
    }
    strings = {'n1.node.consul. 5 IN TXT "rack=r1"', 'n1.node.consul. 5 IN TXT "plain"'}
    place = "n1.node.consul. 5 IN A 10.0.7.8"
    assert set(there.text("n1.node.consul TXT").split("\n")) == {"NOERROR", *strings}
    assert set(there.text("n1.node.consul ANY").split("\n")) == {"NOERROR", place, *strings}
    additional = {f"additional {text}" for text in strings}
    assert set(there.text("n1.node.consul").split("\n")) == {"NOERROR", place, *additional}
    assert there.text("alone.node.consul AAAA").endswith("IN AAAA fd00::1")
    assert there.query("alone.node.consul", "TXT").rcode() == 0
    assert [there.query(f"{name}.node.consul").rcode() for name in ("odd", "broken")] == [3, 3]


def test_a_service_with_a_host_name() -> None:
    there = desk(service("db", Address="db.example.org"))
    assert there.text("db.service.consul").endswith("IN CNAME db.example.org.")
    assert there.text("db.service.consul SRV").endswith("IN SRV 1 1 8001 db.example.org.")


def test_a_service_without_a_port() -> None:
    there = desk(service("job", Port=0), service("job", 2))
    assert len(there.query("job.service.consul").answer[0]) == 2
    ports = {each.port for each in there.query("job.service.consul", "SRV").answer[0]}
    assert ports == {0, 8002}, "Consul returns port 0"
    for name in ("job.default.svc.kv.local", "_main._tcp.job.default.svc.kv.local"):
        (found,) = there.query(name, "SRV").answer[0]
        assert found.port == 8002
    there = desk(service("job", Port=0))
    assert there.text("job.default.svc.kv.local SRV").startswith("NOERROR\nauthority")
    assert there.text("_main._tcp.job.default.svc.kv.local SRV").startswith("NXDOMAIN")
    assert '"port=' not in there.text("job.default.svc.kv.local TXT")


def test_reverse_lookups_and_foreign_names() -> None:
    there = desk(service("web"), instance("payment-1", "10.0.0.2"))
    assert there.text("1.0.0.10.in-addr.arpa PTR").endswith("PTR web.service.dc1.consul.")
    assert there.text("2.0.0.10.in-addr.arpa PTR").endswith(
        "payment-1.payment.default.svc.kv.local."
    )
    alone = ResponderHarness(FakeCatalog(service("web")), consul_domain="")
    assert alone.text("1.0.0.10.in-addr.arpa PTR").endswith(".web.default.svc.kv.local.")
    assert there.text("example.org") == "REFUSED"


def test_reverse_lookup_prefers_nodes_and_ignores_health() -> None:
    there = desk(service("web", 1, reported=Status.DOWN), service("web", 2))
    there.catalog.nodes = {"n2": (b"", b'{"address": "10.0.0.2", "meta": {"a": "`10.0.0.1"}}')}
    for number, name in ((1, "web.service"), (2, "n2.node")):
        (found,) = there.query(f"{number}.0.0.10.in-addr.arpa", "PTR").answer[0]
        assert str(found) == f"{name}.dc1.consul."
    assert there.text("n2.node.consul TXT").endswith('"a=``10.0.0.1"')


def test_tagged_address_serves_the_other_family() -> None:
    there = desk(service("web", TaggedAddresses={"lan_ipv6": {"Address": "fd00::1", "Port": 1}}))
    assert there.text("web.service.consul A").endswith("IN A 10.0.0.1")
    assert there.text("web.service.consul AAAA").endswith("IN AAAA fd00::1")


def test_host_name_is_used_if_no_address_has_the_requested_family() -> None:
    there = desk(service("db"), service("db", 2, Address="db.example.org"))
    assert there.text("db.service.consul A").endswith("IN A 10.0.0.1")
    assert there.text("db.service.consul AAAA").endswith("IN CNAME db.example.org.")
    assert there.query("db.default.svc.kv.local", "AAAA").answer == []
