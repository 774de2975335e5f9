"""Parses Eureka API requests."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from aiohttp import web

from kvstore.doors.eureka import limits
from kvstore.doors.eureka.forms import JSON, XML, Form, chosen_form
from kvstore.doors.eureka.lists import Wanted
from kvstore.doors.eureka.response import unread
from kvstore.doors.eureka.xmltext import read_xml
from kvstore.doors.http.bodies import parsed, read_body
from kvstore.doors.http.callers import Callers
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.headers import content_type, is_json, takes_gzip, whole_number
from kvstore.model.eureka import STATUSES, Malformed, from_eureka, service_of
from kvstore.model.instances import Instance, Status
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName
from kvstore.model.written import id_of
from kvstore.store.node.users import Rights

__all__ = ("Ask", "instance_name", "read_json")

_REPLICATION: Final = "x-netflix-discovery-replication"


def instance_name(app: str, id_: str) -> InstanceName:
    """Returns the registry name of a Eureka instance."""
    return InstanceName(DEFAULT_NAMESPACE, service_of(app), id_of(id_))


def read_json(body: bytes) -> Mapping[str, Any]:
    """Extracts the record from {"instance": …}. Raises `Malformed`."""
    try:
        told = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise Malformed(f"invalid JSON: {error}") from None
    record = told.get("instance") if isinstance(told, dict) else None
    if not isinstance(record, dict):
        raise Malformed('expected an object of the form {"instance": {…}}')
    return record


class Ask(NamedTuple):
    """A request with its client's permissions."""

    request: web.Request
    rights: Rights | None
    callers: Callers

    @property
    def wanted(self) -> Wanted:
        """The requested format and encoding. Raises `Refusal` if the client accepts neither JSON
        nor XML."""
        form = chosen_form(",".join(self.request.headers.getall("Accept", ())))
        if form is None:
            raise Refusal(HTTPStatus.NOT_ACCEPTABLE, "responses are available only as JSON or XML")
        return Wanted(form, takes_gzip(self.request), self.rights)

    @property
    def is_replication(self) -> bool:
        """Whether this is a replication request from a Eureka server."""
        return self.request.headers.get(_REPLICATION, "").lower() == "true"

    @property
    def dirty_ms(self) -> int | None:
        """The client's `lastDirtyTimestamp`, or None if it is absent."""
        text = self.request.query.get("lastDirtyTimestamp")
        if not text or text == "null":
            return None
        found = whole_number(text)
        if found is None:
            raise Refusal(HTTPStatus.BAD_REQUEST, "lastDirtyTimestamp must be a number")
        return found

    def status(self) -> Status | None:
        """Returns the status in the `value` parameter, or None if it is absent."""
        text = self.request.query.get("value")
        if text is None:
            return None
        word = text.strip().upper()
        if word not in STATUSES:
            known = ", ".join(STATUSES)
            raise Refusal(
                HTTPStatus.BAD_REQUEST, f"invalid value {text[:40]!r}: expected one of {known}"
            )
        return Status(word)

    async def instance(self) -> Instance:
        """Parses the instance in the body. Raises `Refusal`, `TooLarge` or `Invalid`."""
        form = self._body_form()
        body = await read_body(self.request, limits.BODY_BYTES_MAX, self.callers.know)
        try:
            return from_eureka(await parsed(body, read_json if form is JSON else read_xml))
        except Malformed as error:
            raise unread(form, str(error)) from None

    def _body_form(self) -> Form:
        kind = content_type(self.request)
        if is_json(kind):
            return JSON
        if kind in ("application/xml", "text/xml"):
            return XML
        raise Refusal(
            HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
            "Content-Type must be application/json or application/xml",
        )
