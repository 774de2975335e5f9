"""Login and logout for the web UI. The token is stored in an HttpOnly cookie."""

from __future__ import annotations

from collections.abc import Mapping
from http.cookies import SimpleCookie
from typing import Any

from kvstore.api.access import AccessApi
from kvstore.base.audit_events import LOGIN
from kvstore.base.audit_notes import note_kind
from kvstore.extensions.ui.request import ApiRequest, reject
from kvstore.extensions.ui.response import respond
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.registry.authorization import PRINCIPAL


class LoginHandlers:
    """Serves /login and /logout. A token is valid on every member."""

    def __init__(self, access: AccessApi, cluster_id: int) -> None:
        self._access = access
        # Browsers send cookies to every port of a host, so the name includes the cluster ID.
        self._cookie = f"kvstore-{cluster_id:x}"

    def token(self, request: Request) -> str:
        """Returns the token in the request's cookie, or "" if there is none."""
        return request.cookies.get(self._cookie, "")

    async def login(self, req: ApiRequest) -> Response:
        """POST /login"""
        fields = await req.string_fields("user", "password")
        if not fields.get("user"):
            reject("user is required", 'Send {"user": "…", "password": "…"}.')
        token = await self._log_in(req, fields["user"], fields.get("password", ""))
        cookie = self._set_cookie(token, {"secure": req.request.channel.secure})
        return respond({"user": fields["user"], "token": token}, headers=cookie)

    async def _log_in(self, req: ApiRequest, user: str, password: str) -> str:
        """Returns a token for a user. One of the user's long-lived tokens can replace the password,
        which not every user has."""
        holder = self._access.holder_of(password)
        if holder is not None and holder.user == user:
            PRINCIPAL.set(holder)
            note_kind(LOGIN)
            return password
        note_kind(None)  # the Authenticate RPC records the login
        return await self._access.log_in(user, password, req.caller)

    async def logout(self, req: ApiRequest) -> Response:
        """POST /logout"""
        note_kind(None)  # it only deletes the cookie
        expired = {"max-age": "0", "expires": "Thu, 01 Jan 1970 00:00:00 GMT"}
        return respond({}, headers=self._set_cookie("", expired))

    def _set_cookie(self, token: str, attributes: Mapping[str, Any]) -> dict[str, str]:
        """Returns the header that stores a token in the browser."""
        cookie = SimpleCookie({self._cookie: token})[self._cookie]
        cookie.update({"path": "/", "samesite": "Strict", **attributes})
        cookie["httponly"] = True
        return {"Set-Cookie": cookie.OutputString()}
