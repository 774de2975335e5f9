"""Finds the uvicorn, gunicorn or Daphne worker that runs in this process.

Neither WSGI nor ASGI tells an application when the server listens or is about to stop. The servers
install a method as their SIGTERM handler, so the handler leads to the server object. A management
command, a test or a task queue that imports the application has no such handler.
"""

from __future__ import annotations

import os
import signal
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

__all__ = (
    "Server",
    "after_gunicorn_worker_init",
    "find_server",
    "is_gunicorn_worker",
    "on_asgi_server_start",
    "parent_holds",
    "signal_owner",
)


class Server(NamedTuple):
    """The server object of this worker process."""

    graceful_signals: tuple[signal.Signals, ...]
    """The signals that start a graceful shutdown."""
    ready: Callable[[], bool]
    """Returns whether the application has started and the sockets are listening."""
    stopping: Callable[[], bool]
    """Returns whether this worker has begun to exit."""
    sockets: Callable[[], list[Any]]
    """Returns the listening sockets."""


def _uvicorn(server: Any) -> Server:
    return Server(
        graceful_signals=(signal.SIGTERM, signal.SIGINT),
        ready=lambda: bool(server.started),
        stopping=lambda: bool(server.should_exit),
        sockets=lambda: [each for listener in server.servers for each in listener.sockets],
    )


def _gunicorn(worker: Any) -> Server:
    return Server(
        graceful_signals=(signal.SIGTERM,),
        ready=lambda: bool(worker.booted),
        stopping=lambda: not worker.alive,
        sockets=lambda: list(worker.sockets),
    )


def _daphne(reactor: Any) -> Server:
    sockets = [
        each.socket for each in reactor.getReaders() if _is_a(each, "twisted.internet.tcp", "Port")
    ]
    return Server(
        graceful_signals=(signal.SIGTERM, signal.SIGINT),
        ready=lambda: bool(sockets),  # Daphne listens before it starts the reactor
        stopping=lambda: not reactor.running,
        sockets=lambda: sockets,
    )


def signal_owner(number: int) -> Any:
    """Returns the object whose method handles a signal, or None."""
    return getattr(signal.getsignal(number), "__self__", None)


def is_gunicorn_worker() -> bool:
    """Returns whether gunicorn supervises this worker, whichever class it has."""
    software = os.environ.get("SERVER_SOFTWARE", "")  # set by the supervisor
    return software.startswith("gunicorn") and "gunicorn.arbiter" in sys.modules


def _is_a(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def find_server() -> Server | None:
    """Returns the server, if this process is a worker."""
    owner = signal_owner(signal.SIGTERM)
    if _is_a(owner, "uvicorn.server", "Server"):
        return _uvicorn(owner)
    if _is_a(owner, "gunicorn.workers.base", "Worker"):
        return _gunicorn(owner)
    if owner is not None and owner is _daphne_reactor():
        return _daphne(owner)
    return None


def _daphne_reactor() -> Any:
    """Returns Daphne's reactor if it is loaded, except for Django's development server."""
    if "daphne.management.commands.runserver" in sys.modules:
        return None
    return getattr(sys.modules.get("daphne.server"), "reactor", None)


def on_asgi_server_start(callback: Callable[[], object]) -> None:
    """Calls the method `callback` if uvicorn or Daphne later starts in this process.

    They can load the application before they install their signal handlers. The lifespan is no
    substitute: Daphne has none, and a router may not pass it on.
    """
    if reactor := _daphne_reactor():
        reactor.callWhenRunning(callback)
    if server := getattr(sys.modules.get("uvicorn.server"), "Server", None):
        _uvicorn_callbacks(server).append(weakref.WeakMethod(callback))


@cache
def _uvicorn_callbacks(server: Any) -> list[weakref.WeakMethod[Callable[[], object]]]:
    """Returns a list of methods to call at startup. uvicorn has no hook, so this adds one."""
    callbacks: list[weakref.WeakMethod[Callable[[], object]]] = []
    startup = server.startup

    async def startup_with_callbacks(*args: Any, **kwargs: Any) -> None:
        for callback in filter(None, [each() for each in callbacks]):
            callback()
        await startup(*args, **kwargs)

    server.startup = startup_with_callbacks
    return callbacks


def after_gunicorn_worker_init(callback: Callable[[], object]) -> None:
    """If gunicorn has just forked this process, adds `callback` to its `post_worker_init` hook."""
    arbiter = signal_owner(signal.SIGTERM)
    if not _is_a(arbiter, "gunicorn.arbiter", "Arbiter"):
        return
    configured = arbiter.cfg.post_worker_init

    def post_worker_init(worker: object) -> None:
        configured(worker)
        callback()

    arbiter.cfg.set("post_worker_init", post_worker_init)


def parent_holds(socket_inode: int) -> bool | None:
    """Returns whether the parent process has this socket open, or None if that is unknown.

    Requires Linux, and a parent that runs as the same user.
    """
    try:
        descriptors = list(Path(f"/proc/{os.getppid()}/fd").iterdir())
    except OSError:
        return None
    for descriptor in descriptors:
        with suppress(OSError):
            if os.readlink(descriptor) == f"socket:[{socket_inode}]":
                return True
    return False
