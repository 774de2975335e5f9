"""Recognizes the requests that delete, renew or report health, which no rate limit delays."""

from __future__ import annotations

from typing import Any, Final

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


def is_essential(line: RequestLine, path: str) -> bool:
    """Returns whether a request is essential, whatever its body. `path` follows `/v1/`."""
    if line.method != "PUT":
        return line.method == "DELETE"
    return path.startswith(_PATHS) or (path.startswith("kv/") and "release" in line.first_values)


async def has_essential_body(req: ConsulRequest, path: str) -> bool:
    """Returns whether a registration or a transaction only deletes or reports health."""
    length = req.request.content_length
    if path not in ("catalog/register", "txn") or length is None or length > _BODY_BYTES_MAX:
        return False
    try:
        body = await req.json()
    except ApiError:
        return False
    if path == "txn":
        return isinstance(body, list) and _only_removes_or_reports(body)
    fields = _fields(body)
    return "service" not in fields and not fields.keys().isdisjoint(("agentttl", "check", "checks"))


def _only_removes_or_reports(operations: list[Any]) -> bool:
    changes = [
        (kind, verb)
        for operation in operations
        for kind, arguments in _fields(operation).items()
        if (verb := _fields(arguments).get("verb")) not in _CONDITIONS
    ]
    return bool(changes) and all(
        verb in _REMOVALS or (kind == "check" and verb in _UPDATES) for kind, verb in changes
    )


def _fields(value: Any) -> dict[str, Any]:
    """Returns the fields of a JSON object that are set, by their lowercase names."""
    if not isinstance(value, dict):
        return {}
    return {name.lower(): each for name, each in value.items() if each}
