"""Any stored value that `decode` accepts can be served, and can miss a heartbeat.

An error in either step would also fail the other instances in the same response or batch.
"""

from __future__ import annotations

from itertools import product

import pytest

from kvstore.frontends.grpc.services.registry_messages import fill_instance
from kvstore.model.instances import FIELDS, ValidationError, decode, encode_stored
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.model.names import InstanceName
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.lifecycle import HeartbeatState, after_heartbeat_state

NAME = InstanceName("default", "web", "web-1")
REQUIRED = '"address":"h","port":80,"ttl_s":5,"lease":"7"'
CONTAINERS = ("%s", "[%s]", '{"a":%s}', '{"text":%s}', '{"output":%s}')
VALUES = {
    "scalars": ("null", "true", "-1", "1.5", "NaN", "1e999", "9" * 30, '""', r'"\u0000"'),
    "surrogates": (r'"\ud83d"', r'"\ud83d\ude00"'),
    "nesting": tuple("[" * levels + "]" * levels for levels in (800, 901)),
    "growing numbers": tuple(f"[{','.join(['1e15'] * count)}]" for count in (2500, 3600)),
    "long text": tuple(f'"{"y" * (VALUE_BYTES_MAX + more)}"' for more in (-200, 800)),
}


@pytest.mark.parametrize("kind", VALUES)
def test_accepted_value_can_be_served_and_marked_down(kind: str) -> None:
    accepted = 0
    for field, container, value in product((*sorted(FIELDS), "other"), CONTAINERS, VALUES[kind]):
        try:
            instance = decode(f'{{{REQUIRED},"{field}":{container % value}}}'.encode(), NAME)
        except ValidationError:
            continue
        accepted += 1
        message = pb.Instance()
        fill_instance(message, instance)
        assert pb.Instance.FromString(message.SerializeToString()).name.id == NAME.id
        for state in HeartbeatState:
            after = after_heartbeat_state(instance, state, now_ms=1)
            assert decode(encode_stored(after), NAME).status is after.status, (field, container)
    assert accepted
