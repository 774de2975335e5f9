"""Tests for the generator's loops against an in-process server."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter

import pytest

from benchmarks import calls
from benchmarks.generator import requests, unary
from benchmarks.generator.caller import Caller, CallError
from benchmarks.generator.connection import Connection
from benchmarks.generator.jobs import Job
from benchmarks.generator.leases import LeaseRenewer
from benchmarks.generator.requests import Method, Space, draw
from benchmarks.generator.steady import FixedRateLoad
from kvstore.pb import rpc_pb2
from tests.unit.benchmarks.responder import Responder

MESSAGE = bytes(40)


@contextmanager
def responding(status: bytes = b"0") -> Iterator[Responder]:
    responder = Responder(MESSAGE, status)
    thread = threading.Thread(target=responder.serve)
    thread.start()
    try:
        yield responder
    finally:
        responder.stop()
        thread.join()


@pytest.fixture(autouse=True)
def _few_requests_are_made_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prebuilds 2,000 requests instead of 100,000, to keep the tests fast."""
    monkeypatch.setattr(requests, "_DRAWN", 2_000)


def job(port: int, method: Method, **other: object) -> Job:
    values: dict[str, object] = {
        "kind": "unary", "ports": [port], "connections": 2, "inflight": 16,
        "seconds": 0.2, "warmup_s": 0.05, "methods": [method.to_json()], "keys": 1000,
    }  # fmt: skip
    return Job(**(values | other))  # type: ignore[arg-type]


@pytest.mark.no_pauses("calls must complete within a measurement of 0.2 s")
def test_each_call_completes_and_is_counted_once() -> None:
    with responding() as responder:
        done = unary.run(job(responder.port, calls.put(100)))
    assert done.failures == {}
    assert done.calls == done.writes == responder.calls
    assert 0 < done.count <= done.calls
    assert done.received_bytes == done.calls * (len(MESSAGE) + 5)
    assert set(done.latency_ms) == {"p50", "p90", "p99", "p999", "max"}


@pytest.mark.no_pauses("calls must complete within a measurement of 0.2 s")
def test_flow_control_windows_are_respected_and_replenished() -> None:
    """Sends sixteen 16 KB requests on a connection with an initial window of 64 KB."""
    with responding() as responder:
        done = unary.run(job(responder.port, calls.put(16 * 1024), connections=1))
    assert done.failures == {}
    assert done.calls == responder.calls > 16


def test_run_stops_when_key_space_is_exhausted() -> None:
    with responding() as responder:
        done = unary.run(job(responder.port, calls.put(100), keys=100, step=1, seconds=30.0))
    assert done.calls == responder.calls == 100
    assert done.seconds < 20


def test_error_status_is_recorded_as_failure() -> None:
    with responding(b"14") as responder:
        done = unary.run(job(responder.port, calls.put(100)))
        assert set(done.failures) == {"grpc-status 14: "}
        assert done.latency_ms == {}
        with Caller(responder.port) as call, pytest.raises(CallError, match="grpc-status 14"):
            call("/a.B/C", b"")


def test_caller_returns_the_response() -> None:
    with responding() as responder, Caller(responder.port) as call:
        assert call("/a.B/C", b"") == MESSAGE
        assert call("/a.B/C", bytes(20_000)) == MESSAGE


def test_fixed_rate_load_groups_latencies_by_phase() -> None:
    with responding() as responder:
        connection = Connection(responder.port)
        began = perf_counter()
        steady = FixedRateLoad(connection, draw([calls.put(100)], Space(10)), rate=1000)
        for phase in ("without", "with"):
            steady.begin(phase)
            enough = connection.sent + 50
            while connection.sent < enough:
                steady.pump(steady.send_due(), [])
            steady.drain()
        took_s = perf_counter() - began
        steady.collect()
        connection.close()
    counts = {phase: len(found) for phase, found in steady.phases.items()}
    assert sum(counts.values()) == connection.sent == responder.calls
    assert connection.sent <= 1 + 1000 * took_s, "sent faster than the rate"
    assert counts["without"] >= 50
    assert counts["with"] >= 50


def test_late_call_is_timed_from_its_scheduled_time() -> None:
    with responding() as responder:
        connection = Connection(responder.port)
        steady = FixedRateLoad(connection, draw([calls.put(100)], Space(10)), rate=100)
        # Simulate a server that stalls for 0.1 s.
        time.sleep(0.1)
        steady.send_due()
        steady.drain()
        steady.collect()
        connection.close()
    (latencies,) = steady.phases.values()
    assert connection.sent >= 10
    assert max(latencies) >= 0.1


def test_lease_is_lost_when_response_has_no_ttl() -> None:
    def response(lease: int, ttl_s: int) -> bytes:
        return rpc_pb2.LeaseKeepAliveResponse(ID=lease, TTL=ttl_s).SerializeToString()

    with responding() as responder:
        renewer = LeaseRenewer(responder.port)
        for lease in (7, 8):
            renewer.renew(lease, owner=0)
        renewer.on_response(response(7, 300))
        assert (renewer.expired, set(renewer.waiting)) == (set(), {8})
        renewer.on_response(response(8, 0))
        assert (renewer.expired, renewer.renewed, renewer.waiting) == ({8}, 2, {})
        assert not renewer.connection.failures
        renewer.on_response(response(9, 300))
        assert renewer.connection.failures
        renewer.connection.close()


def test_job_round_trips_through_json() -> None:
    one = job(1, calls.put(100))
    assert Job.loads(one.dumps()) == one
