"""Parsers for scalar values such as durations, hosts, labels and string matchers."""

from __future__ import annotations

import difflib
import ipaddress
import re
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, Final

from kvstore.base.documents import Place
from kvstore.base.values import parse_duration
from kvstore.mesh.limits import NUMBER_MAX
from kvstore.mesh.names import MESH, DocumentName, Host, check_document_name, spell_host
from kvstore.mesh.schema.fields import Field, Leaf, MapOf, Message, Reader, WrittenFields
from kvstore.mesh.schema.formats import check_regex
from kvstore.mesh.shapes import EVERY_MILLIONTH, EVERYBODY, Match, TextMatch
from kvstore.model.names import check_label

__all__ = (
    "ADDRESS",
    "DURATION",
    "DURATION_OR_NONE",
    "FLAG",
    "GATEWAY",
    "HEADER",
    "REGEX",
    "HOST",
    "HOST_NAME",
    "LABELS",
    "MILLIONTHS",
    "NAMESPACE",
    "NETWORK",
    "PATH_MATCH",
    "PERCENT",
    "PERCENTAGE",
    "PORT",
    "SELECTOR",
    "TEXT",
    "TEXT_MATCH",
    "VALUE_MATCH",
    "choice",
    "decimal",
    "export_to",
    "header_name",
    "label",
    "nearest",
    "number",
    "one_line",
    "share",
)

_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""An HTTP token: a header name or a method."""
_UNITS: Final = re.compile(r"[0-9.]+")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


def _text(place: Place, _reader: Reader) -> str:
    text = place.text()
    return one_line(text)


def one_line(text: str) -> str:
    """Returns the string, or raises `ValueError` if it contains a control character."""
    if _CONTROL.search(text):
        raise ValueError("must not contain line breaks or other control characters")
    return text


TEXT: Final = Leaf("string", _text)
FLAG: Final = Leaf("boolean", lambda place, _: place.flag(), Place.flag)


def label(what: str) -> Leaf:
    """Returns the type of a DNS label."""
    return Leaf("DNS label", lambda place, _: check_label(place.text(), what))


NAMESPACE: Final = label("namespace")


# ---- numbers ------------------------------------------------------------------------------------


def number(
    least: int = 0, most: int = NUMBER_MAX, title: str = "", into: Callable[[int], Any] = int
) -> Leaf:
    """Returns the type of an integer within a range."""

    def parse(place: Place, _reader: Reader) -> Any:
        found = place.number()
        if not least <= found <= most:
            span = f"between {least} and {most}" if most < NUMBER_MAX else f"at least {least}"
            raise place.wrong(f"{found} is out of range; must be {span}")
        return into(found)

    return Leaf(title or ("number" if most == NUMBER_MAX else f"{least} to {most}"), parse, _number)


def _number(place: Place) -> int:
    return place.number()


PORT: Final = number(1, 65_535, "port number")
PERCENT: Final = number(0, 100, "whole percent")
MILLIONTHS: Final = number(0, 100, "whole percent", lambda percent: percent * 10_000)


def share(least: float) -> Leaf:
    """Returns the type of a percentage that is 0 or between `least` and 100. The model stores parts
    per million."""

    def parse(place: Place, _reader: Reader) -> int:
        found = place.decimal()
        if found and not least <= found <= 100:
            raise place.wrong(
                f"{found:g}% is out of range; must be 0, or between {least:g} and 100"
            )
        return round(found * EVERY_MILLIONTH / 100)

    return Leaf("percent", parse, _decimal)


def decimal(least: float, most: float, title: str = "number") -> Leaf:
    """Returns the type of a decimal number within a range."""

    def parse(place: Place, _reader: Reader) -> float:
        found = place.decimal()
        if not least <= found <= most:
            raise place.wrong(f"{found:g} is out of range; must be between {least:g} and {most:g}")
        return found

    return Leaf(title, parse, _decimal)


def _decimal(place: Place) -> float | int:
    return place.number() if place.is_number else place.decimal()


PERCENTAGE: Final = Message(
    "Percent",
    "A percentage of requests.",
    lambda value=0: value,
    (Field("value", share(0.0001), "may be fractional: `12.5`"),),
)


# ---- durations ----------------------------------------------------------------------------------


def _duration(least_ms: int) -> Callable[[Place, Reader], int]:
    def parse(place: Place, _reader: Reader) -> int:
        text = place.text()
        if _UNITS.fullmatch(text) and text.strip("0."):
            raise ValueError(f"{text} has no unit; did you mean {text}s?")
        milliseconds = parse_duration(text) * 1000
        found = round(milliseconds)
        if abs(milliseconds - found) > 1e-4:
            raise ValueError(f"{text} is not a whole number of milliseconds")
        if found < least_ms:
            hint = "; omit the field to disable it" if found == 0 else ""
            raise ValueError(f"{text} is too short; must be at least 1ms{hint}")
        return found

    return parse


DURATION: Final = Leaf("duration", _duration(1), suffix="_ms")
DURATION_OR_NONE: Final = Leaf("duration or 0s", _duration(0), suffix="_ms")


# ---- enums --------------------------------------------------------------------------------------


def nearest(written: str, known: Mapping[str, Any]) -> str:
    """Returns a suffix for an unknown-value error: the closest match, or all valid values."""
    upper = {name.upper(): name for name in known}
    near = difflib.get_close_matches(written[:40].upper(), upper, 1, 0.7)
    return f"; did you mean {upper[near[0]]}?" if near else f"; valid values: {', '.join(known)}"


def choice(
    words: type[StrEnum] | Mapping[str, Any],
    refused: Mapping[str, str] | None = None,
    any_case: bool = False,
) -> Leaf:
    """Returns the type of an enumerated value."""
    known: Mapping[str, Any] = (
        words if isinstance(words, Mapping) else {each.value: each for each in words}
    )
    left_out = refused or {}

    def parse(place: Place, _reader: Reader) -> Any:
        written = place.text()
        word = written.upper() if any_case else written
        if word in left_out:
            raise place.wrong(f"{written}: {left_out[word]}")
        if word not in known:
            raise place.wrong(f"unknown value {written:.40}{nearest(written, known)}")
        return known[word]

    return Leaf(", ".join(f"`{word}`" for word in known), parse, refused=left_out)


# ---- hosts and addresses ------------------------------------------------------------------------


def _host(place: Place, reader: Reader) -> Host:
    text = place.text()
    host = spell_host(text, reader.scope)
    if host.service and text.strip(".").count(".") == 1:
        reader.guessed.add(text.lower().strip("."))
    return host


HOST: Final = Leaf("host", _host)
HOST_NAME: Final = Leaf("host", lambda place, reader: _host(place, reader).name)
"""A host that the model stores as a name only."""


def _address(place: Place, _reader: Reader) -> str:
    try:
        return str(ipaddress.ip_address(place.text()))
    except ValueError:
        raise place.wrong(f"{place.text():.60} is not an IP address") from None


def _network(place: Place, _reader: Reader) -> str:
    try:
        return str(ipaddress.ip_network(place.text(), strict=False))
    except ValueError:
        raise place.wrong(
            f"{place.text():.60} is not an IP address or a CIDR range such as 10.0.0.0/8"
        ) from None


ADDRESS: Final = Leaf("IP address", _address)
NETWORK: Final = Leaf("network", _network)


def _gateway(place: Place, reader: Reader) -> DocumentName:
    text = place.text()
    if text == MESH.name:
        return MESH
    namespace, slash, name = text.rpartition("/")
    return DocumentName(
        check_label(namespace, "namespace") if slash else reader.scope.namespace,
        check_document_name(name),
    )


GATEWAY: Final = Leaf("gateway", _gateway)


# ---- labels and namespaces ----------------------------------------------------------------------


def _label_name(name: str) -> str:
    if not name or _CONTROL.search(name):
        raise ValueError("label name must not be empty or contain control characters")
    return name


def _label_value(place: Place, _reader: Reader) -> str:
    text = one_line(place.text())
    if "*" in text:
        raise ValueError(f"invalid label value {text:.60}: wildcards are not supported")
    return text


LABELS: Final = MapOf(Leaf("string", _label_value), _label_name, "label")


def _warn_of_all(labels: Mapping[str, str], given: WrittenFields) -> None:
    if not labels:
        given.warn("", "selector has no labels and matches all workloads")


def _labels(match_labels: Mapping[str, str] | None = None) -> Mapping[str, str]:
    return match_labels or {}


SELECTOR: Final = Message(
    "WorkloadSelector",
    "Workloads with all these labels. An instance's labels are `app` (its service), `version`, "
    "each tag with the value `true`, and its metadata.",
    _labels,
    (Field("matchLabels", LABELS, "labels to match"),),
    check=_warn_of_all,
)


def export_to(*, nobody: bool = False) -> Leaf:
    """Returns the type of `exportTo`. If `nobody` is set, `~` (no namespace) is allowed."""

    def parse(place: Place, reader: Reader) -> tuple[str, ...]:
        texts = place.texts()
        if len(set(texts)) < len(texts):
            raise ValueError("duplicate namespace")
        if "*" in texts and len(texts) > 1:
            raise ValueError("* (all namespaces) cannot be combined with other values")
        if texts == ("~",) and nobody:
            return ()
        own = reader.scope.namespace
        found = [own if each == "." else each for each in texts]
        return (
            tuple(each if each == "*" else check_label(each, "namespace") for each in found)
            or EVERYBODY
        )

    return Leaf("list of namespaces", parse, lambda place: list(place.texts()))


# ---- string matchers ----------------------------------------------------------------------------


def _one_text(exact: str | None = None, prefix: str | None = None, regex: str | None = None) -> Any:
    for how, text in ((Match.EXACT, exact), (Match.PREFIX, prefix), (Match.REGEX, regex)):
        if text is not None:
            return TextMatch(how, text)
    return TextMatch(Match.PRESENT)


def _regex(place: Place, reader: Reader) -> str:
    text = place.text()
    if re.fullmatch(r"/.*/[gimsuy]+", text):
        reader.warn(
            place, f"the slashes in {text:.60} are matched literally; use (?i) to ignore case"
        )
    check_regex(text)
    return text


REGEX: Final = Leaf("regular expression", _regex)


def _prefix(place: Place, _reader: Reader) -> str:
    if not place.text():
        raise ValueError("prefix must not be empty; omit the match, or use {} to match any value")
    return one_line(place.text())


_EXACT: Final = Field("exact", TEXT, "case-sensitive match")
_PREFIX: Final = Field("prefix", Leaf("string", _prefix), "prefix match")
_ANY_PREFIX: Final = Field("prefix", TEXT, "prefix match")
_REGEX: Final = Field("regex", REGEX, "RE2 full match; `(?i)` ignores case")
_ONE: Final = (("exact", "prefix", "regex"),)

TEXT_MATCH: Final = Message(
    "StringMatch", "Matches a string.", _one_text, (_EXACT, _PREFIX, _REGEX), one_of=_ONE
)


def _check_path(match: TextMatch, given: WrittenFields) -> None:
    if r"\?" in match.text or (match.how is not Match.REGEX and "?" in match.text):
        given.warn(match.how, "paths are matched without the query string; use queryParams")
    elif match.how is not Match.REGEX and match.text and not match.text.startswith("/"):
        given.warn(match.how, "never matches: a path must start with a slash")


PATH_MATCH: Final = Message(
    "StringMatch (path)",
    "Excludes the query.",
    _one_text,
    (_EXACT, _ANY_PREFIX, _REGEX),
    one_of=_ONE,
    check=_check_path,
)


def header_name(name: str) -> str:
    """Validates a header name and returns it in lowercase. Raises `ValueError`."""
    if not _TOKEN.fullmatch(name):
        raise ValueError(f"invalid header name {name:.60}")
    return name.lower()


HEADER: Final = Leaf("header", lambda place, _: header_name(place.text()))


def _any_or_regex(place: Place, reader: Reader) -> str | None:
    """Parses a regular expression. As in Istio, a single `*` matches any value."""
    return None if place.text() in ("*", ".*") else _regex(place, reader)


VALUE_MATCH: Final = Message(
    "StringMatch or {}",
    "Matches a value; `{}` only requires its presence.",
    _one_text,
    (_EXACT, _PREFIX, Field("regex", Leaf("regular expression", _any_or_regex), _REGEX.text)),
    apart=_ONE,
)
