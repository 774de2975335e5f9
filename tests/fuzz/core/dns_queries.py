"""Fuzz targets for DNS over UDP and TCP, and for query names."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import dns.exception
import dns.message
import dns.rcode

from kvstore.frontends.dns.limits import TCP_BYTES_MAX, UDP_BYTES_MAX
from kvstore.frontends.dns.tcp import TcpEndpoint
from kvstore.frontends.dns.time_budget import Scheduler
from kvstore.frontends.dns.wire import MalformedQuery, read_query, read_simple
from kvstore.model.instances import Status
from tests.fuzz.registry import Feed, RejectedError, Target, stateless
from tests.fuzz.sockets import FakeSocket, settle
from tests.support.event_loops import SimulatedLoop
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

__all__ = ("TARGETS",)

_MAX_FRAGMENTS = 400


def _desk() -> ResponderHarness:
    return ResponderHarness(
        FakeCatalog(
            *(instance(f"payment-{each}", f"10.0.0.{each}", tags=("blue",)) for each in range(60)),
            instance("six", "fd00::1", zone="north"),
            instance("down", "10.0.1.1", reported=Status.DOWN),
            instance("host", "db.example.org", service="db", metadata={"a": "b" * 300}),
        ),
        own_zone="north",
        own_addresses=(b"\x7f\0\0\1",),
    )


def _check(query: bytes, response: bytes, max_bytes: int) -> None:
    """Checks that a response is well-formed, has the query's ID and is within the size limit."""
    assert len(response) <= max_bytes
    assert response[:2] == query[:2]
    assert response[2] & 0x80
    read = dns.message.from_wire(response)
    if read.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        raise RejectedError(dns.rcode.to_text(read.rcode()))


@contextmanager
def _udp() -> Iterator[Feed]:
    desk = _desk()

    def feed(data: bytes) -> None:
        response, again = desk.send(data), desk.send(data)
        # The second response is cached and rotated, so it may hold fewer records after truncation.
        assert (response or b"")[:2] == (again or b"")[:2]
        assert (response or b"")[3:6] == (again or b"")[3:6], "rcode or QDCOUNT differs"
        if response is None:
            assert len(data) < 12 or data[2] & 0x80
            raise RejectedError("silence")
        _check(data, response, UDP_BYTES_MAX)

    yield feed


@contextmanager
def _tcp() -> Iterator[Feed]:
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        desk = _desk()

        async def once(chunks: list[bytes]) -> tuple[bool, list[bytes]]:
            endpoint = TcpEndpoint(desk.responder, Scheduler(share=1e6), desk.counts)
            sock = FakeSocket(endpoint.connect())
            for chunk in chunks:
                sock.feed(chunk)
                await settle(1)
            while endpoint.connections and sock.protocol._has_query() and not sock.is_closing():
                await settle(1)
            responses = _split(bytes(sock.written))
            sock.lose()
            return sock.aborted, responses

        def feed(data: bytes) -> None:
            aborted, responses = runner.run(once([data]))
            step = len(data) // _MAX_FRAGMENTS + 1
            fragments = [data[at : at + step] for at in range(0, len(data), step)]
            fragmented_aborted, fragmented_responses = runner.run(once(fragments))
            assert (aborted, len(responses)) == (fragmented_aborted, len(fragmented_responses))
            for response in responses:
                assert len(response) <= TCP_BYTES_MAX
                dns.message.from_wire(response)
            if aborted:
                raise RejectedError("cut")

        yield feed


def _split(written: bytes) -> list[bytes]:
    responses = []
    while written:
        end = 2 + int.from_bytes(written[:2], "big")
        assert end <= len(written)
        responses.append(written[2:end])
        written = written[end:]
    return responses


def _feed_readers(data: bytes) -> None:
    """Checks that the fast parser agrees with dnspython on every query that it accepts."""
    quick, full = read_simple(data), read_query(data)
    if quick is not None and not isinstance(full, MalformedQuery):
        assert quick == full
    if full is None or isinstance(full, MalformedQuery):
        raise RejectedError("no query" if full is None else dns.rcode.to_text(full.rcode))


@contextmanager
def _names() -> Iterator[Feed]:
    """Queries the input as a name, once per record type."""
    desk = _desk()
    kinds = ("A", "AAAA", "SRV", "TXT", "PTR", "ANY", "SOA", "NS", "CNAME", "HTTPS")

    def feed(data: bytes) -> None:
        text = data.decode("latin-1")
        for kind in kinds:
            try:
                query = dns.message.make_query(text, kind, use_edns=0).to_wire()
            except (dns.exception.DNSException, UnicodeError, ValueError) as error:
                raise RejectedError("no name") from error
            response = desk.send(query, udp=False)
            assert response is not None
            _check(query, response, TCP_BYTES_MAX)

    yield feed


_NAMES = (
    b"payment.default.svc.kv.local",
    b"_http._tcp.payment.default.svc.kv.local",
    b"10-0-0-1.payment.default.svc.kv.local",
    b"fd00--1.payment.default.svc.kv.local",
    b"db.default.svc.kv.local",
    b"default.svc.kv.local",
    b"kv.local",
    b"ns.kv.local",
    b"dns-version.kv.local",
    b"blue.payment.service.dc1.consul",
    b"_payment._blue.service.consul",
    b"_payment._tcp.consul",
    b"payment.service.default.ns.dc1.dc.consul",
    b"0a000001.addr.dc1.consul",
    b"10.0.0.1.node.dc1.consul",
    b"1.0.0.10.in-addr.arpa",
    b"1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa",
    b"example.org",
)
_WORDS = (
    *(b"\xc0\x0c", b"\xc0\x00", b"\xff\xff", b"\x3f", b"\x40", b"\0\0\x29\x04\xd0\0\0\0\0\0\0"),
    *(b"\0\0\x29\x02\0\0\1\0\0\0\0", b"\0\0\x0a\0\x08abcdefgh", b"\0\1\0\1", b"\0\xff\0\1"),
    *(b"\0\xfc\0\1", b"\0\x21\0\1", b"\0\x10\0\3", b"\x07payment", b"\x03svc", b"\x05local\0"),
    *(b"\x06consul\0", b"\x04arpa\0", b"\0\1\0\0\0\0\0\0", b"\x28\0", b"\x81\x80"),
)
_LABEL_WORDS = (
    *(b".", b"..", b"\\", b"\\000", b"\\.", b"-", b"_", b"_tcp", b"svc", b"*", b"\xff"),
    *(b"x" * 64, b"a." * 127, b"10-0-0-1", b"service", b"addr", b"node", b"PayMent"),
)


def _messages() -> list[bytes]:
    kinds = ("A", "AAAA", "SRV", "TXT", "PTR", "ANY", "AXFR")
    queries = [
        dns.message.make_query(name.decode(), kinds[at % len(kinds)], use_edns=at % 2 - 1)
        for at, name in enumerate(_NAMES)
    ]
    queries[0].flags = 0
    future = dns.message.make_query("kv.local", "SOA", use_edns=3)
    return [each.to_wire() for each in (*queries, future)]


def _framed() -> list[bytes]:
    framed = [len(each).to_bytes(2, "big") + each for each in _messages()]
    return [*framed, b"".join(framed), b"\0\0", b"\0\x0b" + bytes(11)]


def _label(error: Exception) -> str:
    return str(error)


TARGETS = (
    Target(
        "dns query", stateless(_feed_readers), (RejectedError,), _messages, _WORDS, label=_label
    ),
    Target("dns over UDP", _udp, (RejectedError,), _messages, _WORDS, label=_label),
    Target("dns over TCP", _tcp, (RejectedError,), _framed, _WORDS, label=_label, cost=20),
    Target("dns names", _names, (RejectedError,), lambda: list(_NAMES), _LABEL_WORDS, label=_label),
)
