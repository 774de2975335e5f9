"""Records HTTP requests in the audit log.

The middleware runs on every HTTP API. Any request whose method is not a read counts as
a change unless its handler says otherwise, so a new route is audited without further work.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from kvstore.api.access import AccessApi
from kvstore.base.audit_events import (
    CHANGE,
    DENIED,
    FAILED,
    OK,
    UNKNOWN,
    AuditRules,
    Fields,
    error_text,
    result_of,
)
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.base.extension import declared, without_secret_path
from kvstore.base.network.origins import READ_METHODS
from kvstore.extensions.audit.log import AuditLog
from kvstore.frontends.grpc.authentication import actor_of
from kvstore.frontends.http.application import Handler, Middleware
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Wait
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine.auth.state import AuthState

_DENIALS: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.MISDIRECTED_REQUEST)
_RULES: Final[list[AuditRules]] = declared("audit_rules")
_PATTERNS: Final = [
    (re.compile(pattern, re.DOTALL), fields.split())
    for rules in _RULES
    for pattern, fields in rules.routes.items()
]


def audit_middleware(log: AuditLog, access: AccessApi) -> Middleware:
    """Returns the middleware, which must run before any other that can deny a request."""

    async def audit(handler: Handler, request: Request) -> Response | Wait:
        api, peer = request.channel.port, request.channel.client
        # The query string is omitted, because it can contain tokens and values.
        path = without_secret_path(request.path)
        kind = None if request.method in READ_METHODS else CHANGE
        event = AuditedRequest(api, peer, f"{request.method} {path}", kind)
        CURRENT.set(event)
        result: Response | Wait | None = None
        try:
            result = await handler(request)
        finally:
            event.finished = True
            if event.kind is not None or event.recorded:
                request.cache_key = None  # a shared response would not be recorded
            # After a wait, the request passes through here again.
            if not (event.recorded or isinstance(result, Wait)):
                status = 0 if result is None else result.status
                _record(log, event, request, status, access.state)
            event.body = None
        return result

    return lambda handler: partial(audit, handler)


def _record(
    log: AuditLog, event: AuditedRequest, request: Request, status: int, auth: AuthState
) -> None:
    """`status` is 0 if there was no response."""
    result = _result(event, status)
    if event.kind is None and result != DENIED:
        return
    fields = event.fields
    # An invalid request can have anything in any field, and Consul rejects some with status 500.
    if result == OK or (result == UNKNOWN and (event.error is not None or not status)):
        fields.update(describe(event.operation, request.query, event.body))
    if len(event.changes) == 1:
        fields.update(*event.changes)
    elif event.changes:
        fields["changes"] = [dict(each) for each in event.changes]
    if status:
        fields["status"] = status
    if event.error is not None:
        fields["error"] = error_text(event.error)
    actor = actor_of(event.api, event.peer, PRINCIPAL.get())
    anonymous = auth.is_anonymous(PRINCIPAL.get())
    log.record(event.kind or DENIED, actor, event.operation, result, fields, anonymous=anonymous)


def _result(event: AuditedRequest, status: int) -> str:
    if status in _DENIALS:
        return DENIED
    if event.error is not None:
        return result_of(event.error)
    if not status or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return UNKNOWN
    return OK if status < HTTPStatus.MULTIPLE_CHOICES else FAILED


def describe(operation: str, query: Mapping[str, str], body: object) -> Fields:
    """Returns the fields of a request that the extensions' rules list."""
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
