"""Parses instances from flags and JSON.

Only the syntax is checked here. The server validates the instance.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from kvstore.cli.exits import bad_args
from kvstore.client.registry.values import Instance, Status
from kvstore.model.fields import FIELDS, Kind

MAIN_PORT: Final = "main"
"""Default name for an unnamed port."""


def ports(values: Iterable[str]) -> dict[str, int]:
    """Parses values such as `8080` or `http=8080`. The first is the primary port."""
    parsed: dict[str, int] = {}
    for text in values:
        name, mark, number = text.rpartition("=")
        if not number.isascii() or not number.isdigit() or len(number) > 5:
            raise bad_args(f"invalid --port {text[:60]!r}; use a form like 8080 or http=8080")
        if mark and not name:
            raise bad_args(f"invalid --port {text[:60]!r}: missing name before `=`")
        name = name or MAIN_PORT
        if name in parsed:
            raise bad_args(
                f"duplicate --port name {name!r}; name each additional port, such as http=8080"
            )
        parsed[name] = int(number)
    return parsed


def pairs(values: Iterable[str]) -> dict[str, str]:
    """Parses `key=value` pairs."""
    parsed: dict[str, str] = {}
    for text in values:
        name, mark, value = text.partition("=")
        if not mark or not name:
            raise bad_args(f"invalid --meta {text[:60]!r}; use KEY=VALUE")
        parsed[name] = value
    return parsed


def parse_status(text: str) -> Status:
    """Parses a status, ignoring case and accepting `-` for `_`."""
    try:
        return Status(text.upper().replace("-", "_"))
    except ValueError:
        raise bad_args(f"invalid status {text[:40]!r}; use one of {', '.join(Status)}") from None


def from_json(content: bytes, service: str, namespace: str) -> Instance:
    """Parses an instance from a JSON object in the format of `get -w json`."""
    # Imported lazily to keep startup fast for the commands that do not need it.
    from kvstore.base.parsing.strict_yaml import parse_json
    from kvstore.base.parsing.text_files import decode

    try:
        data = parse_json(decode(content))
    except ValueError as error:
        raise bad_args(f"invalid instance JSON: {error}") from None
    if not isinstance(data, dict):
        raise bad_args('invalid instance JSON: expected an object, such as {"port": 8080}')
    fields: dict[str, Any] = {}
    for name, value in data.items():
        if name in ("namespace", "service"):
            expected = namespace if name == "namespace" else service
            if value != expected:
                raise bad_args(f"JSON field {name} does not match the command line: {value!r:.60}")
        elif name == "port":
            # In the output of `get`, `port` only repeats the first entry of `ports`.
            if not data.get("ports"):
                fields["ports"] = {MAIN_PORT: _read(name, _number, value)}
        elif name == "checks":
            if value:
                from kvstore.cli.service_output.checks import of_json  # lazily, as above

                fields["checks"] = of_json(value)
        elif name == "revision":
            fields["mod_revision"] = _read(name, _revision, value)
        elif name in _READERS:
            fields[name] = _read(name, _READERS[name], value)
        elif name not in _OUTPUT_FIELDS:
            raise bad_args(f"unknown JSON field {name[:60]!r}; put custom data in metadata")
    if data.get("ttl_s", 1) == 0:
        raise bad_args("invalid JSON field ttl_s: must be at least 1")
    if "port" in data and data.get("ports"):
        fields["ports"] = _main_first(fields["ports"], data["port"])
    # `status` is the effective status. Register the self-reported one if the JSON has it.
    if data.get("reported") is None and "status" in data:
        fields["reported"] = _read("status", _status, data["status"])
    return Instance(service=service, namespace=namespace, **fields)


def _main_first(parsed: Mapping[str, int], main: Any) -> dict[str, int]:
    first = [name for name, number in parsed.items() if number == main]
    if not first:
        raise bad_args(f"invalid JSON field port: {main!r:.20} is not listed in ports")
    return {first[0]: parsed[first[0]], **parsed}


def _read(name: str, read: Callable[[Any], Any], value: Any) -> Any:
    try:
        return read(value)
    except (TypeError, ValueError) as error:
        raise bad_args(f"invalid JSON field {name}: {error}") from None


def _expect(kind: type, value: Any, what: str) -> Any:
    if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
        raise TypeError(f"expected {what}, got {json.dumps(value)[:40]}")
    return value


def _text(value: Any) -> str:
    return str(_expect(str, value, "a string"))


def _number(value: Any) -> int:
    number: int = _expect(int, value, "an integer")
    if not 0 <= number < 2**32:
        raise ValueError(f"{number} is out of range")
    return number


def _revision(value: Any) -> int:
    revision: int = 0 if value is None else _expect(int, value, "an integer")
    if not 0 <= revision < 2**63:
        raise ValueError(f"{revision} is out of range")
    return revision


def _ports(value: Any) -> dict[str, int]:
    parsed = _expect(dict, value, "an object with integer values")
    return {name: _number(number) for name, number in parsed.items()}


def _text_map(value: Any) -> dict[str, str]:
    parsed = _expect(dict, value, "an object with string values")
    return {name: _text(text) for name, text in parsed.items()}


def _status(value: Any) -> Status:
    word = _text(value)
    if word not in list(Status):
        raise ValueError(f"{word[:40]!r} is not one of {', '.join(Status)}")
    return Status(word)


_READERS_BY_KIND: Final[Mapping[Kind, Callable[[Any], Any]]] = {
    Kind.NAME: _text,
    Kind.HOST: _text,
    Kind.TEXT: _text,
    Kind.STRING_LIST: lambda value: tuple(map(_text, _expect(list, value, "a list of strings"))),
    Kind.TEXT_MAP: _text_map,
    Kind.NUMBER: _number,
    Kind.SECONDS: lambda value: None if value is None else _number(value),
    Kind.PORTS: _ports,
    Kind.STATUS: _status,
}
_READERS: Final = {
    **{each.name: _READERS_BY_KIND[each.kind] for each in FIELDS if each.kind in _READERS_BY_KIND},
    "ttl_s": _number,
}
_OUTPUT_FIELDS: Final = {*(each.name for each in FIELDS), "routable"}
"""The other fields that `get` prints. Read-only ones are ignored, so its output is valid input."""


def with_fields(instance: Instance, **values: Any) -> Instance:
    """Returns a copy of the instance with the given fields, ignoring None and empty values."""
    return replace(
        instance,
        **{name: value for name, value in values.items() if value not in (None, (), {}, "")},
    )
