"""The API's JSON matches the CLI's `-w json` output."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.cli.service_output import json_output
from kvstore.client.registry import convert
from kvstore.client.registry.values import to_json
from kvstore.extensions.ui import representations
from kvstore.frontends.grpc.services import registry_messages as messages
from kvstore.model.checks.spec import check_from_json
from kvstore.model.instances import Instance, Reason, Status, encode
from kvstore.model.names import ServiceName
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.catalog import CatalogEntry, SelfPreservationRecord
from kvstore.registry.history import HistoryEvent

PLAIN = Instance("shop", "payment", "p1", "10.0.0.1", {"http": 8080}, registered_ms=1, changed_ms=2)
SINCE, UNTIL = "2026-03-01T12:00:00.000Z", "2026-03-01T12:09:00.000Z"
RESULT = {
    "name": "live",
    "status": "DOWN",
    "output": "a\nb",
    "checked_at": SINCE,
}
CHECKS = (
    {"name": "a", "http": {"url": "http://10.0.0.1/", "headers": {"x": "y"}}, "interval_ms": 5_000},
    {"tcp": {"target": "10.0.0.1:1"}},
    {"grpc": {"target": "10.0.0.1:2", "service": "s"}, "healthy_after": 2},
)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"lease": 7, "ttl_s": 10, "grace_s": 3, "drain_s": 4, "extra": {"unknown": 1}},
        {"override": Status.DRAINING, "silent": True, "stale": True, "reason": Reason("a", "b: c")},
        {"tags": ("ü", "<b>"), "metadata": {"a": "b"}, "zone": "z", "region": "r", "weight": 0},
        {"check": {"results": {"live": RESULT}}, "reported": Status.DOWN},
        {"check": {"summary": "of others", "status": "passing", "checked_at": SINCE}},
        {"checks": tuple(map(check_from_json, CHECKS)), "ports": {"b": 2, "a": 1}},
    ],
    ids=lambda fields: "-".join(fields) or "plain",
)
def test_instance_json_matches_cli(fields: dict[str, Any]) -> None:
    instance = PLAIN._replace(**fields)
    entry = CatalogEntry(instance.name, encode(instance), 42, instance.lease)
    converted = convert.instance(messages.instance_message(entry))
    assert representations.entry(entry) == to_json(converted)
    record = HistoryEvent(42, 9, instance.name, "updated", instance.reason, instance)
    event = convert.event(messages.past_event(record))
    assert representations.history_event(record) == {
        "time": "1970-01-01T00:00:00.009Z",
        **_without_left(json_output.event(event)),
    }


def _without_left(event: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in event.items() if name != "left"}


def test_self_preservation_json_matches_cli() -> None:
    name = ServiceName("shop", "payment")
    converted = {"silent": 3, "of": 5, "since": SINCE, "until": UNTIL, "state": "holding"}
    guard = convert.guard(
        pb.ServiceSummary(
            guard=messages.self_preservation_message(SelfPreservationRecord(1, converted))
        )
    )
    assert representations.self_preservation(
        name, SelfPreservationRecord(1, converted)
    ) == json_output.self_preservation(name, guard)
