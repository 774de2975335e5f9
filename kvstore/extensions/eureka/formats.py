"""JSON and XML output formats, assembled from fragments.

A list can have thousands of instances, so each is serialized once and cached. A format supplies the
text before, between and after them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, Protocol

from kvstore.extensions.eureka.xmltext import instance_xml, text_xml
from kvstore.frontends.http.interface import accepted_types, quality_of

Envelope = tuple[bytes, bytes]
"""A prefix and a suffix."""

_COMPACT: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


class OutputFormat(Protocol):
    """An output format."""

    content_type: str
    separator: bytes
    """Separator between instances and between applications."""
    instance_envelope: Envelope
    """Envelope of a response that contains a single instance."""
    application_envelope: Envelope
    """Envelope of a response that contains a single application."""

    def instance(self, record: Mapping[str, Any]) -> bytes:
        """Serializes an instance record."""

    def application(self, name: str) -> Envelope:
        """Returns the envelope of an application's instances."""

    def applications(self, version: str, statuses: str) -> Envelope:
        """Returns the envelope of a list of applications."""


class _Json:
    content_type = "application/json"
    separator = b","
    instance_envelope = b'{"instance":', b"}"
    application_envelope = b'{"application":', b"}"

    def instance(self, record: Mapping[str, Any]) -> bytes:
        return _COMPACT.encode(record).encode("utf-8", "replace")

    def application(self, name: str) -> Envelope:
        return f'{{"name":{_COMPACT.encode(name)},"instance":['.encode("utf-8", "replace"), b"]}"

    def applications(self, version: str, statuses: str) -> Envelope:
        head = f'"versions__delta":"{version}","apps__hashcode":"{statuses}","application":['
        return f'{{"applications":{{{head}'.encode(), b"]}}"


class _Xml:
    content_type = "application/xml"
    separator = b""
    instance_envelope = b"", b""
    application_envelope = b"", b""

    def instance(self, record: Mapping[str, Any]) -> bytes:
        return instance_xml(record).encode()

    def application(self, name: str) -> Envelope:
        return f"<application><name>{text_xml(name)}</name>".encode(), b"</application>"

    def applications(self, version: str, statuses: str) -> Envelope:
        head = f"<versions__delta>{version}</versions__delta>"
        head += f"<apps__hashcode>{statuses}</apps__hashcode>"
        return f"<applications>{head}".encode(), b"</applications>"


JSON: Final[OutputFormat] = _Json()
XML: Final[OutputFormat] = _Xml()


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
    if quality_of(accept, "application/xml") > 0 or any(map(_is_xml, kinds)):
        return XML
    return JSON if quality_of(accept, "application/json") > 0 else None


def _is_xml(kind: str) -> bool:
    return "xml" in kind.partition("+")[0]
