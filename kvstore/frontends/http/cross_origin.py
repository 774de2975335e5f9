"""Applies an `OriginPolicy` to every request of an application, including WebSocket handshakes."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus

from kvstore.base.network.origins import Denial, OriginPolicy, is_cross_origin
from kvstore.frontends.http.api_base import json_response, plain_text
from kvstore.frontends.http.application import Application, Handler, Middleware
from kvstore.frontends.http.http_api import HttpApi
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Wait


def origin_check(
    policy: OriginPolicy, requires_login: Callable[[], bool] | None = None
) -> Middleware:
    """Returns the middleware. `requires_login()` is whether all stored data needs a credential."""
    return lambda handler: _OriginCheck(policy, requires_login, handler).handle


class _OriginCheck:
    """Passes the requests that a policy allows to a handler."""

    def __init__(
        self, policy: OriginPolicy, requires_login: Callable[[], bool] | None, handler: Handler
    ) -> None:
        self._policy = policy
        self._requires_login = requires_login
        self._handler = handler
        self._is_always_allowed: Callable[[Mapping[str, str]], bool] = partial(
            _is_always_allowed, policy
        )

    def handle(self, request: Request) -> Awaitable[Response | Wait]:
        if request.parse_headers(self._is_always_allowed):
            return self._handler(request)
        requires_login = self._requires_login is not None and self._requires_login()
        denial = _denial(self._policy, request, requires_login)
        return self._handler(request) if denial is None else _reject(denial)


def _is_always_allowed(policy: OriginPolicy, headers: Mapping[str, str]) -> bool:
    """Returns whether headers pass even where the policy is strictest: for a plaintext read on
    loopback that needs no login."""
    denial = policy.host_denial("GET", headers, lambda: "127.0.0.1", requires_login=False)
    return denial is None and not is_cross_origin(headers)


def _denial(policy: OriginPolicy, request: Request, requires_login: bool) -> Denial | None:
    channel, method, headers, denial = request.channel, request.method, request.headers, None
    if not channel.secure:  # a page that uses DNS rebinding has no certificate for its name
        denial = policy.host_denial(
            method, headers, lambda: channel.local_address, requires_login=requires_login
        )
    return denial or policy.origin_denial(method, headers)


async def _reject(denial: Denial) -> Response:
    if denial.status is HTTPStatus.MISDIRECTED_REQUEST:  # a browser displays this as the page
        return plain_text(denial.status, f"{denial.reason}. {denial.remedy}\n")
    error = {"error": "forbidden", "message": denial.reason, "do": denial.remedy}
    return json_response(json.dumps(error), denial.status)


def application_of(api: HttpApi, policy: OriginPolicy) -> Application:
    """Returns an application that passes every request that `policy` allows to `api`."""
    return Application(api.handle, (origin_check(policy),))
