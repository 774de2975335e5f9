"""Any stored value that `decode` accepts can be served, and can miss a heartbeat.

An error in either step would also fail the other instances in the same response or batch.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from kvstore.frontends.grpc.services.registry_messages import fill_instance
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.instances import FIELDS, ValidationError, decode, encode, encode_stored
from kvstore.model.limits import HEARTBEAT_STATE_BYTES, VALUE_BYTES_MAX
from kvstore.model.names import InstanceName
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.lifecycle import HeartbeatState, after_heartbeat_state

NAME = InstanceName("default", "web", "web-1")
REQUIRED = '"address":"h","port":80,"ttl_s":5,"lease":"7"'
CONTAINERS = ("%s", "[%s]", '{"a":%s}', '{"text":%s}', '{"output":%s}')
VALUES = {
    "scalars": ("null", "true", "-1", "1.5", "NaN", "1e999", "9" * 30, '""', r'"\u0000"'),
    "huge numbers": ("9" * 400, "-" + "9" * 400, f'"{"9" * 400}"', '"-1"', "1"),
    "surrogates": (r'"\ud83d"', r'"\ud83d\ude00"'),
    "nesting": tuple("[" * levels + "]" * levels for levels in (800, 901)),
    "growing numbers": tuple(f"[{','.join(['1e15'] * count)}]" for count in (2500, 3600)),
    "long text": tuple(f'"{"y" * (VALUE_BYTES_MAX + more)}"' for more in (-200, 800)),
}


def is_accepted(value: str) -> bool:
    """Fails if the value is accepted, but cannot be served or miss a heartbeat."""
    try:
        instance = decode(value.encode(), NAME)
    except ValidationError:
        return False
    message = pb.Instance()
    fill_instance(message, instance)
    assert pb.Instance.FromString(message.SerializeToString()).name.id == NAME.id
    for state in HeartbeatState:
        after = after_heartbeat_state(instance, state, now_ms=1)
        assert decode(encode_stored(after), NAME).status is after.status
    return True


@pytest.mark.parametrize("kind", VALUES)
def test_accepted_value_can_be_served_and_marked_down(kind: str) -> None:
    cases = product((*sorted(FIELDS), "other"), CONTAINERS, VALUES[kind])
    assert sum(is_accepted(f'{{{REQUIRED},"{name}":{form % it}}}') for name, form, it in cases)


def with_placeholder(value: Any) -> Iterator[Any]:
    """Yields a copy of a JSON value for each of its parts, in which that part is "?"."""
    yield "?"
    if isinstance(value, dict):
        for name, part in value.items():
            yield from ({**value, name: each} for each in with_placeholder(part))
    elif isinstance(value, list):
        for at, part in enumerate(value):
            yield from ([*value[:at], each, *value[at + 1 :]] for each in with_placeholder(part))


@pytest.mark.parametrize(
    "check",
    [
        Check(HttpProbe("/", headers={"a": "b"}, expected=(200,), body="b"), degraded_after=1),
        Check(TcpProbe(), interval_s=1, timeout_s=2),
        Check(GrpcProbe("h:1", "s", use_tls=True, tls_server_name="h")),
    ],
    ids=lambda check: check.kind,
)
def test_any_value_in_a_check_is_accepted_or_invalid(check: Check) -> None:
    result = {"name": "c", "status": "UP", "output": "", "checked_at": "2026-03-01T12:00:00.000Z"}
    instance = decode(f"{{{REQUIRED}}}".encode(), NAME)
    stored = json.loads(
        encode(instance._replace(checks=(check,), check={"results": {"c": result}}))
    )
    values = (*VALUES["scalars"], *VALUES["huge numbers"], "[]", "{}", '"9999-12-31T23:59:59Z"')
    cases = product(map(json.dumps, with_placeholder(stored)), values)
    assert sum(is_accepted(template.replace('"?"', value)) for template, value in cases)


def test_largest_accepted_value_stays_valid_when_it_is_marked_down() -> None:
    empty = encode(decode(f'{{{REQUIRED},"other":""}}'.encode(), NAME))
    room = VALUE_BYTES_MAX + HEARTBEAT_STATE_BYTES // 2 - len(empty)
    accepted = [is_accepted(f'{{{REQUIRED},"other":"{"y" * size}"}}') for size in (room, room + 1)]
    assert accepted == [True, False]
