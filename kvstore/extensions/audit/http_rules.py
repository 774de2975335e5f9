"""What the audit log records from the query string and the body of an HTTP request.

Only the fields that are listed here reach the log. Free text, tags, metadata values and the targets
of health checks are never listed, because they can contain secrets.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvstore.base.audit_events import Fields

__all__ = ("describe",)

_INSTANCE: Final = "address=address ports[]=ports.* weight=weight reported=reported ttl=ttl_s"
_RULES: Final[Mapping[str, str]] = {
    r"\w+ /v1/.*": "datacenter=?dc",
    "PUT /v1/agent/(maintenance|service/maintenance/.*)": "enable=?enable",
    "PUT /v1/agent/service/register": (
        "address=Address ports[]=Port weight=Weights.Passing checks[]=Check.CheckID,Checks.CheckID"
        " check_statuses[]=Check.Status,Checks.Status replace_checks=?replace-existing-checks"
    ),
    "PUT /v1/agent/check/register": "check=ID,CheckID,Name check_status=Status ttl=TTL",
    "PUT /v1/agent/check/update/.*": "check_status=Status",
    "PUT /v1/catalog/register": (
        "datacenter=Datacenter node=Node node_address=Address address=Service.Address"
        " ports[]=Service.Port weight=Service.Weights.Passing"
        " checks[]=Checks.CheckID,Check.CheckID,Checks.Name,Check.Name"
        " check_statuses[]=Checks.Status,Check.Status"
    ),
    "PUT /v1/catalog/deregister": (
        "datacenter=Datacenter node=Node service_id=ServiceID check=CheckID"
    ),
    "PUT /v1/session/create": "name=Name behavior=Behavior ttl=TTL",
    "(POST|PUT) /v1/query(/.*)?": "name=Name target_service=Service.Service",
    "PUT /v1/event/fire/.*": "node_filter=?node service_filter=?service tag_filter=?tag",
    "POST /eureka(/v2)?/apps/[^/]+/?": _INSTANCE,
    "PUT /eureka/.*/status/?": "override=?value",
    "DELETE /eureka/.*/status/?": "reported=?value",
    "PUT /eureka/.*/metadata/?": "metadata[]=?",
    "POST /api/v1/services/.*/instances": f"{_INSTANCE} persistent=lasting",
    "POST /api/v1/services/.*/status": "override=status reported=reported",
}
"""By method and path. A field is `name=SOURCE,...` for the first value, or `name[]=SOURCE,...` for
all. A source is a path in the body, `?parameter`, or `?` for the names of the parameters."""
_PATTERNS: Final = [(re.compile(each, re.DOTALL), spec.split()) for each, spec in _RULES.items()]


def describe(operation: str, query: Mapping[str, str], body: object) -> Fields:
    """Returns the listed fields that a request has."""
    fields: Fields = {}
    operation = re.sub("/{2,}", "/", operation)  # Eureka ignores empty segments
    for pattern, items in _PATTERNS:
        for item in items if pattern.fullmatch(operation) else ():
            name, _, sources = item.partition("=")
            values = [each for source in sources.split(",") for each in _read(source, query, body)]
            if values:
                fields[name.removesuffix("[]")] = values if name.endswith("[]") else values[0]
    return fields


def _read(source: str, query: Mapping[str, str], body: object) -> list[Any]:
    if source == "?":
        return list(query)
    if source.startswith("?"):
        return [query[source[1:]]] if source[1:] in query else []
    return list(_find(body, _normalize(source).split(".")))


def _find(value: object, path: Sequence[str]) -> Iterator[str | int]:
    """Yields the strings, integers and booleans at a path. A list stands for each of its items."""
    if not path:
        if isinstance(value, str | int) and value != "":
            yield value
    elif isinstance(value, list):
        yield from (part for each in value if isinstance(each, dict) for part in _find(each, path))
    elif isinstance(value, Mapping):
        for name, each in value.items():
            if path[0] in ("*", _normalize(name)):
                yield from _find(each, path[1:])


def _normalize(name: str) -> str:
    """Consul accepts `CheckID`, `checkid` and `check_id`."""
    return name.lower().replace("_", "")
