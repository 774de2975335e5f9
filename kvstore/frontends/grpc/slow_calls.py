"""Describes unary calls for the log of slow requests."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from kvstore.base.protobuf_wire import read_varint
from kvstore.frontends.grpc.call import Call, Method, MethodTable
from kvstore.frontends.grpc.service import message_types

HEAD_BYTES: Final = 1024
"""The start of a request that is retained to describe it. Keys precede their values."""
_LOGGED_FIELDS: Final = re.compile(
    r"etcdserverpb\.\w+\.(key|range_end)|kvstore\.registry\.v1\.(ServiceName|InstanceName)\.\w+"
)


def record_slow_call(
    table: MethodTable,
    api: str,
    method: Method,
    call: Call,
    took_s: float,
    head: bytes,
    request_bytes: int,
    response: bytes | None,
) -> None:
    """Logs a call, unless its method waits by design."""
    if method.path not in table.waiting:
        table.slow_requests.record(
            took_s,
            api,
            call.peer,
            call.principal.user if call.principal else "",
            f"{method.service.rpartition('.')[2]}/{method.name}",
            _targets(message_types(method.path)[0].DESCRIPTOR, head[:HEAD_BYTES]),
            request_bytes,
            None if response is None else len(response),
        )


def _targets(descriptor: Any, data: bytes) -> Iterator[dict[str, bytes]]:
    """Yields the logged fields of each nested message. Unlike protobuf's parser, it accepts a
    truncated message."""
    target, at = {}, 0
    while at < len(data):
        tag, at = read_varint(data, at, len(data))
        length, at = read_varint(data, at, len(data))
        if tag & 7:  # not a number
            field = descriptor.fields_by_number.get(tag >> 3) if tag < 1 << 31 else None
            if tag & 7 != 2 or field is None:
                break
            content, at = data[at : at + length], at + length
            if field.message_type is not None:
                yield from _targets(field.message_type, content)
            elif _LOGGED_FIELDS.fullmatch(field.full_name):
                target[field.name] = content
    yield target
