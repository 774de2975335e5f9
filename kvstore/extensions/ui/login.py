"""Login and logout for the web UI. The token is stored in an HttpOnly cookie."""

from __future__ import annotations

from aiohttp import web

from kvstore.base.audit_notes import note_kind
from kvstore.extensions.ui.request import ApiRequest, reject
from kvstore.extensions.ui.response import respond
from kvstore.frontends.http.interface import (
    LoginCache,
)


class LoginHandlers:
    """Serves /login and /logout. A token is valid on every member."""

    def __init__(self, logins: LoginCache, cluster_id: int) -> None:
        self._logins = logins
        # Browsers send cookies to every port of a host, so the name includes the cluster ID.
        self._cookie = f"kvstore-{cluster_id:x}"

    def token(self, request: web.Request) -> str:
        """Returns the token in the request's cookie, or "" if there is none."""
        return request.cookies.get(self._cookie, "")

    async def login(self, req: ApiRequest) -> web.StreamResponse:
        """POST /login"""
        fields = await req.string_fields("user", "password")
        if not fields.get("user"):
            reject("user is required", 'Send {"user": "…", "password": "…"}.')
        note_kind(None)  # the Authenticate RPC records the login
        token = await self._logins.log_in(fields["user"], fields.get("password", ""), req.caller)
        response = respond({"user": fields["user"], "token": token})
        response.set_cookie(
            self._cookie,
            token,
            path="/",
            httponly=True,
            samesite="Strict",
            secure=req.request.secure,
        )
        return response

    async def logout(self, req: ApiRequest) -> web.StreamResponse:
        """POST /logout"""
        note_kind(None)  # it only deletes the cookie
        response = respond({})
        response.del_cookie(self._cookie, path="/", httponly=True, samesite="Strict")
        return response
