"""Tests for skipping, probing and failing over from instances that are down, in virtual time."""

from __future__ import annotations

import asyncio
import errno
import math
from collections import Counter
from dataclasses import replace
from typing import Any

import grpc
import pytest

from kvstore.client.registry import (
    HEALTHY,
    OutlierPolicy,
    Outliers,
    RetryBudget,
    RetryPolicy,
    deadline,
)
from kvstore.client.registry.failures import status_of
from kvstore.client.registry.limits import PROBE_INTERVAL_MAX_S
from kvstore.client.registry.resolving import ResolverBase, ResolverOptions
from kvstore.pb import mesh_pb2
from tests.support.client.clock import Clock
from tests.support.sizes import sized
from tests.unit.client.registry.test_channels import instance, set_instances
from tests.unit.client.registry.test_resilience import ResponseError, Rpc

REFUSED = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
RESET = ConnectionResetError()
LOST = Rpc(grpc.StatusCode.UNAVAILABLE, "recvmsg:Connection reset by peer")


class Service:
    """Instances that respond after `latency_s`, or as `faults` says: an error, or "hang".

    `slow_s` has the latencies of single instances.
    """

    def __init__(self, count: int, **options: Any) -> None:
        self.clock = Clock()
        self.ids = [f"{number:02}" for number in range(count)]
        made = ResolverOptions.make(clock=self.clock, random=lambda: 0.0, **options)
        self.resolver = ResolverBase("default", "s", HEALTHY, made)
        set_instances(self.resolver, *map(instance, self.ids))
        self.faults: dict[str, Any] = {}
        self.latency_s = 0.01
        self.slow_s: dict[str, float] = {}
        self.attempts: Counter[str] = Counter()

    def kill_all_but_last(self, fault: Any) -> None:
        self.faults = dict.fromkeys(self.ids[:-1], fault)

    def call(
        self,
        *,
        idempotent: bool = True,
        cancel_after_s: float = math.inf,
        attempt_s: float = 5,
        total_s: float | None = None,
    ) -> bool:
        """Returns whether the call succeeds."""
        with deadline(total_s, clock=self.clock):
            plan = self.resolver._plan("", None, idempotent)
        cancel_at = self.clock.now + cancel_after_s
        while True:
            attempt = plan.begin()
            self.attempts[attempt.instance.id] += 1
            error = self.faults.get(attempt.instance.id)
            latency_s = self.slow_s.get(attempt.instance.id, self.latency_s)
            end = self.clock.now + (math.inf if error == "hang" else latency_s)
            self.clock.now = min(end, attempt.deadline, self.clock.now + attempt_s, cancel_at)
            if self.clock.now == cancel_at:
                plan.done(attempt, asyncio.CancelledError())
                return False
            error = TimeoutError() if self.clock.now < end else error
            plan.done(attempt, error)
            if error is None or plan.backoff_s(error) is None:
                return error is None

    def failures(self, calls: int, **options: Any) -> int:
        return sum(not self.call(**options) for _ in range(calls))


@pytest.mark.parametrize("fault", [REFUSED, RESET, LOST, "hang"], ids=repr)
@pytest.mark.parametrize("count", [3, 10])
@sized("calls", 300, 3000)
def test_no_call_fails_and_instances_return(count: int, fault: Any, calls: int) -> None:
    service = Service(count)
    service.kill_all_but_last(fault)
    if fault is not REFUSED:  # each call discovers at most three instances that accept requests
        discoveries = (count - 1) // 3
        assert service.failures(discoveries) == discoveries
    assert service.failures(calls) == 0
    assert service.attempts.total() < calls + 30 * count
    service.faults = {}
    service.clock.now += PROBE_INTERVAL_MAX_S * (count - 1 if fault == "hang" else 1)
    service.failures(count)
    service.attempts.clear()
    service.failures(10 * count)
    assert service.attempts == dict.fromkeys(service.ids, 10)


def test_instances_that_report_being_unavailable_are_skipped() -> None:
    service = Service(3)
    service.kill_all_but_last(ResponseError(503))
    assert service.failures(1000) == 0


def test_calls_in_flight_during_a_crash_exceed_the_budget() -> None:
    service = Service(2)
    plans = [service.resolver._plan("", None, True) for _ in range(400)]
    attempts = [each.begin() for each in plans]
    service.clock.now += 1
    assert service.failures(2) == 0
    for plan, attempt in zip(plans, attempts, strict=True):
        if attempt.instance.id == "00":
            plan.done(attempt, RESET)
            assert plan.backoff_s(RESET) is not None


def test_cancellation_reveals_a_hung_instance_and_probes_fit_the_callers_timeout() -> None:
    service = Service(3)
    service.kill_all_but_last("hang")
    assert service.failures(5000, cancel_after_s=0.5) == 2
    assert service.attempts["00"] > 5


def test_early_cancellation_reveals_nothing() -> None:
    service = Service(3)
    service.latency_s = 0.3
    service.call()
    service.call(cancel_after_s=0.1)
    service.attempts.clear()
    service.failures(3)
    assert service.attempts == dict.fromkeys(service.ids, 1)


def test_one_cancellation_does_not_condemn_an_instance_that_is_known_to_be_slow() -> None:
    service = Service(2)
    for service.latency_s in (0.3, 0.01):
        service.call()
    service.faults = {"00": "hang"}
    assert service.failures(4, cancel_after_s=0.1) == 2
    assert service.failures(20, cancel_after_s=0.1) == 0


def test_slow_instance_returns_after_an_unusually_short_timeout() -> None:
    service = Service(2)
    service.latency_s = 2.0
    service.call(cancel_after_s=0.05)
    assert service.failures(10) == 0
    assert service.attempts["00"] >= 4


def test_unsafe_calls_probe_only_if_no_safe_one_does() -> None:
    service = Service(2)
    service.kill_all_but_last("hang")
    service.call()
    assert sum(not service.call(idempotent=n % 3 == 0) for n in range(3000)) == 0
    service.faults = {}
    service.attempts.clear()
    assert service.failures(2500, idempotent=False) == 0
    assert service.attempts["00"] > 100


def test_instance_that_registers_again_is_used_at_once() -> None:
    service = Service(2)
    service.kill_all_but_last("hang")
    service.call()
    set_instances(service.resolver, instance("00", created=9), instance("01"))
    assert {service.resolver.pick().id for _ in range(2)} == {"00", "01"}


@pytest.mark.parametrize("fault", [RESET, "hang", ResponseError(503)], ids=repr)
@sized("calls", 200, 1000)
def test_outage_of_all_instances_causes_no_retry_storm(fault: Any, calls: int) -> None:
    service = Service(20, retry=RetryPolicy(attempt_s=0.02))
    service.faults = dict.fromkeys(service.ids, fault)
    service.call()
    assert service.attempts.total() == 3
    assert service.failures(calls) == calls
    assert service.attempts.total() < 1.3 * calls + 100


def test_slow_request_does_not_condemn_an_instance_that_serves_others() -> None:
    service = Service(2)
    plan = service.resolver._plan("", None, True)
    attempt = plan.begin()
    service.failures(100)
    plan.done(attempt, TimeoutError())
    assert {service.resolver.pick().id for _ in range(2)} == {"00", "01"}


def test_connection_is_abandoned_only_if_the_call_can_move_on() -> None:
    def limit_s(service: Service) -> float | None:
        service.resolver.pick()
        return service.resolver._connect_timeout_s(instance(service.ids[-1]), None)

    service = Service(2)
    assert limit_s(service) == 2
    service.kill_all_but_last(REFUSED)
    service.failures(2)
    assert limit_s(service) is None
    assert limit_s(Service(1)) is None
    assert limit_s(Service(2, retry=RetryPolicy(attempts=1))) is None
    assert limit_s(Service(2, budget=RetryBudget())) is None


def test_explicit_settings_keep_their_meaning() -> None:
    for options, attempts in [
        ({"retry": RetryPolicy(attempts=3)}, 3),
        ({"retry": RetryPolicy(attempt_s=1)}, 6),
        ({"budget": RetryBudget(0, reserve=1, least_per_s=0)}, 2),
    ]:
        service = Service(6, **options)
        service.kill_all_but_last(REFUSED)
        service.call()
        assert service.attempts.total() == attempts, options
    service = Service(3, outliers=Outliers(OutlierPolicy(max_ejected_percent=0)))
    service.kill_all_but_last(REFUSED)
    assert service.failures(300) == 0
    assert service.attempts == dict.fromkeys(service.ids, 300)


def test_explicit_outlier_detection_ignores_cancellations() -> None:
    outliers = Outliers()
    service = Service(2, outliers=outliers)
    service.latency_s = 5
    service.failures(20, cancel_after_s=0.05)
    assert not outliers.ejected()


@pytest.mark.parametrize("outliers", [None, mesh_pb2.Outliers()])
def test_mesh_policy_skips_instances_unless_it_configures_outlier_detection(outliers) -> None:
    service = Service(3)
    service.resolver._apply_policy(mesh_pb2.CallPolicy(attempts=3, outliers=outliers))
    service.kill_all_but_last(REFUSED)
    assert service.failures(300) == 0
    assert (service.attempts["00"] < 10) == (outliers is None)


def test_retries_avoid_instances_that_have_just_failed() -> None:
    service = Service(5, retry=RetryPolicy(attempts=3))
    service.kill_all_but_last(REFUSED)
    assert service.failures(1000) == 1


def test_share_of_a_dead_version_goes_to_the_others() -> None:
    service = Service(2)
    set_instances(service.resolver, replace(instance("00"), version="v2"), instance("01"))
    shares = [{"labels": {"version": "v2"}, "weight": 90}, {"labels": {"app": "s"}, "weight": 10}]
    service.resolver._apply_policy(mesh_pb2.CallPolicy(attempts=3, shares=shares))
    service.kill_all_but_last(REFUSED)
    assert service.failures(100) == 0


def test_grpc_server_that_reports_overload_has_responded() -> None:
    assert status_of(Rpc(grpc.StatusCode.UNAVAILABLE, "too busy")) == 503
    assert status_of(Rpc(grpc.StatusCode.DEADLINE_EXCEEDED)) is None


@pytest.mark.parametrize("count", [1, 2, 3, 4, 12])
@pytest.mark.parametrize("idempotent", [True, False], ids=["then reads", "then writes"])
@pytest.mark.parametrize("cancel_after_s", [math.inf, 7])
def test_slow_request_is_sent_three_times_and_ejects_no_instance(
    count: int, idempotent: bool, cancel_after_s: float
) -> None:
    service = Service(count)
    for _ in range(3):
        service.latency_s = 60
        service.attempts.clear()
        assert not service.call(cancel_after_s=cancel_after_s)
        assert service.attempts.total() == (3 if cancel_after_s == math.inf else 2)
        service.latency_s = 0.01
        service.attempts.clear()
        assert service.failures(2 * count, idempotent=idempotent) == 0
        assert service.attempts == dict.fromkeys(service.ids, 2)


def test_instances_are_skipped_if_another_responds_to_their_request() -> None:
    service = Service(3)
    service.kill_all_but_last("hang")
    assert service.call(attempt_s=0.5)
    assert service.failures(30, idempotent=False) == 0


def test_slow_request_does_not_bring_back_an_instance_that_was_down() -> None:
    service = Service(2)
    service.kill_all_but_last("hang")
    assert service.call()
    service.latency_s = 60
    assert not service.call(attempt_s=0.1)
    service.latency_s = 0.01
    assert service.failures(30, idempotent=False) == 0


def test_refused_connections_do_not_count_as_sends() -> None:
    service = Service(12)
    service.faults = {id: RESET if int(id) % 3 == 2 else REFUSED for id in service.ids}
    assert not service.call()
    assert sorted(service.attempts) == service.ids[:9]


@pytest.mark.parametrize(
    ("slow_s", "first", "later"),
    [
        (0.4, {"attempt_s": 0.1}, {}),
        (0.4, {"attempt_s": 0.5}, {"attempt_s": 0.5}),
        (1.5, {}, {}),
        (3.5, {}, {}),
        (1.4, {"total_s": 2}, {"total_s": 2}),
        (1.7, {"total_s": 2}, {"total_s": 2}),
        (0.7, {"cancel_after_s": 1}, {"cancel_after_s": 1}),
    ],
    ids=repr,
)
def test_slow_instance_passes_a_probe(slow_s: float, first: Any, later: Any) -> None:
    service = Service(3)
    service.faults = {"00": "hang"}
    service.call(**first)
    service.faults, service.slow_s = {}, {"00": slow_s}
    until = service.clock.now + 15
    while service.clock.now < until:
        assert service.call(**later)
        service.clock.now += 0.1
    service.attempts.clear()
    assert service.failures(9, **later) == 0
    assert service.attempts == dict.fromkeys(service.ids, 3)


def test_probes_of_a_hung_instance_take_little_time_and_fail_no_call() -> None:
    for limits in ({"attempt_s": 30}, {"total_s": 2}):
        service = Service(2)
        service.kill_all_but_last("hang")
        service.call(**limits)
        service.latency_s, started = 0.25, service.clock.now
        assert service.failures(2000, **limits) == 0
        assert service.clock.now - started < 1.4 * 500


def service_with_a_slow_instance_that_is_down() -> Service:
    service = Service(2)
    service.slow_s = {"00": 0.4}
    assert service.failures(4) == 0
    assert service.failures(6, cancel_after_s=0.25) == 2
    return service


@pytest.mark.parametrize("impatient_calls", [0, 200])
def test_slow_instance_returns_when_callers_wait_for_it_again(impatient_calls: int) -> None:
    service = service_with_a_slow_instance_that_is_down()
    service.failures(impatient_calls, cancel_after_s=0.25)
    until = service.clock.now + 3
    while service.clock.now < until:
        assert service.call()
    service.attempts.clear()
    assert service.failures(10) == 0
    assert service.attempts == dict.fromkeys(service.ids, 5)


def test_slow_instance_that_hangs_fails_ever_fewer_calls() -> None:
    service = service_with_a_slow_instance_that_is_down()
    service.faults = {"00": "hang"}
    failures = 0
    while service.attempts["00"] < 30:
        failures += not service.call(cancel_after_s=0.25)
        service.clock.now += 1
    assert failures == 5
