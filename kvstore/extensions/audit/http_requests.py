"""Records HTTP requests in the audit log.

The middleware runs on every HTTP API. Any request whose method is not a read counts as
a change unless its handler says otherwise, so a new route is audited without further work.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.audit_events import FAILED, OK, UNKNOWN, error_text, result_of
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.extensions.audit.http_rules import describe
from kvstore.extensions.audit.log import AuditLog
from kvstore.extensions.audit.rpcs import actor_of
from kvstore.extensions.audit.settings import CHANGE, DENIED
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.frontends.http.cross_origin import READ_METHODS
from kvstore.frontends.http.fast_path import exchange_of
from kvstore.frontends.http.server import PORT
from kvstore.registry.authorization import PRINCIPAL

__all__ = ("audit_middleware",)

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
