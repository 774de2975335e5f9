"""Replays the queries of real resolvers and proxies, with their sizes and options.

The rows are derived from the clients' source code. To cover another client, add a row.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest

from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

NAME = "payment.default.svc.kv.local"
PORT = f"_http._tcp.{NAME}"
SERVERS = 40
"""This many SRV records and their addresses take less than 4,096 bytes."""


class ClientQuery(NamedTuple):
    """A UDP query and a predicate for the response that the client needs."""

    client: str
    name: str
    kind: str
    accepts_response: Callable[[dns.message.Message], object]
    how: Mapping[str, Any] = {}


def accepts(payload: int, *options: dns.edns.Option) -> dict[str, Any]:
    """Returns the options for EDNS with this payload size."""
    return {"use_edns": 0, "payload": payload, "options": list(options)}


def _records(response: dns.message.Message) -> list[Any]:
    """Returns the answer records of a response, which must not be truncated."""
    assert response.rcode() == dns.rcode.NOERROR and not response.flags & dns.flags.TC
    return [record for records in response.answer for record in records]


def _two(response: dns.message.Message) -> bool:
    return {each.address for each in _records(response)} == {"10.0.1.6", "10.0.1.7"}


def _no_such_type(response: dns.message.Message) -> bool:
    """Checks for an authoritative empty answer. Go and glibc treat one without AA as a failure."""
    return _records(response) == [] and bool(response.flags & dns.flags.AA)


def _all_with_addresses(response: dns.message.Message) -> bool:
    """HAProxy reads each SRV target's address from the additional section."""
    targets = {each.target for each in _records(response)}
    additional = {records.name for records in response.additional}
    return len(targets) == SERVERS and targets == additional


def _goes_on_by_tcp(response: dns.message.Message) -> bool:
    return bool(response.flags & dns.flags.TC)


def _anything(response: dns.message.Message) -> bool:
    """CoreDNS treats any response as proof that the server is alive."""
    return bool(response.flags & dns.flags.QR)


COOKIE = dns.edns.GenericOption(10, bytes(range(8)))
MANY = PORT.replace("payment", "many")
QUERIES = (
    ClientQuery("HAProxy", MANY, "SRV", _all_with_addresses, accepts(4096)),
    ClientQuery("HAProxy", NAME, "AAAA", _no_such_type, accepts(512)),
    ClientQuery("HAProxy", NAME, "A", _two, accepts(512)),
    ClientQuery("nginx", NAME, "A", _two),
    ClientQuery("nginx", NAME, "AAAA", _no_such_type),
    ClientQuery(
        "nginx", PORT, "SRV", lambda response: {each.port for each in _records(response)} == {8080}
    ),
    ClientQuery("nginx", MANY, "SRV", _goes_on_by_tcp),
    ClientQuery("CoreDNS, forward", ".", "NS", _anything),
    ClientQuery(
        "CoreDNS, forward", NAME, "A", _two, {**accepts(1232, COOKIE), "want_dnssec": True}
    ),
    ClientQuery("glibc and musl", NAME, "A", _two),
    ClientQuery("glibc and musl", NAME, "AAAA", _no_such_type),
    ClientQuery(
        "glibc with edns0", NAME, "A", _two, {**accepts(1200), "flags": dns.flags.RD | dns.flags.AD}
    ),
    ClientQuery("Go", NAME, "A", _two, accepts(1232)),
    ClientQuery("Go", NAME, "AAAA", _no_such_type, accepts(1232)),
    ClientQuery("c-ares, as in Envoy and gRPC", NAME, "A", _two, accepts(1232, COOKIE)),
    ClientQuery(
        "unbound with use-caps-for-id", "pAyMeNt.DeFault.svc.Kv.locAL", "A", _two, accepts(1232)
    ),
    ClientQuery("systemd-resolved", NAME, "A", _two, {**accepts(1472), "want_dnssec": True}),
    ClientQuery(
        "Prometheus",
        MANY,
        "SRV",
        lambda response: len(_records(response)) == SERVERS,
        accepts(4096),
    ),
    ClientQuery(
        "APISIX", NAME, "SRV", lambda response: {each.port for each in _records(response)} == {8080}
    ),
    ClientQuery(
        "APISIX",
        f"10-0-1-6.{NAME}",
        "A",
        lambda response: _records(response)[0].address == "10.0.1.6",
    ),
)


@pytest.fixture(scope="module")
def desk() -> ResponderHarness:
    two = [instance(f"payment-{last}", f"10.0.1.{last}") for last in (6, 7)]
    many = [
        instance(f"many-{number}", f"10.0.2.{number}", service="many") for number in range(SERVERS)
    ]
    return ResponderHarness(FakeCatalog(*two, *many))


@pytest.mark.parametrize("case", QUERIES, ids=lambda each: f"{each.client}: {each.kind}")
def test_response_satisfies_client(desk: ResponderHarness, case: ClientQuery) -> None:
    query = dns.message.make_query(case.name, case.kind, **case.how)
    sent = query.to_wire()
    received = desk.send(sent)
    assert received is not None
    end = 12 + len(query.question[0].name.to_wire()) + 4
    assert received[12:end] == sent[12:end], (
        "some clients compare the question section byte for byte"
    )
    assert len(received) <= case.how.get("payload", 512)
    response = dns.message.from_wire(received)
    assert case.accepts_response(response), response.to_text()
