"""What the handler of a blocking query returns while it has nothing new to report."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from kvstore.errors import EtcdError
from kvstore.frontends.http.response import ReadBarrier

type Wake = Callable[[EtcdError | None], None]
"""Ends a wait after a change, or fails its queries with an error. Only the first call counts."""
type Unsubscribe = Callable[[], object]
type Subscribe = Callable[[Wake], Unsubscribe]
"""Arranges for a call of `Wake` at the next change, or calls it if that has already happened."""


class WaitEnd(Enum):
    """Why a handler runs again after it has returned a `Wait`."""

    CHANGE = auto()
    """The handler may return another `Wait`, which keeps the original deadline."""
    TIMEOUT = auto()
    SHUTDOWN = auto()


class Wait:
    """Asks the server to park a GET request, and to run its handler again when the wait ends.

    The request is then authenticated again, and `Request.wait_end` is set.
    """

    __slots__ = ("barrier", "draw_timeout_s", "is_shared", "subscribe")

    def __init__(
        self,
        subscribe: Subscribe,
        draw_timeout_s: Callable[[], float],
        is_shared: bool = False,
        barrier: ReadBarrier | None = None,
    ) -> None:
        self.subscribe = subscribe
        self.draw_timeout_s = draw_timeout_s
        """Returns the timeout of one request, including any jitter."""
        self.is_shared = is_shared
        """Whether equivalent requests may join this wait without running their handler. After a
        change, the handler runs for one of them, and all get its response. Neither the wait nor
        that response may depend on the client's address."""
        self.barrier = barrier
        """What such a request must pass before it joins."""
