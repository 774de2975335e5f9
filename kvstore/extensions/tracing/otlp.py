"""Encodes spans as an OTLP `ExportTraceServiceRequest`.

OpenTelemetry's own exporter cannot be used. It needs `opentelemetry-proto`, and `xds-protos` (the
`mesh` extra) installs an older, incompatible copy of the same files over it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan

__all__ = ("EXPORT_METHOD", "encode_request", "encode_span")

EXPORT_METHOD: Final = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
_TIMES: Final = struct.Struct("<BQBQ")


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _number(field: int, value: int) -> bytes:
    return _varint(field << 3) + _varint(value % 2**64)


def _bytes(field: int, value: bytes) -> bytes:
    return _varint(field << 3 | 2) + _varint(len(value)) + value


def _text(field: int, value: str) -> bytes:
    return _bytes(field, value.encode(errors="replace"))


def _attributes(field: int, attributes: Mapping[str, object]) -> bytes:
    """Encodes a repeated `KeyValue` field, whose values are integers or strings."""
    return b"".join(
        _bytes(
            field,
            _text(1, key)
            + _bytes(2, _number(3, value) if type(value) is int else _text(1, str(value))),
        )
        for key, value in attributes.items()
    )


def encode_span(span: ReadableSpan) -> bytes:
    """Returns an encoded `Span` message."""
    context, parent = span.context, span.parent
    assert context is not None
    return b"".join(
        (
            _bytes(1, context.trace_id.to_bytes(16)),
            _bytes(2, context.span_id.to_bytes(8)),
            _text(3, context.trace_state.to_header()),
            b"" if parent is None else _bytes(4, parent.span_id.to_bytes(8)),
            _text(5, span.name),
            _number(6, span.kind.value + 1),  # OTLP reserves 0 for "unspecified"
            _TIMES.pack(7 << 3 | 1, span.start_time, 8 << 3 | 1, span.end_time),
            _attributes(9, span.attributes or {}),
            _bytes(15, _number(3, span.status.status_code.value)),
        )
    )


def encode_request(resource: Resource, scope_name: str, spans: Iterable[bytes]) -> bytes:
    """Returns an export request for encoded spans."""
    scope_spans = _bytes(1, _text(1, scope_name)) + b"".join(_bytes(2, span) for span in spans)
    return _bytes(1, _bytes(1, _attributes(1, resource.attributes)) + _bytes(2, scope_spans))
