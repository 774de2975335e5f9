"""Keeps threads out of gRPC while the process forks.

gRPC's own fork handlers give the child a working library only if no thread is inside it. Otherwise
the child shares the parent's poller and inherits held locks. It can also abort without using gRPC
at all: the handlers cancel the inherited calls, which wakes their waiters, whose state is on the
stacks of threads that no longer exist.

Before a fork, this module therefore holds back new calls, pauses the threads that wait for
responses and streams, and hides the connections from the child. No call is canceled and no
connection is closed. Where that is not enough, the child's clients raise an error instead of using
gRPC.

A signal handler can run, raise or fork anywhere in the hooks. Every step can therefore be repeated,
and records how to undo a change before it makes the change.
"""

from __future__ import annotations

import _thread
import gc
import os
import signal
import sys
import threading
import time
import weakref
from _queue import SimpleQueue
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import cache, partial
from operator import methodcaller
from types import FrameType
from typing import Any

from kvstore.client.limits import FORK_WAIT_S
from kvstore.client.transport.fork_sockets import (
    DescriptorLimit,
    Placeholder,
    Poller,
    grpc_sockets,
    ignore_system_errors,
    leave_poller,
    mark_pollers,
)

__all__ = (
    "install_hooks",
    "is_patched",
    "no_fork",
    "reset_in_child",
    "track_channel",
    "track_stream",
    "untrack_channel",
    "unusable_reason",
    "yield_to_fork",
)


_POLL_S = 0.001
_POLL_MAX_S = 0.05
_GRACE_S = 0.1
"""The age up to which a fork lets a request finish instead of pausing its thread."""
_STALLED_WAITS = 6
"""The multiple of `FORK_WAIT_S` after which threads stop waiting for a fork."""
_ATTEMPTS = 20
"""How often a hook starts over after an exception."""
_WAKEUP = object()
_HEADERS_SENT = object()
_READY, _FAILED = 2, 3
"""The connectivity states of a channel that is connected, and of one that failed to connect."""
_IDLE_S = 0.05
"""The time between calls in which a server may have restarted."""
_SPARE_THREADS = 20
"""More than gRPC's fork handlers start in the child: up to 16 workers and their supervisor."""

# Values of GRPC_ENABLE_FORK_SUPPORT. If it is not set, only the handlers in gRPC's core run.
_ON = ("1", "true", "yes")
_OFF = ("0", "false", "f", "no", "n")

_SPAWN = "or use the 'spawn' start method of multiprocessing"
_BUSY = f"another thread was busy in a client at the fork; fork after its call returns, {_SPAWN}"
_DISABLED = f"gRPC was running at the fork with GRPC_ENABLE_FORK_SUPPORT off; unset it, {_SPAWN}"
_ASYNCIO = (
    "grpc.aio was running at the fork; close every AsyncClient and grpc.aio channel before "
    f"forking, use the blocking Client in the child, {_SPAWN}"
)
_OLD_GRPCIO = (
    "a thread was inside gRPC at the fork, which needs grpcio 1.80; upgrade grpcio, close every "
    f"AsyncClient and grpc.aio channel before forking, {_SPAWN}"
)
_UNKNOWN_GRPCIO = (
    "this version of grpcio lacks the private attributes that a fork needs; upgrade kvstore, "
    f"install an earlier grpcio, {_SPAWN}"
)

_busy: dict[int, object] = {}
"""The threads that are in `no_fork`, each with a token for its current block."""
_held_back: set[int] = set()
"""The threads that wait for a fork. The next fork lets them go first."""
_waiting: set[_Call] = set()
"""The blocking calls whose threads are waiting inside gRPC."""
_overdue: set[object] = set()
"""The blocks that outlasted the last fork's wait. Later forks do not wait for them again."""
_forking: dict[None, _Fork] = {}
"""The fork in progress. `setdefault` acts as a lock that also works with greenlets."""
_channels: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_aio_channels: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_locks: weakref.WeakSet[Any] = weakref.WeakSet()
_started: set[str] = set()
"""The parts of gRPC that channels have started since a fork last waited for them to stop."""
_unrecognized: set[type] = set()
"""The classes of grpcio whose private attributes are not the expected ones."""
_unusable: dict[bool, str] = {}
"""Why this process cannot use gRPC, by whether the client is for asyncio."""


def unusable_reason(*, aio: bool) -> str:
    """Returns why a client cannot work in this forked process and the remedy, or "" if it can."""
    return _unusable.get(aio, "")


@contextmanager
def no_fork(*, wait: bool = True) -> Iterator[None]:
    """Delays forks until the block exits. With `wait`, first waits for a fork in progress."""
    thread = threading.get_ident()
    fork = _forking.get(None)
    if fork and fork.thread == thread:  # in a signal handler or another library's hook
        with fork.connections_exposed():
            yield
    elif thread in _busy:
        yield
    else:
        try:
            _busy[thread] = object()
            if wait:
                yield_to_fork()
            yield
        finally:
            _busy.pop(thread, None)


def yield_to_fork() -> None:
    """Waits for a fork in progress. In `no_fork`, call this only from outside gRPC."""
    thread = threading.get_ident()
    while (fork := _forking.get(None)) and fork.thread != thread and not fork.abandoned:
        token = _busy.get(thread)
        try:
            _held_back.add(thread)
            _busy.pop(thread, None)
            if not _wait(fork.is_over, _STALLED_WAITS):
                fork.abandon()
        finally:
            if token:
                _busy[thread] = token
            _held_back.discard(thread)


def track_channel[T](channel: T) -> T:
    """Makes forks take a blocking or asyncio channel into account, and returns it."""
    _started.add("engine")
    if hasattr(channel, "__aenter__"):
        _started.add("aio")
        _aio_channels[id(channel)] = channel
    elif inner := _unwrapped(channel):
        _channels[id(channel)] = inner
        if not isinstance(inner._channel, _Channel):
            inner._channel = inner._call_state.channel = _Channel(inner._channel)
    elif type(channel).__module__.startswith("grpc."):
        _unrecognized.add(type(channel))
    return channel


def untrack_channel(channel: object) -> None:
    """Reverses `track_channel` for a channel that has been closed."""
    _channels.pop(id(channel), None)
    _aio_channels.pop(id(channel), None)


def track_stream[T](call: T) -> T:
    """Makes a child release the lock that a thread holds while `_Stream` delays it."""
    if lock := getattr(getattr(call, "_state", None), "condition", None):
        reset_in_child(lock)
    elif type(call).__module__ == "grpc._channel":
        _unrecognized.add(type(call))
    return call


def reset_in_child[T](lock: T) -> T:
    """Makes a forked child release `lock` if a thread that it did not inherit holds it."""
    _locks.add(lock)
    return lock


def is_patched() -> bool:
    """Returns whether gevent has patched threads, without importing gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@cache
def install_hooks() -> None:
    """Registers the fork hooks."""
    # Hooks run in reverse order before a fork. The hooks of these modules take locks, which other
    # threads and signal handlers may need during the wait for calls.
    import concurrent.futures.thread  # noqa: F401
    import logging  # noqa: F401

    from kvstore.client.transport.fork_subprocess import run_fork_hooks_in_subprocess

    if hasattr(os, "register_at_fork"):
        # Unlike a Python function, this has no first line at which a signal handler could raise.
        after = partial(methodcaller("resume"), _hook)
        os.register_at_fork(before=_before, after_in_parent=after, after_in_child=after)
        run_fork_hooks_in_subprocess(lambda: bool(_channels or _aio_channels or _started))


class _Wrapper:
    """Takes the place of an object of gRPC's core."""

    def __init__(self, core: Any) -> None:
        self._core = core

    def __getattr__(self, name: str) -> Any:
        return getattr(self._core, name)


class _Channel(_Wrapper):
    """Wraps a blocking channel, so that forks can pause its calls."""

    _used_at = 0.0

    @no_fork()
    def segregated_call(self, *args: Any) -> _Call:
        """Starts a blocking call. gRPC gets a unary request only when it has a connection for it.

        gRPC also connects in a child, and would send a queued request a second time.
        """
        self._catch_up()
        batches = args[6]
        if len(batches) > 1 or self._core.check_connectivity_state(False) == _READY:
            return _Call(self._core.segregated_call(*args))
        (((headers, message, end, *receiving), tag),) = batches
        batches = (((headers,), _HEADERS_SENT), (tuple(receiving), tag))
        return _Call(self._core.segregated_call(*args[:6], batches, *args[7:]), (message, end))

    def integrated_call(self, *args: Any) -> _Stream:
        self._catch_up()
        return _Stream(self._core.integrated_call(*args))

    def _catch_up(self) -> None:
        """Lets grpcio before 1.80, which does I/O only while a thread waits in it, see its sockets.

        Otherwise it sends a call on a connection that the server has closed, and fails each call
        immediately without ever completing a new connection.
        """
        if _has_io_threads():
            return
        state = self._core.check_connectivity_state(False)
        if state == _FAILED or (state == _READY and time.monotonic() - self._used_at > _IDLE_S):
            wait_s = _POLL_MAX_S if state == _FAILED else _POLL_S
            self._core.watch_connectivity_state(state, time.time() + wait_s)
        self._used_at = time.monotonic()

    def cancel_calls_on_fork(self, *_: Any) -> None:
        """Does nothing. With fork support on, a child would wait forever for paused calls."""


class _Stream(_Wrapper):
    """Wraps a non-blocking call, whose reads and writes a fork delays."""

    def operate(self, *args: Any) -> Any:
        return self._between_forks(self._core.operate, args)

    def cancel(self, *args: Any) -> Any:
        return self._between_forks(self._core.cancel, args)

    def _between_forks[T](self, method: Callable[..., T], args: tuple[Any, ...]) -> T:
        # Until it is paused, the channel's thread needs the lock that the caller holds.
        with no_fork(wait=False):
            if (fork := _forking.get(None)) and fork.channels_paused:
                yield_to_fork()
            return method(*args)


class _Call(_Wrapper):
    """Wraps a blocking call, whose thread a fork can bring out of gRPC without canceling it."""

    def __init__(self, core: Any, withheld: tuple[Any, ...] = ()) -> None:
        super().__init__(core)
        self._withheld = withheld
        self._lock = threading.Lock()
        self._wakeups = 1 if withheld else 0
        """The number of pending events that are not for grpcio."""
        self._events: list[Any] = []
        self.thread = threading.get_ident()
        self.started = time.monotonic()

    def wake(self) -> None:
        """Starts an empty batch of operations, which completes immediately."""
        with self._lock:
            self._wakeups += self._core.operate((), _WAKEUP)

    def next_event(self) -> Any:
        """Returns the next event. Consumes all wakeups, or grpcio would never free the call."""
        self.thread = threading.get_ident()
        with no_fork():
            wakeups = 0
            while wakeups or not self._events:
                try:
                    _waiting.add(self)
                    event = self._core.next_event()
                finally:
                    _waiting.discard(self)
                is_own = event.tag in (_WAKEUP, _HEADERS_SENT)
                with self._lock:
                    if event.tag is _HEADERS_SENT:
                        self._wakeups += self._core.operate(self._withheld, _WAKEUP)
                    wakeups = self._wakeups = self._wakeups - is_own
                if is_own:
                    yield_to_fork()
                else:
                    self._events.append(event)
        return self._events.pop(0)


class _Fork:
    """The preparations for one fork."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.problem = _BUSY
        """Why the child cannot use gRPC, or "" if it can."""
        self.aio_running = False
        self.abandoned = False
        self.channels_paused = False
        self.pollers: list[Poller] = []
        """The pollers that the child must leave, unless gRPC's handlers replace them."""
        self._ending = False
        self._woken: set[_Call] = set()
        self._requested: set[int] = set()
        self._paused: set[int] = set()
        self._spares: SimpleQueue[None] | None = None
        self._spares_started = False
        self._placeholders: dict[int, Placeholder] = {}
        self._descriptor_limit = DescriptorLimit()

    def begin(self) -> None:
        """Waits for other forks and for the threads that they held back, and then prepares."""
        while (current := _forking.get(None)) is not self:
            if current is None:
                _wait(lambda: _held_back <= {self.thread})
                _forking.setdefault(None, self)
            elif current.thread != self.thread:
                time.sleep(_POLL_S)
            elif current._ending:  # a signal handler has interrupted this thread's fork
                current.end()
            else:
                break
        current._prepare()

    def end(self) -> None:
        """Lets the parent continue."""
        self._ending = True
        self._each_placeholder(Placeholder.remove)
        self.release()
        if self._spares:
            _stop_idle_threads(self._spares)
        if _forking.get(None) is self:
            del _forking[None]

    def release(self) -> None:
        """Releases the file descriptors that both processes hold after the fork."""
        self._each_placeholder(Placeholder.close)
        self._descriptor_limit.restore()

    def is_over(self) -> bool:
        """Returns whether other threads may use gRPC again."""
        return self.abandoned or _forking.get(None) is not self

    def abandon(self) -> None:
        """Lets the other threads continue, because a signal handler may be waiting for them."""
        self._start_spare_threads()
        self.abandoned = True
        self._each_placeholder(Placeholder.remove)
        if self._ending and self._spares:  # `end` may have found none
            _stop_idle_threads(self._spares)

    @contextmanager
    def connections_exposed(self) -> Iterator[None]:
        """Lets the forking thread send requests."""
        self._each_placeholder(Placeholder.remove)
        try:
            yield
        finally:
            if not (self._ending or self.abandoned):
                self._each_placeholder(Placeholder.insert)

    def _prepare(self) -> None:
        """Brings gRPC to rest, and records whether that succeeded."""
        self._woken.clear()
        self._requested.clear()
        self._requested.update(self._paused)
        if not _wait(self._pause_calls):
            _overdue.update(self._blocks())
        _overdue.intersection_update(self._blocks())
        _wait_for_shutdown()
        self.aio_running = _aio_running()
        fork_support = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower()
        # With fork support on, grpcio's own hook has already paused the threads.
        self.channels_paused = fork_support in _ON or _wait(self._pause_channels)
        if self.channels_paused and not _overdue and _wait(self._pause_calls):
            self.problem = ""
        if _unrecognized or (fork_support in _ON and _channels and not _fork_state()):
            self.problem = _UNKNOWN_GRPCIO
        in_use = bool(_channels or _unrecognized) or self.aio_running
        if fork_support in _OFF:
            if in_use or _engine_running():
                self.problem = _DISABLED
        elif in_use:
            if self.problem or self.aio_running:
                self._start_spare_threads()
            self._hide_connections()

    def _blocks(self) -> set[object]:
        return {token for thread, token in _busy.copy().items() if thread != self.thread}

    def _pause_calls(self) -> bool:
        """Wakes the threads that wait for slow responses. Returns whether no thread is busy."""
        for call in _waiting - self._woken:
            if call.thread != self.thread and time.monotonic() - call.started > _GRACE_S:
                _run_without_signals(call.wake)
                self._woken.add(call)
        return self._blocks() <= _overdue

    def _pause_channels(self) -> bool:
        """Pauses the thread of each channel with active calls. Returns whether none is left."""
        at_rest = True
        for channel in _values(_channels):
            if channel._call_state.managed_calls and id(channel) not in self._requested:
                self._requested.add(id(channel))
                _run_without_signals(partial(self._pause, channel))
                at_rest = False
        return at_rest and self._requested <= self._paused

    def _pause(self, channel: Any) -> None:
        """Blocks a channel's thread in the callback of a call that expires before it is sent."""
        thread, key, pid = threading.get_ident(), id(channel), os.getpid()

        def block(_future: object) -> None:
            if threading.get_ident() == thread:  # the call had already finished
                self._requested.discard(key)
            elif _forking.get(None) is self:
                self._paused.add(key)
                yield_to_fork()
                if pid != os.getpid():  # greenlets survive a fork
                    threading.Event().wait()

        try:
            channel.unary_unary("/kvstore/Fork").future(b"", timeout=-1).add_done_callback(block)
        except ValueError, RuntimeError:  # the channel is being closed, or has no thread
            self._requested.discard(key)

    def _start_spare_threads(self) -> None:
        """Protects the stacks of threads that remain inside gRPC, such as grpc.aio's poller.

        gRPC's handlers start threads in the child, and glibc gives them the stacks of the parent's
        most recently started threads. gRPC aborts if it cannot start its own threads, so this
        checks for as much headroom again, and otherwise leaves no spare thread.
        """
        if self._spares:  # Not a lock: its holder could be in a signal handler that waits for us.
            _wait(lambda: self._spares_started, 2)
            return
        spares = self._spares = SimpleQueue()
        headroom: SimpleQueue[None] = SimpleQueue()
        exiting: list[list[int]] = []
        try:
            _start_idle_threads(spares, exiting)
            _start_idle_threads(headroom, exiting)
            del exiting[:_SPARE_THREADS]
        except RuntimeError:  # the process has reached its thread limit
            _stop_idle_threads(spares)
        finally:
            _stop_idle_threads(headroom)
        _wait(lambda: all(id_ and not os.path.exists(f"/proc/{id_[0]}") for id_ in exiting))
        self._spares_started = True

    def _hide_connections(self) -> None:
        with ignore_system_errors():  # there may be no /proc
            self._descriptor_limit.lift()
            if not _has_io_threads():
                self.pollers = mark_pollers()
                return
            for fd, inode in grpc_sockets():
                self._placeholders.setdefault(inode, Placeholder(fd, inode))
        self._each_placeholder(Placeholder.insert)

    def _each_placeholder(self, action: Callable[[Placeholder], None]) -> None:
        for placeholder in list(self._placeholders.values()):
            with ignore_system_errors():
                action(placeholder)


class _Hook(threading.local):
    """The hook that runs in both processes after this thread's fork."""

    pid = os.getpid()

    def resume(self) -> None:
        """Resets a new child. During a prepared fork, `_around_fork` takes this method's place."""
        if _Hook.pid != os.getpid():
            _in_child()


_hook = _Hook()


def _before() -> None:
    steps = _around_fork(sys._getframe().f_back, lambda: partial(next, steps, None))
    next(steps, None)


def _around_fork(
    caller: FrameType | None, resumer: Callable[[], Callable[[], None]]
) -> Generator[None]:
    """Prepares a fork, yields for it, and cleans up, even if signal handlers raise meanwhile."""
    fork: _Fork | None = None
    outer, pid = _hook.resume, os.getpid()
    errors: dict[int, BaseException] = {}
    forked = False

    def clean_up() -> None:
        if pid != os.getpid():
            _Hook.resume(_hook)
            if caller and caller.f_code.co_name == "_execute_child":
                # `subprocess` is about to close the descriptor of gRPC's poller, whose thread may
                # then abort. This handler delays that thread for seconds, until `exec` has ended
                # it and has restored the default action.
                _libc().signal(signal.SIGABRT, _libc().sleep)
        elif fork:
            fork.end()
        vars(_hook)["resume"] = outer
        if error := errors.get(os.getpid()):
            _raise_in(caller, error)

    for attempts_left in reversed(range(_ATTEMPTS)):
        try:
            if not forked:
                if attempts_left > _ATTEMPTS // 2:  # keep the others for the cleanup
                    fork = fork or _Fork()
                    fork.begin()
                vars(_hook)["resume"] = resumer()
                forked = True
                yield
            clean_up()
            return
        except GeneratorExit:
            raise
        except BaseException as error:
            try:
                errors.setdefault(os.getpid(), error)
            except BaseException:  # a second signal had arrived together with the first
                errors.setdefault(os.getpid(), error)


def _raise_in(frame: FrameType | None, error: BaseException) -> None:
    """Raises `error` when `os.fork` returns to `frame`. Python ignores exceptions from hooks."""

    def trace(*_: object) -> None:
        raise error  # this also turns tracing off

    if frame is not None:
        frame.f_trace, frame.f_trace_opcodes = trace, True
        sys.settrace(lambda *_: None)


def _run_without_signals(work: Callable[[], None]) -> None:
    """Runs `work` in a new thread, because grpcio loses track of a call if a handler raises."""
    try:
        _thread.start_new_thread(work, ())
    except RuntimeError:  # the process has reached its thread limit
        work()


def _start_idle_threads(stop: SimpleQueue[None], ids: list[list[int]]) -> None:
    """Starts native threads. For each, adds a list to `ids` in which it stores its ID."""
    start = _thread.start_new_thread
    if is_patched():
        start = sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")

    def idle(id_: list[int]) -> None:
        id_.append(_thread.get_native_id())
        stop.get()

    for _ in range(_SPARE_THREADS):
        id_: list[int] = []
        start(idle, (id_,))
        ids.append(id_)


def _stop_idle_threads(stop: SimpleQueue[None]) -> None:
    for _ in range(_SPARE_THREADS):
        stop.put(None)


def _in_child() -> None:
    fork = _forking.get(None)
    shared = [each for each in fork.pollers if leave_poller(*each)] if fork else []
    if not is_patched():  # greenlets survive a fork
        for lock in _locks:
            if lock.acquire(False):
                lock.release()
            else:
                lock._at_fork_reinit()
    elif _channels:
        _skip_destructors_at_exit()
    # With fork support on, grpcio's hook can deadlock with a stream's write. It then times out, and
    # does not reset this state, so the child's streams would wait forever for the fork to end.
    if state := _fork_state():
        vars(state).update(
            fork_in_progress=False,
            fork_in_progress_condition=threading.Condition(),
            active_thread_count=type(state.active_thread_count)(),
        )
    for inherited in (_busy, _held_back, _waiting, _overdue, _started, _channels, _aio_channels):
        inherited.clear()
    if fork:
        fork.release()
        if fork.problem or fork.abandoned:
            _unusable[False] = _unusable[True] = fork.problem or _BUSY
        if fork.aio_running:
            _unusable[True] = _ASYNCIO
            _retain_aio()
        if shared and not (fork.problem or fork.abandoned):
            _unusable[False] = _unusable[True] = _OLD_GRPCIO
    _forking.clear()
    _Hook.pid = os.getpid()


def _fork_state() -> Any:
    """Returns the state of grpcio's own fork hooks, or None if it is not the expected one."""
    state = getattr(sys.modules.get("grpc._cython.cygrpc"), "_fork_state", None)
    return state if hasattr(state, "active_thread_count") else None


def _skip_destructors_at_exit() -> None:
    """Keeps a child from waiting at its exit for the thread in which grpcio starts greenlets."""
    if hasattr(libc := _libc(), "on_exit"):  # other C libraries than glibc do not wait
        libc.on_exit(libc._exit, None)


def _libc() -> Any:
    import ctypes

    return ctypes.CDLL(None)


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


@cache
def _has_io_threads() -> bool:
    """Returns whether grpcio polls its sockets in the background."""
    import grpc

    return tuple(map(int, grpc.__version__.split(".")[:2])) >= (1, 80)


def _aio_running() -> bool:
    """Returns whether grpc.aio has its poller thread, which it never restarts in a child."""
    return any(each.name.endswith("(_poll_wrapper)") for each in threading.enumerate())


def _engine_running() -> bool:
    """Returns whether gRPC has threads, which outlive its last channel. Needs Linux."""
    with ignore_system_errors():
        for thread in os.listdir("/proc/self/task"):
            with ignore_system_errors(), open(f"/proc/self/task/{thread}/comm", "rb") as name:
                # `grpc_shutdown` holds a lock that new channels need, and can outlive the engine.
                if name.read().startswith((b"event_engine", b"grpc_")):
                    return True
    return False


def _unwrapped(channel: Any) -> Any:
    """Returns grpcio's blocking channel, which interceptors may wrap, or None if there is none."""
    while channel is not None and not hasattr(channel, "_call_state"):
        channel = getattr(channel, "_channel", None)
    # A later version of grpcio may rename these private attributes.
    is_known = hasattr(channel, "_channel") and all(
        hasattr(channel._call_state, name) for name in ("channel", "managed_calls")
    )
    return channel if is_known else None


def _values(objects: weakref.WeakValueDictionary[int, Any]) -> list[Any]:
    """Returns the values. Unlike iteration, this is safe while other threads add some."""
    return [each for ref in objects.valuerefs() if (each := ref()) is not None]


def _wait(condition: Callable[[], bool], times: int = 1) -> bool:
    """Polls for `times` `FORK_WAIT_S`, not counting time for which the process is suspended."""
    left_s = times * FORK_WAIT_S
    while not condition():
        if left_s <= 0:
            return False
        started = time.monotonic()
        time.sleep(_POLL_S)
        left_s -= min(time.monotonic() - started, _POLL_MAX_S)
    return True
