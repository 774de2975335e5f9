"""Finds the handler of a request by its path."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from http import HTTPStatus

from kvstore.frontends.http.api_base import plain_text
from kvstore.frontends.http.application import Handler
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, status_response
from kvstore.frontends.http.wait import Wait


class Router:
    """Passes each request to the handler of its path, whatever its method."""

    def __init__(self, routes: Iterable[tuple[str, Handler]]) -> None:
        """A path that ends with `*` matches any rest. The longest match applies."""
        handlers = dict(routes)
        self._exact = {path: each for path, each in handlers.items() if not path.endswith("*")}
        patterns = sorted(handlers.keys() - self._exact.keys(), key=len, reverse=True)
        self._prefixed = [(path.removesuffix("*"), handlers[path]) for path in patterns]

    def handle(self, request: Request) -> Awaitable[Response | Wait]:
        """The router's `Handler`."""
        path = request.path
        if (handler := self._exact.get(path)) is not None:
            return handler(request)
        for prefix, handler in self._prefixed:
            if path.startswith(prefix):
                return handler(request)
        return not_found(request)


async def not_found(_request: Request) -> Response:
    """Responds to a request for an unknown path, as etcd does."""
    return plain_text(HTTPStatus.NOT_FOUND, "404 page not found\n")


def only(methods: tuple[str, ...], handler: Handler) -> Handler:
    """Returns a handler that responds to all other methods with status 405."""

    async def handle(request: Request) -> Response | Wait:
        if request.method not in methods:
            return status_response(HTTPStatus.METHOD_NOT_ALLOWED, {"Allow": ",".join(methods)})
        return await handler(request)

    return handle
