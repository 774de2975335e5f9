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

from tests.unit.doors.dns.shelf import Desk, Shelf, instance

NAME = "payment.default.svc.kv.local"
PORT = f"_http._tcp.{NAME}"
SERVERS = 40
"""This many SRV records and their addresses take less than 4,096 bytes."""


class Ask(NamedTuple):
    """A UDP query and a predicate for the response that the client needs."""

    client: str
    name: str
    kind: str
    suits: Callable[[dns.message.Message], object]
    how: Mapping[str, Any] = {}


def accepts(payload: int, *options: dns.edns.Option) -> dict[str, Any]:
    """Returns the options for EDNS with this payload size."""
    return {"use_edns": 0, "payload": payload, "options": list(options)}


def _records(answer: dns.message.Message) -> list[Any]:
    """Returns the answer records of a response, which must not be truncated."""
    assert answer.rcode() == dns.rcode.NOERROR and not answer.flags & dns.flags.TC
    return [record for records in answer.answer for record in records]


def _two(answer: dns.message.Message) -> bool:
    return {each.address for each in _records(answer)} == {"10.0.1.6", "10.0.1.7"}


def _no_such_type(answer: dns.message.Message) -> bool:
    """Checks for an authoritative empty answer. Go and glibc treat one without AA as a failure."""
    return _records(answer) == [] and bool(answer.flags & dns.flags.AA)


def _all_with_addresses(answer: dns.message.Message) -> bool:
    """HAProxy reads each SRV target's address from the additional section."""
    targets = {each.target for each in _records(answer)}
    beside = {records.name for records in answer.additional}
    return len(targets) == SERVERS and targets == beside


def _goes_on_by_tcp(answer: dns.message.Message) -> bool:
    return bool(answer.flags & dns.flags.TC)


def _anything(answer: dns.message.Message) -> bool:
    """CoreDNS treats any response as proof that the server is alive."""
    return bool(answer.flags & dns.flags.QR)


COOKIE = dns.edns.GenericOption(10, bytes(range(8)))
MANY = PORT.replace("payment", "many")
ASKED = (
    Ask("HAProxy", MANY, "SRV", _all_with_addresses, accepts(4096)),
    Ask("HAProxy", NAME, "AAAA", _no_such_type, accepts(512)),
    Ask("HAProxy", NAME, "A", _two, accepts(512)),
    Ask("nginx", NAME, "A", _two),
    Ask("nginx", NAME, "AAAA", _no_such_type),
    Ask("nginx", PORT, "SRV", lambda answer: {each.port for each in _records(answer)} == {8080}),
    Ask("nginx", MANY, "SRV", _goes_on_by_tcp),
    Ask("CoreDNS, forward", ".", "NS", _anything),
    Ask("CoreDNS, forward", NAME, "A", _two, {**accepts(1232, COOKIE), "want_dnssec": True}),
    Ask("glibc and musl", NAME, "A", _two),
    Ask("glibc and musl", NAME, "AAAA", _no_such_type),
    Ask(
        "glibc with edns0", NAME, "A", _two, {**accepts(1200), "flags": dns.flags.RD | dns.flags.AD}
    ),
    Ask("Go", NAME, "A", _two, accepts(1232)),
    Ask("Go", NAME, "AAAA", _no_such_type, accepts(1232)),
    Ask("c-ares, as in Envoy and gRPC", NAME, "A", _two, accepts(1232, COOKIE)),
    Ask("unbound with use-caps-for-id", "pAyMeNt.DeFault.svc.Kv.locAL", "A", _two, accepts(1232)),
    Ask("systemd-resolved", NAME, "A", _two, {**accepts(1472), "want_dnssec": True}),
    Ask("Prometheus", MANY, "SRV", lambda answer: len(_records(answer)) == SERVERS, accepts(4096)),
    Ask("APISIX", NAME, "SRV", lambda answer: {each.port for each in _records(answer)} == {8080}),
    Ask(
        "APISIX", f"10-0-1-6.{NAME}", "A", lambda answer: _records(answer)[0].address == "10.0.1.6"
    ),
)


@pytest.fixture(scope="module")
def desk() -> Desk:
    two = [instance(f"payment-{last}", f"10.0.1.{last}") for last in (6, 7)]
    many = [
        instance(f"many-{number}", f"10.0.2.{number}", service="many") for number in range(SERVERS)
    ]
    return Desk(Shelf(*two, *many))


@pytest.mark.parametrize("asked", ASKED, ids=lambda each: f"{each.client}: {each.kind}")
def test_response_satisfies_client(desk: Desk, asked: Ask) -> None:
    question = dns.message.make_query(asked.name, asked.kind, **asked.how)
    sent = question.to_wire()
    received = desk.send(sent)
    assert received is not None
    end = 12 + len(question.question[0].name.to_wire()) + 4
    assert received[12:end] == sent[12:end], (
        "some clients compare the question section byte for byte"
    )
    assert len(received) <= asked.how.get("payload", 512)
    answer = dns.message.from_wire(received)
    assert asked.suits(answer), answer.to_text()
