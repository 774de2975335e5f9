"""Tests how the registry stores Consul checks."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from kvstore.extensions.consul.checks.definitions import (
    CheckDefinition,
    parse_agent_check,
    parse_service_checks,
    registry_check_name,
)
from kvstore.extensions.consul.checks.states import (
    after_check_update,
    checks_of,
    critical_since_ms,
    definitions_of,
    with_checks,
    without_check,
)
from kvstore.extensions.consul.http.body_fields import AGENT_CHECK, AGENT_SERVICE, read
from kvstore.extensions.consul.model.services import instance_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.instances import (
    ISSUERS,
    Instance,
    Reason,
    Status,
    ValidationError,
    decode,
    encode,
)
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.registry.lifecycle import after_override, after_result

SERVICE = {"Service": "web", "ID": "web-1", "Port": 80}


def registered(before: Instance | None = None, *, replace: bool = False, **fields: Any) -> Instance:
    """Returns the instance that a registration stores."""
    body = read(AGENT_SERVICE, {"Name": "web", "ID": "web-1", **fields})
    instance = instance_of(SERVICE, "10.0.0.9")
    requested = parse_service_checks(body, "web-1", "web")
    return stored(with_checks(instance, requested, before, 60_000, replace=replace))


def stored(instance: Instance) -> Instance:
    return decode(encode(instance), instance.name)


def statuses(instance: Instance) -> dict[str, str]:
    return {each.definition.id: each.status for each in checks_of(instance)}


def test_a_ttl_check_is_the_heartbeat() -> None:
    one = registered(Check={"TTL": "30s"}, Checks=None)
    assert (one.ttl_s, one.grace_s, one.status) == (30, 86_400 * 30, Status.DOWN)
    assert statuses(one) == {"service:web-1": "critical"}
    passing = stored(after_check_update(one, "service:web-1", "passing", "fine", 61_000))
    assert (passing.status, passing.reason.text) == (Status.UP, "service:web-1: fine")
    assert (
        after_check_update(passing, "service:web-1", "passing", "another note", 62_000) is passing
    )
    warning = after_check_update(passing, "service:web-1", "warning", "", 63_000)
    assert warning.status is Status.DEGRADED


def test_expired_check_stays_critical_when_another_is_removed() -> None:
    checks = [{"CheckID": id_, "TTL": "10s", "Status": "passing"} for id_ in ("first", "second")]
    left = without_check(registered(Checks=checks)._replace(silent=True), "second")
    assert (statuses(left), left.status) == ({"first": "critical"}, Status.DOWN)


def test_expired_check_is_critical_until_next_update() -> None:
    one = after_check_update(
        registered(check={"ttl": "10s"}), "service:web-1", "passing", "", 61_000
    )
    silent = one._replace(silent=True)
    (check,) = checks_of(silent)
    assert (check.status, check.output) == ("critical", "TTL expired")
    again = registered(silent, Check={"TTL": "10s", "Status": "passing"})
    assert (again.status, again.silent) == (Status.DOWN, False)
    assert checks_of(again) == [check]
    back = after_check_update(silent, "service:web-1", "passing", "", 70_000)
    assert (back.status, back.reason.code) == (Status.UP, "recovered")
    # The cluster may already have processed the heartbeat.
    assert after_check_update(one, "service:web-1", "passing", "", 70_000).status is Status.UP


def test_checks_get_numbered_ids_and_survive_reregistration() -> None:
    two = registered(Checks=[{"TTL": "9s"}, {"TTL": "5s", "Name": "mine", "CheckID": "c2"}])
    assert statuses(two) == {"service:web-1:1": "critical", "c2": "critical"}
    assert [each.name for each in definitions_of(two)] == ["Service 'web' check", "mine"]
    up = after_check_update(two, "service:web-1:1", "passing", "", 61_000)
    assert (up.status, up.ttl_s) == (Status.DOWN, 9)
    up = after_check_update(up, "c2", "passing", "", 61_000)
    assert up.status is Status.UP
    again = registered(up)
    assert (statuses(again), again.status) == (statuses(up), Status.UP)
    fewer = stored(without_check(up, "service:web-1:1"))
    assert (statuses(fewer), fewer.ttl_s) == ({"c2": "passing"}, 5)
    assert statuses(registered(up, replace=True)) == {}


def test_checks_that_the_cluster_runs() -> None:
    one = registered(
        Check={"HTTP": "http://10.0.0.9/health", "Interval": "10ms", "Header": {"A": ["b", "c"]}}
    )
    (run,) = one.checks
    assert (run.title, run.interval_s, run.timeout_s) == ("service:web-1", 1, 10)
    assert (one.ttl_s, one.reported, one.check) == (30, Status.DOWN, None)
    assert statuses(one) == {"service:web-1": "critical"}
    tcp = registered(Check={"TCP": "10.0.0.9:80", "Interval": "10s", "Status": "passing"})
    assert (tcp.checks[0].kind, tcp.status) == ("tcp", Status.UP)
    grpc = registered(Check={"GRPC": "10.0.0.9:80/pay", "Interval": "10s"})
    assert grpc.checks[0].kind == "grpc"


def test_instances_from_other_apis_have_one_synthetic_check() -> None:
    other = Instance("default", "pay", "pay-1", "10.0.0.3", {"http": 80}, ttl_s=10)
    assert statuses(other) == {"service:pay-1": "passing"}
    assert statuses(other._replace(reported=Status.DEGRADED)) == {"service:pay-1": "warning"}
    assert statuses(other._replace(silent=True)) == {"service:pay-1": "critical"}
    assert statuses(other._replace(reported=Status.UNKNOWN)) == {}
    out = other._replace(override=Status.DRAINING)
    assert statuses(out) == {"_service_maintenance:pay-1": "critical"}
    # An operator's override takes precedence over checks.
    up = registered(Check={"TTL": "9s"})._replace(override=Status.UP)
    assert statuses(up) == {"service:web-1": "passing"}


def test_critical_since_time() -> None:
    one = registered(Check={"TTL": "1s", "DeregisterCriticalServiceAfter": "1s"})
    (definition,) = definitions_of(one)
    assert (definition.after_s, one.grace_s) == (60, 60)
    assert critical_since_ms(one, definition) == 60_000
    up = after_check_update(one, definition.id, "passing", "", 61_000)
    assert critical_since_ms(up, definition) is None


@pytest.mark.parametrize(
    ("check", "status", "text"),
    [
        ({"HTTP": "http://a/"}, 400, "Invalid check: Interval must be > 0 for Script, HTTP"),
        ({"TTL": "1s", "Interval": "1s"}, 400, "Interval and TTL cannot both be specified"),
        ({"TTL": "abc"}, 400, 'Request decode failed: time: invalid duration "abc"'),
        ({"TTL": "1s", "Status": "odd"}, 400, "Status for checks must"),
        ({"TTL": "1s", "ID": "x"}, 400, 'Request decode failed: json: unknown field "ID"'),
        ({"Args": ["true"], "Interval": "1s"}, 500, "Scripts are disabled on this agent"),
        ({"AliasService": "db"}, 400, "are not supported"),
        ({"HTTP": "ftp://a", "Interval": "1s"}, 400, "Invalid check: check 'service:web-1'"),
        (
            {"HTTP": "http://a", "Body": "x" * 20_000, "Interval": "1s"},
            400,
            "body has 20000 bytes",
        ),
    ],
)
def test_invalid_checks_are_rejected(check: dict[str, Any], status: int, text: str) -> None:
    with pytest.raises(ApiError) as rejected:
        registered(Check=check)
    assert rejected.value.status == status
    assert text in rejected.value.text


def test_node_check() -> None:
    requested = parse_agent_check(
        read(AGENT_CHECK, {"name": "mem", "ttl": "15s", "service_id": ""})
    )
    assert requested.definition == CheckDefinition("mem", "mem", "ttl", ttl_s=15)
    with pytest.raises(ApiError, match="Missing check name"):
        parse_agent_check({"TTL": 3.0})
    with pytest.raises(ApiError, match="TTL must be > 0"):
        parse_agent_check({"Name": "x"})
    with pytest.raises(ApiError, match="unknown field"):
        read(AGENT_CHECK, {"CheckID": "x"})


def test_ids_too_long_for_the_registry_have_a_short_form() -> None:
    long = "service:" + "x" * 100
    assert registry_check_name("service:web") == "service:web"
    assert len(registry_check_name(long)) <= 63
    assert registry_check_name(long) != registry_check_name(long + "y")
    one = registered(Check={"CheckID": long, "TTL": "5s"})
    assert after_check_update(one, long, "passing", "", 61_000).status is Status.UP


def test_check_fails_and_recovers_although_the_outputs_exceed_the_size_limit() -> None:
    """JSON needs six bytes for each control character."""
    output = "\x01" * 4096
    one = registered(Checks=[{"CheckID": id_, "TTL": "9s", "Status": "passing"} for id_ in "abc"])
    one = after_result(one, Status.UP, {"name": ISSUERS, "output": "issuer"}, "", 1)
    for id_ in "ab":
        one = stored(after_check_update(one, id_, "passing", output, 1, store_output=True))
    with pytest.raises(ValidationError, match="too large"):  # the status would stay the same
        stored(after_check_update(one, "c", "passing", output, 2, store_output=True))
    failed = stored(after_check_update(one, "c", "critical", output, 2))
    assert failed.status is Status.DOWN
    assert failed.reason == ("check_failed", "check output omitted: instance is too large")
    assert statuses(failed) == {"a": "passing", "b": "passing", "c": "critical"}
    assert failed.results[ISSUERS]["output"] == "issuer"
    recovered = stored(after_check_update(failed, "c", "passing", output, 3))
    assert (recovered.status, checks_of(recovered)[2].output) == (Status.UP, output)


@pytest.mark.parametrize("room_bytes", [0, 5, 60, 500, 5000, 50_000])
@pytest.mark.parametrize("output", ["", "why", "\x01" * 4096], ids=["none", "short", "binary"])
def test_every_status_change_is_stored_at_any_size(room_bytes: int, output: str) -> None:
    one = registered(Checks=[{"CheckID": id_, "TTL": "9s", "Status": "passing"} for id_ in "abcd"])
    one = one._replace(extra={**one.extra, "other": ""})
    padding = "y" * (VALUE_BYTES_MAX - room_bytes - len(encode(one)))
    one = stored(one._replace(extra={**one.extra, "other": padding}))
    for status, id_ in product(("critical", "warning", "critical", "passing"), "abcd"):
        one = stored(after_check_update(one, id_, status, output, 2))
        assert statuses(one)[id_] == status
        assert (one.status is Status.UP) is ({*statuses(one).values()} == {"passing"})
    for status in (Status.DOWN, Status.UP):  # the first result of a check needs new space
        one = stored(after_result(one, status, {"name": "new", "output": output}, "", 3))
        assert one.status is status
    for override in (Status.OUT_OF_SERVICE, None):
        one = stored(after_override(one, override, "", 4))
        assert one.status is (override or Status.UP)
    with pytest.raises(ValidationError, match="too large"):
        encode(one.changed(Reason("updated"), 5, extra={"other": "y" * VALUE_BYTES_MAX}))
