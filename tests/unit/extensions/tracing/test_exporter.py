"""Tests how the exporter counts the spans that a collector accepts and rejects."""

from __future__ import annotations

from contextlib import closing

import pytest
from prometheus_client import CollectorRegistry

from kvstore.base.protobuf_wire import bytes_field, int_field
from kvstore.extensions.tracing.exporter import Exporter
from kvstore.extensions.tracing.flags import TracingConfig
from kvstore.extensions.tracing.requests import RequestTrace
from tests.support.external.collectors import OtlpCollector
from tests.support.time_limits import until


def partial_success(rejected: int, message: bytes) -> bytes:
    return bytes_field(1, int_field(1, rejected) + bytes_field(2, message))


@pytest.mark.parametrize(
    ("response", "dropped", "warning"),
    [
        (b"", 0, ""),
        (partial_success(0, b""), 0, ""),
        (partial_success(0, b"deprecated"), 0, "rejected 0 of 1 spans and reported 'deprecated'"),
        (partial_success(1, b"too old"), 2, "rejected 1 of 1 spans and reported 'too old'"),
        (partial_success(9, b"\xff"), 2, "rejected 1 of 1 spans"),
        (b"\xff", 2, "not an OTLP message"),
    ],
)
def test_rejected_spans_are_dropped(
    response: bytes,
    dropped: int,
    warning: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvstore.extensions.tracing.exporter._INTERVAL_S", 0.01)
    collector, metrics = OtlpCollector(), CollectorRegistry()
    collector.response = response
    config = TracingConfig(collector.url.removeprefix("http://"), "kvstore", "", 0)

    def count(kind: str) -> float:
        return metrics.get_sample_value(f"kvstore_tracing_{kind}_spans_total") or 0

    try:
        with closing(Exporter(config, {}, metrics)) as exporter:
            for sent in (1, 2):
                request = RequestTrace(exporter, {})
                request.ended = request.began
                exporter.put(request, None)
                until(lambda sent=sent: count("exported") + count("dropped") == sent, "an export")
    finally:
        collector.stop()
    assert count("dropped") == dropped
    assert [warning in each for each in caplog.messages] == ([True] if warning else [])
