"""Recognizes the requests that delete, renew or report health, which no rate limit delays."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.extensions.consul.catalog.nodes import ALIVE
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.request_line import RequestLine

_PATHS: Final = (
    "agent/check/deregister/",
    "agent/check/fail/",
    "agent/check/pass/",
    "agent/check/update/",
    "agent/check/warn/",
    "agent/maintenance",
    "agent/service/deregister/",
    "agent/service/maintenance/",
    "catalog/deregister",
    "session/destroy/",
    "session/renew/",
)
_BODY_BYTES_MAX: Final = 128 * 1024
"""A larger body is not read before its request has been admitted."""
_CONDITIONS: Final = ("check-index", "check-not-exists", "check-session")
_REMOVALS: Final = ("delete", "delete-cas", "delete-tree", "unlock")
_UPDATES: Final = ("cas", "set")

type CheckLookup = Callable[[str, str], bool]
"""Returns whether a node, or one of its services, has a check with an ID."""


def is_essential(line: RequestLine, path: str) -> bool:
    """Returns whether a request is essential, whatever its body. `path` follows `/v1/`."""
    if line.method != "PUT":
        return line.method == "DELETE"
    return path.startswith(_PATHS) or (path.startswith("kv/") and "release" in line.first_values)


async def has_essential_body(req: ConsulRequest, path: str, has_check: CheckLookup) -> bool:
    """Returns whether a registration or a transaction only deletes or updates existing checks."""
    length = req.request.content_length
    if path not in ("catalog/register", "txn") or length is None or length > _BODY_BYTES_MAX:
        return False
    try:
        body = await req.json()
    except ApiError:
        return False
    if path == "txn":
        return isinstance(body, list) and _only_removes_or_reports(body, has_check)
    fields = _fields(body)
    listed = fields.get("checks", [])
    if "service" in fields or not isinstance(listed, list):
        return False
    checks = [*listed, fields["check"]] if "check" in fields else [*listed]
    if "agentttl" in fields:
        checks.append({"CheckID": ALIVE})
    return bool(checks) and all(_exists(fields.get("node"), each, has_check) for each in checks)


def _only_removes_or_reports(operations: list[Any], has_check: CheckLookup) -> bool:
    changes = [
        (kind, _fields(arguments))
        for operation in operations
        for kind, arguments in _fields(operation).items()
        if _fields(arguments).get("verb") not in _CONDITIONS
    ]
    return bool(changes) and all(
        arguments.get("verb") in _REMOVALS or (kind == "check" and _updates(arguments, has_check))
        for kind, arguments in changes
    )


def _updates(arguments: dict[str, Any], has_check: CheckLookup) -> bool:
    """Returns whether an operation of a transaction updates an existing check."""
    check = arguments.get("check")
    node = _fields(check).get("node")
    return arguments.get("verb") in _UPDATES and _exists(node, check, has_check)


def _exists(node: Any, check: Any, has_check: CheckLookup) -> bool:
    fields = _fields(check)
    check_id = fields.get("checkid", fields.get("name"))
    return isinstance(node, str) and isinstance(check_id, str) and has_check(node, check_id)


def _fields(value: Any) -> dict[str, Any]:
    """Returns the fields of a JSON object that are set, by their lowercase names."""
    if not isinstance(value, dict):
        return {}
    return {name.lower(): each for name, each in value.items() if each}
