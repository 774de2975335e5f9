"""Tests where traffic lands when clients use the first record of each DNS response."""

from __future__ import annotations

import json
import random
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from math import sqrt
from typing import Any, NamedTuple
from unittest.mock import Mock

import dns.flags
import dns.message
import dns.name
import pytest

from kvstore.extensions.consul.dns.prepared_queries import PreparedQueries
from kvstore.extensions.consul.model.prepared_queries import stored_query
from kvstore.frontends.dns.limits import ANSWER_INSTANCES_MAX
from kvstore.model.instances import Instance
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.unit.extensions.consul.dns.test_other_datacenters import datacenter_setup
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance
from tests.unit.frontends.dns.test_consul_services import service

WEB = "web.default.svc.kv.local"
A, CNAME, AAAA = 1, 5, 28


@pytest.fixture(autouse=True)
def _seeded() -> Iterator[None]:
    state = random.getstate()
    random.seed(1)
    yield
    random.setstate(state)


def v4(number: int) -> str:
    return f"10.0.{number // 250}.{number % 250 + 1}"


def v6(number: int) -> str:
    return f"fd00::{number + 1:x}"


def host(number: int) -> str:
    return f"host-{number}.example"


def instances(
    count: int, address: Callable[[int], str] = v4, name: str = "web", start: int = 0, **fields: Any
) -> list[Instance]:
    return [
        instance(f"{name}-{each}", address(each), service=name, tags=("blue",), **fields)
        for each in range(start, start + count)
    ]


def alias(name: str, *targets: str) -> list[Instance]:
    return [instance(each, f"{each}.service.consul", service=name) for each in targets]


def serving(catalog: Sequence[Instance], **settings: Any) -> ResponderHarness:
    """Returns a responder that has the prepared queries `all` and `near`."""
    harness = ResponderHarness(FakeCatalog(*catalog), **settings)
    queries = PreparedQueries(Mock(), harness.catalog)  # type: ignore[arg-type]
    for name, near in (("all", ""), ("near", "n1")):
        fields = {"ID": name, "Name": name, "Service": {"Service": "web", "Near": near}}
        query = stored_query(json.dumps(fields).encode())
        assert query is not None
        queries._queries[name.encode()] = query
    queries.version = 1
    harness.responder.query_sources.append(queries)
    return harness


class Lookup:
    """One client's query. dnspython would be too slow for this many large responses."""

    def __init__(self, harness: ResponderHarness, question: str) -> None:
        name, kind = question.split()
        self._harness = harness
        self._message = dns.message.make_query(name, kind).to_wire()

    def records(self, *, retry: bool = True) -> Iterator[tuple[int, bytes]]:
        """Resolves like glibc, over UDP and if need be TCP. Yields each record's type and data."""
        response = self._harness.send(self._message) or b""
        if retry and response[2] << 8 & dns.flags.TC:
            response = self._harness.send(self._message, udp=False) or b""
        at = len(self._message)
        while at < len(response):
            while 0 < response[at] < 64:
                at += response[at] + 1
            at += 2 if response[at] else 1
            kind, size = struct.unpack_from(">H6xH", response, at)
            at += 10 + size
            yield kind, response[at - size : at]

    def first(self, *, retry: bool = True) -> bytes:
        """Returns the first record that is not a CNAME, or else the last CNAME."""
        for kind, data in self.records(retry=retry):
            if kind != CNAME:
                return data
        return data

    def address(self) -> str:
        """Returns the first IPv4 address in any section."""
        return next(socket.inet_ntoa(data) for kind, data in self.records() if kind == A)


def assert_even(firsts: Counter[Any], count: int) -> None:
    """Applies a chi-squared test, which fails by chance less than once in a million runs."""
    assert len(firsts) == count, f"{len(firsts)} of {count} instances got traffic"
    expected = firsts.total() / count
    chi_squared = sum((each - expected) ** 2 / expected for each in firsts.values())
    assert chi_squared < count + 2 * sqrt(14 * count) + 28, firsts.most_common(3)


def on_nodes(count: int) -> list[Instance]:
    """Half of the instances are on node n0, and half on n1."""
    return [service("web", each + 1, f"n{each % 2}") for each in range(count)]


class Case(NamedTuple):
    question: str
    catalog: Sequence[Instance]
    count: int = 4
    """The number of different records that must come first."""


SERVICE_NAMES = (
    WEB,
    "web.service.consul",
    "blue.web.service.consul",
    "_web._tcp.service.dc1.consul",
    "web.service.default.ns.consul",
    "all.query.consul",
)
CASES = {
    **{
        f"{name} {kind}": Case(f"{name} {kind}", instances(4, address))
        for name in SERVICE_NAMES
        for kind, address in (
            *(("A", v4), ("AAAA", v6), ("SRV", v4)),
            *(("TXT", v4), ("ANY", v4), ("CNAME", host)),
        )
    },
    "named port": Case(f"_http._tcp.{WEB} SRV", instances(4)),
    "host names": Case(f"{WEB} A", instances(4, host)),
    "host names SRV": Case(f"{WEB} SRV", instances(4, host)),
    "one address": Case(f"10-0-0-1.{WEB} TXT", instances(4, lambda _: v4(0))),
    "reverse": Case("1.0.0.10.in-addr.arpa PTR", instances(4, lambda _: v4(0))),
    **{
        f"gateways {kind}": Case(
            f"web.lb.kv.local {kind}", instances(1) + instances(4, address, "gateway")
        )
        for kind, address in (("A", v4), ("AAAA", v6), ("SRV", v4), ("CNAME", host))
    },
    **{
        f"node {address.__name__}": Case(
            "n1.node.consul A",
            [service("web", each, "n1", At=address(each)) for each in range(4)],
        )
        for address in (v4, host)
    },
    "near A": Case("near.query.consul A", on_nodes(8)),
    "near SRV": Case("near.query.consul SRV", on_nodes(8)),
    "alias": Case("www.service.consul A", alias("www", "web") + instances(4)),
    "alias of two services": Case(
        "www.service.consul A",
        alias("www", "web", "api") + instances(2) + instances(2, name="api", start=2),
    ),
    "alias of aliases": Case(
        "www.service.consul A",
        alias("www", "web", "api") + instances(2, host) + instances(2, host, "api", start=2),
    ),
    "standby": Case(f"{WEB} A", instances(4) + instances(2, start=4, weight=0)),
    "weights": Case(f"{WEB} A", instances(2, weight=9) + instances(2, start=2)),
}


WRITES = ("none", "unrelated", "related")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("case", "writes"),
    [
        # Each name meets each kind of write, and so does each record type.
        pytest.param(
            case,
            writes,
            id=f"{name}-{writes}",
            marks=() if writes == WRITES[(number + number // 6) % 3] else pytest.mark.nightly,
        )
        for number, (name, case) in enumerate(CASES.items())
        for writes in WRITES
    ],
)
def test_every_instance_comes_first_equally_often(case: Case, writes: str) -> None:
    harness = serving(case.catalog)
    lookup, other = Lookup(harness, case.question), Lookup(harness, "missing.service.consul A")
    written = {"none": [], "unrelated": instances(1, name="db", start=99), "related": case.catalog}
    firsts: Counter[bytes] = Counter()
    for _ in range(30 * case.count):
        if writes != "none":
            harness.catalog.put(written[writes][-1])
            other.first()
        firsts[lookup.first()] += 1
    assert_even(firsts, case.count)


@pytest.mark.parametrize("clients", [2, 3])
def test_clients_that_take_turns_each_use_every_instance(clients: int) -> None:
    lookup = Lookup(serving(instances(6)), f"{WEB} A")
    firsts = Counter((turn % clients, lookup.first()) for turn in range(1_000))
    assert_even(firsts, 6 * clients)


@pytest.mark.parametrize("retry", [True, False], ids=["tcp", "udp"])
@pytest.mark.parametrize(
    ("kind", "count"),
    [
        pytest.param(kind, count, marks=() if count == 40 else pytest.mark.nightly)
        for kind, count in product(["A", "SRV", "TXT"], [40, 60, 90])
    ],
)
def test_truncated_responses(kind: str, count: int, retry: bool) -> None:
    lookup = Lookup(serving(instances(count), sets_tc=retry), f"{WEB} {kind}")
    assert_even(Counter(lookup.first(retry=retry) for _ in range(25 * count)), count)


@pytest.mark.parametrize("address", [v4, host])
def test_the_preferred_zone_shares_all_traffic(address: Callable[[int], str]) -> None:
    catalog = instances(5, address, zone="south") + instances(3, address, start=5, zone="north")
    lookup = Lookup(serving(catalog, own_zone="north"), f"{WEB} A")
    firsts = Counter(lookup.first() for _ in range(200))
    assert_even(firsts, 3)
    packed = socket.inet_aton if address is v4 else lambda text: dns.name.from_text(text).to_wire()
    assert set(firsts) == {packed(address(each)) for each in (5, 6, 7)}


def test_srv_clients_follow_the_weights() -> None:
    catalog = instances(10, weight=3) + instances(30, start=10) + instances(5, start=40, weight=0)
    lookup = Lookup(serving(catalog), f"{WEB} SRV")
    chosen: Counter[int] = Counter()
    for _ in range(400):
        weights = [int.from_bytes(data[2:4]) for kind, data in lookup.records() if kind != A]
        assert len(weights) == 40
        chosen[random.choices(weights, weights)[0]] += 1
    assert_even(chosen, 2)


@pytest.mark.parametrize("count", [2, 15])
def test_addresses_of_an_srv_target_that_is_an_alias(count: int) -> None:
    lookup = Lookup(serving(alias("www", "web") + instances(count)), "www.service.consul SRV")
    assert_even(Counter(lookup.address() for _ in range(30 * count)), count)


def test_srv_target_and_its_address_are_chosen_independently() -> None:
    catalog = alias("www", "web", "api") + instances(2) + instances(2, name="api", start=2)
    lookup = Lookup(serving(catalog), "www.service.consul SRV")
    assert_even(Counter(lookup.address() for _ in range(200)), 4)


# ---- services with more instances than an answer holds ----------------------------------------


@pytest.fixture(params=[100, nightly(ANSWER_INSTANCES_MAX)])
def limit(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    """The most instances in an answer. Even half of the small limit is too much for UDP."""
    monkeypatch.setattr("kvstore.frontends.dns.answers.ANSWER_INSTANCES_MAX", request.param)
    return request.param


@pytest.fixture
def large(limit: int) -> int:
    return limit + limit // 10


@pytest.mark.integration
@pytest.mark.parametrize(
    ("question", "name"),
    [
        (f"{WEB} A", "web"),
        ("www.service.consul A", "web"),
        pytest.param(f"{WEB} SRV", "web", marks=pytest.mark.nightly),
        pytest.param("all.query.consul A", "web", marks=pytest.mark.nightly),
        pytest.param("www.lb.kv.local A", "gateway", marks=pytest.mark.nightly),
    ],
)
def test_every_instance_of_a_large_service_gets_traffic(
    question: str, name: str, large: int
) -> None:
    harness = serving(alias("www", "web") + instances(large, name=name), sets_tc=False)
    lookup = Lookup(harness, question)
    lookups = 20 * large
    assert_even(Counter(lookup.first() for _ in range(lookups)), large)
    assert harness.counts.hits == lookups - 2, "each page must be built once"


def test_pages_of_a_large_service_follow_its_changes(limit: int, large: int) -> None:
    catalog = instances(large)
    harness = serving(catalog)
    lookup = Lookup(harness, f"{WEB} A")
    for _ in range(3):
        seen = {data for _ in range(25) for _, data in lookup.records()}
        assert seen == {socket.inet_aton(each.address) for each in catalog}
        for _ in range(limit // 20):
            harness.catalog.remove(catalog.pop(0).name)


def test_zones_of_different_sizes_do_not_multiply_the_pages(limit: int, large: int) -> None:
    """Every page is rebuilt after each change to the service."""
    catalog = instances(large, zone="north") + instances(large + limit // 2, start=large)
    harness = serving(catalog, own_zone="north", sets_tc=False)
    lookup = Lookup(harness, f"{WEB} A")
    for _ in range(200):
        lookup.first()
    assert 200 - harness.counts.hits == 4


def test_every_page_has_the_preferred_zone_and_both_families(large: int) -> None:
    catalog = instances(large) + instances(3, start=large, zone="north")
    harness = serving(catalog + instances(1, v6, start=2 * large), own_zone="north")
    near, other_family = Lookup(harness, f"{WEB} A"), Lookup(harness, f"{WEB} AAAA")
    assert_even(Counter(near.first() for _ in range(100)), 3)
    assert {next(other_family.records())[0] for _ in range(100)} == {AAAA}


def test_every_page_has_the_only_tagged_ipv6_address(large: int) -> None:
    dual = service("web", TaggedAddresses={"lan_ipv6": {"Address": v6(0), "Port": 1}})
    lookup = Lookup(serving([dual, *instances(large)]), "web.service.consul AAAA")
    assert {next(lookup.records())[0] for _ in range(50)} == {AAAA}


@pytest.mark.integration
@pytest.mark.parametrize("name", ["web.service.dc2.consul", "web.service.consul"])
@pytest.mark.parametrize("is_large", [False, True])
@on_loop
async def test_other_datacenters_and_failover(name: str, is_large: bool, large: int) -> None:
    count = large if is_large else 4
    async with datacenter_setup("dc2", sets_tc=False) as (harness, dc2, _):
        dc2.put("web", *(dc2.instance(f"web-{each}", v4(each)) for each in range(count)))
        await harness.resolve(f"{name} A")
        lookup = Lookup(harness, f"{name} A")
        assert_even(Counter(lookup.first() for _ in range(max(20 * count, 200))), count)
