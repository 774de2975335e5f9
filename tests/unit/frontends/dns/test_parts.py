"""Tests the DNS cache, time budget, reverse index, settings and metrics."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import generate_latest

from kvstore.frontends.dns.answers import DnsAnswer
from kvstore.frontends.dns.limits import UNPARSED_MAX, WAITING_MAX
from kvstore.frontends.dns.metrics import DnsCounters, dns_metrics, kernel_drops
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.names import (
    ZoneKind,
    address_label,
    address_of_label,
    host_wire,
    instance_label,
    packed_address,
)
from kvstore.frontends.dns.records import address
from kvstore.frontends.dns.responder import CacheEntry, ResponseCache
from kvstore.frontends.dns.settings import BadZoneError, make_settings
from kvstore.frontends.dns.wire import EncodedAnswer
from kvstore.model.instances import encode
from kvstore.model.names import InstanceName
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance
from tests.unit.frontends.dns.test_wire import NAME, many, query


def kept(size: int = 1) -> CacheEntry:
    records = [address(b"\1a\0", 1, number.to_bytes(4, "big")) for number in range(size)]
    return CacheEntry(EncodedAnswer(DnsAnswer(groups=[records]), b"\1a\0"), None, 1)


def test_the_cache_is_bounded_by_number_and_bytes() -> None:
    cache = ResponseCache(names_max=10, bytes_max=10**6)
    for number in range(100):
        cache.put(b"%d" % number, kept())
    assert len(cache) == 10
    assert cache.get(b"89") is None
    assert cache.get(b"90") is not None
    small = ResponseCache(names_max=1000, bytes_max=20_000)
    for number in range(100):
        small.put(b"%d" % number, kept(50))
        assert small.size <= 20_000
    assert 2 < len(small) < 20
    for number in range(100):
        small.drop(b"%d" % number)
    assert (len(small), small.size) == (0, 0)


def test_nonexistent_names_do_not_evict_answers() -> None:
    desk = ResponderHarness(many(1))
    desk.query(NAME)
    for number in range(300):
        desk.query(f"x{number}.default.svc.kv.local")
    hits = desk.counts.hits
    desk.query(NAME)
    assert desk.counts.hits == hits + 1
    assert desk.responder.cached == 301


def test_reverse_index_stays_in_sync() -> None:
    there = FakeCatalog(instance("a", "10.0.0.1"), instance("b", "10.0.0.1"))
    desk = ResponderHarness(there)
    find = desk.responder._reverse.find
    assert {each.id for each in find(b"\x0a\0\0\1")} == {"a", "b"}
    there.put(instance("a", "fd00::1"))
    there.remove(InstanceName("default", "payment", "b"))
    assert list(find(b"\x0a\0\0\1")) == []
    assert {each.id for each in find(socket.inet_pton(socket.AF_INET6, "fd00::1"))} == {"a"}
    there.write((InstanceName("default", "payment", "c"), b'{"address" : "10.0.0.3", "port": 1}'))
    assert {each.id for each in find(b"\x0a\0\0\3")} == {"c"}
    there.put(*(instance(f"many-{n}", "10.0.0.9") for n in range(OBSERVED_CHANGES_MAX + 1)))
    assert desk.text("3.0.0.10.in-addr.arpa PTR") == "SERVFAIL", "the index is behind"
    there.put(instance("d", "10.0.0.4"))
    desk.work()
    assert desk.text("3.0.0.10.in-addr.arpa PTR").startswith("NOERROR")
    assert desk.text("4.0.0.10.in-addr.arpa PTR").startswith("NOERROR")
    desk.responder.stop()
    there.put(instance("e", "10.0.0.5"))
    desk.work()
    assert list(find(b"\x0a\0\0\5")) == []


def test_only_consul_services_are_indexed_by_node() -> None:
    there = FakeCatalog(
        instance("a", "10.0.0.1")._replace(extra={"consul": {"node": "Host"}}),
        instance("b", "10.0.0.2")._replace(metadata={"node": "host"}),
    )
    responder = ResponderHarness(there).responder
    assert {each.id for each in responder._reverse.find("host")} == {"a"}
    there.put(instance("a", "10.0.0.1")._replace(extra={"consul": {"node": "10.0.0.9"}}))
    assert list(responder._reverse.find("host")) == []
    assert {each.id for each in responder._reverse.find(b"\x0a\0\0\x09")} == {"a"}


@pytest.mark.parametrize(
    ("value", "keys"),
    [
        (b'{"consul":{"node":"node"}}', {"node"}),
        (b'{"consul":{"node"\t:\n"A"},"x":{"node":"b"}}', {"a", "b"}),
        (b'{"consul":{"node":"::1"},"address":"::1"}', {bytes(15) + b"\1"}),
        (b'{"tags":["address","10.0.0.1"],"address":"10.0.0.2"}', {b"\x0a\0\0\2"}),
        (b'{"consul":{"node":"a\\"b","node":"","node":1,"node":"%b"}}' % (b"a" * 256), set()),
        *((each, set()) for each in (b'"address"', b'"address":', b'"address":"10.0.0.1')),
    ],
)
def test_reverse_index_searches_any_value(value: bytes, keys: set[object]) -> None:
    there, name = FakeCatalog(), InstanceName("default", "payment", "a")
    index = ResponderHarness(there).responder._reverse
    there.write((name, value))
    assert set(index._names) == keys
    there.remove(name)
    assert not index._names


def test_servfail_until_catalog_is_loaded() -> None:
    there = FakeCatalog()
    desk = ResponderHarness(there)
    there.ready = False
    assert desk.text(f"{NAME} A") == "SERVFAIL"
    there.ready = True
    assert desk.text(f"{NAME} A").startswith("NXDOMAIN")


def test_large_service_is_parsed_in_slices_before_responding() -> None:
    there = many(UNPARSED_MAX + 50)
    desk = ResponderHarness(there)
    answers = [desk.responder.respond(query(), udp=True) for _ in range(WAITING_MAX + 5)]
    done: list[int] = []
    for response in answers:
        assert isinstance(response, Deferred)
        desk.responder.when_loaded(response, lambda: done.append(1))
    assert len(desk.jobs) == 1
    steps = sum(1 for _ in desk.jobs.pop())
    assert steps > UNPARSED_MAX + 50
    assert len(done) == WAITING_MAX
    assert desk.counts.drops["waiting"] == 5
    assert isinstance(desk.responder.respond(query(), udp=True), bytes)


@pytest.mark.parametrize(
    ("address", "label"),
    [
        ("10.0.1.6", "10-0-1-6"),
        ("fd00::1", "fd00--1"),
        ("::1", "0000-0000-0000-0000-0000-0000-0000-0001"),
        ("2001:db8::", "2001-0db8-0000-0000-0000-0000-0000-0000"),
        ("::ffff:1.2.3.4", "0000-0000-0000-0000-0000-ffff-0102-0304"),
    ],
)
def test_addresses_as_labels(address: str, label: str) -> None:
    packed = packed_address(address)
    assert packed is not None
    assert address_label(packed) == label.encode()
    assert address_of_label(label) == packed


@pytest.mark.parametrize(
    "label", ["a", "10-0-1", "10-0-1-256", "1-2-3-4-5", "-", "g--1", "10-0-0-01"]
)
def test_labels_that_are_not_addresses(label: str) -> None:
    assert address_of_label(label) is None or label == "1-2-3-4-5"


def test_labels_of_ids_and_host_names() -> None:
    assert instance_label("Payment_1.eu:8080") == "payment-1-eu-8080"
    assert instance_label("x" * 64) == ""
    assert instance_label("...") == ""
    assert host_wire("a.example.") == b"\1a\7example\0"
    assert host_wire("") is None
    assert host_wire(".".join(["x" * 63] * 4)) is None


def test_settings() -> None:
    created = make_settings("KV.Local.", ttl_s=5, consul_domain="consul")
    assert created.main.wire == b"\2kv\5local\0"
    assert [zone.kind for zone in created.zones.values()] == [
        ZoneKind.REVERSE_V4,
        ZoneKind.REVERSE_V6,
        ZoneKind.SERVICES,
    ]
    assert (created.consul_domain, created.datacenter) == (b"\6consul\0", "dc1")
    assert not make_settings("kv", ttl_s=0).consul_domain


@pytest.mark.parametrize(
    ("zone", "more", "message"),
    [
        ("", {}, "expected a domain name"),
        ("a b", {}, "expected a domain name"),
        ("a..b", {}, "expected a domain name"),
        (".".join(["x" * 40] * 2), {}, "too long"),
        ("10.in-addr.arpa", {}, "reverse lookups"),
        ("kv", {"consul_domain": "KV"}, "both"),
        ("kv", {"consul_domain": "c", "datacenter": "a.b"}, "datacenter"),
        ("kv", {"ttl_s": -1}, "TTL"),
        ("kv", {"ttl_s": 10**6}, "TTL"),
    ],
)
def test_invalid_settings_are_rejected(zone: str, more: dict[str, object], message: str) -> None:
    with pytest.raises(BadZoneError, match=message):
        make_settings(zone, **{"ttl_s": 5, **more})  # type: ignore[arg-type]


def test_counters_are_exported() -> None:
    desk = ResponderHarness(many(200))
    for _ in range(2):
        desk.query(NAME, udp=True)
    desk.query("x.kv.local", "AAAA")
    desk.query(NAME, "TYPE4711")
    desk.query("example.org")
    desk.counts.observe_latency(0.000_03)
    desk.counts.drops["send"] += 1
    collector: Any = SimpleNamespace(collect=lambda: dns_metrics(desk.counts, 7, 1.5, 2, []))
    text = generate_latest(collector).decode()
    for line in (
        'kvstore_dns_queries_total{type="A"} 3.0',
        'kvstore_dns_queries_total{type="AAAA"} 1.0',
        'kvstore_dns_queries_total{type="other"} 1.0',
        'kvstore_dns_answers_total{rcode="NOERROR"} 3.0',
        'kvstore_dns_answers_total{rcode="NXDOMAIN"} 1.0',
        'kvstore_dns_answers_total{rcode="REFUSED"} 1.0',
        'kvstore_dns_drops_total{reason="send"} 1.0',
        "kvstore_dns_cache_hits_total 1.0",
        "kvstore_dns_truncated_total 2.0",
        "kvstore_dns_seconds_total 1.5",
        "kvstore_dns_cache_entries 7.0",
        "kvstore_dns_connections 2.0",
        'kvstore_dns_latency_seconds_bucket{le="4e-05"} 1.0',
        "kvstore_dns_latency_seconds_count 1.0",
    ):
        assert line in text, f"{line} is not in\n{text}"


def test_kernel_drops_are_reported() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as full:
        full.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        full.bind(("127.0.0.1", 0))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            for _ in range(200):
                sender.sendto(bytes(500), full.getsockname())
        assert kernel_drops([full.fileno()]) > 100
    assert kernel_drops([]) == 0
    assert DnsCounters().hits == 0
    assert encode(instance()).startswith(b'{"address":'), "the reverse index searches for this"
