"""Makes the blocking client work in an application that gevent has patched.

Under gevent every thread is a greenlet. grpcio waits for network events inside C code, which would
block all greenlets forever. Its gevent mode moves that wait to gevent's pool of native threads.
"""

from __future__ import annotations

import sys
from functools import cache

__all__ = ("cooperate_with_gevent",)


def cooperate_with_gevent() -> None:
    """Enables grpcio's gevent mode if gevent has patched threads. Never imports gevent itself."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        _enable_gevent_mode()


@cache
def _enable_gevent_mode() -> None:
    from grpc.experimental.gevent import init_gevent

    init_gevent()
