"""Keeps threads out of gRPC while the process forks.

gRPC's own fork handlers give the child a working library only if no thread is inside it. Otherwise
the child shares the parent's poller and inherits held locks. It can also abort without using gRPC
at all: the handlers cancel the inherited calls, which wakes their waiters, whose state is on the
stacks of threads that no longer exist.

Before a fork, this module therefore waits for blocking calls to return, holds back new ones, and
pauses the threads in which grpcio waits for streams. No call is canceled and no connection is
closed. Where that is not enough, the child's clients raise an error instead of using gRPC.
"""

from __future__ import annotations

import _thread
import gc
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from typing import Any, TypeVar

from kvstore.client.limits import FORK_WAIT_S

__all__ = (
    "install_hooks",
    "is_patched",
    "no_fork",
    "reset_in_child",
    "track_channel",
    "track_stream",
    "untrack_channel",
    "unusable_reason",
)

T = TypeVar("T")

_POLL_S = 0.001
_POLL_MAX_S = 0.05
_SPARE_THREADS = 20
"""More than gRPC's fork handlers start in the child: up to 16 workers and their supervisor."""

# Values of GRPC_ENABLE_FORK_SUPPORT. If it is not set, only the handlers in gRPC's core run.
_ON = ("1", "true", "yes")
_OFF = ("0", "false", "f", "no", "n")

_SPAWN = "or use the 'spawn' start method of multiprocessing"
_BUSY = f"a request was in flight at the fork; fork after the request has finished, {_SPAWN}"
_DISABLED = f"gRPC was running at the fork with GRPC_ENABLE_FORK_SUPPORT off; unset it, {_SPAWN}"
_ASYNCIO = (
    "grpc.aio was running at the fork; close every AsyncClient and grpc.aio channel before "
    f"forking, use the blocking Client in the child, {_SPAWN}"
)

_busy: dict[int, object] = {}
"""The threads that are in `no_fork`, each with a token for its current block."""
_overdue: set[object] = set()
"""The blocks that outlasted the last fork's wait. Later forks do not wait for them again."""
_forking: dict[None, _Fork] = {}
"""The fork in progress. `setdefault` acts as a lock that also works with greenlets."""
_channels: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_aio_channels: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_stream_locks: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_locks: weakref.WeakSet[Any] = weakref.WeakSet()
_started: set[str] = set()
"""The parts of gRPC that channels have started since a fork last waited for them to stop."""
_unusable: dict[bool, str] = {}
"""Why this process cannot use gRPC, by whether the client is for asyncio."""


def unusable_reason(*, aio: bool) -> str:
    """Returns why a client cannot work in this forked process and the remedy, or "" if it can."""
    return _unusable.get(aio, "")


@contextmanager
def no_fork(*, wait: bool = True) -> Iterator[None]:
    """Delays forks until the block exits. With `wait`, first waits for a fork in progress."""
    thread = threading.get_ident()
    if thread in _busy:
        yield
        return
    try:
        _busy[thread] = token = object()
        while wait and (fork := _forking.get(None)) and fork.thread != thread:
            _busy.pop(thread, None)
            while _forking.get(None) is fork:
                time.sleep(_POLL_S)
            _busy[thread] = token
        yield
    finally:
        _busy.pop(thread, None)


def track_channel(channel: T) -> T:
    """Makes forks take a blocking or asyncio channel into account, and returns it."""
    _started.add("engine")
    if hasattr(channel, "__aenter__"):
        _started.add("aio")
        _aio_channels[id(channel)] = channel
    elif inner := _unwrapped(channel):
        _channels[id(channel)] = inner
    return channel


def untrack_channel(channel: object) -> None:
    """Reverses `track_channel` for a channel that has been closed."""
    _channels.pop(id(channel), None)
    _aio_channels.pop(id(channel), None)


def track_stream(call: T) -> T:
    """Makes forks hold the lock under which grpcio starts a blocking stream's reads and writes."""
    if lock := getattr(getattr(call, "_state", None), "condition", None):
        _stream_locks[id(lock)] = lock
    return call


def reset_in_child(lock: T) -> T:
    """Makes a forked child release `lock` if a thread that it did not inherit holds it."""
    _locks.add(lock)
    return lock


def is_patched() -> bool:
    """Returns whether gevent has patched threads, without importing gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@cache
def install_hooks() -> None:
    """Registers the fork hooks.

    Call this after importing `logging`, or its hook would hold its lock during the wait for calls.
    """
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)


class _Fork:
    """The preparations for one fork."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.problem = _BUSY
        """Why the child cannot use gRPC, or "" if it can."""
        self.aio_running = False
        self.locks = ExitStack()
        """Releases the locks of the streams."""
        self.threads = ExitStack()
        """Resumes the paused threads."""
        self._requested: set[int] = set()
        self._paused: set[int] = set()

    def prepare(self) -> None:
        """Brings gRPC to rest, and records whether that succeeded."""
        if not _wait(lambda: self._blocks() <= _overdue):
            _overdue.update(self._blocks())
        _overdue.intersection_update(self._blocks())
        _wait_for_shutdown()
        self.aio_running = _aio_running()
        fork_support = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower()
        # With fork support on, grpcio's own hook has already paused the threads.
        at_rest = (fork_support in _ON or _wait(self._pause_channels)) and self._hold_streams()
        if at_rest and not _overdue:
            self.problem = ""
        in_use = bool(_channels) or self.aio_running
        if fork_support in _OFF:
            if in_use or _engine_running():
                self.problem = _DISABLED
        elif in_use:
            self._start_spare_threads()

    def _blocks(self) -> set[object]:
        return {token for thread, token in _busy.copy().items() if thread != self.thread}

    def _pause_channels(self) -> bool:
        """Pauses the thread of each channel with active calls. Returns whether none is left."""
        running = [
            channel
            for channel in _values(_channels)
            if channel._call_state.managed_calls and id(channel) not in self._paused
        ]
        for channel in running:
            self._pause(channel)
        return not running

    def _pause(self, channel: Any) -> None:
        """Blocks a channel's thread in the callback of a call that expires before it is sent."""
        if id(channel) in self._requested:
            return
        resume = threading.Event()
        self.threads.callback(resume.set)
        key = id(channel)

        def block(_future: object) -> None:
            if threading.get_ident() == self.thread:  # the call had already finished
                self._requested.discard(key)
            else:
                self._paused.add(key)
                resume.wait()

        self._requested.add(key)
        with suppress(ValueError):  # the channel is being closed, which stops its thread
            channel.unary_unary("/kvstore/Fork").future(b"", timeout=-1).add_done_callback(block)

    def _hold_streams(self) -> bool:
        for lock in _values(_stream_locks):
            if not _wait(partial(lock.acquire, False)):
                return False
            self.locks.callback(lock.release)
        return True

    def _start_spare_threads(self) -> None:
        """Protects the stacks of threads that remain inside gRPC, such as grpc.aio's poller.

        gRPC's handlers start threads in the child, and glibc gives them the stacks of the parent's
        most recently started threads.
        """
        start, allocate = _thread.start_new_thread, _thread.allocate_lock
        if is_patched():
            original = sys.modules["gevent.monkey"].get_original
            start, allocate = original("_thread", ("start_new_thread", "allocate_lock"))
        with suppress(RuntimeError):  # the process has reached its thread limit
            for _ in range(_SPARE_THREADS):
                lock = allocate()
                lock.acquire()
                self.threads.callback(lock.release)
                start(lock.acquire, ())


def _before() -> None:
    fork = _Fork()
    while _forking.setdefault(None, fork).thread != fork.thread:
        time.sleep(_POLL_S)
    if _forking[None] is fork:  # or else a signal handler has interrupted this thread's fork
        fork.prepare()


def _in_parent() -> None:
    fork = _forking.get(None)
    if fork and fork.thread == threading.get_ident():
        with fork.threads, fork.locks:
            del _forking[None]


def _in_child() -> None:
    if not is_patched():  # greenlets survive a fork
        for lock in _locks:
            if lock.acquire(False):
                lock.release()
            else:
                lock._at_fork_reinit()
    for inherited in (_busy, _overdue, _started, _channels, _aio_channels, _stream_locks):
        inherited.clear()
    fork = _forking.pop(None, None)
    if fork is None:
        return
    fork.locks.close()
    if fork.problem:
        _unusable[False] = _unusable[True] = fork.problem
    if fork.aio_running:
        _unusable[True] = _ASYNCIO
        _retain_aio()


def _retain_aio() -> None:
    """Keeps grpc.aio from shutting down in a child when inherited objects are finalized.

    It would wait forever for its poller thread, and remove its socket from the selector that the
    child shares with the parent's event loop.
    """
    import asyncio

    import grpc

    # The call also binds the running loop to the parent's socket, so give it one that cannot run.
    asyncio._set_running_loop(asyncio.AbstractEventLoop())  # type: ignore[abstract]
    try:
        grpc.aio.init_grpc_aio()
    finally:
        asyncio._set_running_loop(None)


def _wait_for_shutdown() -> None:
    """Lets gRPC stop after its last channel was closed. A child would hang on what is half gone.

    Waits only once, because other libraries may keep gRPC running.
    """
    if "aio" in _started and not _aio_channels:
        _started.remove("aio")
        if _aio_running():
            gc.collect()  # it runs until its last closed channel and call are finalized
            _wait(lambda: not _aio_running())
    if "engine" in _started and not (_channels or _aio_running()):
        _started.remove("engine")
        _wait(lambda: not _engine_running())


def _aio_running() -> bool:
    """Returns whether grpc.aio has its poller thread, which it never restarts in a child."""
    return any(each.name.endswith("(_poll_wrapper)") for each in threading.enumerate())


def _engine_running() -> bool:
    """Returns whether gRPC has threads, which outlive its last channel. Needs Linux."""
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError), open(f"/proc/self/task/{thread}/comm", "rb") as name:
                if name.read() == b"event_engine\n":
                    return True
    return False


def _unwrapped(channel: Any) -> Any:
    """Returns grpcio's blocking channel, which interceptors may wrap, or None if there is none."""
    while channel is not None and not hasattr(channel, "_call_state"):
        channel = getattr(channel, "_channel", None)
    return channel


def _values(objects: weakref.WeakValueDictionary[int, Any]) -> list[Any]:
    """Returns the values. Unlike iteration, this is safe while other threads add some."""
    return [each for ref in objects.valuerefs() if (each := ref()) is not None]


def _wait(condition: Callable[[], bool]) -> bool:
    """Polls for about `FORK_WAIT_S`, not counting time for which the process is suspended."""
    left_s = FORK_WAIT_S
    while not condition():
        if left_s <= 0:
            return False
        started = time.monotonic()
        time.sleep(_POLL_S)
        left_s -= min(time.monotonic() - started, _POLL_MAX_S)
    return True
