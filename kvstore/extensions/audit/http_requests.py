"""Records HTTP requests in the audit log.

The middleware runs on every HTTP API. Any request whose method is not a read counts as
a change unless its handler says otherwise, so a new route is audited without further work.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.audit_events import FAILED, OK, UNKNOWN, Fields, error_text, result_of
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.extensions.audit.log import AuditLog
from kvstore.extensions.audit.rpcs import actor_of
from kvstore.extensions.audit.settings import CHANGE, DENIED
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.frontends.http.cross_origin import READ_METHODS
from kvstore.frontends.http.fast_path import exchange_of
from kvstore.frontends.http.server import PORT
from kvstore.registry.authorization import PRINCIPAL

_DENIALS: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.MISDIRECTED_REQUEST)
_ACL_PATH: Final = re.compile(r"(/v1/+acl/+[^/]*/).+", re.DOTALL)
"""Consul's legacy ACL endpoints have a token in the path, even if sent to the wrong port."""


def audit_middleware(log: AuditLog, authenticator: Authenticator) -> Middleware:
    """Returns the middleware, which must run before any other that can deny a request."""

    @web.middleware
    async def audit(request: web.Request, handler: Handler) -> web.StreamResponse:
        api = request.app[PORT]
        peer = "" if request.transport is None else peer_name(request.transport)
        # The query string is omitted, because it can contain tokens and values.
        path = _ACL_PATH.sub(r"\1…", request.path)
        kind = None if request.method in READ_METHODS else CHANGE
        event = AuditedRequest(api, peer, f"{request.method} {path}", kind)
        CURRENT.set(event)
        status = 0
        try:
            response = await handler(request)
            status = response.status
        except web.HTTPException as error:
            status = error.status
            raise
        finally:
            event.finished = True
            if (event.kind is not None or event.recorded) and (exchange := exchange_of(request)):
                exchange.is_current = None  # the fast path would not record the next one
            if not event.recorded:
                _record(log, event, request, status, auth_enabled=authenticator.auth.enabled)
            event.body = None
        return response

    return audit


def _record(
    log: AuditLog, event: AuditedRequest, request: web.Request, status: int, *, auth_enabled: bool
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
    anonymous = auth_enabled and PRINCIPAL.get() is None
    log.record(event.kind or DENIED, actor, event.operation, result, fields, anonymous=anonymous)


def _result(event: AuditedRequest, status: int) -> str:
    if status in _DENIALS:
        return DENIED
    if event.error is not None:
        return result_of(event.error)
    if not status or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return UNKNOWN
    return OK if status < HTTPStatus.MULTIPLE_CHOICES else FAILED


# ---- http rules ---------------------------------------------------------------------------------
# What the audit log records from the query string and the body of an HTTP request.
#
# Only the fields that are listed here reach the log. Free text, tags, metadata values and the
# targets of health checks are never listed, because they can contain secrets.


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
