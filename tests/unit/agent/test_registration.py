"""Tests for `Registration` against a fake cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, cast

import pytest

from kvstore.agent import limits
from kvstore.agent.registration import Registration, RegistrationRejectedError
from kvstore.client.errors import KvError, UnavailableError
from kvstore.client.registry import (
    AckSummary,
    AsyncRegistry,
    CheckResult,
    DeregisterResult,
    HeartbeatResult,
    Instance,
    RegisterResult,
    RegistryHeader,
    Status,
    StatusResult,
)
from kvstore.errors import Code
from kvstore.model.instances import ISSUERS
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async

HEADER = RegistryHeader()
PAYMENT = Instance(service="payment", id="p1", address="h", ports={"main": 1}, ttl_s=1, grace_s=2)


class Cluster:
    """A fake registry client controlled by the test."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.instance: Instance | None = None
        self.fails: KvError | None = None
        self.slow: Callable[[], Awaitable[None]] | None = None
        """Awaited before a registration takes effect."""
        self.acknowledged: AckSummary | None = AckSummary(True, 1)

    def _called(self, what: str) -> None:
        self.calls.append(what)
        if self.fails is not None:
            raise self.fails

    async def register_instance(self, instance: Instance, **_: Any) -> RegisterResult:
        self._called(f"register {instance.reported.value}")
        if self.slow is not None:
            await self.slow()
        self.instance = replace(instance, lease=7, status=instance.reported)
        return RegisterResult(HEADER, self.instance, True)

    async def heartbeat(self, leases: list[int], **_: Any) -> HeartbeatResult:
        self._called("heartbeat")
        assert leases == [7]
        return HeartbeatResult(HEADER, (0 if self.instance is None else 1,))

    async def set_status(
        self,
        *_: Any,
        check: CheckResult | None = None,
        reported: Status | None = None,
        reason: str = "",
        **__: Any,
    ) -> StatusResult:
        self._called(f"{check.name} {check.status.value}" if check else f"{reported}: {reason}")
        if self.instance is None:
            raise KvError("no such instance", code=Code.NOT_FOUND)
        return StatusResult(HEADER, self.instance)

    async def deregister(self, *_: Any, reason: str, wait: float | None, **__: Any) -> Any:
        self._called(f"deregister: {reason} ({wait})")
        self.instance = None
        return DeregisterResult(HEADER, True, None, self.acknowledged)


def make_registration(cluster: Cluster, **fields: Any) -> Registration:
    calls = cast("AsyncRegistry", cluster)
    return Registration(calls, replace(PAYMENT, **fields), rng=lambda: 0.5)


def result(name: str, status: Status) -> CheckResult:
    return CheckResult(name, status, "output", 0)


@on_loop
async def test_heartbeats_are_sent_until_deregistration() -> None:
    cluster = Cluster()
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: cluster.calls.count("heartbeat") == 3)
    assert await one.deregister("enough", 2.0)
    assert cluster.calls == ["register UP", *["heartbeat"] * 3, "deregister: enough (2.0)"]


@on_loop
async def test_lost_registration_is_restored_with_the_current_state() -> None:
    cluster = Cluster()
    one = make_registration(cluster, reported=Status.STARTING)
    one.start()
    await until_async(lambda: cluster.instance)
    one.report(Status.UP, {"http": result("http", Status.UP)})
    await until_async(lambda: "http UP" in cluster.calls)
    cluster.instance = None
    await until_async(lambda: cluster.calls[-1] == "http UP" and "register UP" in cluster.calls)
    assert cluster.calls.count("http UP") == 2, "results are resent after registering again"
    # A status report also detects the loss.
    cluster.instance = None
    one.report(Status.DOWN, {"http": result("http", Status.DOWN)})
    await until_async(lambda: cluster.calls[-2:] == ["register DOWN", "http DOWN"])
    await one.deregister("", 0.0)


@on_loop
async def test_metadata_change_registers_again() -> None:
    cluster = Cluster()
    one = make_registration(cluster, reported=Status.STARTING)
    one.start()
    await until_async(lambda: cluster.instance)
    one.report(Status.UP, {"http": result("http", Status.UP)})
    await until_async(lambda: "http UP" in cluster.calls)
    one.set_metadata({"tls": "yes"})
    await until_async(lambda: cluster.instance and cluster.instance.metadata == {"tls": "yes"})
    await until_async(lambda: "heartbeat" in cluster.calls)
    assert await one.deregister("enough", 0.0)
    changes = [each for each in cluster.calls if each.startswith("register")]
    assert changes == ["register STARTING", "register UP"]


@on_loop
async def test_worst_result_is_reported_first_and_none_twice() -> None:
    cluster = Cluster()
    one = make_registration(cluster, reported=Status.STARTING)
    one.start()
    await until_async(lambda: cluster.instance)
    results = {
        "a": result("a", Status.UP),
        "b": result("b", Status.DEGRADED),
        "c": result("c", Status.UP),
    }
    one.report(Status.DEGRADED, results)
    await until_async(lambda: "c UP" in cluster.calls)
    for _ in range(3):
        one.report(Status.DEGRADED, results)
    await until_async(lambda: "heartbeat" in cluster.calls)
    sent = [call for call in cluster.calls if call != "heartbeat"]
    assert sent == ["register STARTING", "b DEGRADED", "a UP", "c UP"]
    await one.deregister("", 0.0)


@on_loop
async def test_every_jwks_change_is_reported() -> None:
    cluster = Cluster()
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: cluster.instance)
    sent = f"{ISSUERS} UP"
    for count, last in enumerate(("known", "unknown"), 1):
        output = f"a: unknown\nb: {last}"
        one.report(Status.UP, {ISSUERS: replace(result(ISSUERS, Status.UP), output=output)})
        await until_async(lambda count=count: cluster.calls.count(sent) == count)
    await one.deregister("", 0.0)


@on_loop
async def test_draining_survives_reregistration() -> None:
    cluster = Cluster()
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: one.registered)
    one.drain("it is stopped")
    await until_async(lambda: "heartbeat" in cluster.calls)
    cluster.instance = None
    await until_async(lambda: cluster.instance)
    await one.release()
    sent = [call for call in cluster.calls if call != "heartbeat"]
    assert sent == ["register UP", "DRAINING: it is stopped", "register DRAINING"]
    assert cluster.instance is not None, "it is left to expire"


@on_loop
async def test_resume_restores_the_check_status() -> None:
    cluster = Cluster()
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: one.registered)
    one.drain("it is stopped")
    await until_async(lambda: "DRAINING: it is stopped" in cluster.calls)
    one.report(Status.DEGRADED, {"http": result("http", Status.DEGRADED)})
    one.resume("it goes on")
    await until_async(lambda: "http DEGRADED" in cluster.calls)
    await one.release()
    sent = [call for call in cluster.calls if call != "heartbeat"]
    assert sent[2:] == ["DEGRADED: it goes on", "http DEGRADED"]


@on_loop
async def test_requests_are_retried_during_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    cluster = Cluster()
    cluster.fails = UnavailableError("unreachable")
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: len(cluster.calls) >= 3)
    cluster.fails = None
    await until_async(lambda: one.registered)
    cluster.fails = UnavailableError("unreachable")
    await until_async(lambda: cluster.calls.count("heartbeat") >= 2)
    cluster.fails = None
    await until_async(lambda: caplog.text.count("the cluster is available again") == 2)
    await one.deregister("", 0.0)
    assert caplog.text.count("is unavailable") == 2, "each outage is logged once"


@on_loop
async def test_permanent_error_at_first_registration_is_fatal() -> None:
    cluster = Cluster()
    cluster.fails = KvError("no namespace 'x'", code=Code.NOT_FOUND)
    one = make_registration(cluster)
    with pytest.raises(RegistrationRejectedError, match="no namespace 'x'"):
        await one.start()
    cluster.fails = None
    assert await one.deregister("", 1.0), "there is nothing to deregister"
    assert cluster.calls == ["register UP"]


@on_loop
async def test_later_rejection_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "REJECTED_RETRY_S", 0.01)

    cluster = Cluster()
    one = make_registration(cluster)
    task = one.start()
    await until_async(lambda: one.registered)
    cluster.instance = None
    cluster.fails = KvError("no namespace", code=Code.NOT_FOUND)
    await until_async(lambda: len(cluster.calls) >= 4)
    assert not task.done()
    cluster.fails = None
    await until_async(lambda: cluster.instance)
    await one.deregister("", 0.0)


@on_loop
async def test_no_registration_comes_after_the_deregistration() -> None:
    cluster = Cluster()
    arrived, go_on = asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        arrived.set()
        await go_on.wait()

    cluster.slow = slow
    one = make_registration(cluster)
    one.start()
    await arrived.wait()
    leaving = asyncio.create_task(one.deregister("end", 0.0))
    await asyncio.sleep(0.02)
    assert cluster.calls == ["register UP"]
    go_on.set()
    await leaving
    assert cluster.calls == ["register UP", "deregister: end (None)"]
    assert cluster.instance is None


@pytest.mark.parametrize(
    ("acknowledged", "everyone"),
    [
        (AckSummary(True, 3), True),
        (AckSummary(True, 3, cannot_acknowledge={"dns": 0}), True),
        (AckSummary(True, 3, cannot_acknowledge={"etcd watch": 1}), False),
        (AckSummary(False, 3), False),
        (None, False),
    ],
)
@on_loop
async def test_deregister_returns_whether_all_acknowledged(
    acknowledged: AckSummary | None, everyone: bool
) -> None:
    cluster = Cluster()
    cluster.acknowledged = acknowledged
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: one.registered)
    assert await one.deregister("end", 1.0) is everyone


@on_loop
async def test_removal_time_excludes_the_wait_for_acknowledgments() -> None:
    cluster = Cluster()
    cluster.acknowledged = AckSummary(False, 0, waited_s=2.0)
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: one.registered)
    await one.deregister("end", 5.0)
    assert one.removed_at == pytest.approx(asyncio.get_running_loop().time() - 2.0)


@on_loop
async def test_deregistration_without_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DEREGISTER_S", 0.1)

    cluster = Cluster()
    one = make_registration(cluster)
    one.start()
    await until_async(lambda: one.registered)
    cluster.fails = UnavailableError("unreachable")
    assert not await one.deregister("end", 0.1)


@pytest.mark.parametrize("change", ["check", "drain", "resume"])
@on_loop
async def test_a_change_with_an_unknown_outcome_can_be_undone(change):
    cluster = Cluster()
    one = make_registration(cluster, ttl_s=600)

    def set_healthy(healthy):
        if change == "check":
            status = Status.UP if healthy else Status.DOWN
            one.report(status, {"http": result("http", status)})
        else:
            (one.resume if healthy else one.drain)("asked")

    healthy = change != "resume"
    one.start()
    set_healthy(healthy)
    await asyncio.sleep(1)
    cluster.fails = UnavailableError("the response was lost")
    set_healthy(not healthy)
    await asyncio.sleep(1)
    cluster.fails, cluster.calls = None, []
    set_healthy(healthy)
    await asyncio.sleep(30)
    assert len(cluster.calls) == 1
    assert ("UP" if healthy else "DRAINING") in cluster.calls[0]
    await one.release()


@on_loop
async def test_a_reload_waits_for_the_result_that_is_being_sent():
    class Slow(Cluster):
        async def set_status(self, *arguments, **options):
            await asyncio.sleep(1)
            return await super().set_status(*arguments, **options)

    cluster = Slow()
    old = make_registration(cluster, ttl_s=600)
    old.report(Status.DOWN, {name: result(name, Status.DOWN) for name in "ab"})
    task = old.start()
    await asyncio.sleep(0.5)
    await make_registration(cluster).take_over(old, {"a", "b"}, {"a"})
    assert cluster.calls == ["register DOWN", "a DOWN"]
    assert task.done()
