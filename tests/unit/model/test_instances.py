"""Tests instance JSON, status mapping and validation."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import product
from string import ascii_lowercase, digits
from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.extensions.consul.model.instance_data import consul_status
from kvstore.extensions.eureka.model import eureka_status
from kvstore.model import limits
from kvstore.model.checks.spec import Check, distinct, is_extended, sets_tls
from kvstore.model.checks.stored import CHECK_TIMEOUTS, EXTENDED_CHECKS
from kvstore.model.instances import (
    EDS_HEALTH,
    TLS_CHECKS,
    Instance,
    Reason,
    Status,
    ValidationError,
    check,
    decode,
    encode,
    is_routable,
    to_json,
)
from kvstore.model.names import InstanceName
from tests.support.sizes import for_examples
from tests.support.strategies import text
from tests.unit.model.checks.test_spec import CHECKS

NAME = InstanceName("default", "payment", "payment-1")
labels = st.text(ascii_lowercase + digits, min_size=1, max_size=8)
short_strings = text(max_size=12)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**60), 2**60) | short_strings,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(short_strings, inner, max_size=3),
    max_leaves=6,
)
KNOWN = frozenset(
    to_json(Instance(namespace="a", service="b", id="c", address="d", ports={"e": 1}))
)
KNOWN |= {"drain_s", "lease", "check", "checks", TLS_CHECKS, EXTENDED_CHECKS, CHECK_TIMEOUTS}


def unnamed(checks: Iterable[Check]) -> Iterator[Check]:
    return (replace(check, name="") for check in checks)


instances = st.builds(
    Instance,
    namespace=st.just(NAME.namespace),
    service=st.just(NAME.service),
    id=st.just(NAME.id),
    address=st.sampled_from(["10.0.0.1", "::1", "host.example"]),
    ports=st.dictionaries(labels, st.integers(1, 65_535), min_size=1, max_size=4),
    zone=short_strings,
    region=short_strings,
    version=short_strings,
    weight=st.integers(0, limits.WEIGHT_MAX),
    tags=st.lists(short_strings, max_size=4).map(tuple),
    metadata=st.dictionaries(short_strings, short_strings, max_size=4),
    reported=st.sampled_from(Status),
    override=st.none() | st.sampled_from(Status),
    silent=st.booleans(),
    stale=st.booleans(),
    ttl_s=st.integers(1, 1000),
    grace_s=st.integers(0, 1000),
    drain_s=st.none() | st.integers(0, 1000),
    lease=st.integers(0, 2**63 - 1),
    registered_ms=st.integers(0, 2**42),
    changed_ms=st.integers(0, 2**42),
    reason=st.builds(Reason, labels, short_strings),
    check=st.none() | st.dictionaries(short_strings, json_values, max_size=3),
    checks=st.lists(CHECKS, max_size=2).map(lambda checks: distinct(unnamed(checks))),
    extra=st.dictionaries(
        short_strings.filter(lambda name: name not in KNOWN), json_values, max_size=3
    ),
)


def instance(**fields: Any) -> Instance:
    base = Instance(
        namespace=NAME.namespace,
        service=NAME.service,
        id=NAME.id,
        address="10.0.0.1",
        ports={"http": 8080},
        ttl_s=10,
        grace_s=30,
    )
    return base._replace(**fields)


@pytest.mark.integration
@for_examples(30, 200, instances)
def test_json_round_trip_preserves_unknown_fields(given_: Instance) -> None:
    value = encode(given_)
    back = decode(value, NAME)
    # A port with the same number as the main port is indistinguishable from it.
    assert back._replace(ports=given_.ports) == given_
    assert dict(back.ports) == dict(given_.ports)
    assert back.port == given_.port
    assert encode(back) == value


@for_examples(30, 200, instances)
def test_value_is_sorted_compact_and_includes_status(given_: Instance) -> None:
    # Instances without rare fields use a different serialization path.
    plain = given_._replace(check=None, checks=(), extra={})
    consul = given_._replace(checks=(), extra={"consul": {"node": "né", "id": "a", "own": False}})
    for each in (plain, consul, given_):
        value = encode(each)
        data = json.loads(value)
        visible = json.loads(json.dumps(to_json(each)))
        if any(map(is_extended, each.checks)):
            visible[EXTENDED_CHECKS] = visible.pop("checks")
        elif any(map(sets_tls, each.checks)):
            visible[TLS_CHECKS] = visible.pop("checks")
        assert data == visible
        again = json.dumps(data, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        assert again.encode() == value
    assert data["status"] == given_.status


def test_effective_status_precedence() -> None:
    for reported, override, silent in product(Status, (None, *Status), (False, True)):
        status = instance(reported=reported, override=override, silent=silent, stale=True).status
        assert status is (override or (Status.DOWN if silent else reported))


@pytest.mark.parametrize(
    ("status", "eureka", "consul", "eds", "routable", "by_policy"),
    [
        (Status.STARTING, "STARTING", "critical", 2, False, False),
        (Status.UP, "UP", "passing", 1, True, True),
        (Status.DEGRADED, "UP", "warning", 5, True, True),
        (Status.DRAINING, "OUT_OF_SERVICE", "critical", 3, False, False),
        (Status.OUT_OF_SERVICE, "OUT_OF_SERVICE", "critical", 3, False, False),
        (Status.DOWN, "DOWN", "critical", 2, False, False),
        (Status.UNKNOWN, "UNKNOWN", "", 0, False, True),
    ],
)
def test_every_status_maps_to_every_protocol(
    status: Status, eureka: str, consul: str, eds: int, routable: bool, by_policy: bool
) -> None:
    assert eureka_status(status) == eureka
    assert consul_status(status) == consul
    assert EDS_HEALTH[status] == eds
    assert is_routable(status) is routable
    assert is_routable(status, unknown=True) is by_policy
    assert instance(reported=status).routable is routable


def test_a_value_written_by_hand_needs_an_address_and_a_port() -> None:
    found = decode(b'{"address":"10.0.0.1","port":80,"status":"DEGRADED"}', NAME)
    assert (found.ports, found.port, found.status) == ({"main": 80}, 80, Status.DEGRADED)
    assert (found.lease, found.ttl_s) == (0, 0)
    assert decode(b'{"address":"h","ports":{"a":1,"b":2},"port":2}', NAME).port == 2


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (b"", "not JSON"),
        (b"\xff", "not JSON"),
        (b"[" * 100_000, "too large"),
        (b"[" * 60_000, "not JSON"),
        (b"[]", "not a JSON object"),
        (b"7", "not a JSON object"),
        (b'{"port":80}', "no address"),
        (b'{"address":"a"}', "no port"),
        (b'{"address":"a","port":-1}', "between 1 and 65535"),
        (b'{"address":"a","port":"80"}', 'port: expected an integer, got "80"'),
        (b'{"address":"a","port":true}', "port: expected an integer"),
        (b'{"address":"a","port":80.5}', "port: expected an integer"),
        (b'{"address":"a","ports":{"a":1},"port":2}', "not listed in ports"),
        (b'{"address":"a","ports":{"A_":1}}', "not a DNS label"),
        (b'{"address":"a b","port":80}', "neither an IP address nor a host name"),
        (b'{"address":7,"port":80}', "address: expected a string"),
        (b'{"address":"a","port":80,"status":"FINE"}', "status: 'FINE' is not one of STARTING"),
        (b'{"address":"a","port":80,"tags":"x"}', "tags: expected a list"),
        (b'{"address":"a","port":80,"metadata":{"a":1}}', "metadata: expected a string"),
        (b'{"address":"a","port":80,"metadata":null}', "metadata: expected an object"),
        (b'{"address":"a","port":80,"id":"other"}', "does not match the key"),
        (b'{"address":"a","port":80,"lease":"xyz"}', "lease: "),
        (
            b'{"address":"a","port":80,"registered_at":"now"}',
            "registered_at: invalid timestamp 'now'",
        ),
        (b'{"address":"a","port":80,"weight":-1}', "invalid weight -1"),
        (b'{"address":"a","port":80,"ttl_s":-1}', "invalid TTL -1 s"),
        (
            b'{"address":"a","port":80,"lease":"7","ttl_s":0}',
            "invalid TTL 0 s: must be between 1 s",
        ),
        (b'{"address":"a","port":80,"zone":"\\ud800"}', "invalid Unicode"),
    ],
)
def test_invalid_values_are_rejected(value: bytes, message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        encode(decode(value, NAME))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"metadata": {"a": "x" * 17_000}}, "metadata is too large: 17001 bytes .limit 16384"),
        ({"tags": ("x",) * 65}, "too many tags: 65"),
        ({"tags": ("x" * 129,)}, "tag is too long: 129 characters"),
        ({"zone": "x" * 129}, "zone is too long: 129"),
        ({"weight": 65_536}, "invalid weight"),
        ({"grace_s": -1}, "invalid grace period"),
        ({"drain_s": 10**9}, "invalid drain time"),
        ({"address": "x" * 254}, "address is too long: 254"),
        ({"ports": {f"p{n}": 1 for n in range(33)}}, "too many ports: 33"),
        ({"reason": Reason("x", "y" * 513)}, "reason is too long: 513"),
    ],
)
def test_limits(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        check(instance(**fields))


@pytest.mark.parametrize(
    "address",
    [
        *("10.0.0.1", "::1", "fe80::1%eth0", "::ffff:10.0.0.1", "h", "H-1.example.", "my_web_1"),
        *("823746518273", "xn--bcher-kva.example"),
    ],
)
def test_valid_addresses(address: str) -> None:
    check(instance(address=address))


@pytest.mark.parametrize(
    "address",
    [
        *("h;}server{", "h$(x)", "-o", "h-", "a..b", ".", "*", "h,i", "h#", "h&i", "a@b", "h\n"),
        *("10.0.0.300", "10.0.0", "1.2.3.4.5", "::g", "h:1", "[::1]", "fe80::1%;", "fe80::1%"),
    ],
)
def test_invalid_address_is_rejected_but_still_decodes(address: str) -> None:
    with pytest.raises(ValidationError, match="neither an IP address nor a host name"):
        check(instance(address=address))
    if address.isprintable():
        assert decode(encode(instance(address=address)), NAME).address == address


def test_a_value_is_at_most_64_kib() -> None:
    with pytest.raises(ValidationError, match="limit 65536"):
        encode(instance(extra={"x": "y" * 65_500}))


@for_examples(30, 200, labels, short_strings)
def test_reason_line_round_trip(code: str, detail: str) -> None:
    assert Reason.of_line(Reason(code, detail).line) == Reason(code, detail)


def test_extra_fields_never_override_known_fields() -> None:
    data = to_json(instance()._replace(extra={"id": "another", "theirs": 1}))
    assert (data["id"], data["theirs"]) == (instance().id, 1)


def nested(levels: int, opening: str = "[", closing: str = "]") -> str:
    return opening * levels + "0" + closing * levels


def with_field(name: str, value: str) -> bytes:
    return f'{{"address":"h","port":80,"{name}":{value}}}'.encode()


@pytest.mark.parametrize("brackets", [("[", "]"), ('{"a":', "}")])
def test_nesting_is_limited_alike_when_reading_and_writing(brackets: tuple[str, str]) -> None:
    inner = limits.NESTING_LEVELS_MAX - 1
    deepest = decode(with_field("e", nested(inner, *brackets)), NAME)
    assert decode(encode(deepest), NAME) == deepest
    extra = deepest.extra
    for _ in range(200):  # continues past Python's recursion limit
        extra = {"e": [extra["e"]]}
        with pytest.raises(ValidationError, match=r"nested too deeply \(limit 900 levels\)"):
            encode(deepest._replace(extra=extra))
    for name, levels in product(("e", "zone", "tags", "check"), range(inner + 1, 1010)):
        with pytest.raises(ValidationError, match=r"nested too deeply|not JSON"):
            decode(with_field(name, nested(levels, *brackets)), NAME)


@pytest.mark.parametrize("value", [[[{}]] * 2000, "[{" * 2000], ids=["siblings", "text"])
def test_brackets_that_are_not_nested_are_accepted(value: Any) -> None:
    found = decode(with_field("e", json.dumps(value)), NAME)
    assert json.loads(encode(found))["e"] == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("escaped", [True, False])
def test_only_unpaired_surrogates_make_a_value_invalid(encoding: str, escaped: bool) -> None:
    def decoded(name: str, value: Any) -> Instance:
        text = json.dumps({"address": "h", "port": 80, name: value}, ensure_ascii=escaped)
        return decode(text.encode(encoding, "surrogatepass"), NAME)

    assert decoded("zone", "é😀\\ud800").zone == "é😀\\ud800"
    for half in ("\ud83d", "\ude00", "\ud83dx", "\ude00\ud83d"):
        for name, value in (("zone", half), ("tags", [half]), ("metadata", {half: ""}), (half, 1)):
            with pytest.raises(ValidationError, match="unpaired surrogate"):
                decoded(name, value)
