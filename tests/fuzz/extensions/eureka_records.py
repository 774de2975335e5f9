"""Fuzz targets for converting Eureka's JSON and XML records to instances and back."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any
from xml.etree import ElementTree

from kvstore.extensions.eureka.formats import JSON, XML
from kvstore.extensions.eureka.model import from_eureka, to_eureka
from kvstore.extensions.eureka.request import read_json
from kvstore.extensions.eureka.xmltext import read_xml
from kvstore.model.instances import ValidationError, check, decode, encode
from kvstore.model.names import check_instance_id, check_label
from tests.fuzz.registry import Feed, Target, stateless

__all__ = ("TARGETS",)

_PRESERVED_FIELDS = (
    "instanceId",
    "hostName",
    "app",
    "ipAddr",
    "port",
    "securePort",
    "status",
    "metadata",
)


def _round_trip(read: Callable[[bytes], Mapping[str, Any]]) -> Feed:
    """Returns a feed that checks that accepted records round-trip through storage, JSON and XML."""

    def feed(data: bytes) -> None:
        instance = from_eureka(read(data))
        check_label(instance.service, "service")
        check_instance_id(instance.id)
        check(instance)
        stored = decode(encode(instance), instance.name)
        record = to_eureka(stored)
        assert json.loads(JSON.instance(record)) == record
        again = to_eureka(from_eureka(record))
        assert all(again[name] == record[name] for name in _PRESERVED_FIELDS), (record, again)
        text = XML.instance(record)
        ElementTree.fromstring(text)
        parsed = from_eureka(read_xml(text))
        assert (parsed.name.of, parsed.ports) == (stored.name.of, stored.ports)

    return feed


_RECORDS: tuple[dict[str, Any], ...] = (
    {
        "hostName": "h1",
        "app": "PAY",
        "ipAddr": "10.0.0.1",
        "dataCenterInfo": {"@class": "MyDataCenterInfo", "name": "MyOwn"},
    },
    {
        "instanceId": "h1:pay:9090",
        "hostName": "h1",
        "app": "MY_PAY",
        "ipAddr": "10.0.0.1",
        "status": "STARTING",
        "overriddenstatus": "UNKNOWN",
        "port": {"$": 9090, "@enabled": "true"},
        "securePort": {"$": "443", "@enabled": False},
        "dataCenterInfo": {
            "@class": "AmazonInfo",
            "name": "Amazon",
            "metadata": {"availability-zone": "z1"},
        },
        "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90},
        "metadata": {"@class": "EmptyMap", "a b": "c", "zone": "é"},
        "vipAddress": "pay,money",
        "lastDirtyTimestamp": 1797800890386,
    },
)


def _json_seeds() -> list[bytes]:
    return [json.dumps({"instance": record}).encode() for record in _RECORDS]


def _xml_seeds() -> list[bytes]:
    records = [XML.instance(to_eureka(from_eureka(record))) for record in _RECORDS]
    return [*records, b'<?xml version="1.0" encoding="UTF-8"?>\n' + records[0]]


_JSON_WORDS = (
    *(b"null", b"true", b"-1", b'"UP"', b'"$":', b'"@enabled":', b"{", b"}", b"[", b"\\ud800"),
    *(b"9" * 30, b"70000", b'"name":"Netflix"', b'"port":8080', b'"app":""', b"\\u0000", b"1.5"),
)
_XML_WORDS = (
    *(b"<", b">", b"/>", b"</", b"&amp;", b"&#0;", b"&#13;", b"&x;", b"<![CDATA[", b"]]>", b"<!--"),
    *(b'<!DOCTYPE a [<!ENTITY x "y">]>', b"<metadata>", b"<a_.0020b>", b"<__>", b"_.d800", b"_-"),
    *(b"<port>", b'enabled="false"', b' encoding="UTF-16"', b' encoding="x"', b"<a:b>", b"\0"),
)

TARGETS = (
    Target(
        "eureka json",
        stateless(_round_trip(read_json)),
        (ValidationError,),
        _json_seeds,
        _JSON_WORDS,
        cost=2,
    ),
    Target(
        "eureka xml",
        stateless(_round_trip(read_xml)),
        (ValidationError,),
        _xml_seeds,
        _XML_WORDS,
        cost=2,
    ),
)
