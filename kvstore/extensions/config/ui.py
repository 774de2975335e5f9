"""The read-only endpoints of the HTTP API for the history of configurations."""

from __future__ import annotations

from typing import Any, Final

from kvstore.extensions.config.version_json import version_json
from kvstore.extensions.ui.keys import key_json
from kvstore.extensions.ui.request import ApiRequest, ApiRoute, HandlerGroup, Param
from kvstore.extensions.ui.response import json_list, json_text, respond, respond_json
from kvstore.extensions.ui.schemas import ANY_OBJECT, list_of, object_of
from kvstore.frontends.http.response import Response
from kvstore.pb import config_pb2 as pb

_SERVICE: Final = "/kvstore.config.v1.Config/"
_PREFIX: Final = Param("prefix", "The prefix, such as /shop/.", b"", is_required=True)
_CHANGES_DEFAULT: Final = 100
_CHANGES_MAX: Final = 1_000


class ConfigHandlers(HandlerGroup):
    """Serves the /config endpoints."""

    routes = (
        ApiRoute(
            "config_prefixes",
            "GET",
            "/config/prefixes",
            "List the prefixes that `kvstore config apply` has changed, with their latest version.",
            object_of(prefixes=list_of(ANY_OBJECT)),
        ),
        ApiRoute(
            "config_versions",
            "GET",
            "/config/versions",
            "List the versions of a prefix, newest first.",
            object_of(versions=list_of(ANY_OBJECT)),
            (_PREFIX,),
        ),
        ApiRoute(
            "config_changes",
            "GET",
            "/config/changes",
            "List what a version has changed, with the values before and after.",
            object_of(version=ANY_OBJECT, changes=list_of(ANY_OBJECT)),
            (
                _PREFIX,
                Param("version", "The number of the version. 0 means the latest.", 0),
                Param("offset", "The number of changes to skip.", 0),
                Param("limit", "The maximum number of changes.", _CHANGES_DEFAULT, _CHANGES_MAX),
            ),
        ),
    )

    async def config_prefixes(self, req: ApiRequest) -> Response:
        """GET /config/prefixes"""
        request = pb.ListPrefixesRequest()
        response = await self._calls.call(_SERVICE + "ListPrefixes", request, req.caller)
        prefixes = await json_list(response.prefixes, _prefix_json)
        return respond_json(f'{{"prefixes":{prefixes}}}'.encode())

    async def config_versions(self, req: ApiRequest) -> Response:
        """GET /config/versions"""
        request = pb.ListVersionsRequest(prefix=req.key("prefix"))
        response = await self._calls.call(_SERVICE + "ListVersions", request, req.caller)
        return respond({"versions": [version_json(each) for each in response.versions]})

    async def config_changes(self, req: ApiRequest) -> Response:
        """GET /config/changes"""
        request = pb.GetVersionRequest(prefix=req.key("prefix"), number=req.number("version"))
        response = await self._calls.call(_SERVICE + "GetVersion", request, req.caller)
        page = response.changes[req.number("offset") : req.number("offset") + req.number("limit")]
        version = json_text(version_json(response.version))
        changes = await json_list(page, _change_json)
        return respond_json(f'{{"version":{version},"changes":{changes}}}'.encode())


def _prefix_json(entry: pb.ListPrefixesResponse.Prefix) -> dict[str, Any]:
    return {**key_json(entry.prefix), "latest": version_json(entry.latest)}


def _change_json(change: pb.Change) -> dict[str, Any]:
    return {
        "name": change.name.decode(errors="backslashreplace"),
        "before": _value_json(change.before) if change.HasField("before") else None,
        "after": _value_json(change.after) if change.HasField("after") else None,
    }


def _value_json(value: bytes) -> dict[str, Any]:
    """Returns a value's size, and its text unless it is binary."""
    try:
        return {"size": len(value), "text": value.decode()}
    except UnicodeDecodeError:
        return {"size": len(value), "text": None}


HANDLERS: Final = (ConfigHandlers,)
