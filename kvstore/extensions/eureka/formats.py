"""JSON and XML output formats, assembled from fragments.

A list can have thousands of instances, so each is serialized once and cached. A format supplies the
text before, between and after them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

from kvstore.extensions.eureka.xmltext import instance_xml, text_xml
from kvstore.frontends.http.headers import accepted_types, quality_of

Envelope = tuple[bytes, bytes]
"""A prefix and a suffix."""

_COMPACT: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


@dataclass(frozen=True, eq=False)
class OutputFormat:
    """An output format."""

    content_type: str
    instance: Callable[[Mapping[str, Any]], bytes]
    """Serializes an instance record."""
    application: Callable[[str], Envelope]
    """Returns the envelope of an application's instances, given its name."""
    applications: Callable[[str, str], Envelope]
    """Returns the envelope of a list of applications, given its version and status counts."""
    separator: bytes = b""
    """Separator between instances and between applications."""
    instance_envelope: Envelope = b"", b""
    """Envelope of a response that contains a single instance."""
    application_envelope: Envelope = b"", b""
    """Envelope of a response that contains a single application."""


def _json_application(name: str) -> Envelope:
    return f'{{"name":{_COMPACT.encode(name)},"instance":['.encode("utf-8", "replace"), b"]}"


def _json_applications(version: str, statuses: str) -> Envelope:
    head = f'"versions__delta":"{version}","apps__hashcode":"{statuses}","application":['
    return f'{{"applications":{{{head}'.encode(), b"]}}"


def _xml_application(name: str) -> Envelope:
    return f"<application><name>{text_xml(name)}</name>".encode(), b"</application>"


def _xml_applications(version: str, statuses: str) -> Envelope:
    head = f"<versions__delta>{version}</versions__delta>"
    head += f"<apps__hashcode>{statuses}</apps__hashcode>"
    return f"<applications>{head}".encode(), b"</applications>"


JSON: Final = OutputFormat(
    "application/json",
    instance=lambda record: _COMPACT.encode(record).encode("utf-8", "replace"),
    application=_json_application,
    applications=_json_applications,
    separator=b",",
    instance_envelope=(b'{"instance":', b"}"),
    application_envelope=(b'{"application":', b"}"),
)
XML: Final = OutputFormat(
    "application/xml",
    instance=lambda record: instance_xml(record).encode(),
    application=_xml_application,
    applications=_xml_applications,
)


@lru_cache(maxsize=256)
def negotiate_format(accept: str) -> OutputFormat | None:
    """Returns the format for an Accept header, or None if neither is acceptable.

    As in Eureka, JSON is chosen if the header names it, whatever it prefers. Otherwise the default
    is XML, because some clients can parse nothing else. A quality value of 0 excludes a format.
    """
    accept = accept.strip() or "*/*"
    kinds = [kind for kind, quality in accepted_types(accept) if quality > 0]
    if any("json" in kind for kind in kinds):
        return JSON
    names_xml = any("xml" in kind.partition("+")[0] for kind in kinds)
    if names_xml or quality_of(accept, "application/xml") > 0:
        return XML
    return JSON if quality_of(accept, "application/json") > 0 else None
