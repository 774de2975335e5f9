"""Generates the OpenAPI document from the route table."""

from __future__ import annotations

import re
from typing import Any, Final

from kvstore import __version__
from kvstore.extensions.ui.request import BASE, ApiRequest, ApiRoute, Param
from kvstore.extensions.ui.response import respond
from kvstore.extensions.ui.routes import ROUTES
from kvstore.extensions.ui.schemas import NAMES, SCHEMAS
from kvstore.frontends.http.response import Response

_JSON: Final = "application/json"
_PROBLEM: Final = {
    "description": "An error, with a machine-readable code, a message and a suggested remedy",
    "content": {_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
}


class OpenApiHandlers:
    """Serves GET /openapi.json."""

    async def openapi(self, _req: ApiRequest) -> Response:
        """Returns the OpenAPI document, which is the same for all users."""
        return respond(describe())


def describe() -> dict[str, Any]:
    """Builds the OpenAPI document."""
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "kvstore",
            "version": __version__,
            "description": (
                "HTTP API for the service registry, the key-value store, the service mesh and the "
                "cluster."
            ),
        },
        "servers": [{"url": BASE}],
        "security": [{}, {"user": []}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(SCHEMAS),
            "securitySchemes": {
                "user": {"type": "http", "scheme": "basic"},
                "token": {"type": "http", "scheme": "bearer"},
            },
        },
    }


def _operation(route: ApiRoute) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.description,
        "parameters": [
            *map(_in_path, re.findall(r"\{(\w+)\}", route.path)),
            *(_param(each, "query") for each in route.params),
            *(_param(each, "header") for each in route.headers),
        ],
        "responses": {"default": _PROBLEM},
    }
    content = {kind: {"schema": {"type": "string"}} for kind in route.other_types}
    if "text/event-stream" not in content:
        content = {_JSON: {"schema": dict(route.response)}, **content}
    for status in ("200", "201") if route.creates else ("200",):
        operation["responses"][status] = {"description": "Done", "content": content}
    if route.body is not None:
        operation["requestBody"] = {
            "content": {_JSON: {"schema": dict(route.body)}},
            "required": True,
        }
    if route.takes_bytes:
        operation["requestBody"] = {"content": {"application/octet-stream": {}}}
    if route.is_open:
        operation["security"] = []
    return operation


def _in_path(name: str) -> dict[str, Any]:
    return {"name": name, "in": "path", "required": True, "schema": dict(NAMES[name])}


def _param(param: Param, location: str) -> dict[str, Any]:
    schema: dict[str, Any]
    match param.default:
        case bool():
            schema = {"type": "boolean", "default": param.default}
        case int():
            schema = {
                "type": "integer",
                "minimum": 0,
                "maximum": param.maximum,
                "default": param.default,
            }
        case bytes():
            schema = {"type": "string", "default": param.default.decode()}
        case _:
            schema = {"type": "string", "default": param.default, **param.form}
    if param.choices:
        schema["enum"] = list(param.choices)
    if location == "header" or param.is_required:
        del schema["default"]
    described = {"name": param.name, "in": location, "description": param.description}
    if param.is_required:
        return {**described, "required": True, "schema": {**schema, "minLength": 1}}
    return {**described, "schema": schema}
