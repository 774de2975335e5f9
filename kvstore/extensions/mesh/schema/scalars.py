"""Parsers for scalar values such as durations, hosts, labels and string matchers."""

from __future__ import annotations

import difflib
import ipaddress
import re
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, Final

from kvstore.base.parsing.go_values import parse_duration
from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.limits import NUMBER_MAX
from kvstore.extensions.mesh.names import MESH, Host, ResourceName, check_resource_name, parse_host
from kvstore.extensions.mesh.resources.common_types import (
    ALL_NAMESPACES,
    ONE_MILLION,
    Match,
    StringMatch,
)
from kvstore.extensions.mesh.schema.fields import (
    Field,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.formats import check_regex
from kvstore.model.names import check_label

_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""An HTTP token: a header name or a method."""
_UNITS: Final = re.compile(r"[0-9.]+")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


def one_line(text: str) -> str:
    """Returns the string, or raises `ValueError` if it contains a control character."""
    if _CONTROL.search(text):
        raise ValueError("must not contain line breaks or other control characters")
    return text


TEXT: Final = Scalar("string", lambda node, _: one_line(node.text()))
FLAG: Final = Scalar("boolean", lambda node, _: node.flag(), SourceNode.flag)


def label(what: str) -> Scalar:
    """Returns the type of a DNS label."""
    return Scalar("DNS label", lambda node, _: check_label(node.text(), what))


NAMESPACE: Final = label("namespace")


# ---- numbers ------------------------------------------------------------------------------------


def number(
    minimum: int = 0, maximum: int = NUMBER_MAX, title: str = "", into: Callable[[int], Any] = int
) -> Scalar:
    """Returns the type of an integer within a range."""

    def parse(node: SourceNode, _reader: Reader) -> Any:
        found = node.number()
        if not minimum <= found <= maximum:
            span = (
                f"between {minimum} and {maximum}"
                if maximum < NUMBER_MAX
                else f"at least {minimum}"
            )
            raise node.error(f"{found} is out of range; must be {span}")
        return into(found)

    return Scalar(
        title or ("number" if maximum == NUMBER_MAX else f"{minimum} to {maximum}"),
        parse,
        SourceNode.number,
    )


PORT: Final = number(1, 65_535, "port number")
PERCENT: Final = number(0, 100, "whole percent")
MILLIONTHS: Final = number(0, 100, "whole percent", lambda percent: percent * 10_000)


def percentage(minimum: float) -> Scalar:
    """Returns the type of a percentage that is 0 or between `minimum` and 100. The model stores
    parts per million."""

    def parse(node: SourceNode, _reader: Reader) -> int:
        found = node.decimal()
        if found and not minimum <= found <= 100:
            raise node.error(
                f"{found:g}% is out of range; must be 0, or between {minimum:g} and 100"
            )
        return round(found * ONE_MILLION / 100)

    return Scalar("percent", parse, _decimal)


def decimal(minimum: float, maximum: float, title: str = "number") -> Scalar:
    """Returns the type of a decimal number within a range."""

    def parse(node: SourceNode, _reader: Reader) -> float:
        found = node.decimal()
        if not minimum <= found <= maximum:
            raise node.error(
                f"{found:g} is out of range; must be between {minimum:g} and {maximum:g}"
            )
        return found

    return Scalar(title, parse, _decimal)


def _decimal(node: SourceNode) -> float | int:
    return node.number() if node.is_number else node.decimal()


PERCENTAGE: Final = Message(
    "Percent",
    "A percentage of requests.",
    lambda value=0: value,
    (Field("value", percentage(0.0001), "may be fractional: `12.5`"),),
)


# ---- durations ----------------------------------------------------------------------------------


def _duration(minimum_ms: int) -> Callable[[SourceNode, Reader], int]:
    def parse(node: SourceNode, _reader: Reader) -> int:
        text = node.text()
        if _UNITS.fullmatch(text) and text.strip("0."):
            raise ValueError(f"{text} has no unit; did you mean {text}s?")
        milliseconds = parse_duration(text) * 1000
        found = round(milliseconds)
        if abs(milliseconds - found) > 1e-4:
            raise ValueError(f"{text} is not a whole number of milliseconds")
        if found < minimum_ms:
            hint = "; omit the field to disable it" if found == 0 else ""
            raise ValueError(f"{text} is too short; must be at least 1ms{hint}")
        return found

    return parse


DURATION: Final = Scalar("duration", _duration(1), suffix="_ms")
DURATION_OR_NONE: Final = Scalar("duration or 0s", _duration(0), suffix="_ms")


# ---- enums --------------------------------------------------------------------------------------


def suggestion(written: str, valid: Mapping[str, Any]) -> str:
    """Returns a suffix for an unknown-value error: the closest match, or all valid values."""
    upper = {name.upper(): name for name in valid}
    near = difflib.get_close_matches(written[:40].upper(), upper, 1, 0.7)
    return f"; did you mean {upper[near[0]]}?" if near else f"; valid values: {', '.join(valid)}"


def choice(
    words: type[StrEnum] | Mapping[str, Any],
    unsupported_values: Mapping[str, str] | None = None,
    any_case: bool = False,
) -> Scalar:
    """Returns the type of an enumerated value."""
    valid: Mapping[str, Any] = (
        words if isinstance(words, Mapping) else {each.value: each for each in words}
    )
    unsupported = unsupported_values or {}

    def parse(node: SourceNode, _reader: Reader) -> Any:
        written = node.text()
        word = written.upper() if any_case else written
        if word in unsupported:
            raise node.error(f"{written}: {unsupported[word]}")
        if word not in valid:
            raise node.error(f"unknown value {written:.40}{suggestion(written, valid)}")
        return valid[word]

    return Scalar(", ".join(f"`{word}`" for word in valid), parse, unsupported=unsupported)


# ---- hosts and addresses ------------------------------------------------------------------------


def _host(node: SourceNode, reader: Reader) -> Host:
    text = node.text()
    host = parse_host(text, reader.scope)
    if host.service and text.strip(".").count(".") == 1:
        reader.guessed.add(text.lower().strip("."))
    return host


HOST: Final = Scalar("host", _host)
HOST_NAME: Final = Scalar("host", lambda node, reader: _host(node, reader).name)
"""A host that the model stores as a name only."""


def _address(node: SourceNode, _reader: Reader) -> str:
    try:
        return str(ipaddress.ip_address(node.text()))
    except ValueError:
        raise node.error(f"{node.text():.60} is not an IP address") from None


def _network(node: SourceNode, _reader: Reader) -> str:
    try:
        return str(ipaddress.ip_network(node.text(), strict=False))
    except ValueError:
        raise node.error(
            f"{node.text():.60} is not an IP address or a CIDR range such as 10.0.0.0/8"
        ) from None


ADDRESS: Final = Scalar("IP address", _address)
NETWORK: Final = Scalar("network", _network)


def _gateway(node: SourceNode, reader: Reader) -> ResourceName:
    text = node.text()
    if text == MESH.name:
        return MESH
    namespace, slash, name = text.rpartition("/")
    return ResourceName(
        check_label(namespace, "namespace") if slash else reader.scope.namespace,
        check_resource_name(name),
    )


GATEWAY: Final = Scalar("gateway", _gateway)


# ---- labels and namespaces ----------------------------------------------------------------------


def _label_name(name: str) -> str:
    if not name or _CONTROL.search(name):
        raise ValueError("label name must not be empty or contain control characters")
    return name


def _label_value(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if "*" in text:
        raise ValueError(f"invalid label value {text:.60}: wildcards are not supported")
    return text


LABELS: Final = MapOf(Scalar("string", _label_value), _label_name, "label")


def _warn_if_empty(labels: Mapping[str, str], present: PresentFields) -> None:
    if not labels:
        present.warn("", "selector has no labels and matches all workloads")


SELECTOR: Final = Message(
    "WorkloadSelector",
    "Workloads with all these labels. An instance's labels are `app` (its service), `version`, "
    "each tag with the value `true`, and its metadata.",
    lambda match_labels=None: match_labels or {},
    (Field("matchLabels", LABELS, "labels to match"),),
    check=_warn_if_empty,
)


def selector_type(kind: str) -> Message:
    """Returns the type of a kind's `workloadSelector`, which has `labels`, not `matchLabels`."""
    return Message(
        f"WorkloadSelector ({kind})",
        "",
        lambda labels: labels,
        (Field("labels", LABELS, "labels to match", required=True),),
    )


def export_to(*, allow_none: bool = False) -> Scalar:
    """Returns the type of `exportTo`. If `allow_none` is set, `~` (no namespace) is allowed."""

    def parse(node: SourceNode, reader: Reader) -> tuple[str, ...]:
        namespaces = node.strings()
        if len(set(namespaces)) < len(namespaces):
            raise ValueError("duplicate namespace")
        if "*" in namespaces and len(namespaces) > 1:
            raise ValueError("* (all namespaces) cannot be combined with other values")
        if namespaces == ("~",) and allow_none:
            return ()
        own = reader.scope.namespace
        found = [own if each == "." else each for each in namespaces]
        return (
            tuple(each if each == "*" else check_label(each, "namespace") for each in found)
            or ALL_NAMESPACES
        )

    return Scalar("list of namespaces", parse, lambda node: list(node.strings()))


EXPORT_TO: Final = export_to()


# ---- string matchers ----------------------------------------------------------------------------


def _string_match(
    exact: str | None = None, prefix: str | None = None, regex: str | None = None
) -> Any:
    for how, text in ((Match.EXACT, exact), (Match.PREFIX, prefix), (Match.REGEX, regex)):
        if text is not None:
            return StringMatch(how, text)
    return StringMatch(Match.PRESENT)


def _regex(node: SourceNode, reader: Reader) -> str:
    text = node.text()
    if re.fullmatch(r"/.*/[gimsuy]+", text):
        reader.warn(
            node, f"the slashes in {text:.60} are matched literally; use (?i) to ignore case"
        )
    check_regex(text)
    return text


REGEX: Final = Scalar("regular expression", _regex)


def _prefix(node: SourceNode, _reader: Reader) -> str:
    if not node.text():
        raise ValueError("prefix must not be empty; omit the match, or use {} to match any value")
    return one_line(node.text())


_EXACT: Final = Field("exact", TEXT, "case-sensitive match")
_PREFIX: Final = Field("prefix", Scalar("string", _prefix), "prefix match")
_ANY_PREFIX: Final = Field("prefix", TEXT, "prefix match")
_REGEX: Final = Field("regex", REGEX, "RE2 full match; `(?i)` ignores case")
_ONE: Final = (("exact", "prefix", "regex"),)

TEXT_MATCH: Final = Message(
    "StringMatch", "Matches a string.", _string_match, (_EXACT, _PREFIX, _REGEX), one_of=_ONE
)


def _check_path(match: StringMatch, present: PresentFields) -> None:
    if r"\?" in match.text or (match.how is not Match.REGEX and "?" in match.text):
        present.warn(match.how, "paths are matched without the query string; use queryParams")
    elif match.how is not Match.REGEX and match.text and not match.text.startswith("/"):
        present.warn(match.how, "never matches: a path must start with a slash")


PATH_MATCH: Final = Message(
    "StringMatch (path)",
    "Excludes the query.",
    _string_match,
    (_EXACT, _ANY_PREFIX, _REGEX),
    one_of=_ONE,
    check=_check_path,
)


def header_name(name: str) -> str:
    """Validates a header name and returns it in lowercase. Raises `ValueError`."""
    if not _TOKEN.fullmatch(name):
        raise ValueError(f"invalid header name {name:.60}")
    return name.lower()


HEADER: Final = Scalar("header", lambda node, _: header_name(node.text()))


def _any_or_regex(node: SourceNode, reader: Reader) -> str | None:
    """Parses a regular expression. As in Istio, a single `*` matches any value."""
    return None if node.text() in ("*", ".*") else _regex(node, reader)


VALUE_MATCH: Final = Message(
    "StringMatch or {}",
    "Matches a value; `{}` only requires its presence.",
    _string_match,
    (
        _EXACT,
        _PREFIX,
        Field("regex", Scalar("regular expression", _any_or_regex), _REGEX.description),
    ),
    exclusive=_ONE,
)
