"""Decodes the spans that an `OtlpCollector` has received."""

from __future__ import annotations

from typing import Any, NamedTuple

from tests.support.external.collectors import OtlpCollector
from tests.support.time_limits import until

__all__ = ("Span", "received_spans", "wait_for_trace")


class Span(NamedTuple):
    name: str
    trace_id: str
    span_id: str
    parent_id: str
    began_s: float
    duration_s: float
    attributes: dict[str, Any]
    resource: dict[str, Any]
    message: Any


def _attributes(pairs: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in pairs}


def received_spans(collector: OtlpCollector) -> list[Span]:
    # These classes come from xds-protos. Its field names are old, but the wire format is the same.
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

    return [
        Span(
            span.name,
            span.trace_id.hex(),
            span.span_id.hex(),
            span.parent_span_id.hex(),
            span.start_time_unix_nano / 1e9,
            (span.end_time_unix_nano - span.start_time_unix_nano) / 1e9,
            _attributes(span.attributes),
            _attributes(group.resource.attributes),
            span,
        )
        for message in list(collector.messages)
        for group in ExportTraceServiceRequest.FromString(message).resource_spans
        for scope in group.instrumentation_library_spans
        for span in scope.spans
    ]


def wait_for_trace(collector: OtlpCollector, trace_id: str, *names: str) -> dict[str, Span]:
    """Waits until a trace has spans with these names. Returns all its spans by name."""

    def spans() -> dict[str, Span]:
        return {span.name: span for span in received_spans(collector) if span.trace_id == trace_id}

    until(lambda: spans().keys() >= set(names), f"the spans {names} of trace {trace_id}")
    return spans()
