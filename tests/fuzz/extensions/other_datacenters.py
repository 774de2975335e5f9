"""Fuzz targets for HTTP and JSON responses from other datacenters."""

from __future__ import annotations

import json

from kvstore.extensions.consul.dns.remote_cache import read_instances, read_query_result
from kvstore.extensions.consul.federation.connection import BadResponseError, ResponseParser
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName
from tests.fuzz.registry import Target, stateless
from tests.support.consul.fake import FakeConsul
from tests.unit.extensions.consul.federation.test_response_parser import RESPONSES
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness

__all__ = ("TARGETS",)

SERVICE = ServiceName("default", "payment")
_MAX_FRAGMENTS = 400
_RECORD_TYPES = ("A", "AAAA", "SRV", "TXT", "ANY")


def _feed_reply(data: bytes) -> None:
    """Checks that the parsed response does not depend on fragmentation."""
    whole = ResponseParser()
    body = whole.feed(data)
    fragmented = ResponseParser()
    step = len(data) // _MAX_FRAGMENTS + 1
    chunks = [fragmented.feed(data[at : at + step]) for at in range(0, len(data), step)]
    assert (fragmented.head, fragmented.done, b"".join(chunks)) == (whole.head, whole.done, body)
    whole.feed_eof()


def _feed_instances(data: bytes) -> None:
    """Checks that all accepted instances can be served over DNS."""
    _serve_dns(list(read_instances(data, SERVICE))[-1])


def _feed_found(data: bytes) -> None:
    found, instances = list(read_query_result(data, SERVICE))[-1]
    label_of(found.service)
    _serve_dns(instances)


def _serve_dns(found: list[Instance]) -> None:
    desk = ResponderHarness(FakeCatalog())
    entries = {each.name: each for each in found}
    for each in entries.values():
        desk.catalog.put(each)
    for kind in _RECORD_TYPES:
        desk.query("payment.service.consul", kind)


def _lists() -> list[bytes]:
    made = FakeConsul.instance
    instances = [
        made("a", "10.0.0.1", 80, "passing", Tags=["x"], Weights={"Passing": 3, "Warning": 1}),
        made("b", "", 0, "warning", "passing", Meta={"a": "b"}),
        made("c", "fd00::1", 70_000, "critical"),
        made("d", "db.example.org", -1),
    ]
    return [b"[]", b"null", *(json.dumps(instances, indent=at).encode() for at in (None, 4))]


def _objects() -> list[bytes]:
    return [
        b'{"Service": "Pay_Ment", "Nodes": %b, "DNS": {"TTL": "%b"}, "Failovers": 0}' % each
        for each in zip(_lists(), (b"10s", b"", b"x", b"9999h"), strict=True)
    ]


TARGETS = (
    Target(
        "remote datacenter response",
        stateless(_feed_reply),
        (BadResponseError,),
        lambda: [data for data, _, _ in RESPONSES.values()],
        (
            b"\r\n",
            b"\r\n\r\n",
            b"0\r\n\r\n",
            b"Content-Length: ",
            b"chunked",
            b"HTTP/1.1 ",
            b"ffff",
        ),
    ),
    Target(
        "remote datacenter instances",
        stateless(_feed_instances),
        (ValueError,),
        _lists,
        (b'"\\ud800"', b"[[[[", b"{}", b"null", b"1e999", b'"Service"', b"-1", b"65536", b","),
        cost=5,
    ),
    Target(
        "prepared query response",
        stateless(_feed_found),
        (ValueError,),
        _objects,
        (b'"Nodes":[', b'"Service":', b'{"TTL":"', b"[[[[", b"{}", b"null", b"1e999", b",", b":"),
        cost=5,
    ),
)
