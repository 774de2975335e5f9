"""Tests that cached DNS responses are byte for byte those that an empty cache gives."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from pathlib import Path

import dns.edns
import dns.message
import pytest

from kvstore.frontends.dns.limits import QUERY_FORMS_MAX
from kvstore.frontends.dns.responder import ResponseCache
from kvstore.frontends.dns.wire import QueryForms
from kvstore.model.instances import Status, encode
from kvstore.model.names import instance_key, node_key
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.unit.frontends.dns.fakes import ResponderHarness, instance
from tests.unit.frontends.dns.test_authorization import users
from tests.unit.frontends.dns.test_consul_services import desk, service
from tests.unit.frontends.dns.test_wire import many, query
from tests.unit.registry.cluster import registry_cluster
from tests.unit.store.member.nodes import open_gap

SERVICES = ("payment", "web", "alias")
QUESTIONS = [
    *((f"{name}.service.consul", kind) for name in SERVICES for kind in ("A", "AAAA", "SRV")),
    *((f"{name}.default.svc.kv.local", "ANY") for name in SERVICES),
    ("n0.node.consul", "A"),
    ("1.0.0.10.in-addr.arpa", "PTR"),
    ("example.com.default.svc.kv.local", "A"),
]
SOA_MAILBOX = b"\x0ahostmaster\x02kv\x05local\0"


def random_change(rng: random.Random) -> BatchItem:
    name, number, node = rng.choice(SERVICES), rng.randint(1, 3), f"n{rng.randrange(3)}"
    status = rng.choice((Status.UP, Status.UP, Status.DEGRADED, Status.DOWN, Status.DRAINING))
    address = f"10.0.0.{rng.randint(1, 5)}"
    if rng.random() < 0.3:
        key, value = node_key(node), json.dumps({"address": address}).encode()
    else:
        if name == "web":  # takes its node's address
            new = service(name, number, node, Address="", At="10.9.9.9", reported=status)
        else:
            address = "web.service.consul" if name == "alias" else address
            new = instance(f"i{number}", address, service=name, reported=status)
        key, value = instance_key(new.name), encode(new)
    if rng.random() < 0.25:
        return BatchItem(key, ANY_REVISION, BatchAction.DELETE)
    return BatchItem(key, ANY_REVISION, BatchAction.PUT_KEEP, value)


def messages(rng: random.Random) -> Iterator[bytes]:
    """Yields each question without EDNS, with a cookie and with two options."""
    cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes(8))
    for name, kind in QUESTIONS:
        yield query(name, kind)
        for options in ([cookie], [cookie, cookie]):
            mixed = "".join(rng.choice((each, each.upper())) for each in name)
            yield query(mixed, kind, use_edns=0, options=options, want_dnssec=rng.random() < 0.5)


def respond(harness: ResponderHarness, message: bytes, *, cached: bool = True) -> bytes:
    """Returns the response without the SOA's serial, which is the revision at which the answer
    was built. The next response after an uncached one has the same order of records."""
    responder = harness.responder
    if not cached:
        responder._cache, responder._negative_cache = ResponseCache(), ResponseCache()
        responder._forms = QueryForms()
    state = random.getstate()
    before, _, after = (harness.send(message) or b"").partition(SOA_MAILBOX)
    if not cached:
        random.setstate(state)
    return before + after[4:]


@pytest.mark.integration
@pytest.mark.parametrize("steps", [40, pytest.param(100, marks=pytest.mark.nightly)])
@on_loop
async def test_cached_responses_match_uncached_under_random_changes(
    steps: int, tmp_path: Path
) -> None:
    rng = random.Random(45)
    pool = list(messages(rng))
    async with registry_cluster(tmp_path, "a") as created:
        leader = await created.leader()
        both = [ResponderHarness(leader.catalog, user="dns") for _ in range(2)]  # type: ignore[arg-type]
        for step in range(steps):
            if step % 20 == 19:  # as when a snapshot is installed
                open_gap(leader.member)
            await leader.member.kv.write_batch_async([random_change(rng)])
            await leader.catalog.wait_in_sync()
            auth = users(
                "finder", enabled=step % 17 > 14, name="dns" if step < 0.8 * steps else "other"
            )
            for harness in both:
                harness.responder.update_permissions(auth)
                harness.work()
            for message in rng.sample(pool, 25):
                expected = respond(both[1], message, cached=False)
                assert respond(both[0], message) == expected, (step, message)
    assert both[1].counts.hits == 0
    assert both[0].counts.hits > 5 * steps


def test_damaged_query_is_never_mistaken_for_a_cached_one() -> None:
    cached, uncached = ResponderHarness(many(2)), ResponderHarness(many(2))
    for message in list(messages(random.Random(1)))[:3]:
        damaged = [message + b"\0", *(message[:cut] for cut in range(len(message)))]
        for at in range(len(message)):
            damaged += [message[:at] + bytes((byte,)) + message[at + 1 :] for byte in (0, 1, 0x88)]
        for each in damaged:
            cached.send(message)
            assert respond(uncached, each, cached=False) == respond(cached, each), each


def test_remembered_query_forms_are_limited() -> None:
    harness, message = ResponderHarness(many(1)), query(use_edns=0)
    for payload in range(QUERY_FORMS_MAX + 10):
        assert harness.send(message[:-8] + payload.to_bytes(2, "big") + message[-6:])
    assert len(harness.responder._forms._forms) <= QUERY_FORMS_MAX


def test_answer_stays_cached_while_other_nodes_change() -> None:
    harness = desk(service("web", 1, "n1", Address="", At="10.9.9.9"))
    harness.text("web.service.consul")
    for node, address, hits in (
        ("n2", "10.9.9.9", 1),
        ("n1", "10.1.1.1", 1),
        ("n3", "10.1.1.1", 2),
    ):
        harness.catalog.nodes[node] = node_key(node), b'{"address": "10.1.1.1"}'
        harness.catalog.nodes_version += 1
        assert harness.text("web.service.consul").endswith(address)
        assert harness.counts.hits == hits


def test_cache_size_includes_the_nodes_of_an_empty_answer() -> None:
    harness = desk(*(service("web", n, f"n{n}", Address="", At="10.9.9.9") for n in range(300)))
    assert not harness.query("web.service.consul", "AAAA").answer
    assert harness.responder._negative_cache.size > 300 * 16
