"""Encodes the CheckResponse messages that allow or deny a gateway request.

The rate limit headers are those of draft-ietf-httpapi-ratelimit-headers-06.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Final

from kvstore.base.protobuf_wire import varint
from kvstore.extensions.mesh.quotas.records import UNIT_NAMES, Plan
from kvstore.frontends.grpc.encoding import serialize
from kvstore.pb import authorization_pb2 as pb

AHEAD_MAX: Final = 100
"""Maximum requests per API key that a gateway thread may admit without waiting for a check."""
KEY_HEADER: Final = "x-api-key"
_OVERWRITE: Final = 2
"""The append action that overwrites existing headers of the same name."""
_UNAUTHENTICATED: Final = 16
_DENIED: Final = 7


def unit_of(length_ms: int) -> str:
    """Returns the name of a window length, such as `minute`."""
    return UNIT_NAMES.get(length_ms, "")


def _option(name: str, value: str) -> pb.HeaderValueOption:
    header = pb.HeaderValue(key=name, value=value)
    return pb.HeaderValueOption(header=header, append_action=_OVERWRITE)


def base_headers(client: str, plan: Plan) -> bytes:
    """Encodes the part of `OkHttpResponse` that is the same for all of a client's allowed
    requests."""
    response = pb.OkHttpResponse(
        headers=[_option("x-api-client", client), _option("x-api-plan", plan.name)],
        headers_to_remove=[KEY_HEADER],
    )
    if plan.limits:
        policy = ", ".join(f"{each.most};w={each.length_ms // 1000}" for each in plan.limits)
        response.response_headers_to_add.append(_option("ratelimit-policy", policy))
    return serialize(response)


def _numeric_header(name: bytes, number: int) -> bytes:
    """Encodes a per-request header as an `OkHttpResponse` field.

    This is done by hand because protobuf would take as long as the rest of the check.
    """
    text = b"%d" % number
    size = len(name) + len(text) + 4
    return b"\x32%c\x0a%c\x0a%c%b\x12%c%b\x18\x02" % (
        *(size + 4, size),
        *(len(name), name, len(text), text),
    )


def limit_header(limit: int) -> bytes:
    """Encodes the `ratelimit-limit` header."""
    return _numeric_header(b"ratelimit-limit", limit)


def remaining_headers(remaining: int, reset_s: int) -> bytes:
    """Encodes the `ratelimit-remaining` and `ratelimit-reset` headers."""
    return _numeric_header(b"ratelimit-remaining", remaining) + _numeric_header(
        b"ratelimit-reset", reset_s
    )


def allowed(body: bytes) -> bytes:
    """Wraps an encoded `OkHttpResponse` in a CheckResponse."""
    return b"\x1a" + varint(len(body)) + body


def _dynamic_metadata(**notes: pb.Notes.Value) -> bytes:
    response = pb.CheckResponse(dynamic_metadata=pb.Notes(fields=notes))
    return serialize(response)


def client_metadata(client: str, plan: Plan) -> bytes:
    """Encodes the dynamic metadata that identifies the client, for the gateway's access log and
    later requests."""
    text = pb.Notes.Value
    return _dynamic_metadata(client=text(string_value=client), plan=text(string_value=plan.name))


UNLIMITED: Final = _dynamic_metadata(unlimited=pb.Notes.Value(number_value=1))
"""Dynamic metadata indicating that any rate limit headers in the response come from the upstream
service."""


@lru_cache(maxsize=AHEAD_MAX)
def ahead_metadata(calls: int) -> bytes:
    """Encodes the dynamic metadata that lets the gateway admit the next `calls` requests without
    waiting (see `kvstore/extensions/mesh/envoy/gateway/keys.py`).

    Cached, because every metered response needs it.
    """
    return _dynamic_metadata(ahead=pb.Notes.Value(number_value=calls))


def denied(status: int, error: str, message: str, do: str, **headers: str) -> bytes:
    """Encodes a denial with an error message and a remedy. Underscores in `headers` names become
    hyphens."""
    body = {"error": error, "message": message, "do": do}
    all_headers = {"content-type": "application/json", **headers}
    response = pb.CheckResponse(
        status=pb.Status(code=_UNAUTHENTICATED if status == 401 else _DENIED),
        denied_response=pb.DeniedHttpResponse(
            status=pb.HttpStatus(code=status),
            headers=[_option(name.replace("_", "-"), text) for name, text in all_headers.items()],
            body=json.dumps(body, ensure_ascii=False) + "\n",
        ),
    )
    return serialize(response)
