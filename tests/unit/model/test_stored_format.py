"""Compares the codec of instances with the released decoder and with the standard library."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from itertools import product
from types import MappingProxyType
from typing import Any

from kvstore.model import instances as model
from kvstore.model.checks.spec import Check, HttpProbe, TcpProbe, to_json
from kvstore.model.instances import FIELDS, Instance, ValidationError, decode, encode, replaced
from kvstore.model.names import InstanceName
from tests.support.sizes import sized
from tests.unit.model.released_decoder import read_fields
from tests.unit.model.test_instances import NAME, instance

TIME = "2026-03-01T12:00:00.000Z"
TCP = to_json(Check(TcpProbe(), name="a", interval_s=1, timeout_s=1))
HTTP = to_json(Check(HttpProbe("/"), name="b"))
VALUES = (
    *(
        None,
        True,
        False,
        0,
        1,
        -1,
        80,
        1.0,
        10**30,
        "",
        "x",
        "UP",
        "DOWN",
        "ff",
        " 0x1_f",
        "é" * 50,
    ),
    "é" * 50,
    *(TIME, "1970-01-01T00:00:00Z", "2026-13-01T12:00:00.000Z", "2026-03-01T12:00:00+01:00"),
    *([], ["a", "b"], ["a", 1], [TCP], [TCP, HTTP], [{**TCP, "interval_ms": "1"}], [None]),
    *({}, {"a": "b"}, {"a": 2000, "b": 80}, {"a": 80}, {"a": True}, {"a": 10**400}, {"a": None}),
    *({"code": "registered"}, {"code": "registered", "text": "t"}, {"code": 1}, {"text": None}),
)
NAMES = sorted(FIELDS - {"namespace", "service", "id"} | {"other"})
MINIMAL = {"address": "h", "port": 80}
COMPLETE = {
    name: value
    for name, value in json.loads(encode(instance(lease=7, drain_s=1, changed_ms=5))).items()
    if name in NAMES
}


def outcome(read: Callable[[Any, InstanceName], Instance], raw: dict[str, Any]) -> str:
    """Distinguishes types and the order of ports, unlike `==`."""
    try:
        found = read(json.loads(json.dumps(raw)), NAME)
    except ValidationError as error:
        return str(error)
    return repr(found._replace(metadata=dict(found.metadata), extra=dict(found.extra)))


def assert_read_alike(raw: dict[str, Any]) -> None:
    assert outcome(model._instance, raw) == outcome(read_fields, raw), raw


def test_each_field_is_read_as_in_the_release() -> None:
    for base, name in product((MINIMAL, COMPLETE), NAMES):
        assert_read_alike({key: value for key, value in base.items() if key != name})
        for value in VALUES:
            assert_read_alike({**base, name: value})


def test_fields_that_depend_on_each_other_are_read_as_in_the_release() -> None:
    for names in (("registered_at", "changed_at"), ("port", "ports"), ("status", "reported")):
        for values in product(VALUES, repeat=2):
            assert_read_alike(dict(zip(names, values, strict=True)))
    lists, timeouts = ([], [TCP], [HTTP, TCP]), ({}, {"a": 2000}, {"a": -1}, {"a": 10**400})
    names = ("checks", "tls_checks", "extended_checks", "check_timeouts_ms")
    for values in product(lists, lists, lists, timeouts):
        assert_read_alike(dict(zip(names, values, strict=True)))


@sized("count", 2_000, 200_000)
def test_the_same_one_of_several_errors_is_reported(count: int) -> None:
    rng = random.Random(1)
    for _ in range(count):
        changes = {name: rng.choice(VALUES) for name in rng.sample(NAMES, rng.randint(2, 4))}
        assert_read_alike({**rng.choice((MINIMAL, COMPLETE)), **changes})


def test_any_untyped_data_is_stored_as_by_the_standard_library() -> None:
    names = ("a", "check", "consul", "eureka", "lease", "zone", "zz")
    for name, value in product(names, (*VALUES, 1e16, {"in": [1e-7]}, float("inf"))):
        data = MappingProxyType({name: value})
        for each in (instance(extra=data), instance(check=data)):
            text = json.dumps(
                model.to_json(each), ensure_ascii=False, sort_keys=True, separators=(",", ":")
            )
            assert encode(each) == text.encode()


def test_the_characters_of_a_stored_address() -> None:
    def is_accepted(address: str) -> bool:
        try:
            return bool(decode(json.dumps({"address": address, "port": 1}).encode(), NAME))
        except ValidationError:
            return False

    for char, form in product(map(chr, range(256)), ("{}", "a{}", "{}a", "a{}a")):
        assert is_accepted(form.format(char)) == ("!" <= char <= "~" and char not in "/\"'\\")


def test_replaced_sets_each_field() -> None:
    for name in Instance._fields:
        copy = replaced(instance(), **{name: "new"})
        assert type(copy) is Instance
        assert copy == instance()._replace(**{name: "new"})
