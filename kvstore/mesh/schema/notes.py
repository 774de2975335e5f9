"""Parses the `kvstore/` annotations, which configure gateway features that Istio has no fields
for."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.base.documents import Place
from kvstore.base.values import BadValueError, parse_size
from kvstore.mesh.gateway import EdgeNotes, Rate
from kvstore.mesh.limits import NUMBER_MAX, SENTENCE_CHARS_MAX
from kvstore.mesh.model import Kind
from kvstore.mesh.schema.fields import Reader
from kvstore.mesh.schema.leaves import one_line

__all__ = ("NOTES", "PREFIX", "Note", "read_notes")

PREFIX: Final = "kvstore/"
_RATE: Final = re.compile(r"([0-9]{1,10})\s*(?:/|per)\s*(second|minute|hour)")
_LENGTHS_MS: Final = {"second": 1_000, "minute": 60_000, "hour": 3_600_000}
_PARAMETER: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HEADER: Final = re.compile(r"[a-z0-9_-]{1,64}")
_OTHER_HEADERS: Final = ("host", "connection", "content-length", "content-type", "cookie", "te")
"""Reserved headers that cannot carry an API key."""
_USUAL: Final = "the service is under maintenance; try again later"
_TRUTHS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


def _open(text: str) -> dict[str, Any]:
    if text.lower() in _TRUTHS:
        return {"is_open": _TRUTHS[text.lower()]}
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
    if not _HEADER.fullmatch(name) or name in _OTHER_HEADERS:
        raise ValueError(f"header {name!r:.50} cannot carry an API key; use a name such as apikey")
    return {"key_header": name}


def _maintenance(text: str) -> dict[str, Any]:
    text = one_line(text.strip())
    if (truth := _TRUTHS.get(text.lower())) is not None:
        text = _USUAL if truth else ""
    if len(text) > SENTENCE_CHARS_MAX:
        raise ValueError(
            f"message is too long: {len(text)} characters (maximum {SENTENCE_CHARS_MAX})"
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
    most = int(found[1]) if found else 0
    if not found or not 0 < most <= NUMBER_MAX:
        raise ValueError(
            f"invalid rate limit {text:.40}; expected a rate such as 10/second, 100/minute or "
            "1000/hour"
        )
    return Rate(most, _LENGTHS_MS[found[2]])


class Note(NamedTuple):
    """The parser and documentation of one annotation."""

    parse: Callable[[str], dict[str, Any]]
    """Returns keyword arguments for `EdgeNotes`. Raises `ValueError`."""
    value: str
    text: str


NOTES: Final[Mapping[str, Note]] = {
    "open": Note(
        _open,
        "`true`, `false`, route names",
        "routes that need no API key: `true` means all; `false` requires a key even at an open "
        "gateway",
    ),
    "key-parameter": Note(
        _key_parameter,
        "a name: `api_key`",
        "also accept the API key in this query parameter, for browser WebSockets. The parameter "
        "and `x-api-key` are removed before forwarding",
    ),
    "key-header": Note(
        _key_header,
        "a name: `apikey`, `authorization`",
        "also accept the API key in this header, with or without `Bearer`. The header and "
        "`x-api-key` are removed before forwarding",
    ),
    "maintenance": Note(
        _maintenance,
        "a message",
        "respond with 503 and this message, also on routes of other resources that target these "
        "hosts",
    ),
    "max-body": Note(
        _size,
        "a size: `10MB`",
        "reject larger requests with 413. A body of unknown length is buffered in full; gRPC "
        "streams and WebSockets are not limited",
    ),
    "limit": Note(
        lambda text: {"limit": _rate(text)},
        "a rate: `100/second`, `/minute`, `/hour`",
        "total rate limit per gateway for this resource's routes that need no API key; excess "
        "requests get 429",
    ),
    "limit-by-address": Note(
        lambda text: {"limit_by_address": _rate(text)},
        "a rate: `20/minute`",
        "the same per client address (per /64 for IPv6)",
    ),
}
"""All annotations, by name without the `kvstore/` prefix."""
_WITH_NOTES: Final = (Kind.VIRTUAL_SERVICE, Kind.HTTP_ROUTE, Kind.GRPC_ROUTE)


def read_notes(kind: Kind, annotations: Place | None, reader: Reader) -> EdgeNotes:
    """Parses a resource's annotations. Errors carry the annotation's source location."""
    found: dict[str, Any] = {}
    given = annotations.pairs() if annotations is not None and not annotations.is_empty else {}
    for name, place in given.items():
        if not name.startswith(PREFIX):
            continue
        reader.enter(place)
        short = name.removeprefix(PREFIX)
        note = NOTES.get(short)
        if note is None:
            near = difflib.get_close_matches(short[:40], NOTES, 1)
            hint = (
                f"did you mean {PREFIX}{near[0]}?" if near else f"valid names: {', '.join(NOTES)}"
            )
            reader.warn(place, f"unknown annotation {name:.60}; {hint}")
        elif kind not in _WITH_NOTES:
            reader.warn(
                place, f"annotation has no effect on kind {kind}; set it on a VirtualService"
            )
        else:
            found |= _parsed(place, note)
    return EdgeNotes(**found)


def _parsed(place: Place, note: Note) -> dict[str, Any]:
    return place.read(lambda each: note.parse(each.text()))
