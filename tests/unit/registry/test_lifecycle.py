"""Tests how lifecycle events change an instance."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.instances import ISSUERS, Instance, Reason, Status
from kvstore.model.registration import after_register
from kvstore.registry import lifecycle
from kvstore.registry.lifecycle import HeartbeatState, event_of
from tests.support.sizes import for_examples
from tests.unit.model.test_instances import instance, instances


def test_registering_sets_the_times_and_the_reason() -> None:
    new = after_register(instance(reported=Status.STARTING), None, 5000)
    assert (new.registered_ms, new.changed_ms, new.reason.code) == (5000, 5000, "registered")
    assert new.status is Status.STARTING


@pytest.mark.integration
@for_examples(15, 200, instances)
def test_registering_again_as_it_is_changes_nothing(before: Instance) -> None:
    alive = before._replace(silent=False, stale=False)
    assert after_register(alive, alive, 1) is alive


def test_registering_again_keeps_the_override_and_the_first_time() -> None:
    before = lifecycle.after_override(
        after_register(instance(), None, 5000), Status.OUT_OF_SERVICE, "bad deploy", 6000
    )
    after = after_register(instance(version="2"), before, 7000)
    assert (after.registered_ms, after.changed_ms, after.version) == (5000, 7000, "2")
    assert after.status is Status.OUT_OF_SERVICE
    assert event_of(after.reason) == "updated"
    assert after_register(instance(version="3"), after, 8000).reason.text == "bad deploy"
    released = lifecycle.after_override(after, None, "fixed", 8000)
    assert after_register(instance(), released, 9000).reason.text == "registered again"


def test_registering_again_counts_as_heartbeat() -> None:
    down = lifecycle.after_heartbeat_state(instance(lease=7), HeartbeatState.SILENT, 6000)
    after = after_register(instance(lease=8), down, 7000)
    assert (after.status, event_of(after.reason)) == (Status.UP, "recovered")


@pytest.mark.parametrize(
    ("pulse", "status", "stale", "code", "event"),
    [
        (HeartbeatState.SILENT, Status.DOWN, False, "missed_heartbeat", "unhealthy"),
        (HeartbeatState.CONFIRMED, Status.DOWN, False, "confirmed", "unhealthy"),
        (HeartbeatState.HELD, Status.DEGRADED, True, "stale", "updated"),
    ],
)
def test_missed_heartbeat_and_recovery(
    pulse: HeartbeatState, status: Status, stale: bool, code: str, event: str
) -> None:
    before = instance(reported=Status.DEGRADED)
    silent = lifecycle.after_heartbeat_state(before, pulse, 9000)
    assert (silent.status, silent.stale, silent.changed_ms) == (status, stale, 9000)
    assert (silent.reason.code, event_of(silent.reason)) == (code, event)
    assert lifecycle.after_heartbeat_state(silent, pulse, 9500) is silent
    back = lifecycle.after_heartbeat_state(silent, HeartbeatState.BEATING, 9900)
    assert (back.status, back.silent, back.stale) == (Status.DEGRADED, False, False)
    assert event_of(back.reason) == "recovered"
    assert lifecycle.after_heartbeat_state(back, HeartbeatState.BEATING, 9999) is back


@pytest.mark.integration
@for_examples(15, 200, instances, st.lists(st.sampled_from(HeartbeatState), max_size=5))
def test_heartbeat_state_changes_no_other_fields(
    before: Instance, pulses: list[HeartbeatState]
) -> None:
    after = before
    for at, pulse in enumerate(pulses):
        after = lifecycle.after_heartbeat_state(after, pulse, at)
        assert not (after.silent and after.stale) or after is before
    retained = after._replace(
        silent=before.silent,
        stale=before.stale,
        reason=before.reason,
        changed_ms=before.changed_ms,
    )
    assert retained == before


def test_an_override_survives_heartbeats_and_reports_until_it_is_released() -> None:
    out = lifecycle.after_override(instance(), Status.OUT_OF_SERVICE, "rollback", 1)
    assert (out.reason, out.status) == (Reason("overridden", "rollback"), Status.OUT_OF_SERVICE)
    assert lifecycle.after_override(out, Status.OUT_OF_SERVICE, "again", 2) is out
    worse = lifecycle.after_report(out, Status.DEGRADED, "slow", 3)
    assert worse.status is Status.OUT_OF_SERVICE
    released = lifecycle.after_override(worse, None, "", 4)
    assert (released.status, released.reason.code) == (Status.DEGRADED, "released")


def test_draining_by_report_or_override() -> None:
    for drained in (
        lifecycle.after_report(instance(), Status.DRAINING, "SIGTERM", 1),
        lifecycle.after_override(instance(), Status.DRAINING, "SIGTERM", 1),
    ):
        assert drained.status is Status.DRAINING
        assert not drained.routable
        assert event_of(drained.reason) == "drained"


def test_reporting_the_current_status_changes_nothing() -> None:
    before = instance()
    assert lifecycle.after_report(before, Status.UP, "", 1) is before
    assert lifecycle.after_check(before, Status.UP, {"code": 200}, 1) is before


def test_a_check_keeps_its_output() -> None:
    failed = lifecycle.after_check(instance(), Status.DOWN, {"summary": "HTTP 500"}, 1)
    assert (failed.status, failed.reason) == (Status.DOWN, Reason("check_failed", "HTTP 500"))
    assert failed.check == {"summary": "HTTP 500"}
    assert event_of(failed.reason) == "unhealthy"
    assert event_of(lifecycle.after_check(failed, Status.UP, {}, 2).reason) == "recovered"


def test_removal_reasons() -> None:
    assert event_of(lifecycle.deregistered("SIGTERM")) == "deregistered"
    reason = lifecycle.expired(instance())
    assert reason.text == "no heartbeat for 10 s and a grace period of 30 s"
    assert event_of(reason) == "expired"
    assert event_of(Reason("of a later version")) == "updated"


def test_restart_clears_check_results() -> None:
    found = {"results": {"http": {"status": "UP"}}}
    before = instance(check=found)
    again = after_register(instance(), before, 1)
    assert again is before, "registration must be idempotent"
    restarted = after_register(instance(reported=Status.STARTING), before, 1)
    assert restarted.check is None
    assert restarted.status is Status.STARTING


def test_cluster_check_results_survive_reregistration() -> None:
    check = Check(TcpProbe())
    failed = lifecycle.after_result(
        instance(checks=(check,)), Status.DOWN, {"name": "tcp", "output": "refused"}, "", 1
    )
    assert after_register(instance(checks=(check,)), failed, 2) is failed
    other = instance(checks=(Check(TcpProbe("h:1")),))
    changed = after_register(other, failed, 2)
    assert (changed.status, changed.check) == (Status.UP, None)


def test_check_that_never_passed_reports_its_output() -> None:
    def after(before: Instance, output: str, status: Status = Status.STARTING) -> Instance:
        result = {"name": "http", "output": output}
        return lifecycle.after_result(before, status, result, f"http: {output}", 1)

    rejected = after(instance(reported=Status.STARTING), "connection refused")
    assert (rejected.status, rejected.reason.text) == (Status.STARTING, "http: connection refused")
    assert after(rejected, "connection refused\nwith more below it") is rejected
    missing = after(rejected, "HTTP 404")
    assert (missing.status, missing.reason.text) == (Status.STARTING, "http: HTTP 404")
    again = after_register(instance(reported=Status.STARTING), missing, 2)
    assert again.check is None, "a restarted process may have different checks and failures"
    other = {"name": "tcp", "output": "it accepts"}
    half = lifecycle.after_result(missing, Status.UP, other, "tcp: it accepts", 1)
    assert (half.status, half.reason.text) == (Status.STARTING, "http: HTTP 404")
    up = after(half, "HTTP 200", Status.UP)
    assert up.status is Status.UP
    assert after(up, "HTTP 201", Status.UP) is up


def test_issuer_result_is_stored_without_status_change() -> None:
    def after(before: Instance, output: str) -> Instance:
        result = {"name": ISSUERS, "output": output}
        return lifecycle.after_result(before, Status.UP, result, f"{ISSUERS}: {output}", 1)

    lost = after(instance(), "https://a.b: it has not answered")
    existing = after(lost, "https://a.b: its keys are known")
    assert existing.check == {
        "results": {
            ISSUERS: {"name": ISSUERS, "output": "https://a.b: its keys are known", "status": "UP"}
        }
    }
    assert existing.status is lost.status is Status.UP
    assert after(existing, "https://a.b: its keys are known") is existing
