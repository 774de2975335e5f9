"""Renders metrics in the Prometheus text format or OpenMetrics, as the scraper requests.

The client library takes 40 µs per line, and a scrape has over a thousand lines, one per method
and status code. The renderer caches each line's name and labels, which never change.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from prometheus_client import Metric
from prometheus_client.samples import Sample

from kvstore.frontends.http.headers import header_list, quality_of
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response

TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"

_TEXT_TYPES: Final = {"unknown": "untyped", "info": "gauge", "stateset": "gauge"}


def negotiate_type(accept: str) -> str:
    """Returns the content type for an Accept header: OpenMetrics if the scraper prefers it,
    otherwise text."""
    quality = quality_of(accept, "application/openmetrics-text")
    is_named = quality > 0 and "application/openmetrics-text" in accept.lower()
    return OPENMETRICS if is_named and quality >= quality_of(accept, "text/plain") else TEXT


class Exposition:
    """Renders the metrics of one registry."""

    def __init__(self) -> None:
        self._prefixes: dict[tuple[str, ...], str] = {}

    def respond(self, request: Request, families: Iterable[Metric]) -> Response:
        """Returns the metric families in the format that the scraper prefers."""
        content_type = negotiate_type(header_list(request.headers, "Accept"))
        headers = {"Content-Type": content_type, "Vary": "Accept"}
        return Response(body=self.write(families, content_type), headers=headers)

    def write(self, families: Iterable[Metric], content_type: str) -> bytes:
        """Renders all metric families in the format of `content_type`."""
        openmetrics = content_type == OPENMETRICS
        lines: list[str] = []
        for family in families:
            name, kind = family.name, family.type
            text = family.documentation.replace("\\", r"\\").replace("\n", r"\n")
            if openmetrics:
                text = text.replace('"', r"\"")
            else:
                name += {"counter": "_total", "info": "_info"}.get(kind, "")
                kind = _TEXT_TYPES.get(kind, kind)
            lines += (f"# HELP {name} {text}", f"# TYPE {name} {kind}")
            lines += [self._line_prefix(each) + _number(each.value) for each in family.samples]
        lines.append("# EOF\n" if openmetrics else "")
        return "\n".join(lines).encode()

    def _line_prefix(self, sample: Sample) -> str:
        key = (sample.name, *sample.labels.values())
        prefix = self._prefixes.get(key)
        if prefix is None:
            labels = sorted(sample.labels.items())
            pairs = ",".join(f'{name}="{_escaped(text)}"' for name, text in labels)
            prefix = self._prefixes[key] = (
                f"{sample.name}{{{pairs}}} " if pairs else f"{sample.name} "
            )
        return prefix


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


def _number(value: float) -> str:
    if value == 0:
        return "0"
    if math.isfinite(value):
        return str(int(value)) if value == int(value) else repr(float(value))
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"
