"""Parses the `kvstore/` annotations, which configure gateway features that Istio has no fields
for."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.base.parsing.go_values import BadValueError, parse_size
from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.limits import NUMBER_MAX
from kvstore.extensions.mesh.resources.gateway import GatewayAnnotations, Rate
from kvstore.extensions.mesh.resources.model import Kind
from kvstore.extensions.mesh.schema.fields import Reader
from kvstore.extensions.mesh.schema.scalars import one_line

MAINTENANCE_MESSAGE_CHARS_MAX: Final = 1_000
"""Maximum length of a maintenance message."""

PREFIX: Final = "kvstore/"
_RATE: Final = re.compile(r"([0-9]{1,10})\s*(?:/|per)\s*(second|minute|hour)")
_LENGTHS_MS: Final = {"second": 1_000, "minute": 60_000, "hour": 3_600_000}
_PARAMETER: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HEADER: Final = re.compile(r"[a-z0-9_-]{1,64}")
_RESERVED_HEADERS: Final = ("host", "connection", "content-length", "content-type", "cookie", "te")
"""Reserved headers that cannot carry an API key."""
_DEFAULT_MAINTENANCE_MESSAGE: Final = "the service is under maintenance; try again later"
_BOOLEANS: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "false": False,
    "no": False,
    "off": False,
}


def _open(text: str) -> dict[str, Any]:
    if text.lower() in _BOOLEANS:
        return {"is_open": _BOOLEANS[text.lower()]}
    names = tuple(name.strip() for name in text.split(",") if name.strip())
    if not names:
        raise ValueError("expected true, false, or a comma-separated list of route names")
    return {"open_routes": names}


def _key_parameter(text: str) -> dict[str, Any]:
    name = text.strip()
    if not _PARAMETER.fullmatch(name):
        raise ValueError(f"invalid query parameter name {name!r:.50}; use a name such as api_key")
    return {"key_parameter": name}


def _key_header(text: str) -> dict[str, Any]:
    name = text.strip().lower()
    if not _HEADER.fullmatch(name) or name in _RESERVED_HEADERS:
        raise ValueError(f"header {name!r:.50} cannot carry an API key; use a name such as apikey")
    return {"key_header": name}


def _maintenance(text: str) -> dict[str, Any]:
    text = one_line(text.strip())
    if (enabled := _BOOLEANS.get(text.lower())) is not None:
        text = _DEFAULT_MAINTENANCE_MESSAGE if enabled else ""
    if len(text) > MAINTENANCE_MESSAGE_CHARS_MAX:
        raise ValueError(
            f"message is too long: {len(text)} characters (maximum {MAINTENANCE_MESSAGE_CHARS_MAX})"
        )
    return {"maintenance": text}


def _size(text: str) -> dict[str, Any]:
    try:
        size = parse_size(text)
    except BadValueError:
        size = 0
    if not 0 < size <= NUMBER_MAX:
        raise ValueError(
            f"invalid size {text:.40}; expected up to 2 GB, such as 500kB, 10MB or 10MiB"
        )
    return {"body_bytes_max": size}


def _rate(text: str) -> Rate:
    found = _RATE.fullmatch(text.strip().lower())
    requests = int(found[1]) if found else 0
    if not found or not 0 < requests <= NUMBER_MAX:
        raise ValueError(
            f"invalid rate limit {text:.40}; expected a rate such as 10/second, 100/minute or "
            "1000/hour"
        )
    return Rate(requests, _LENGTHS_MS[found[2]])


class Annotation(NamedTuple):
    """The parser and documentation of one annotation."""

    parse: Callable[[str], dict[str, Any]]
    """Returns keyword arguments for `GatewayAnnotations`. Raises `ValueError`."""
    value: str
    text: str


ANNOTATIONS: Final[Mapping[str, Annotation]] = {
    "open": Annotation(
        _open,
        "`true`, `false`, route names",
        "routes that need no API key: `true` means all; `false` requires a key even at an open "
        "gateway",
    ),
    "key-parameter": Annotation(
        _key_parameter,
        "a name: `api_key`",
        "also accept the API key in this query parameter, for browser WebSockets. The parameter "
        "and `x-api-key` are removed before forwarding",
    ),
    "key-header": Annotation(
        _key_header,
        "a name: `apikey`, `authorization`",
        "also accept the API key in this header, with or without `Bearer`. The header and "
        "`x-api-key` are removed before forwarding",
    ),
    "maintenance": Annotation(
        _maintenance,
        "a message",
        "respond with 503 and this message, also on routes of other resources that target these "
        "hosts",
    ),
    "max-body": Annotation(
        _size,
        "a size: `10MB`",
        "reject larger requests with 413. A body of unknown length is aborted at the limit; gRPC "
        "streams and WebSockets are not limited",
    ),
    "limit": Annotation(
        lambda text: {"limit": _rate(text)},
        "a rate: `100/second`, `/minute`, `/hour`",
        "total rate limit per gateway for this resource's routes that need no API key; excess "
        "requests get 429",
    ),
    "limit-by-address": Annotation(
        lambda text: {"limit_by_address": _rate(text)},
        "a rate: `20/minute`",
        "like `kvstore/limit`, but for each client address (each /64 for IPv6)",
    ),
}
"""All annotations, by name without the `kvstore/` prefix."""
_ANNOTATED_KINDS: Final = (Kind.VIRTUAL_SERVICE, Kind.HTTP_ROUTE, Kind.GRPC_ROUTE)


def read_annotations(
    kind: Kind, annotations: SourceNode | None, reader: Reader
) -> GatewayAnnotations:
    """Parses a resource's annotations. Errors carry the annotation's source location."""
    values: dict[str, Any] = {}
    entries = annotations.pairs() if annotations is not None and not annotations.is_empty else {}
    for name, node in entries.items():
        if not name.startswith(PREFIX):
            continue
        reader.enter(node)
        short = name.removeprefix(PREFIX)
        annotation = ANNOTATIONS.get(short)
        if annotation is None:
            near = difflib.get_close_matches(short[:40], ANNOTATIONS, 1)
            hint = (
                f"did you mean {PREFIX}{near[0]}?"
                if near
                else f"valid names: {', '.join(ANNOTATIONS)}"
            )
            reader.warn(node, f"unknown annotation {name:.60}; {hint}")
        elif kind not in _ANNOTATED_KINDS:
            reader.warn(
                node, f"annotation has no effect on kind {kind}; set it on a VirtualService"
            )
        else:
            values |= _parse(node, annotation)
    return GatewayAnnotations(**values)


def _parse(node: SourceNode, annotation: Annotation) -> dict[str, Any]:
    return node.read(lambda each: annotation.parse(each.text()))
