"""Parses and serializes instances in Eureka's XML format.

Input is size-limited, and DOCTYPE declarations are rejected to prevent entity expansion and
external entities. Metadata keys that are not valid element names are escaped as in Eureka.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from kvstore.extensions.eureka.model import DEFAULT_CLASS, MalformedRecordError

XML_DEPTH_MAX: Final = 8
XML_ELEMENTS_MAX: Final = 4_096
_NAME_CHARS_MAX: Final = 1_000
"""Java's parser rejects a document with a longer element name, so such metadata is omitted."""

_ENTITIES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "\r": "&#13;"}
_NOT_TEXT: Final = re.compile('[&<>"\r\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]')
_NOT_IN_NAMES: Final = re.compile(r"^[^A-Za-z]|[^A-Za-z0-9.-]")
_ESCAPED: Final = re.compile(r"__|_-|(?:_\.[0-9a-fA-F]{4})+")


# ---- reading -------------------------------------------------------------------------------------


def read_xml(body: bytes) -> dict[str, Any]:
    """Parses an <instance> into the equivalent JSON record. Raises `MalformedRecordError`."""
    root = _parse(body)
    if root.tag != "instance":
        raise MalformedRecordError("expected an <instance> element")
    record: dict[str, Any] = {}
    for field in root:
        match field.tag:
            case "port" | "securePort":
                enabled = field.get("enabled", "").strip().lower()
                # Only `port` is enabled by default.
                is_open = enabled != "false" if field.tag == "port" else enabled == "true"
                record[field.tag] = {"$": field.text, "@enabled": is_open}
            case "dataCenterInfo":
                center = {
                    each.tag: _metadata(each) if each.tag == "metadata" else each.text
                    for each in field
                }
                # The class is optional in XML, and `from_eureka` derives it.
                record[field.tag] = {"@class": DEFAULT_CLASS, **center}
            case "leaseInfo":
                record[field.tag] = {each.tag: each.text for each in field}
            case "metadata":
                record[field.tag] = _metadata(field)
            case _:
                record[field.tag] = field.text
    return record


def _metadata(field: Element) -> dict[str, str]:
    return {_unescaped(each.tag): each.text or "" for each in field}


def _parse(body: bytes) -> Element:
    parser = expat.ParserCreate()
    builder = TreeBuilder()
    depth = elements = 0

    def start(tag: str, attributes: dict[str, str]) -> None:
        nonlocal depth, elements
        depth += 1
        elements += 1
        if depth > XML_DEPTH_MAX or elements > XML_ELEMENTS_MAX:
            raise MalformedRecordError("XML has too many elements")
        builder.start(tag, attributes)

    def end(tag: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(tag)

    def reject_doctype(*_: object) -> None:
        raise MalformedRecordError("XML with a DOCTYPE declaration is not supported")

    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = reject_doctype
    try:
        parser.Parse(body, True)
    except MalformedRecordError:
        raise
    except expat.ExpatError as error:
        raise MalformedRecordError(f"invalid XML: {error}") from None
    except LookupError, ValueError:
        raise MalformedRecordError("XML uses an unknown encoding") from None
    return builder.close()


# ---- writing -------------------------------------------------------------------------------------


def instance_xml(record: Mapping[str, Any]) -> str:
    """Serializes a record as an <instance>."""
    return f"<instance>{''.join(_fields(record))}</instance>"


def _fields(record: Mapping[str, Any]) -> Iterator[str]:
    for name, value in record.items():
        match name:
            case "port" | "securePort":
                yield f'<{name} enabled="{value["@enabled"]}">{value["$"]}</{name}>'
            case "dataCenterInfo":
                metadata = value.get("metadata")
                more = f"<metadata>{_entries(metadata)}</metadata>" if metadata else ""
                kind = value["@class"]
                yield f'<{name} class="{kind}"><name>{value["name"]}</name>{more}</{name}>'
            case "leaseInfo":
                entries = "".join(f"<{key}>{number}</{key}>" for key, number in value.items())
                yield f"<{name}>{entries}</{name}>"
            case "metadata":
                yield f"<{name}>{_entries(value)}</{name}>" if value else f"<{name}/>"
            case "overriddenStatus":
                yield f"<overriddenstatus>{value}</overriddenstatus>"
            case _:
                yield f"<{name}>{text_xml(str(value))}</{name}>"


def _entries(metadata: Mapping[str, str]) -> str:
    return "".join(
        f"<{name}>{text_xml(value)}</{name}>"
        for key, value in metadata.items()
        if 0 < len(name := _escaped(key)) <= _NAME_CHARS_MAX
    )


def text_xml(text: str) -> str:
    """Escapes element text or an attribute value, replacing characters that XML cannot
    represent."""
    return _NOT_TEXT.sub(lambda found: _ENTITIES.get(found[0], "\ufffd"), text)


def _escaped(name: str) -> str:
    """Escapes an element name: `a b` becomes `a_.0020b`, and `a_b` becomes `a__b`."""

    def escape(found: re.Match[str]) -> str:
        if found[0] in "_$":
            return "__" if found[0] == "_" else "_-"
        units = found[0].encode("utf-16-be", "surrogatepass").hex()
        return "".join(f"_.{units[at : at + 4]}" for at in range(0, len(units), 4))

    return _NOT_IN_NAMES.sub(escape, name)


def _unescaped(name: str) -> str:
    def unescape(found: re.Match[str]) -> str:
        if found[0] in ("__", "_-"):
            return "_" if found[0] == "__" else "$"
        units = bytes.fromhex(found[0].replace("_.", ""))
        return units.decode("utf-16-be", "replace")

    return _ESCAPED.sub(unescape, name)
