"""Registers an ASGI application, such as FastAPI, Starlette or Django, as a service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Unpack

from kvstore.integrations.serving import RegistrationOptions
from kvstore.integrations.serving.worker import Registrar

__all__ = ("RegistrationMiddleware",)


class RegistrationMiddleware:
    """Keeps the server registered while it serves, and drains it before it stops.

    Example: `app.add_middleware(RegistrationMiddleware, service="payment")`.

    Args:
        app: The ASGI application.
        service: Name of the service.
        **options: See `RegistrationOptions`.

    Raises:
        TypeError: An option is unknown.
        ValueError: The service name or an option is invalid.
    """

    def __init__(
        self,
        app: Callable[[Any, Any, Any], Awaitable[None]],
        service: str,
        **options: Unpack[RegistrationOptions],
    ) -> None:
        self.app = app
        self._registrar = Registrar(service, options)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self._registrar.on_call()  # usually first for the lifespan, before any request
        await self.app(scope, receive, send)
