"""Login and logout for the web UI. The token is stored in an HttpOnly cookie."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from http.cookies import SimpleCookie
from typing import Any

from kvstore.api.access import AccessApi
from kvstore.base.audit_events import LOGIN
from kvstore.base.audit_notes import note_kind
from kvstore.errors import EtcdError, detach
from kvstore.extensions.ui.request import ApiRequest, reject
from kvstore.extensions.ui.response import UiApiError, respond, to_api_error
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
            return await self._access.start_session(password, holder)
        note_kind(None)  # the Authenticate RPC records the login
        return await self._access.log_in(user, password, req.caller)

    async def logout(self, req: ApiRequest) -> Response:
        """POST /logout. It deletes the cookie even if the session cannot be ended, because the user
        may be leaving a shared computer."""
        expired = {"max-age": "0", "expires": "Thu, 01 Jan 1970 00:00:00 GMT"}
        no_cookie = self._set_cookie("", expired)
        # The token is the last word of the header, with or without a scheme.
        token = req.request.headers.get("Authorization", "").rpartition(" ")[2]
        note_kind(LOGIN)
        try:
            holder = await self._access.end_session(token)
            holder = await self._access.end_session(self.token(req.request)) or holder
        except EtcdError as error:
            detach(error)
            raise UiApiError(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "session_not_ended",
                f"cannot end the session on the members: {to_api_error(error).text}",
                "The cookie has been deleted, but a copy of its token stays valid until it "
                "expires.",
                no_cookie,
            ) from None
        if holder is None:
            note_kind(None)  # there was no session
        PRINCIPAL.set(holder)
        return respond({}, headers=no_cookie)

    def _set_cookie(self, token: str, attributes: Mapping[str, Any]) -> dict[str, str]:
        """Returns the header that stores a token in the browser."""
        cookie = SimpleCookie({self._cookie: token})[self._cookie]
        cookie.update({"path": "/", "samesite": "Strict", **attributes})
        cookie["httponly"] = True
        return {"Set-Cookie": cookie.OutputString()}
