"""Tests query parsing and the encoding and truncation of responses."""

from __future__ import annotations

import struct

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.tsig
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.frontends.dns.answers import DnsAnswer
from kvstore.frontends.dns.limits import TCP_BYTES_MAX
from kvstore.frontends.dns.names import wire_name
from kvstore.frontends.dns.records import address, srv, txt
from kvstore.frontends.dns.wire import (
    EncodedAnswer,
    MalformedQuery,
    Query,
    QueryForm,
    read_query,
    read_simple,
)
from tests.support.sizes import for_examples
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

NAME = "payment.default.svc.kv.local"


def many(count: int, **fields: object) -> FakeCatalog:
    return FakeCatalog(
        *(
            instance(f"payment-{each}", f"10.0.{each // 250}.{each % 250 + 1}", **fields)
            for each in range(count)
        )
    )


def query(name: str = NAME, kind: str = "A", **how: object) -> bytes:
    return dns.message.make_query(name, kind, id=7, **how).to_wire()  # type: ignore[arg-type]


# ---- queries ----------------------------------------------------------------------------------

labels = st.lists(st.binary(min_size=1, max_size=63), max_size=4)
payloads = st.one_of(st.none(), st.integers(0, 65_535))


@for_examples(
    50, 200, labels, st.integers(0, 65_535), payloads, st.integers(0, 0x3FF), st.booleans()
)
def test_fast_path_agrees_with_dnspython(
    name: list[bytes], kind: int, payload: int | None, flags: int, dnssec: bool
) -> None:
    message = struct.pack(">HHHHHH", 7, flags & 0x3BF, 1, 0, 0, payload is not None)
    message += wire_name(name) + struct.pack(">HH", kind, 1)
    if payload is not None:
        message += b"\0" + struct.pack(">HHLH", 41, payload, 0x8000 * dnssec, 0)
    plain, full = read_simple(message), read_query(message)
    assert plain is not None
    if not isinstance(full, MalformedQuery):
        assert plain == full
    else:
        # These types are invalid in a query, which the responder handles.
        assert kind in (41, 249, 250)


@given(st.binary(max_size=80), st.data())
def test_arbitrary_bytes_are_parsed_or_rejected(data: bytes, more: st.DataObject) -> None:
    head = more.draw(
        st.sampled_from([b"", b"\0\7\1\0\0\1\0\0\0\0\0\0", b"\0\7\1\0\0\1\0\0\0\0\0\1"])
    )
    message = head + data
    plain = read_simple(message)
    full = read_query(message)
    assert full is None or isinstance(full, MalformedQuery | Query)
    if plain is not None and isinstance(full, Query):
        assert plain == full


@pytest.mark.parametrize("cut", range(12, 40))
def test_truncated_query_is_malformed(cut: int) -> None:
    message = query()[:cut]
    assert read_simple(message) is None
    read = read_query(message)
    assert isinstance(read, MalformedQuery)
    assert read.rcode == dns.rcode.FORMERR


@pytest.mark.parametrize(
    "option", [b"", b"\0\x0a\0\x08abcdefgh", b"\0\x08\0\x07xxxxxxx", b"\xff\0\0\0"]
)
def test_options_are_ignored(option: bytes) -> None:
    message = query(use_edns=0)
    message = message[:-2] + struct.pack(">H", len(option)) + option
    plain = read_simple(message)
    assert plain is not None
    assert plain.edns
    assert len(ResponderHarness(many(1)).send(message) or b"") > 40


def errors(desk: ResponderHarness, message: bytes) -> str:
    response = desk.send(message)
    assert response is not None
    assert response[:2] == message[:2]
    return dns.rcode.to_text(dns.message.from_wire(response).rcode())


def test_messages_that_are_not_valid_queries() -> None:
    desk = ResponderHarness(many(1))
    message = query()
    assert desk.send(message[:2] + b"\x81" + message[3:]) is None, "an answer"
    assert desk.send(message[:11]) is None
    assert desk.send(b"") is None
    assert errors(desk, message[:2] + b"\x28" + message[3:]) == "NOTIMP", "an update"
    assert errors(desk, message[:2] + b"\x10" + message[3:]) == "NOTIMP", "a status"
    assert errors(desk, message[:4] + b"\0\0" + message[6:12]) == "FORMERR", (
        "empty question section"
    )
    twice = message[:4] + b"\0\2" + message[6:] + message[12:]
    assert errors(desk, twice) == "FORMERR"
    assert errors(desk, message + b"x") == "FORMERR"


@pytest.mark.parametrize(
    ("kind", "rcode"), [("AXFR", "NOTIMP"), ("IXFR", "NOTIMP"), ("OPT", "FORMERR")]
)
def test_unsupported_query_types(kind: str, rcode: str) -> None:
    number = {"AXFR": 252, "IXFR": 251, "OPT": 41}[kind]
    message = query()[:-4] + struct.pack(">HH", number, 1)
    assert errors(ResponderHarness(many(1)), message) == rcode


def test_other_classes_are_refused() -> None:
    assert (
        errors(ResponderHarness(many(1)), query("version.bind", "TXT", rdclass="CH")) == "REFUSED"
    )
    assert errors(ResponderHarness(many(1)), query(rdclass="CH")) == "REFUSED"


def test_unknown_edns_version() -> None:
    desk = ResponderHarness(many(1))
    desk.send(query(use_edns=0))  # this cached response must not be used for the next query
    response = dns.message.from_wire(desk.send(query(use_edns=1)) or b"")
    assert (response.rcode(), response.edns, response.answer) == (dns.rcode.BADVERS, 0, [])


def faulty_queries(**how: object) -> dict[str, tuple[bytes, str]]:
    """Returns queries that have a valid question, with the response code for each."""
    message = query(**how)
    signed = dns.message.from_wire(message)
    signed.use_tsig(dns.tsig.Key("key", b"secret"))
    return {
        "notify": (message[:2] + b"\x20" + message[3:], "NOTIMP"),
        "trailing byte": (message + b"x", "FORMERR"),
        "signed": (signed.to_wire(), "NOTAUTH"),
        "other zone": (query("example.org", **how), "REFUSED"),
    }


def faulty_edns_queries() -> dict[str, tuple[bytes, str]]:
    message = query(use_edns=0, want_dnssec=True)
    start, opt = message[:-11], message[-11:]
    cut_option = b"\0\3\xff\0\0"
    return {
        **faulty_queries(use_edns=0, want_dnssec=True),
        "two OPT records": (start[:11] + b"\2" + start[12:] + opt + opt, "FORMERR"),
        "OPT record with a name": (start + b"\1a" + opt, "FORMERR"),
        "truncated option": (message[:-2] + cut_option, "FORMERR"),
        "missing options": (message[:-2] + b"\0\4", "FORMERR"),
        "later version": (start + opt[:6] + b"\1" + opt[7:-2] + cut_option, "BADVERS"),
    }


@pytest.mark.parametrize("fault", faulty_edns_queries())
def test_an_error_response_has_the_question_and_an_opt_record(fault: str) -> None:
    message, rcode = faulty_edns_queries()[fault]
    response = dns.message.from_wire(ResponderHarness(many(1)).send(message) or b"")
    assert dns.rcode.to_text(response.rcode()) == rcode
    assert response.question == dns.message.from_wire(message, question_only=True).question
    assert (response.edns, response.options) == (0, ())
    assert response.ednsflags & 0xFFFF == dns.flags.DO


@pytest.mark.parametrize("fault", faulty_queries())
def test_an_error_response_has_no_opt_record_without_edns(fault: str) -> None:
    message, rcode = faulty_queries()[fault]
    response = dns.message.from_wire(ResponderHarness(many(1)).send(message) or b"")
    assert (dns.rcode.to_text(response.rcode()), response.edns) == (rcode, -1)


@pytest.mark.parametrize(
    ("opcode", "kind", "rcode"),
    [("QUERY", "A", "NOERROR"), ("QUERY", "IXFR", "NOTIMP"), ("UPDATE", "SOA", "NOTIMP")],
)
def test_the_opt_record_is_found_after_a_compressed_name(
    opcode: str, kind: str, rcode: str
) -> None:
    message = query(use_edns=0)
    record = b"\xc0\x0c" + struct.pack(">HHLH", dns.rdatatype.A, 1, 0, 4) + bytes(4)
    head = message[:2] + struct.pack(">5H", dns.opcode.from_text(opcode) << 11, 1, 0, 1, 1)
    question = message[12:-15] + struct.pack(">HH", dns.rdatatype.from_text(kind), 1)
    sent = head + question + record + message[-11:]
    response = dns.message.from_wire(ResponderHarness(many(1)).send(sent) or b"")
    assert (dns.rcode.to_text(response.rcode()), response.edns) == (rcode, 0)


def test_a_query_without_a_question_gets_an_opt_record() -> None:
    message = dns.message.Message()
    message.use_edns(0)
    response = dns.message.from_wire(ResponderHarness(many(1)).send(message.to_wire()) or b"")
    assert (response.rcode(), response.question, response.edns) == (dns.rcode.FORMERR, [], 0)


def test_tsig_signed_query() -> None:
    import dns.tsigkeyring

    signed = dns.message.make_query(NAME, "A")
    signed.use_tsig(dns.tsigkeyring.from_text({"key.": "c2VjcmV0"}))
    assert errors(ResponderHarness(many(1)), signed.to_wire()) == "NOTAUTH"


def test_response_flags() -> None:
    desk = ResponderHarness(many(1))
    response = dns.message.from_wire(desk.send(query(flags=dns.flags.RD | dns.flags.AD)) or b"")
    assert dns.flags.to_text(response.flags) == "QR AA RD"
    response = dns.message.from_wire(desk.send(query(flags=dns.flags.CD, want_dnssec=True)) or b"")
    assert dns.flags.to_text(response.flags) == "QR AA CD"
    assert response.ednsflags == dns.flags.DO
    rejected = dns.message.from_wire(desk.send(query("example.org", use_edns=0)) or b"")
    assert dns.flags.to_text(rejected.flags) == "QR RD"
    assert rejected.edns == 0
    nothing = dns.message.from_wire(desk.send(query("x.kv.local")) or b"")
    assert dns.flags.to_text(nothing.flags) == "QR AA RD"
    assert nothing.edns == -1


def test_name_case_is_preserved() -> None:
    desk = ResponderHarness(many(2))
    for name in (NAME, "PayMent.dEfault.SVC.kv.LOCAL", NAME.upper()):
        message = query(name)
        response = desk.send(message)
        assert response is not None
        assert response[12 : len(message)] == message[12:]
        owners = {str(each.name) for each in dns.message.from_wire(response).answer}
        assert owners == {f"{name}."}
    assert desk.counts.hits == 2


# ---- responses --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("edns", "limit", "kind"),
    [
        *((0, 512, "A"), (100, 512, "SRV"), (900, 900, "TXT"), (4096, 4096, "A")),
        (65_535, 4096, "A"),
        *((None, 512, kind) for kind in ("A", "SRV", "TXT")),
        *((1232, 1232, kind) for kind in ("A", "SRV", "TXT")),
    ],
)
def test_oversized_answer_is_truncated_at_record_boundary(
    edns: int | None, limit: int, kind: str
) -> None:
    count = limit // 16 + 10  # the shortest record has 16 bytes
    desk = ResponderHarness(many(count))
    how = {} if edns is None else {"use_edns": 0, "payload": edns}
    message = query(NAME, kind, **how)
    wire = desk.send(message)
    assert wire is not None
    response = dns.message.from_wire(wire)
    assert dns.flags.TC & response.flags
    assert limit - 130 < len(wire) <= limit
    assert desk.counts.truncated == 1
    later = (desk.query(NAME, kind, udp=True, **how).answer[0] for _ in range(10))
    assert any(each != response.answer[0] for each in later), "later responses must differ"
    whole = desk.query(NAME, kind)
    assert not whole.flags & dns.flags.TC
    assert len(whole.answer[0]) == count


@pytest.mark.parametrize("name", [f"_http._tcp.{NAME}", "_payment._tcp.service.consul"])
def test_a_balancer_with_40_servers_finds_all_of_them_over_udp(name: str) -> None:
    """Matches HAProxy with `accepted_payload_size 4096`, which never uses TCP."""
    response = ResponderHarness(many(40)).query(name, "SRV", udp=True, use_edns=0, payload=4096)
    assert not response.flags & dns.flags.TC
    assert (len(response.answer[0]), len(response.additional)) == (40, 40)


@pytest.mark.parametrize(("payload", "records_min"), [(512, 5), (1232, 13)])
def test_without_tc_all_records_appear_in_partial_responses(payload: int, records_min: int) -> None:
    desk = ResponderHarness(many(40), sets_tc=False)
    seen: set[str] = set()
    queries = 0
    while len(seen) < 40:
        queries += 1
        assert queries <= 200, "a record is missing"  # by chance with a probability below 1e-9
        response = desk.query(f"_http._tcp.{NAME}", "SRV", udp=True, use_edns=0, payload=payload)
        assert not response.flags & dns.flags.TC
        assert len(response.answer[0]) >= records_min
        seen.update(str(each.target) for each in response.answer[0])
    assert desk.counts.truncated == queries


def test_tc_is_always_set_if_no_record_fits() -> None:
    there = instance(metadata={"long": "x" * 600})
    desk = ResponderHarness(FakeCatalog(there), sets_tc=False)
    response = desk.query(f"payment-1.{NAME}", "TXT", udp=True)
    assert response.flags & dns.flags.TC
    assert not response.answer


def test_additional_records_are_omitted_without_tc() -> None:
    desk = ResponderHarness(many(6))
    response = desk.query(NAME, "SRV", udp=True)
    assert not response.flags & dns.flags.TC
    assert len(response.answer[0]) == 6
    assert len(response.additional) < 6


def test_500_instances_fit_into_one_answer_over_tcp() -> None:
    desk = ResponderHarness(many(500))
    for kind in ("A", "SRV"):
        response = desk.query(NAME, kind)
        assert len(response.answer[0]) == 500
        assert not response.flags & dns.flags.TC
    assert len(response.additional) == 500


def test_services_over_1000_instances_are_divided_into_equal_pages() -> None:
    desk = ResponderHarness(many(2100))
    assert len(desk.query(NAME).answer[0]) == 525


@pytest.mark.integration
@for_examples(
    30,
    100,
    st.lists(
        st.one_of(
            st.binary(min_size=4, max_size=4),
            st.binary(min_size=16, max_size=16),
            st.text("ab", max_size=400),
        ),
        min_size=1,
        max_size=60,
    ),
    st.integers(200, 3000),
    st.booleans(),
    st.integers(0, 5),
)
def test_truncated_response_is_always_valid(
    data: list[bytes | str], limit: int, edns: bool, turns: int
) -> None:
    name = wire_name([b"_x", b"_tcp", b"pay", b"kv"])
    response = DnsAnswer()
    group = [
        txt(name, 1, [each]) if isinstance(each, str) else address(name, 1, each) for each in data
    ]
    response.groups = [list(dict.fromkeys(group))]
    target = wire_name([b"10-0-0-1", b"pay", b"kv"])
    response.groups.append([srv(name, 1, 1, 1, 80, target)])
    response.additional[target] = [address(target, 1, b"\x0a\0\0\1")]
    requested = Query(9, 0x100, name + b"\0\xff\0\1", len(name), 1232 if edns else 0, False)
    finished = EncodedAnswer(response, name)
    parts = b"\0\x09", requested.question, QueryForm(requested)
    for _ in range(turns + 1):
        wire = finished.response(*parts, limit, True)
        assert len(wire) <= limit
        read = dns.message.from_wire(wire)
        count = sum(map(len, read.answer))
        total = sum(map(len, response.groups))
        assert bool(read.flags & dns.flags.TC) == (count < total)
        assert count <= total
        assert (read.edns == 0) == edns
    whole = dns.message.from_wire(finished.response(*parts, TCP_BYTES_MAX, True))
    assert sum(map(len, whole.answer)) == total
    assert [str(each) for each in whole.additional] == ["10-0-0-1.pay.kv. 1 IN A 10.0.0.1"]
