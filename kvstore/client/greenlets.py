"""Makes the blocking client work in an application that gevent has patched.

Under gevent every thread is a greenlet. grpcio waits for network events inside C code, which would
block all greenlets forever. Its gevent mode moves that wait to gevent's pool of native threads.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache

__all__ = ("cooperate_with_gevent", "is_patched", "spawn_from_signal_handler")


def is_patched() -> bool:
    """Returns whether gevent has patched threads, without importing gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def cooperate_with_gevent() -> None:
    """Enables grpcio's gevent mode if gevent has patched threads."""
    if is_patched():
        _enable_gevent_mode()


def spawn_from_signal_handler(work: Callable[[], None]) -> None:
    """Starts a greenlet without blocking: a handler may run in gevent's event loop.

    Unlike a thread, the greenlet passes a SystemExit on to the main greenlet.
    """
    gevent = sys.modules["gevent"]
    gevent.get_hub().loop.run_callback_threadsafe(gevent.spawn, work)


@cache
def _enable_gevent_mode() -> None:
    from grpc.experimental.gevent import init_gevent

    init_gevent()
