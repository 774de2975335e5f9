"""A fuzz target for the W3C `traceparent` header."""

from __future__ import annotations

from opentelemetry.trace import get_current_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvstore.extensions.tracing.requests import sampled_flag
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_IDS = b"0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331"


def _traceparent(data: bytes) -> None:
    """The SDK builds the span later, so it must accept every header that the sampler accepts."""
    header = data.decode("latin-1")
    sampled = sampled_flag(header)
    if sampled is not None:
        context = TraceContextTextMapPropagator().extract({"traceparent": header})
        parent = get_current_span(context).get_span_context()
        assert parent.is_valid
        assert parent.trace_flags.sampled == sampled


TARGETS = (
    Target(
        "traceparent header",
        stateless(_traceparent),
        (),
        lambda: [b"00-" + _IDS + b"-01", b"00-" + _IDS + b"-00", b"01-" + _IDS + b"-03-more"],
        (b"ff", b"-", b"0" * 16),
        rejects=False,
    ),
)
