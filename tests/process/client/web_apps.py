"""Applications for `test_web_registration`. Each responds with its process ID.

They are factories, so that a server imports only the framework that it runs.
"""

import json
import os
import signal
import socket
import time
from pathlib import Path

from kvstore.integrations import asgi, wsgi

OPTIONS = {"service": "web", **json.loads(os.environ.get("OPTIONS", "{}"))}


def load_slowly():
    """Blocks while the file named by $GATE exists, after recording that it does."""
    gate = Path(os.environ.get("GATE", "/nonexistent"))
    while gate.exists():
        gate.with_suffix(".reached").touch()
        time.sleep(0.02)


def block_in_c(port):
    """Waits as a database driver written in C does, which no signal brings back to Python."""
    with socket.create_connection(("127.0.0.1", int(port))) as database:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        database.recv(1)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def plain():
    def app(environ, start_response):
        if port := environ["QUERY_STRING"]:  # blocks as a database query does
            with socket.create_connection(("127.0.0.1", int(port))) as database:
                database.recv(1)
        start_response("200 OK", [])
        return [str(os.getpid()).encode()]

    wrapped = wsgi.RegistrationMiddleware(app, **OPTIONS)
    load_slowly()
    return wrapped


def forking():
    """Forks for each request, and the child receives signals, as in a process pool."""

    def app(environ, start_response):
        if not (child := os.fork()):
            for number in (signal.SIGTERM, signal.SIGQUIT):
                signal.signal(number, lambda *_: None)
                signal.raise_signal(number)
            os._exit(0)
        os.waitpid(child, 0)
        start_response("200 OK", [])
        return [str(os.getpid()).encode()]

    return wsgi.RegistrationMiddleware(app, **OPTIONS)


def plain_asgi():
    async def app(scope, receive, send):
        if scope["type"] == "lifespan":
            return load_slowly()
        if port := scope["query_string"]:
            block_in_c(port)
        await send({"type": "http.response.start", "status": 200})
        return await send({"type": "http.response.body", "body": str(os.getpid()).encode()})

    return asgi.RegistrationMiddleware(app, **OPTIONS)


def routed():
    """Passes on only HTTP, as the protocol router of Django Channels does."""
    http = plain_asgi()
    duplicate = plain_asgi()  # as if the module were loaded twice

    async def app(scope, receive, send):
        await {"http": http, "websocket": duplicate}[scope["type"]](scope, receive, send)

    return app


def channels():
    from channels.routing import ProtocolTypeRouter

    return ProtocolTypeRouter({"http": django_asgi()})


def __getattr__(name):
    """Creates `NAME_app` on import, which is before a server has installed its signal handlers."""
    if not name.endswith("_app"):
        raise AttributeError(name)
    globals()[name] = globals()[name.removesuffix("_app")]()
    return globals()[name]


def flask():
    from flask import Flask

    app = Flask(__name__)
    app.wsgi_app = wsgi.RegistrationMiddleware(app.wsgi_app, **OPTIONS)
    app.get("/")(lambda: str(os.getpid()))
    return app


def fastapi():
    from fastapi import FastAPI

    app = FastAPI()
    app.add_middleware(asgi.RegistrationMiddleware, **OPTIONS)
    app.get("/")(lambda: os.getpid())
    return app


urlpatterns = []


def configure_django():
    from django.conf import settings
    from django.http import HttpResponse
    from django.urls import path

    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
    urlpatterns.append(path("", lambda request: HttpResponse(str(os.getpid()))))


def django_wsgi():
    from django.core.wsgi import get_wsgi_application

    configure_django()
    return wsgi.RegistrationMiddleware(get_wsgi_application(), **OPTIONS)


def django_asgi():
    from django.core.asgi import get_asgi_application

    configure_django()
    return asgi.RegistrationMiddleware(get_asgi_application(), **OPTIONS)
