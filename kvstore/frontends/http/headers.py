"""Header and parameter parsing shared by the HTTP APIs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from aiohttp import web


def parse_unsigned(text: str, *, digits: int = 19) -> int | None:
    """Parses a non-negative integer of at most `digits` digits. Returns None for anything else."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= digits else None


def content_type(request: web.Request) -> str:
    """Returns the body's media type in lower case and without parameters, or "" if there is
    none."""
    return request.headers.get("Content-Type", "").partition(";")[0].strip().lower()


def is_json(kind: str) -> bool:
    """Returns whether a media type is JSON."""
    return kind == "application/json" or kind.endswith("+json")


def accepts_gzip(request: web.Request) -> bool:
    """Returns whether the client accepts gzip responses."""
    return "gzip" in request.headers.get("Accept-Encoding", "").lower()


def accepted_types(accept: str) -> Iterator[tuple[str, float]]:
    """Yields the media types in an Accept header with their quality values, from 0 to 1."""
    for part in accept.lower().split(","):
        kind, *parameters = (each.strip() for each in part.split(";"))
        yield kind, _quality(parameters)


def _quality(parameters: Sequence[str]) -> float:
    for each in parameters:
        name, _, value = each.partition("=")
        if name.strip() == "q":
            try:
                return float(value)
            except ValueError:
                return 0.0
    return 1.0
