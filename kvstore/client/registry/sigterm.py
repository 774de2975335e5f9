"""Defers SIGTERM until the instances of this process are deregistered.

The first SIGTERM starts deregistration. When that finishes, or on a second SIGTERM, the signal is
passed to the previous handler, which by default terminates the process.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from kvstore.client.threads import is_patched

__all__ = ("SigtermHandler",)


_RESEND_S = 0.2


class SigtermHandler[R]:
    """The SIGTERM handler of one client."""

    _deregister: Callable[[], None]

    def __init__(self) -> None:
        self.registrations: set[R] = set()
        """The registrations that a SIGTERM deregisters."""
        self._previous: Any = None
        self._installed = False
        self._deregistering = False
        self._pid = 0

    def install(self, deregister: Callable[[], None]) -> None:
        """Installs the handler. Idempotent. Raises ValueError outside the main thread.

        `deregister` must start deregistration without blocking, and call `forward_signal` when it
        has finished.
        """
        self._deregister = deregister
        if self._installed:
            return
        if threading.current_thread() is not threading.main_thread():
            raise ValueError("handle_sigterm=True requires the main thread")
        self._previous = signal.signal(signal.SIGTERM, self._received)
        self._installed, self._deregistering = True, False
        self._pid = os.getpid()

    def discard(self, *registrations: R) -> None:
        """Removes registrations. After the last one, restores the previous handler, if this is the
        main thread and ours is still installed."""
        self.registrations.difference_update(registrations)
        if (
            not self.registrations
            and self._installed
            and not self._deregistering
            and threading.current_thread() is threading.main_thread()
            and self._is_current()
        ):
            signal.signal(signal.SIGTERM, self._previous)
            self._installed = False

    def forward_signal(self) -> None:
        """Forwards the signal after deregistration. May be called from any thread."""
        main = threading.main_thread().ident
        if is_patched() or not hasattr(signal, "pthread_kill"):
            # Under gevent, the ident is a greenlet's, and the caller already runs in the native
            # main thread. Windows cannot signal a thread.
            signal.raise_signal(signal.SIGTERM)
        elif main is not None:
            # Signal the main thread directly, so that it is woken from any system call.
            signal.pthread_kill(main, signal.SIGTERM)
            # Python does not notice a signal that arrives just before the thread blocks.
            while threading.get_ident() != main:
                time.sleep(_RESEND_S)
                if not self._is_current():
                    break
                signal.pthread_kill(main, signal.SIGTERM)

    def _is_current(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._received

    def _received(self, number: int, frame: FrameType | None) -> None:
        # A forked child inherits the handler, but has no instances and no thread to deregister
        # them.
        if not self._deregistering and self._pid == os.getpid():
            self._deregistering = True
            if self._previous is signal.SIG_DFL and self._is_current():
                signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the kernel cannot miss a signal
            self._deregister()
            return
        previous = self._previous
        signal.signal(signal.SIGTERM, previous if previous is not None else signal.SIG_DFL)
        self._installed = False
        if callable(previous):
            previous(number, frame)
        elif previous is not signal.SIG_IGN:
            os.kill(os.getpid(), number)
