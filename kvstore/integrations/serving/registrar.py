"""Starts a `WorkerRegistration` in each worker process that serves an application."""

from __future__ import annotations

import logging
import os

from kvstore.integrations.serving.group import SUPPORTED
from kvstore.integrations.serving.options import RegistrationOptions, check_options
from kvstore.integrations.serving.servers import (
    after_gunicorn_worker_init,
    find_server,
    on_asgi_server_start,
    sigterm_owner,
)
from kvstore.integrations.serving.worker import WorkerRegistration

__all__ = ("Registrar",)

logger = logging.getLogger("kvstore.integrations")

_started: list[object] = []
"""Prevents duplicates if a module is loaded twice, as by `uvicorn.run("main:app")` in main.py."""


class Registrar:
    """The part of the middleware that is the same for WSGI and ASGI."""

    def __init__(self, service: str, options: RegistrationOptions) -> None:
        check_options(service, options)
        self._service = service
        self._options = options
        self._settled = not SUPPORTED
        if not SUPPORTED:
            logger.warning(
                "service %s is not registered: the middleware needs POSIX locks and signals; on "
                "this platform, use `Registry.register`",
                service,
            )
        elif not self.attach():
            on_asgi_server_start(self.attach)
            # With `gunicorn --preload`, this is the supervisor.
            os.register_at_fork(after_in_child=lambda: after_gunicorn_worker_init(self.attach))

    def attach(self) -> bool:
        """Starts the registration if this is a worker. Returns whether nothing is left to do."""
        if self._settled:
            return True
        owner = sigterm_owner()
        # Another middleware may have registered the same server as a different service.
        server = owner.server if isinstance(owner, WorkerRegistration) else find_server()
        if server is None:
            return False
        registration = (server, self._service, self._options)
        try:
            if registration not in _started:
                WorkerRegistration(*registration).start()
                _started.append(registration)
        except ValueError:  # signal handlers can be installed only in the main thread
            return False
        self._settled = True
        return True

    def on_call(self) -> None:
        """Attaches to the server that calls the application, or warns once if it is unknown."""
        if not self.attach():
            self._settled = True
            logger.warning(
                "service %s is not registered: found no uvicorn or Daphne server or gunicorn WSGI "
                "worker in this process; for other servers, use `kvstore agent run`",
                self._service,
            )
