"""Parses Eureka API requests."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

from kvstore.api.authenticated_api import AuthenticatedRequest
from kvstore.base.audit_notes import note_body
from kvstore.extensions.eureka.formats import JSON, XML, OutputFormat, negotiate_format
from kvstore.extensions.eureka.lists import ListVariant
from kvstore.extensions.eureka.model import STATUSES, MalformedRecordError, from_eureka, service_of
from kvstore.extensions.eureka.response import parse_error
from kvstore.extensions.eureka.xmltext import read_xml
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import parse_body
from kvstore.frontends.http.headers import (
    accepts_gzip,
    content_type,
    header_list,
    is_json,
    parse_unsigned,
)
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, Status
from kvstore.model.foreign_names import id_of
from kvstore.model.instances import Instance

BODY_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a request body: four times the largest instance that the registry accepts."""

_REPLICATION: Final = "x-netflix-discovery-replication"


def instance_name(app: str, id_: str) -> InstanceName:
    """Returns the registry name of a Eureka instance."""
    return InstanceName(DEFAULT_NAMESPACE, service_of(app), id_of(id_))


def read_json(body: bytes) -> Mapping[str, Any]:
    """Extracts the record from {"instance": …}. Raises `MalformedRecordError`."""
    try:
        payload = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise MalformedRecordError(f"invalid JSON: {error}") from None
    record = payload.get("instance") if isinstance(payload, dict) else None
    if not isinstance(record, dict):
        raise MalformedRecordError('expected an object of the form {"instance": {…}}')
    return record


class EurekaRequest(AuthenticatedRequest):
    """A Eureka API request."""

    def __init__(self, client: AuthenticatedRequest) -> None:
        super().__init__(client.request, client.token, client.permissions, client.access)

    @property
    def variant(self) -> ListVariant:
        """The requested format and encoding. Raises `ApiError` if the client accepts neither JSON
        nor XML."""
        output_format = negotiate_format(header_list(self.request.headers, "Accept"))
        if output_format is None:
            raise ApiError(HTTPStatus.NOT_ACCEPTABLE, "responses are available only as JSON or XML")
        return ListVariant(output_format, accepts_gzip(self.request), self.permissions)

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
        found = parse_unsigned(text)
        if found is None:
            raise ApiError(HTTPStatus.BAD_REQUEST, "lastDirtyTimestamp must be a number")
        return found

    def status(self) -> Status | None:
        """Returns the status in the `value` parameter, or None if it is absent."""
        text = self.request.query.get("value")
        if text is None:
            return None
        status_name = text.strip().upper()
        if status_name not in STATUSES:
            choices = ", ".join(STATUSES)
            raise ApiError(
                HTTPStatus.BAD_REQUEST, f"invalid value {text[:40]!r}: expected one of {choices}"
            )
        return Status(status_name)

    async def instance(self) -> Instance:
        """Parses the instance in the body. Raises `ApiError`, `BodyTooLargeError` or
        `ValidationError`."""
        output_format = self._body_format()
        body = await self.body(BODY_BYTES_MAX)
        try:
            instance = from_eureka(
                await parse_body(body, read_json if output_format is JSON else read_xml)
            )
        except MalformedRecordError as error:
            raise parse_error(output_format, str(error)) from None
        note_body(instance._asdict())
        return instance

    def _body_format(self) -> OutputFormat:
        kind = content_type(self.request)
        if is_json(kind):
            return JSON
        if kind in ("application/xml", "text/xml"):
            return XML
        raise ApiError(
            HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
            "Content-Type must be application/json or application/xml",
        )
