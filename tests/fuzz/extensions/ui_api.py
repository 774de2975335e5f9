"""Fuzz targets for the web UI's HTTP API: query parameters and instance registrations."""

from __future__ import annotations

import json
from typing import Any

from kvstore.extensions.ui.registration import read_instance
from kvstore.extensions.ui.request import read_query
from kvstore.extensions.ui.response import UiApiError
from kvstore.extensions.ui.routes import ROUTES
from kvstore.model.instances import ValidationError, decode, encode
from kvstore.model.names import InstanceName
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_NAME = InstanceName("default", "payment", "p1")
_BY_NAME = {route.name: route for route in ROUTES}


def _register(data: bytes) -> None:
    """Checks that an accepted instance round-trips through storage."""
    fields = json.loads(data)
    if not isinstance(fields, dict):
        raise ValidationError("no object")
    instance = read_instance(fields, _NAME)
    assert decode(encode(instance), _NAME) == instance


def _parse_query(data: bytes) -> None:
    """Checks that each parsed query parameter has its declared type."""
    name, _, query = data.decode("latin-1").partition("?")
    route = _BY_NAME.get(name, _BY_NAME["keys"])
    kinds = {each.name: type(each.default) for each in route.params}
    for parameter, value in read_query(query, route).items():
        assert type(value) is kinds[parameter]


_INSTANCES: tuple[dict[str, Any], ...] = (
    {"address": "10.0.0.1:8080"},
    {
        "id": "p1",
        "address": "::1",
        "ports": {"http": 8080, "grpc": 9090},
        "port": 9090,
        "zone": "ü",
        "tags": ["a", "b"],
        "metadata": {"a": "b"},
        "reported": "STARTING",
        "ttl_s": 10,
        "checks": [{"http": {"url": "http://10.0.0.1/"}, "interval_ms": 5000}],
        "why": {},
    },
)
_INSTANCE_WORDS = (
    *(b"null", b"true", b"-1", b"1e9", b"NaN", b'"UP"', b"[]", b"{}", b"\\ud800", b"\\u0000"),
    *(b"9" * 30, b"70000", b'"port":0', b'"address":"[::1]:80"', b'"address":"a:b"', b'"x":1'),
)
_QUERIES = (
    b"services?namespace=shop&filter=a+b&limit=10&after=2%2Fa",
    b"keys?prefix=%2Fapp%2F%FF&delimiter=&limit=500",
    b"key?as=json&revision=7&history&serializable=false",
    b"events?services=a,b&cluster&after=9",
)
_QUERY_WORDS = (
    *(b"%", b"%FF", b"%ud800", b"&", b"=", b"+", b";", b"&" * 60, b"limit=", b"9" * 30, b"\xb2"),
    *(b"after=", b"cluster=maybe", b"as=xml", b"%00"),
)

TARGETS = (
    Target(
        "HTTP registration",
        stateless(_register),
        (ValidationError, UiApiError, ValueError, RecursionError),
        lambda: [json.dumps(each).encode() for each in _INSTANCES],
        _INSTANCE_WORDS,
    ),
    Target(
        "HTTP query parameters",
        stateless(_parse_query),
        (UiApiError,),
        lambda: _QUERIES,
        _QUERY_WORDS,
    ),
)
