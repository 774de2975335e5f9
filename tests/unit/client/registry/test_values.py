"""Tests that client-side instances convert losslessly and match the server's JSON."""

from __future__ import annotations

import json

import pytest

from kvstore.client.registry import (
    Check,
    GrpcCheck,
    HttpCheck,
    Instance,
    Settings,
    Status,
    TcpCheck,
    convert,
    to_json,
)
from kvstore.client.transport.endpoints import outgoing_address
from kvstore.frontends.grpc.services.registry_messages import fill_instance, instance_of
from kvstore.model import instances as model
from kvstore.pb import registry_pb2 as pb

CHECKS = (
    Check(HttpCheck("/health", "HEAD", {"x": "y"}, (200, 204)), "web", 5.0, 1.5, 2, 4),
    Check(TcpCheck("10.0.0.1:80"), "port"),
    Check(GrpcCheck(service="pay")),
    Check(
        HttpCheck(
            "https://10.0.0.1/", "GET", follow_redirects=True, tls_server_name="a.example.com"
        ),
        "tls",
    ),
    Check(TcpCheck("10.0.0.1:80", use_tls=True, tls_skip_verify=True), "tls port"),
    Check(GrpcCheck("10.0.0.1:80", use_tls=True, tls_server_name="a.example.com"), "tls grpc"),
)
FULL = Instance(
    service="payment",
    namespace="shop",
    id="payment-1",
    address="fd00::1",
    ports={"http": 8080, "admin": 1},
    zone="a",
    region="eu",
    version="1.2",
    weight=0,
    tags=("x", "y"),
    metadata={"team": "pay"},
    reported=Status.STARTING,
    ttl_s=7,
    grace_s=0,
    drain_s=3,
    checks=CHECKS,
)


def stored(instance: Instance) -> model.Instance:
    """Converts an instance to the server's representation."""
    return instance_of(convert.instance_to_pb(instance))


def through_response(instance: model.Instance) -> Instance:
    message = pb.Instance()
    fill_instance(message, instance)
    return convert.instance(pb.Instance.FromString(message.SerializeToString()))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"lease": 0x1234, "registered_ms": 1_760_000_000_123, "changed_ms": 1_760_000_000_999},
        {"override": model.Status.OUT_OF_SERVICE, "silent": True, "stale": True},
        {"reported": model.Status.UP, "reason": model.Reason("recovered", "a heartbeat came")},
        {
            "check": {
                "results": {
                    "web": {
                        "name": "web",
                        "status": "DOWN",
                        "output": "500",
                        "checked_at": "2026-03-01T12:00:00.000Z",
                    }
                }
            }
        },
    ],
)
def test_json_matches_the_servers(changes: dict[str, object]) -> None:
    server_instance = stored(FULL).changed(model.Reason("registered"), 5, reported=model.Status.UP)
    reason = changes.pop("reason", server_instance.reason)
    changed_ms = changes.pop("changed_ms", 6)
    assert isinstance(reason, model.Reason)
    assert isinstance(changed_ms, int)
    server_instance = server_instance.changed(reason, changed_ms, **changes)
    instance = through_response(server_instance)
    # The lease and the revision are not part of the stored value.
    message = pb.Instance(lease=server_instance.lease, mod_revision=9)
    fill_instance(message, server_instance)
    instance = convert.instance(message)
    actual = to_json(instance)
    assert actual == {
        **model.to_json(server_instance),
        "revision": 9,
        "routable": server_instance.routable,
    }
    json.dumps(actual)


def test_registration_fields_round_trip() -> None:
    back = through_response(stored(FULL))
    assert [each.probe for each in back.checks] == [each.probe for each in CHECKS]
    assert back.checks[0] == CHECKS[0]  # the other checks receive server defaults
    for name in ("name", "ports", "zone", "region", "version", "weight", "tags", "metadata"):
        assert getattr(back, name) == getattr(FULL, name)
    assert (back.ttl_s, back.grace_s, back.drain_s) == (7, 0, 3)
    assert list(back.ports) == ["http", "admin"]


def test_targets_and_urls() -> None:
    assert FULL.target == "[fd00::1]:8080"
    assert FULL.target_of("admin") == "[fd00::1]:1"
    assert FULL.url("/pay", scheme="https") == "https://[fd00::1]:8080/pay"
    with pytest.raises(KeyError, match="no port 'web'; available ports: http, admin"):
        FULL.target_of("web")
    assert hash(FULL) == hash(FULL)


def test_settings_round_trip_preserves_unset_fields() -> None:
    settings = Settings(guard_enabled=False, guard_percent=0)
    assert convert.settings(convert.settings_to_pb(settings)) == settings


def test_unrecognized_status_becomes_unknown() -> None:
    assert convert.status(99) is Status.UNKNOWN


def test_outgoing_address_is_the_routes_source_address() -> None:
    assert outgoing_address("127.0.0.1:2379") == "127.0.0.1"
    assert outgoing_address("localhost:2379") in ("127.0.0.1", "::1")
    with pytest.raises(ValueError, match="address="):
        outgoing_address("unix:/run/kvstore.sock")
    with pytest.raises(ValueError, match="address="):
        outgoing_address("no-such-host.invalid:1")
