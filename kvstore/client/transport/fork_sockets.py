"""Keeps a forked child away from the parent's gRPC connections. Needs Linux.

gRPC's fork handler runs pending work in the child before it closes the inherited sockets. A read
there takes bytes out of the parent's stream, and a write sends bytes twice. During a fork, gRPC's
file descriptors therefore refer to placeholders that are neither readable nor writable.

grpcio before 1.80 closes the sockets first, and its handlers would wait forever for a write to a
placeholder. However, it skips them while a thread is inside gRPC. The child then shares the
parent's poller, and must leave it, or the parent crashes on the child's events.
"""

from __future__ import annotations

import _socket
import errno
import os
import re
import select
from collections.abc import Iterator
from contextlib import contextmanager, suppress

with suppress(ImportError):  # Windows lacks this module, and never forks.
    import resource

__all__ = (
    "DescriptorLimit",
    "Placeholder",
    "Poller",
    "grpc_sockets",
    "ignore_system_errors",
    "leave_poller",
    "mark_pollers",
)

# The epoll masks with which gRPC registers its wakeup descriptor and its sockets.
_WAKEUP_EVENTS = "80000019"
_SOCKET_EVENTS = "8000001d"
_EPOLL_ENTRY = r"tfd: +(\d+) events: +(\w+) .* ino:(\w+)"
_TCP_NOTSENT_LOWAT = 25
"""Linux's value. Python builds for old C libraries, such as conda-forge's, lack the constant."""
_DESCRIPTORS_PER_SOCKET = 4
"""The socket itself, a duplicate, and the two ends of its placeholder."""

Poller = tuple[int, list[tuple[int, int]]]
"""The file descriptor of a poller, and the file descriptor and the inode of each of its sockets."""


@contextmanager
def ignore_system_errors() -> Iterator[None]:
    """Suppresses failed system calls, but not the TimeoutError of a signal handler."""
    try:
        yield
    except OSError as error:
        if error.errno is None:
            raise


def grpc_sockets() -> Iterator[tuple[int, int]]:
    """Yields the file descriptor and the inode of each socket that gRPC polls."""
    return (each for _, sockets in _pollers() for each in sockets)


def mark_pollers() -> list[Poller]:
    """Returns gRPC's pollers, after setting a flag that has no effect and that a new one lacks."""
    pollers = list(_pollers())
    for fd, _ in pollers:
        os.set_blocking(fd, False)
    return pollers


def leave_poller(poller: int, sockets: list[tuple[int, int]]) -> bool:
    """Cuts a child off from a marked poller and its sockets. Returns whether it was still shared.

    Closed sockets are replaced too, because gRPC would write to whatever reuses their numbers.
    """
    shared = bool(_epoll_entries(poller)) and not os.get_blocking(poller)
    inert = os.open(os.devnull, os.O_RDONLY)  # stays open: it may have such a number itself
    stale = [fd for fd, inode in sockets if _inode_of(fd) in (None, inode)]
    for fd in [poller, *stale] if shared else stale:
        os.dup2(inert, fd, inheritable=False)
    return shared


def _pollers() -> Iterator[Poller]:
    for poller in map(int, os.listdir("/proc/self/fd")):
        entries = _epoll_entries(poller)
        if [mask for _, mask, _ in entries if mask != _SOCKET_EVENTS] == [_WAKEUP_EVENTS]:
            sockets = (each for each in entries if each[1] == _SOCKET_EVENTS)
            yield poller, [(int(fd), int(inode, 16)) for fd, _, inode in sockets]


def _epoll_entries(fd: int) -> list[tuple[str, str, str]]:
    with suppress(FileNotFoundError):
        if os.readlink(f"/proc/self/fd/{fd}") == "anon_inode:[eventpoll]":
            with open(f"/proc/self/fdinfo/{fd}", "rb") as info:
                return re.findall(_EPOLL_ENTRY, info.read().decode())
    return []


class DescriptorLimit:
    """The soft limit on open files. Each method can be interrupted and called again.

    A connection without a placeholder is exposed to the child, and gRPC aborts if its own fork
    handlers get no file descriptor.
    """

    def __init__(self) -> None:
        self._original: tuple[int, int] | None = None

    def lift(self) -> None:
        """Raises the limit to the hard limit if the fork could run out of file descriptors."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < hard and _may_exceed(soft):
            self._original = soft, hard
            with suppress(ValueError):  # the system's own limit may be lower
                resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    def restore(self) -> None:
        """Undoes `lift`."""
        if self._original:
            with suppress(ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, self._original)


def _may_exceed(limit: int) -> bool:
    try:
        return len(os.listdir("/proc/self/fd")) * _DESCRIPTORS_PER_SOCKET > limit
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        return True


class Placeholder:
    """A stand-in for one connection. Each method can be interrupted and called again."""

    def __init__(self, fd: int, inode: int) -> None:
        self._fd = fd
        self._inode = inode
        self._real: _socket.socket | None = None
        self._pair: tuple[_socket.socket, ...] = ()

    def insert(self) -> None:
        """Replaces the socket, unless it is not a connection or gRPC has closed it."""
        if self._real is None and _inode_of(self._fd) == self._inode:
            # Without SOCK_NONBLOCK, the constructor may change the mode of the shared socket.
            kind = _socket.SOCK_STREAM | _socket.SOCK_NONBLOCK
            self._real = _socket.socket(-1, kind, 0, os.dup(self._fd))
        real = self._real
        if (
            real is None
            or _inode_of(real.fileno()) != self._inode
            or real.getsockopt(_socket.SOL_SOCKET, _socket.SO_TYPE) != _socket.SOCK_STREAM
            or real.getsockopt(_socket.SOL_SOCKET, _socket.SO_ACCEPTCONN)
        ):
            return
        self._pair = self._pair or _socket.socketpair()
        idle = self._pair[0]
        idle.setblocking(False)
        idle.setsockopt(_socket.SOL_SOCKET, _socket.SO_SNDBUF, 1)
        with suppress(BlockingIOError):
            while True:
                idle.send(bytes(4096))
        if _inode_of(self._fd) == self._inode:
            os.dup2(idle.fileno(), self._fd, inheritable=False)

    def remove(self) -> None:
        """Puts the socket back, unless gRPC has closed it."""
        real = self._real
        if real is None or not self._pair or real.fileno() < 0:
            return
        if _inode_of(self._pair[0].fileno()) == _inode_of(self._fd):
            os.dup2(real.fileno(), self._fd, inheritable=False)
        # gRPC's polling is edge-triggered, and it may have spent an event on the placeholder.
        # Setting these options to their current values makes the kernel report the socket again.
        if real.getsockopt(_socket.SOL_SOCKET, _socket.SO_DOMAIN) == _socket.AF_UNIX:
            size = real.getsockopt(_socket.SOL_SOCKET, _socket.SO_SNDBUF)
            real.setsockopt(_socket.SOL_SOCKET, _socket.SO_SNDBUF, size // 2)  # Linux doubles it
        elif real.getsockopt(_socket.SOL_SOCKET, _socket.SO_PROTOCOL) == _socket.IPPROTO_TCP:
            option = _socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT
            real.setsockopt(*option, real.getsockopt(*option))
        # If the send buffer is full, the kernel only reports free space after a poll.
        poller = select.poll()
        poller.register(real)
        poller.poll(0)

    def close(self) -> None:
        """Closes this object's own file descriptors."""
        for each in (self._real, *self._pair):
            if each is not None:
                each.close()


def _inode_of(fd: int) -> int | None:
    with ignore_system_errors():
        return os.fstat(fd).st_ino
    return None
