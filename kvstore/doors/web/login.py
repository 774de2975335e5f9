"""Login and logout for the web UI. The token is stored in an HttpOnly cookie."""

from __future__ import annotations

from aiohttp import web

from kvstore.doors.http.callers import Logins
from kvstore.doors.web.request import Ask, refuse
from kvstore.doors.web.response import respond

__all__ = ("Login",)


class Login:
    """Serves /login and /logout. A token is valid on every member."""

    def __init__(self, logins: Logins, cluster_id: int) -> None:
        self._logins = logins
        # Browsers send cookies to every port of a host, so the name includes the cluster ID.
        self._cookie = f"kvstore-{cluster_id:x}"

    def token(self, request: web.Request) -> str:
        """Returns the token in the request's cookie, or "" if there is none."""
        return request.cookies.get(self._cookie, "")

    async def login(self, ask: Ask) -> web.StreamResponse:
        """POST /login"""
        told = await ask.texts("user", "password")
        if not told.get("user"):
            refuse("user is required", 'Send {"user": "…", "password": "…"}.')
        token = await self._logins.log_in(told["user"], told.get("password", ""), ask.caller)
        response = respond({"user": told["user"], "token": token})
        response.set_cookie(
            self._cookie,
            token,
            path="/",
            httponly=True,
            samesite="Strict",
            secure=ask.request.secure,
        )
        return response

    async def logout(self, ask: Ask) -> web.StreamResponse:
        """POST /logout"""
        response = respond({})
        response.del_cookie(self._cookie, path="/", httponly=True, samesite="Strict")
        return response
