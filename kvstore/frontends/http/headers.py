"""Header and parameter parsing shared by the HTTP APIs."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from multidict import MultiMapping

from kvstore.frontends.http.request import Request

_LIST_CHARS_MAX: Final = 4096
"""The rest of a longer list in a header is ignored."""
_QUALITY: Final = re.compile(r";\s*q\s*=\s*([0-9]*\.?[0-9]+)?")


def header_list(headers: MultiMapping[str], name: str) -> str:
    """Returns a comma-separated list, which may span several header lines, in lower case."""
    return ",".join(headers.getall(name, ()))[:_LIST_CHARS_MAX].lower()


def parse_unsigned(text: str, *, digits: int = 19) -> int | None:
    """Parses a non-negative integer of at most `digits` digits. Returns None for anything else."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= digits else None


def content_type(request: Request) -> str:
    """Returns the body's media type in lower case and without parameters, or "" if there is
    none."""
    return request.headers.get("Content-Type", "").partition(";")[0].strip().lower()


def is_json(kind: str) -> bool:
    """Returns whether a media type is JSON."""
    return kind == "application/json" or kind.endswith("+json")


def accepts_gzip(request: Request) -> bool:
    """Returns whether the client accepts gzip responses, and does not prefer uncompressed ones."""
    return request.parse_headers(_accepts_gzip)


def _accepts_gzip(headers: MultiMapping[str]) -> bool:
    return _lists_gzip(header_list(headers, "Accept-Encoding"))


@lru_cache(maxsize=16)
def _lists_gzip(encodings: str) -> bool:
    qualities = dict(accepted_types(encodings))
    quality = qualities.get("gzip", qualities.get("x-gzip"))
    if quality is None:
        return qualities.get("*", 0) > qualities.get("identity", 1)
    return quality > 0 and quality >= qualities.get("identity", 0)


def quality_of(accept: str, kind: str) -> float:
    """Returns the quality value of the most specific range that matches a media type, or 0."""
    ranges = {kind: 2, f"{kind.partition('/')[0]}/*": 1, "*/*": 0}
    matches = [(ranges[each], value) for each, value in accepted_types(accept) if each in ranges]
    return max(matches, default=(0, 0.0))[1]


def accepted_types(accept: str) -> Iterator[tuple[str, float]]:
    """Yields the media types in an Accept header with their quality values, from 0 to 1."""
    for part in accept[:_LIST_CHARS_MAX].lower().split(","):
        found = _QUALITY.search(part)
        yield part.partition(";")[0].strip(), float(found[1] or 0) if found else 1.0
