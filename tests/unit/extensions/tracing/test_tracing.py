"""Tests the tracing flags, the sampling decision and the stage recorder."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from hypothesis import strategies as st
from opentelemetry.trace import get_current_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvstore.errors import TIMEOUT, Code, EtcdError
from kvstore.extensions.tracing import config, requests
from kvstore.extensions.tracing.grpc_calls import trace_methods
from kvstore.extensions.tracing.requests import RequestTrace, Sampler, sampled_flag
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.server.settings import UsageError, read_settings
from kvstore.store.member.reads.read_jobs import Read
from kvstore.store.member.stages import Stage, StageRecorder, TraceScope, current_traces
from kvstore.store.statemachine import StateView
from kvstore.store.statemachine.command import CommandKind, encode
from raft.types import Entry, EntryKind
from tests.support.event_loops import run_simulated
from tests.support.sizes import for_examples

ENABLE = "--enable-distributed-tracing"
HEADER = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Sink:
    def admit(self) -> bool:
        return True

    def put(self, request: RequestTrace, stage: Stage | None) -> None:
        pass


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("sampling-rate=-1", "from 0 to 1000000"),
        ("sampling-rate=1000001", "from 0 to 1000000"),
        ("address=http://collector:4317", "host:port"),
        ("address=collector", "host:port"),
        ("address=collector:70000", "host:port"),
    ],
)
def test_invalid_flags(flag: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        config.configure_tracing(read_settings([ENABLE, f"--distributed-tracing-{flag}"], {}), [])


def test_missing_sdk_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "find_spec", lambda _name: None)
    with pytest.raises(UsageError, match="requires the tracing extra"):
        config.configure_tracing(read_settings([ENABLE], {}), [])


def test_flag_without_tracing_warns() -> None:
    notes: list[str] = []
    given_flags = read_settings(["--distributed-tracing-sampling-rate=5"], {})
    assert config.configure_tracing(given_flags, notes) is None
    assert notes == [f"--distributed-tracing-sampling-rate has no effect without {ENABLE}"]


def test_the_caller_decides_before_the_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    never, always = Sampler(0, Sink()), Sampler(10**6, Sink())
    assert never.sample({"traceparent": HEADER}) is not None
    assert always.sample({"traceparent": HEADER[:-1] + "0"}) is None
    assert never.sample({"traceparent": "invalid"}) is None
    root = always.sample({"traceparent": "invalid"})
    assert root is not None
    assert root.parent == {}
    monkeypatch.setattr(requests, "random", random.Random(1).random)
    tenth = Sampler(100_000, Sink())
    assert 900 < sum(tenth.sample({}) is not None for _ in range(10_000)) < 1100


@for_examples(
    30, 300, st.integers(0, len(HEADER)), st.integers(0, 2), st.text("0123fF-x", max_size=3)
)
def test_traceparent_is_parsed_like_the_sdk(at: int, removed: int, inserted: str) -> None:
    header = HEADER[:at] + inserted + HEADER[at + removed :]
    extracted = TraceContextTextMapPropagator().extract({"traceparent": header})
    parent = get_current_span(extracted).get_span_context()
    assert sampled_flag(header) == (parent.trace_flags.sampled if parent.is_valid else None)


def test_scope_is_not_inherited_by_tasks_or_callbacks() -> None:
    async def main() -> None:
        seen: list[Any] = []

        async def look() -> None:
            seen.append(current_traces())

        trace = RequestTrace(Sink(), {})
        with TraceScope((trace,)):
            asyncio.get_running_loop().call_soon(lambda: seen.append(current_traces()))
            await asyncio.create_task(look())
            await look()
        await look()
        assert seen == [(), (), (trace,), ()]

    run_simulated(main())


def test_traced_read_keeps_its_priority() -> None:
    async def main() -> None:
        read = Read(StateView.hash, lambda _result, _error: None, has_memory=True)
        with TraceScope((RequestTrace(Sink(), {}),)):
            traced = StageRecorder(lambda: False).read(read)
        assert traced is not read
        assert traced.has_memory

    run_simulated(main())


@pytest.mark.parametrize("outcome", ["late fsync", "snapshot", "timeout"])
def test_recorder_releases_every_write(outcome: str) -> None:
    async def main() -> None:
        recorder, trace = StageRecorder(lambda: False), RequestTrace(Sink(), {})
        data = encode(CommandKind.PUT, 7, b"")
        entry = Entry(index=5, term=1, kind=EntryKind.NORMAL, data=data)
        with TraceScope((trace,)):
            done = recorder.write(data, lambda _result, _error: None)
        for _ in range(2):  # the second time after a leader change
            recorder.proposed([(7, data)], False)
        if outcome == "timeout":
            done(None, TIMEOUT)
            expected = ["queue", "replicate"]
        else:
            recorder.committed([entry])
            recorder.applied(5)
            expected = ["queue", "replicate", "apply"]
        if outcome == "late fsync":
            written = recorder.writing([entry])
            assert written is not None
            written(1.0, 2.0)
            expected.append("fsync")
        elif outcome == "snapshot":
            assert recorder.writing([Entry(index=9, term=1, kind=entry.kind, data=b"")]) is None
        assert [stage.name for stage in trace.stages] == expected
        assert trace.stages[-1].failed == (outcome == "timeout")
        assert len(recorder) == 0

    run_simulated(main())


@pytest.mark.parametrize("code", [Code.OK, Code.CANCELLED, TIMEOUT.code])
def test_a_traced_handler_gets_the_call_that_the_audit_log_observes(code: Code) -> None:
    handled: list[Call] = []
    observed: list[Call] = []
    finished: list[RequestTrace] = []

    class Recording(Sink):
        def put(self, request: RequestTrace, stage: Stage | None) -> None:
            finished.append(request)

    class Silent(Call):
        def _send(self, body: bytes, error: EtcdError | None) -> None:
            pass

    async def main() -> None:
        table = MethodTable()
        table.unary("/etcdserverpb.KV/Put", handled.append)
        trace_methods(table, Sampler(0, Recording()))
        method: Any = table.get("/etcdserverpb.KV/Put")
        call = Silent(b"", {"traceparent": HEADER}, "peer", None)
        call.observer = lambda source, _body, _error: observed.append(source)
        method.handler(call)
        if code is Code.CANCELLED:
            call.cancel()
        elif code is Code.OK:
            handled[0].reply(b"")
        else:
            handled[0].fail(TIMEOUT)
        assert handled == observed == [call]
        assert [each.attributes["rpc.grpc.status_code"] for each in finished] == [code]

    run_simulated(main())
