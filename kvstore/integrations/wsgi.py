"""Registers a WSGI application, such as Flask or Django, as a service."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Unpack
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from kvstore.integrations.serving import RegistrationOptions
from kvstore.integrations.serving.worker import Registrar

__all__ = ("RegistrationMiddleware",)


class RegistrationMiddleware:
    """Keeps the server registered while it serves, and drains it before it stops.

    Example: `app.wsgi_app = RegistrationMiddleware(app.wsgi_app, service="payment")`.

    Args:
        app: The WSGI application.
        service: Name of the service.
        **options: See `RegistrationOptions`.

    Raises:
        TypeError: An option is unknown.
        ValueError: The service name or an option is invalid.
    """

    def __init__(
        self, app: WSGIApplication, service: str, **options: Unpack[RegistrationOptions]
    ) -> None:
        self.app = app
        self._registrar = Registrar(service, options)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        self._registrar.on_call()
        return self.app(environ, start_response)
