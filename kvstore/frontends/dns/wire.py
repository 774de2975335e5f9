"""Parses DNS queries and encodes responses.

Nearly all queries are simple: one question and an optional EDNS record. A fast path parses these in
a few microseconds. Everything else goes to dnspython, and most of it gets an error response. Apart
from the ID, the name and the content of EDNS options, a resolver's queries are all alike, so
`QueryForms` remembers the result of parsing the rest.

An answer is cached in wire format. The parts that vary by client are applied at send time: the ID,
the case of the name (0x20) and the size limit. Compression pointers refer only to the question
section, so records can be rotated and truncated at any boundary.

Each group of records starts at a random position. A counter would fall into step with clients that
query in a pattern, such as UDP and then TCP, and would restart whenever an answer is rebuilt.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Final, NamedTuple

import dns.exception
import dns.message
import dns.name
import dns.wire
from dns.opcode import Opcode
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from kvstore.frontends.dns.answers import DnsAnswer, RandomBits
from kvstore.frontends.dns.limits import (
    QUERY_BYTES_MAX,
    QUERY_FORMS_MAX,
    RANDOM_BITS,
    UDP_BYTES_MAX,
    UDP_BYTES_PLAIN,
)
from kvstore.frontends.dns.records import Record
from kvstore.model.names import ServiceName

_HEAD: Final = struct.Struct(">HHHHHH")
_pack_head: Final = struct.Struct(">2sHHHHH").pack
"""Packs a header whose ID is the first two bytes of the first argument."""
_pack_fixed: Final = struct.Struct(">HHLH").pack
"""Packs a record's type, class, TTL and data length."""
_QR: Final = 0x8000
_AA: Final = 0x0400
_TC: Final = 0x0200
_RD: Final = 0x0100
_CD: Final = 0x0010
_OPCODE_SHIFT: Final = 11
_OPCODE: Final = 0xF << _OPCODE_SHIFT
_DO: Final = 0x8000
"""The DNSSEC OK bit in the TTL field of an OPT record."""
_ECHOED_FLAGS: Final = _RD | _CD
"""Flags copied from the query to the response."""
_HEAD_BYTES: Final = 12
_EDNS_BYTES: Final = 11
_OPTION_HEAD_BYTES: Final = 4
_PLAIN_COUNTS: Final = (b"\0\1\0\0\0\0\0\0", b"\0\1\0\0\0\0\0\1")
_POINTER: Final = 0xC000
_CLASS_IN: Final = 1
_SRV: Final = int(RdataType.SRV)
_OPT: Final = int(RdataType.OPT)


class Query(NamedTuple):
    """A parsed query."""

    id: int
    flags: int
    """The flags to copy to the response."""
    question: bytes
    """The question section: name, type and class, with the name's original case. It is empty only
    in a `MalformedQuery`."""
    name_bytes: int
    """Length of the name at the start of `question`."""
    edns: int
    """The client's UDP payload size, or 0 without EDNS."""
    wants_dnssec: bool
    """The DO bit, which is copied to the response."""


class MalformedQuery(NamedTuple):
    """A message that gets only an error response."""

    query: Query
    """The parts that could be read."""
    rcode: Rcode


def read_simple(message: bytes) -> Query | None:
    """Parses a simple query on the fast path. Returns None for anything else."""
    if message[4:12] not in _PLAIN_COUNTS:
        return None
    flags = message[2] << 8 | message[3]
    if flags & 0xF800:  # a response, or an opcode other than QUERY
        return None
    at = _HEAD_BYTES
    try:
        while length := message[at]:
            if length > 63:
                return None
            at += length + 1
    except IndexError:
        return None
    at += 1
    end = at + 4
    if at - _HEAD_BYTES > 255 or len(message) < end:
        return None
    edns, wants_dnssec = 0, False
    if message[11]:
        # Expect the root name, type OPT, the payload size, extended rcode 0, version 0 and then the
        # options.
        if message[end : end + 3] != b"\0\0\x29" or message[end + 5 : end + 7] != b"\0\0":
            return None
        if not _options_are_valid(message, end + _EDNS_BYTES):
            return None
        edns = max(message[end + 3] << 8 | message[end + 4], UDP_BYTES_PLAIN)
        wants_dnssec = message[end + 7] >= 0x80
    elif len(message) != end:
        return None
    question = message[_HEAD_BYTES:end]
    name_bytes = at - _HEAD_BYTES
    query_id = message[0] << 8 | message[1]
    return Query(query_id, flags & _ECHOED_FLAGS, question, name_bytes, edns, wants_dnssec)


def _options_are_valid(message: bytes, at: int) -> bool:
    """Returns whether the EDNS options starting at `at` end exactly at the end of the message.

    Their content is ignored.
    """
    if len(message) < at or message[at - 2] << 8 | message[at - 1] != len(message) - at:
        return False
    while at + 4 <= len(message):
        at += 4 + (message[at + 2] << 8 | message[at + 3])
    return at == len(message)


def read_query(message: bytes) -> Query | MalformedQuery | None:
    """Parses any message with dnspython. Returns None if it should be dropped."""
    if len(message) < _HEAD_BYTES or message[2] & 0x80:
        return None
    query, edns_version = read_outline(message)
    if edns_version:  # The rest of the message may have another format.
        return MalformedQuery(query, Rcode.BADVERS)
    if query.flags & _OPCODE:
        return MalformedQuery(query, Rcode.NOTIMP)
    try:
        dns.message.from_wire(message)
    except dns.message.UnknownTSIGKey:
        return MalformedQuery(query, Rcode.NOTAUTH)
    except dns.exception.DNSException, ValueError, IndexError, struct.error:
        return MalformedQuery(query, Rcode.FORMERR)
    return query if query.question else MalformedQuery(query, Rcode.FORMERR)


def read_outline(message: bytes) -> tuple[Query, int]:
    """Returns what a response needs from a message with a complete header, and its EDNS version.

    It reads as far as it can, and skips the data of records. Even an error response must have the
    question and an OPT record, or the client concludes that EDNS is unsupported (RFC 6891, 7).
    """
    query_id, flags, questions, answers, authority, additional = _HEAD.unpack_from(message)
    # In an update, the first section names a zone instead, which a response may omit.
    has_question = questions == 1 and (flags & _OPCODE) >> _OPCODE_SHIFT != Opcode.UPDATE
    name = question = b""
    edns = edns_ttl = 0
    parser = dns.wire.Parser(message, _HEAD_BYTES)
    with suppress(dns.exception.DNSException):
        for _ in range(questions):
            owner, type_and_class = dns.name.from_wire_parser(parser), parser.get_bytes(4)
            if has_question:
                name = owner.to_wire() or b""
                question = name + type_and_class
        for index in range(answers + authority + additional):
            dns.name.from_wire_parser(parser)
            kind, payload_bytes, ttl = parser.get_struct("!HHL")
            if kind == _OPT and index >= answers + authority:
                edns, edns_ttl = max(payload_bytes, UDP_BYTES_PLAIN), ttl
                break
            parser.get_counted_bytes(2)
    echoed = flags & (_ECHOED_FLAGS | _OPCODE)
    query = Query(query_id, echoed, question, len(name), edns, bool(edns_ttl & _DO))
    return query, edns_ttl >> 16 & 0xFF


def error_response(query: Query, rcode: Rcode) -> bytes:
    """Builds a non-authoritative error response without records."""
    flags = _QR | query.flags | rcode & 15
    head = _HEAD.pack(query.id, flags, 1 if query.question else 0, 0, 0, 1 if query.edns else 0)
    return head + query.question + _opt_record(query, rcode)


def _opt_record(query: Query, rcode: int) -> bytes:
    """Returns the OPT record of the response to `query`, which is empty without EDNS."""
    if not query.edns:
        return b""
    # In an OPT record, the TTL field holds the upper rcode bits, the version and the flags.
    ttl = rcode >> 4 << 24 | (_DO if query.wants_dnssec else 0)
    return b"\0" + _pack_fixed(_OPT, QUERY_BYTES_MAX, ttl, 0)


class QueryForm:
    """What a response takes from a query, apart from the ID and the question section."""

    __slots__ = ("flags", "kind", "more_options", "opt", "opt_count", "trailer_bytes", "udp_bytes")

    def __init__(self, query: Query, trailer: bytes = b"") -> None:
        """`trailer` is the part of a simple query that follows its question section."""
        self.kind = query.question[-4] << 8 | query.question[-3]
        self.flags = _QR | _AA | query.flags
        self.opt = _opt_record(query, 0)
        self.opt_count = 1 if query.edns else 0
        self.udp_bytes = min(query.edns, UDP_BYTES_MAX) if query.edns else UDP_BYTES_PLAIN
        """Maximum size of a response over UDP."""
        self.trailer_bytes = len(trailer)
        first_end = _EDNS_BYTES + _OPTION_HEAD_BYTES + int.from_bytes(trailer[13:15], "big")
        self.more_options = len(trailer) > first_end
        """Whether the query has more than one EDNS option."""


class QueryForms:
    """The forms of recent simple queries.

    The key is every byte that `read_simple` examines, except the ID, the name and the EDNS options
    after the first. Queries with different cookies therefore share a form.
    """

    def __init__(self) -> None:
        self._forms: dict[bytes, QueryForm] = {}

    def find(self, message: bytes, end: int) -> QueryForm | None:
        """Returns the form of a message whose valid question section ends at `end`, if it is a
        simple query of a known form."""
        form = self._forms.get(message[2:12] + message[end - 4 : end + 15])
        if form is None or form.trailer_bytes != len(message) - end:
            return None
        if form.more_options and not _options_are_valid(message, end + _EDNS_BYTES):
            return None
        return form

    def add(self, message: bytes, query: Query) -> QueryForm:
        """Returns and remembers the form of a message that `read_simple` parsed as `query`."""
        end = _HEAD_BYTES + len(query.question)
        form = self.find(message, end)
        if form is None:
            if len(self._forms) >= QUERY_FORMS_MAX:
                self._forms.clear()
            form = QueryForm(query, message[end:])
            self._forms[message[2:12] + message[end - 4 : end + 15]] = form
        return form


class _Additional:
    """The encoded additional records for one name."""

    __slots__ = ("count", "data", "groups")

    def __init__(self, chunks: list[bytes], groups: Sequence[_Group] = ()) -> None:
        """`groups` holds the same records as `chunks`, if they rotate."""
        self.data = b"".join(chunks)
        self.count = len(chunks)
        self.groups = groups

    def rotated(self, random_bits: RandomBits) -> bytes:
        """Returns the records, with a random start in each group."""
        data = b""
        for group in self.groups:
            at = group.offsets[random_bits(RANDOM_BITS) % group.count]
            data += group.ring[at : at + group.size]
        return data


class _Group:
    """Encoded records that rotate together. They are stored twice in a row, so that every rotation
    is one slice."""

    __slots__ = ("additional", "count", "offsets", "ring", "size")

    def __init__(self, chunks: list[bytes], additional: list[_Additional | None]) -> None:
        self.count = len(chunks)
        self.ring = b"".join(chunks) * 2
        self.size = len(self.ring) // 2
        self.offsets: Sequence[int] = array("I", accumulate(map(len, chunks * 2), initial=0))
        """The offset of each record in `ring`, and of its end."""
        self.additional = additional * 2
        """The additional records of each record in `ring`. Empty if the answer has none."""


class EncodedAnswer:
    """An encoded answer shared by all clients with the same query. Each response starts at a random
    record."""

    __slots__ = (
        "_authority",
        "_extra_count",
        "_groups",
        "_random_bits",
        "_rotates_additional",
        "_tail",
        "count",
        "pages",
        "rcode",
        "services",
        "size",
        "ttl_s",
    )

    def __init__(self, answer: DnsAnswer, name: bytes) -> None:
        """`name` is the query name in wire format, in any case."""
        self.rcode = int(answer.rcode)
        own = (answer.service,) if answer.service is not None and answer.groups else ()
        self.services: tuple[ServiceName, ...] = (*own, *answer.alias_targets)
        """The local services whose instances are in the answer."""
        self._random_bits = answer.random_bits
        self.pages = answer.pages
        self.ttl_s = 0
        self.count = 0
        """The number of records in the full answer section."""
        self.size = 0
        """The size of all records in bytes."""
        self._groups: list[_Group] = []
        names = _pointers(name)
        self._authority = _encode(answer.authority, names)
        by_name = {
            key: _Additional(_encode(each, names)) for key, each in answer.additional.items()
        }
        self._rotates_additional = False
        for key, groups in answer.alias_addresses.items():
            encoded = [_encode(each, names) for each in groups]
            chunks = [chunk for each in encoded for chunk in each]
            by_name[key] = _Additional(chunks, [_Group(each, []) for each in encoded])
            self._rotates_additional |= len(chunks) > len(groups)
        used: dict[_Additional | None, None] = {}
        for records in answer.groups:
            additional = [by_name.get(_target(each)) for each in records] if by_name else []
            group = _Group(_encode(records, names), additional)
            self._groups.append(group)
            self.ttl_s = max(self.ttl_s, *[each.ttl_s for each in records])
            self.count += group.count
            self.size += group.size
            used.update(dict.fromkeys(additional))
        # The authority and additional sections of a complete response, unless they rotate.
        self._tail = b"".join(self._authority)
        self._extra_count = 0
        if used:
            self._tail += b"".join([each.data for each in used if each is not None])
            self._extra_count = sum([each.count for each in used if each is not None])
        self.size += len(self._tail)

    def response(
        self, message: bytes, question: bytes, form: QueryForm, limit: int, set_tc: bool
    ) -> bytes:
        """Returns the response to `message`, of at most `limit` bytes.

        If answer records are omitted, TC is set. With `set_tc` false it is not: the client uses the
        partial answer and gets other records next time.
        """
        space = limit - _HEAD_BYTES - len(question) - len(form.opt)
        if self.size > space or self._rotates_additional:
            return self._assembled(message, question, form, space, set_tc)
        records = question
        for group in self._groups:
            at = group.offsets[self._random_bits(RANDOM_BITS) % group.count]
            records += group.ring[at : at + group.size]
        extra_count = self._extra_count + form.opt_count
        flags = form.flags | self.rcode
        head = _pack_head(message, flags, 1, self.count, len(self._authority), extra_count)
        return b"".join((head, records, self._tail, form.opt))

    def _assembled(
        self, message: bytes, question: bytes, form: QueryForm, space: int, set_tc: bool
    ) -> bytes:
        """Includes as many records as fit in `space`. Only the omission of an answer record sets
        TC; records in other sections are optional.

        TC is always set if no answer record fits, because an empty answer would mean that there is
        no data.
        """
        flags = form.flags | self.rcode
        chunks = [b"", question]
        candidates: list[_Additional | None] = []
        answers = authority = 0
        for group in self._groups:
            first = self._random_bits(RANDOM_BITS) % group.count
            last, at = first + group.count, group.offsets[first]
            if group.size > space:
                last = bisect_right(group.offsets, at + space, first) - 1
            chunk = group.ring[at : group.offsets[last]]
            chunks.append(chunk)
            space -= len(chunk)
            answers += last - first
            candidates += group.additional[first:last]
            if last - first < group.count:
                if set_tc or not answers:
                    flags |= _TC
                    candidates = []
                break
        for chunk in self._authority:
            if len(chunk) <= space:
                space -= len(chunk)
                chunks.append(chunk)
                authority += 1
        extra_count = form.opt_count
        included: set[_Additional] = set()
        for extra in candidates:
            if extra is not None and extra not in included:
                space -= len(extra.data)
                if space < 0:
                    break
                included.add(extra)
                chunks.append(extra.rotated(self._random_bits) if extra.groups else extra.data)
                extra_count += extra.count
        chunks[0] = _pack_head(message, flags, 1, answers, authority, extra_count)
        chunks.append(form.opt)
        return b"".join(chunks)


def _target(record: Record) -> bytes:
    """Returns the key of a record's additional records."""
    return record.data[6:] if record.type == _SRV else record.data


def _encode(records: list[Record], names: dict[bytes, bytes]) -> list[bytes]:
    """Encodes records. `names` is the result of `_pointers`."""
    return [
        _compressed(owner, names) + _pack_fixed(kind, _CLASS_IN, ttl_s, len(data)) + data
        for owner, kind, ttl_s, data in records
    ]


def _pointers(name: bytes) -> dict[bytes, bytes]:
    """Maps each suffix of the query name to its compressed form."""
    names = {b"\0": b"\0"}
    at = 0
    while length := name[at]:
        names[name[at:]] = (_POINTER | _HEAD_BYTES + at).to_bytes(2, "big")
        at += length + 1
    return names


def _compressed(name: bytes, names: dict[bytes, bytes]) -> bytes:
    """Returns the compressed form of a name, and adds it to `names`."""
    found = names.get(name)
    if found is None:
        parent = name[0] + 1
        found = names[name] = name[:parent] + _compressed(name[parent:], names)
    return found
