"""Builds spans with the OpenTelemetry SDK and sends them to the collector, in a thread.

The event loop only appends to a bounded queue. While the queue is full, requests are not sampled.
"""

from __future__ import annotations

import logging
import struct
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from opentelemetry.context import Context
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import SpanKind, StatusCode, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from prometheus_client import CollectorRegistry, Counter

from kvstore.base.protobuf_wire import bytes_field, varint
from kvstore.extensions.tracing.flags import TracingConfig
from kvstore.extensions.tracing.requests import RequestTrace
from kvstore.store.member.stages import Stage

_LOG = logging.getLogger(__name__)
_SCOPE_NAME: Final = "kvstore"
MAX_QUEUED: Final = 2048
"""The queue length at which sampling stops. Requests in flight may still double it."""
_BATCH_SPANS: Final = 512
_BACKLOG: Final = 64
"""The queue length from which the next export starts without waiting for `_INTERVAL_S`."""
_INTERVAL_S: Final = 0.5
_EXPORT_TIMEOUT_S: Final = 10.0
_CLOSE_TIMEOUT_S: Final = 0.25
_WARNING_INTERVAL_S: Final = 600.0
"""The minimum time between warnings about rejected spans, which every export may have."""
_YIELD_S: Final = 0.0002
"""The pause after each request's spans. Without it, this thread would keep the GIL from the event
loop for a whole switch interval."""


class _Encoder(SpanProcessor):
    """Collects the encoded spans of the next export."""

    def __init__(self) -> None:
        self.spans: list[bytes] = []

    def on_end(self, span: ReadableSpan) -> None:
        self.spans.append(encode_span(span))


class Exporter:
    """Exports finished requests until it is closed."""

    def __init__(
        self, config: TracingConfig, attributes: dict[str, str], metrics: CollectorRegistry
    ) -> None:
        """`attributes` describe the member."""
        attributes = {**attributes, "service.name": config.service_name}
        if config.instance_id:
            attributes["service.instance.id"] = config.instance_id
        self._resource = Resource.create(attributes)
        self._encoder = _Encoder()
        # Only sampled requests get here.
        provider = TracerProvider(ALWAYS_ON, self._resource, shutdown_on_exit=False)
        provider.add_span_processor(self._encoder)
        self._tracer = provider.get_tracer(_SCOPE_NAME)
        self._propagator = TraceContextTextMapPropagator()
        # The propagator warns about each invalid header, so any client could flood the log.
        logging.getLogger("opentelemetry.trace.span").setLevel(logging.ERROR)
        self._exported = Counter(
            "kvstore_tracing_exported_spans", "Spans that the collector accepted.", registry=metrics
        )
        self._dropped = Counter(
            "kvstore_tracing_dropped_spans",
            "Spans lost to a failed export, a rejection by the collector or a full queue.",
            registry=metrics,
        )
        self._address = config.address
        self._channel = self._new_channel()
        self._failing = False
        self._next_warning_at = 0.0
        self._queue: deque[tuple[RequestTrace, Stage | None]] = deque()
        self._closing = threading.Event()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="tracing", daemon=True)
        self._thread.start()

    def _new_channel(self) -> Any:
        return grpc.insecure_channel(f"dns:///{self._address}")

    def admit(self) -> bool:
        if len(self._queue) < MAX_QUEUED:
            return True
        self._dropped.inc()
        return False

    def put(self, request: RequestTrace, stage: Stage | None) -> None:
        if len(self._queue) < 2 * MAX_QUEUED:
            self._queue.append((request, stage))
        else:
            self._dropped.inc(1 if stage else 1 + len(request.stages))

    def close(self) -> None:
        """Exports the queued spans for at most `_CLOSE_TIMEOUT_S`, and discards the rest."""
        self._closing.set()
        self._thread.join(0 if self._failing else _CLOSE_TIMEOUT_S)
        self._closed = True
        self._channel.close()  # cancels an export in flight
        self._thread.join(_CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        closing = False
        while not closing:
            closing = self._closing.wait(_INTERVAL_S)
            while self._queue and not self._closed:
                try:
                    self._export_batch()
                except Exception:
                    if not self._closed:
                        _LOG.exception("cannot export spans; please report this error")
                if self._failing or (len(self._queue) < _BACKLOG and not closing):
                    break

    def _export_batch(self) -> None:
        spans = self._encoder.spans = []
        while self._queue and len(spans) < _BATCH_SPANS and not self._closed:
            request, stage = self._queue.popleft()
            if stage is None:
                self._build_request(request)
            else:
                self._build_stage(request, stage)
            if not self._closing.is_set():
                time.sleep(_YIELD_S)
        try:
            export = self._channel.unary_unary(EXPORT_METHOD)
            response = export(encode_request(self._resource, _SCOPE_NAME, spans), _EXPORT_TIMEOUT_S)
        except grpc.RpcError as error:
            self._dropped.inc(len(spans))
            if not (self._failing or self._closed):
                _LOG.warning(
                    "cannot export spans to %s: %s; they are dropped until an OTLP gRPC receiver "
                    "responds at --distributed-tracing-address",
                    self._address,
                    error.code().name,
                )
            self._failing = True
            if error.code() is grpc.StatusCode.UNAVAILABLE and not self._closing.is_set():
                # A new channel looks the name up immediately. This one may wait for two minutes.
                self._channel.close()
                self._channel = self._new_channel()
        else:
            self._count_response(response, len(spans))
            if self._failing:
                _LOG.info("exporting spans to %s again", self._address)
            self._failing = False

    def _count_response(self, response: bytes, sent: int) -> None:
        """Counts the spans of a successful export. The collector may have rejected some."""
        try:
            rejected, message = decode_response(response)
        except DecodeError:
            rejected, message = sent, "the response is not an OTLP message"
        rejected = min(rejected, sent)
        self._exported.inc(sent - rejected)
        self._dropped.inc(rejected)
        if (rejected or message) and time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + _WARNING_INTERVAL_S
            _LOG.warning(
                "the collector at %s rejected %d of %d spans and reported %.300r; check its "
                "limits and its log",
                self._address,
                rejected,
                sent,
                message,
            )

    def _build_request(self, request: RequestTrace) -> None:
        span = self._tracer.start_span(
            request.name,
            self._propagator.extract(request.parent),
            SpanKind.SERVER,
            request.attributes,
            start_time=request.unix_ns(request.began),
        )
        if request.failed:
            span.set_status(StatusCode.ERROR)
        span.end(request.unix_ns(request.ended))
        request.span_context = set_span_in_context(span)
        for stage in request.stages:
            self._build_stage(request, stage)

    def _build_stage(self, request: RequestTrace, stage: Stage) -> None:
        parent = request.span_context
        if not isinstance(parent, Context):  # the request's own span was dropped
            self._dropped.inc()
            return
        began = request.unix_ns(stage.began)
        span = self._tracer.start_span(
            stage.name, parent, attributes=stage.attributes, start_time=began
        )
        if stage.failed:
            span.set_status(StatusCode.ERROR)
        span.end(request.unix_ns(stage.ended))


# ---- otlp ---------------------------------------------------------------------------------------
# Encodes spans as an OTLP `ExportTraceServiceRequest`, and decodes the response.
#
# OpenTelemetry's own exporter cannot be used. It needs `opentelemetry-proto`, and `xds-protos` (the
# `mesh` extra) installs an older, incompatible copy of the same files over it.


EXPORT_METHOD: Final = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
_TIMES: Final = struct.Struct("<BQBQ")


def _number(field: int, value: int) -> bytes:
    return varint(field << 3) + varint(value)


def _text(field: int, value: str) -> bytes:
    return bytes_field(field, value.encode(errors="replace"))


def _attributes(field: int, attributes: Mapping[str, object]) -> bytes:
    """Encodes a repeated `KeyValue` field, whose values are integers or strings."""
    return b"".join(
        bytes_field(
            field,
            _text(1, key)
            + bytes_field(2, _number(3, value) if type(value) is int else _text(1, str(value))),
        )
        for key, value in attributes.items()
    )


def encode_span(span: ReadableSpan) -> bytes:
    """Returns an encoded `Span` message."""
    context, parent = span.context, span.parent
    assert context is not None
    return b"".join(
        (
            bytes_field(1, context.trace_id.to_bytes(16)),
            bytes_field(2, context.span_id.to_bytes(8)),
            _text(3, context.trace_state.to_header()),
            b"" if parent is None else bytes_field(4, parent.span_id.to_bytes(8)),
            _text(5, span.name),
            _number(6, span.kind.value + 1),  # OTLP reserves 0 for "unspecified"
            _TIMES.pack(7 << 3 | 1, span.start_time, 8 << 3 | 1, span.end_time),
            _attributes(9, span.attributes or {}),
            bytes_field(15, _number(3, span.status.status_code.value)),
        )
    )


def encode_request(resource: Resource, scope_name: str, spans: Iterable[bytes]) -> bytes:
    """Returns an export request for encoded spans."""
    scope_spans = bytes_field(1, _text(1, scope_name)) + b"".join(
        bytes_field(2, span) for span in spans
    )
    return bytes_field(
        1, bytes_field(1, _attributes(1, resource.attributes)) + bytes_field(2, scope_spans)
    )


def decode_response(response: bytes) -> tuple[int, str]:
    """Returns the number of rejected spans and the message in the field `partial_success`. A
    message without rejected spans is a warning. Raises DecodeError."""
    partial_success = _field(response, 1, b"")
    return _field(partial_success, 1, 0), _field(partial_success, 2, b"").decode(errors="replace")


def _field[T](message: bytes, number: int, default: T) -> T:
    """Returns the value of a field that has the type of `default`."""
    value = default
    fields: Any = UnknownFieldSet(Empty.FromString(message))  # Its type stub omits iteration.
    for each in fields:
        if each.field_number == number and isinstance(each.data, type(default)):
            value = each.data
    return value
