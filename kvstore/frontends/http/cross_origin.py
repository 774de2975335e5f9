"""Applies an `OriginPolicy` to every request of an application, including WebSocket handshakes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.network.origins import Denial, OriginPolicy
from kvstore.frontends.http.api_base import plain_text


def origin_check(
    policy: OriginPolicy, requires_login: Callable[[], bool] | None = None
) -> Middleware:
    """Returns the middleware. `requires_login()` is whether all stored data needs a credential."""

    # This is no coroutine, which would cost 1 KB per blocked request.
    @web.middleware
    def check(request: web.Request, handler: Handler) -> Awaitable[web.StreamResponse]:
        method, headers, denial = request.method, request.headers, None
        if not request.secure:  # a page that uses DNS rebinding has no certificate for its name
            denial = policy.host_denial(
                method,
                headers,
                lambda: _local_address(request),
                requires_login=requires_login is not None and requires_login(),
            )
        denial = denial or policy.origin_denial(method, headers)
        return handler(request) if denial is None else _reject(denial)

    return check


def _local_address(request: web.Request) -> str:
    address = None if request.transport is None else request.transport.get_extra_info("sockname")
    return str(address[0]) if isinstance(address, tuple) else ""


async def _reject(denial: Denial) -> web.Response:
    if denial.status is HTTPStatus.MISDIRECTED_REQUEST:  # a browser displays this as the page
        return plain_text(denial.status, f"{denial.reason}. {denial.remedy}\n")
    error = {"error": "forbidden", "message": denial.reason, "do": denial.remedy}
    return web.json_response(error, status=denial.status)
