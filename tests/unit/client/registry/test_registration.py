"""Tests for registrations: heartbeats, outages, status changes and shutdown."""

from __future__ import annotations

import logging
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.client import Client, InvalidRequestError, KvError, UnavailableError
from kvstore.client.registry import RegistrationState, Status
from kvstore.client.registry.limits import CONCURRENT_REGISTRATIONS
from kvstore.client.registry.registration import RegistrationBase, Schedule, desired_instance
from kvstore.client.registry.sigterm import SigtermHandler
from kvstore.client.transport.endpoints import Endpoint
from tests.support.builds import environment
from tests.support.client.clock import Clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.time_limits import until

ROOT = Path(__file__).parents[4]


def test_register_detects_address_and_generates_id(client: Client) -> None:
    with client.registry.register("payment", port=8080, tags=("eu",), zone="a") as registration:
        instance = registration.instance
        assert instance.target == "127.0.0.1:8080"
        assert instance.id.startswith("payment-")
        assert (instance.tags, instance.zone, instance.drain_s) == (("eu",), "a", 5)
        assert registration.state is RegistrationState.REGISTERED
        assert [each.id for each in client.registry.get_instances("payment")] == [registration.id]
    assert registration.state is RegistrationState.ENDED
    assert not len(client.registry.get_instances("payment"))


def test_invalid_registration_raises_and_starts_no_heartbeats(
    fake: FakeRegistry, client: Client
) -> None:
    for wrong in ({}, {"port": 1, "ports": {"a": 1}}, {"port": 1, "ttl": 0}):
        with pytest.raises(ValueError):
            client.registry.register("payment", **wrong)  # type: ignore[arg-type]
    fake.fail["Register"] = (grpc.StatusCode.INVALID_ARGUMENT, "the weight is 70000")
    with pytest.raises(InvalidRequestError, match="70000"):
        client.registry.register("payment", port=1, required=False)
    assert not [t for t in threading.enumerate() if t.name == "kvstore-heartbeat"]


def test_heartbeats_of_a_client_are_batched(
    clock: Clock, fake: FakeRegistry, client: Client
) -> None:
    kept = [client.registry.register("payment", port=n, ttl=1) for n in range(1, 6)]
    with clock.skipping(1):
        until(lambda: fake.heartbeats)
    assert len(fake.heartbeats[0]) == 5
    for each in kept:
        each.close()
    assert not fake.instances
    until(lambda: not [t for t in threading.enumerate() if t.name == "kvstore-heartbeat"])


def test_expired_instance_is_registered_again_with_same_id(
    clock: Clock, fake: FakeRegistry, either_client: Any
) -> None:
    with either_client.registry.register("payment", port=1, ttl=1) as registration:
        registration.set_status(Status.DEGRADED, "half of the disks")
        fake.remove(registration.id, "expired")
        with clock.skipping(1):
            until(lambda: registration.id in fake.instances)
            until(lambda: registration.state is RegistrationState.REGISTERED)
        assert fake.instances[registration.id].reported == 3
    assert not fake.instances


def test_heartbeats_survive_failure_to_start_a_thread(
    clock: Clock, fake: FakeRegistry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    registration = client.registry.register("payment", port=1, ttl=1)

    def refuse(thread: threading.Thread) -> None:
        if "kvstore" not in thread.name:
            return start(thread)  # a thread of the fake registry
        raise RuntimeError("can't start new thread")

    start = threading.Thread.start
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        fake.remove(registration.id, "expired")
        with clock.skipping(10):
            until(lambda: "cannot start a thread" in str(registration.last_error))
    with clock.skipping(10):
        until(lambda: registration.id in fake.instances)


def test_registration_reports_and_survives_an_outage(
    clock: Clock, fake: FakeRegistry, either_client: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "kvstore.client")
    registration = either_client.registry.register("payment", port=1, ttl=2)
    fake.stop()
    with clock.skipping(10):
        until(lambda: registration.state is RegistrationState.LATE)
        assert isinstance(registration.last_error, KvError)
        with pytest.raises(KvError):
            registration.set_status(Status.DRAINING, timeout=0.2)
        assert registration.state is RegistrationState.REGISTERING
        fake.start()
        until(lambda: registration.state is RegistrationState.REGISTERED)
    assert registration.last_error is None
    assert fake.instances[registration.id].reported == 4
    warnings = [r for r in caplog.records if r.levelno == logging.WARNING]
    assert len(warnings) == 1


def test_optional_registration_succeeds_once_cluster_starts(
    clock: Clock, fake: FakeRegistry, client: Client
) -> None:
    fake.stop()
    with clock.skipping(10):
        with pytest.raises(UnavailableError):
            client.registry.register("payment", port=1, address="h", timeout=0.2)
        registration = client.registry.register(
            "payment", port=1, address="h", required=False, timeout=0.2
        )
        assert registration.state is RegistrationState.REGISTERING
        assert registration.last_error is not None
        fake.start()
        until(lambda: registration.id in fake.instances)


def test_signal_handler_can_deregister_during_another_call(
    fake: FakeRegistry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    registration = client.registry.register("payment", port=1)
    monkeypatch.setattr(client._connection, "call", lambda *_: signal.raise_signal(signal.SIGUSR1))

    def handle(*_: object) -> None:
        monkeypatch.undo()
        assert registration.deregister(timeout=5).existed
        raise InterruptedError

    before = signal.signal(signal.SIGUSR1, handle)
    with pytest.raises(InterruptedError):
        registration.set_status(Status.DOWN)
    signal.signal(signal.SIGUSR1, before)
    assert not fake.instances


def test_deregister_does_not_fail_over_while_waiting(clock: Clock, fake: FakeRegistry) -> None:
    """A retry on another member would find no instance and return without waiting."""
    with Client([fake.endpoint, f"http://{fake.endpoint}"]) as client:
        registration = client.registry.register("payment", port=1)
        fake.change(lambda: fake.subscribers.add("slow"))
        with clock.skipping(1.5):
            done = registration.deregister(wait=1, timeout=1.5)
        assert done.existed
        assert done.acknowledged is not None
        assert not done.acknowledged.complete


def test_close_does_not_raise_when_cluster_is_unreachable(
    clock: Clock, fake: FakeRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(fake.endpoint, timeout=0.2) as client:
        registration = client.registry.register("payment", port=1, timeout=10)
        fake.stop()
        with clock.skipping(0.2):
            registration.close()
        assert registration.last_error is not None
    assert "failed to deregister" in caplog.text


def test_closing_the_client_stops_heartbeats_without_deregistering(fake: FakeRegistry) -> None:
    with Client(fake.endpoint) as client:
        registration = client.registry.register("payment", port=1)
    assert registration.state is RegistrationState.ENDED
    assert registration.id in fake.instances


BLOCKING = """
import signal, sys, threading
from kvstore.client import Client
if sys.argv[2] == "handler":
    signal.signal(signal.SIGTERM, lambda *_: (print("handler", flush=True), sys.exit(3)))
client = Client(sys.argv[1])
client.registry.register("payment", port=1, drain=float(sys.argv[3]), handle_sigterm=True)
client.registry.register("invoice", port=2, drain=float(sys.argv[3]), handle_sigterm=True)
print("up", flush=True)
# Python misses a signal that arrives just before it blocks, so block only after the first one.
while not client.registry._heartbeater._sigterm._deregistering:
    threading.Event().wait(0.01)
threading.Event().wait()
"""
AWAITED = """
import asyncio, signal, sys
from kvstore.client import AsyncClient
if sys.argv[2] == "handler":
    signal.signal(signal.SIGTERM, lambda *_: (print("handler", flush=True), sys.exit(3)))
async def main():
    registry = AsyncClient(sys.argv[1]).registry
    await registry.register("payment", port=1, drain=float(sys.argv[3]), handle_sigterm=True)
    await registry.register("invoice", port=2, drain=float(sys.argv[3]), handle_sigterm=True)
    print("up", flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


CHILD = """
import os, signal, time
def end_a_child():
    print("up", flush=True)
    ready, tells = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(tells, b"!")
        time.sleep(20)
        os._exit(0)
    os.read(ready, 1)
    os.kill(child, signal.SIGTERM)
    print(os.waitpid(child, 0)[1], flush=True)
"""


class RegisteredProcess:
    """A process that has registered two instances."""

    def __init__(self, source: str, fake: FakeRegistry, before: str, drain: float) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", source, fake.endpoint, before, str(drain)],
            stdout=subprocess.PIPE,
            env=environment(),
            text=True,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "up\n"

    def __enter__(self) -> subprocess.Popen[str]:
        return self.process

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.mark.integration
@pytest.mark.process
@pytest.mark.parametrize("source", [BLOCKING, AWAITED], ids=["blocking", "asyncio"])
def test_sigterm_waits_for_subscribers_then_runs_previous_handler(
    source: str, fake: FakeRegistry
) -> None:
    with RegisteredProcess(source, fake, "handler", 0.5) as process:
        fake.change(lambda: fake.subscribers.add("slow"))
        begun = time.monotonic()
        process.send_signal(signal.SIGTERM)
        until(lambda: not fake.instances)
        assert process.wait(10) == 3
        assert time.monotonic() - begun >= 0.5
        assert process.stdout is not None
        assert process.stdout.read() == "handler\n"


@pytest.mark.integration
@pytest.mark.process
def test_forwarded_sigterm_is_repeated_until_the_main_thread_notices(fake: FakeRegistry) -> None:
    misses_one = (
        "import signal; kill = signal.pthread_kill\n"
        "signal.pthread_kill = lambda *_: setattr(signal, 'pthread_kill', kill)\n"
    )
    with RegisteredProcess(misses_one + BLOCKING, fake, "handler", 0.0) as process:
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 3
        assert process.stdout is not None
        assert process.stdout.read() == "handler\n"


@pytest.mark.process
def test_second_sigterm_terminates_immediately(fake: FakeRegistry) -> None:
    with RegisteredProcess(BLOCKING, fake, "none", 60.0) as process:
        fake.change(lambda: fake.subscribers.add("slow"))
        process.send_signal(signal.SIGTERM)
        until(lambda: not fake.instances)
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == -signal.SIGTERM


@pytest.mark.integration
@pytest.mark.process
@pytest.mark.parametrize("source", [BLOCKING, AWAITED], ids=["blocking", "asyncio"])
def test_sigterm_deregisters_first_except_in_a_forked_child(
    source: str, fake: FakeRegistry
) -> None:
    """The child inherits the handler but has no instances to deregister."""
    source = CHILD + source.replace('print("up", flush=True)', "end_a_child()")
    with RegisteredProcess(source, fake, "none", 60.0) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == f"{signal.SIGTERM:d}\n"
        assert len(fake.instances) == 2
        # Without subscribers there is no wait, and the default action terminates the process.
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == -signal.SIGTERM
        assert not fake.instances


def test_previous_sigterm_handler_is_restored(client: Client) -> None:
    before = signal.getsignal(signal.SIGTERM)
    with client.registry.register("payment", port=1, handle_sigterm=True):
        assert signal.getsignal(signal.SIGTERM) != before
    assert signal.getsignal(signal.SIGTERM) == before


def test_process_that_survives_sigterm_deregisters_on_the_next_one() -> None:
    handler: SigtermHandler[str] = SigtermHandler()
    events: list[str] = []
    before = signal.signal(signal.SIGTERM, lambda *_: events.append("previous"))
    try:
        for _ in range(2):
            handler.install(lambda: events.append("deregister"))
            signal.raise_signal(signal.SIGTERM)
            handler.forward_signal()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert events == ["deregister", "previous"] * 2


def test_only_the_main_thread_can_handle_signals(client: Client) -> None:
    caught: list[ValueError] = []

    def work() -> None:
        try:
            client.registry.register("payment", port=1, handle_sigterm=True)
        except ValueError as error:
            caught.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert "main thread" in str(caught[0])


def schedule_of(*ttls: int) -> tuple[Schedule[RegistrationBase], list[RegistrationBase]]:
    schedule: Schedule[RegistrationBase] = Schedule()
    kept = []
    for port, ttl in enumerate(ttls, 1):
        desired = desired_instance(
            "s", endpoint=Endpoint.parse("127.0.0.1:1"), port=port, ports=None, address="h",
            id=f"i{port}", namespace="default", ttl=ttl, grace=0, drain=0, tags=(), zone="",
            region="", version="", weight=1, metadata=None, status=Status.UP, checks=(),
        )  # fmt: skip
        each = RegistrationBase(desired, 0.0, lambda: 0.5)
        each._state = RegistrationState.REGISTERED
        each._due = each._next_beat(0.0)
        schedule.add(each)
        kept.append(each)
    return schedule, kept


def test_heartbeats_are_due_every_third_of_the_ttl() -> None:
    schedule, (each,) = schedule_of(9)
    assert schedule.next_wake() == pytest.approx(3.0)
    assert not schedule.due(2.99, 1).heartbeats
    work = schedule.due(3.0, 1)
    assert (work.heartbeats, work.registrations, work.timeout_s) == ([each], [], 3.0)
    each._on_heartbeat(9, 3.0)
    assert schedule.next_wake() == pytest.approx(6.0)


def test_heartbeats_due_soon_join_the_batch() -> None:
    schedule, (first, second, third) = schedule_of(9, 9, 30)
    second._due = 3.5
    assert set(schedule.due(3.0, 1).heartbeats) == {first, second}
    third._due = 8.0
    assert set(schedule.due(3.0, 1).heartbeats) == {first, second, third}
    third._due = 8.1
    assert set(schedule.due(3.0, 1).heartbeats) == {first, second}


@pytest.mark.parametrize("apart", [0.3, 0.9, 1.4, 1.6, 2.5, 2.9])
def test_heartbeat_groups_merge_within_two_rounds(apart: float) -> None:
    schedule, kept = schedule_of(9, 9, 9, 9)
    for each in kept[2:]:
        each._due += apart
    calls = []
    for _ in range(3):
        now = schedule.next_wake()
        assert now is not None
        calls.append(schedule.due(now, 1).heartbeats)
        for each in calls[-1]:
            each._on_heartbeat(9, now)
    assert len(calls[-1]) == 4


def test_lost_instance_is_registered_with_backoff_and_no_heartbeats() -> None:
    schedule, (each,) = schedule_of(9)
    each._on_heartbeat(0, 3.0)
    work = schedule.due(3.0, 1)
    assert (work.heartbeats, work.registrations) == ([], [each])
    backoffs = []
    for _ in range(8):
        each._failed(UnavailableError("away"), 10.0)
        backoffs.append(each._due - 10.0)
    assert backoffs[:3] == [0.25, 0.5, 1.0]
    assert backoffs[-1] == 5.0


def test_registration_in_flight_is_not_scheduled_again() -> None:
    schedule, (lost, kept) = schedule_of(9, 30)
    lost._on_heartbeat(0, 0.0)
    assert schedule.due(0.0).registrations == [lost]
    assert schedule.due(1.0).registrations == []
    assert schedule.next_wake() == kept._due == 10.0
    lost._failed(UnavailableError("away"), 1.0)
    assert schedule.tried(lost), "must wake the loop, which sleeps until 10.0"
    assert schedule.next_wake() == lost._due == 1.25
    assert schedule.due(1.25).registrations == [lost]
    lost._due = 20.0
    schedule.next_wake()
    assert not schedule.tried(lost)


def test_concurrent_reregistrations_do_not_delay_heartbeats(
    clock: Clock, fake: FakeRegistry, either_client: Any
) -> None:
    count, registry = CONCURRENT_REGISTRATIONS + 5, either_client.registry
    kept, *lost = [registry.register("payment", port=n, ttl=1) for n in range(1, count + 1)]
    fake.busy = True
    for each in lost:
        fake.remove(each.id, "expired")
    with clock.skipping(10):
        until(lambda: fake.registering == CONCURRENT_REGISTRATIONS)
        heartbeats_before = len(fake.heartbeats)
        until(lambda: len(fake.heartbeats) >= heartbeats_before + 3)
        assert fake.registering == CONCURRENT_REGISTRATIONS
        fake.change(lambda: setattr(fake, "busy", False))
        until(lambda: len(fake.instances) == count)
        until(lambda: all(each.state is RegistrationState.REGISTERED for each in lost))
    assert [each.name.id for each in fake.registered].count(kept.id) == 1
