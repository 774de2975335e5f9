"""Terminates established connections and streams that authorization policies now deny.

Envoy logs long-lived connections every ten seconds. Each report is checked against Envoy's current
policies (`kvstore.extensions.mesh.policy.reauthorization`). Denied connections are reset without
affecting the others.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.extensions.mesh.agent.envoy.addresses import format_address, parse_proc_address
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.policy.reauthorization import OpenStream
from kvstore.extensions.mesh.policy.rule_changes import RuleHistory

_LOG = logging.getLogger(__name__)

REPORTS_MAX: Final = 20_000
"""Maximum number of long-lived connections and streams checked per batch."""
NAMED_MAX: Final = 5
"""Maximum number of callers named in a log line about closed connections."""
REPORTS_S: Final = 0.5
"""Time for collecting a batch of connection reports."""


class ConnectionTerminator:
    """Processes the connection reports from one instance's Envoys."""

    def __init__(self, service: str, admin: Admin, renew: Callable[[], Awaitable[None]]) -> None:
        """`renew` replaces Envoy, closing all connections. It is the fallback if the agent may not
        reset individual ones."""
        self._service = service
        self._admin = admin
        self._renew = renew
        self._reported: dict[OpenStream, int] = {}
        """Pending reports, with the PID of the Envoy that sent each."""
        self._history = RuleHistory()
        self._has_reports: Final = asyncio.Event()

    def add(self, report: OpenStream, pid: int) -> None:
        """Queues a report."""
        if len(self._reported) < REPORTS_MAX:  # dropped reports will be repeated
            self._reported[report] = pid
        self._has_reports.set()

    async def run(self) -> None:
        """Processes reports until canceled."""
        while True:
            await self._has_reports.wait()
            await asyncio.sleep(REPORTS_S)  # collect a batch
            reported, self._reported = self._reported, {}
            self._has_reports.clear()
            try:
                rules = await self._admin.authorization_rules()
            except AdminError as error:
                _LOG.debug("%s", error)
                continue
            doubtful = set(self._history.doubtful(rules, reported, time.time()))
            denied = [each for each in reported if each in doubtful or rules.denies(each)]
            for pid in {reported[each] for each in denied}:
                await self._terminate(pid, [each for each in denied if reported[each] == pid])

    async def _terminate(self, pid: int, denied: list[OpenStream]) -> None:
        ends = {ConnectionAddresses(each.near, each.far) for each in denied}
        try:
            await asyncio.to_thread(reset_connections, pid, ends)
        except ProcessLookupError, FileNotFoundError:
            return  # that Envoy has exited, which closed its connections
        except OSError as error:
            _LOG.warning(
                "%s has connections that policy now denies, but cannot reset them individually "
                "(%s); replacing Envoy, which closes all connections",
                self._service,
                error.strerror,
            )
            await self._renew()
            return
        callers = sorted({each.caller or each.far for each in denied})
        _LOG.info(
            "closed connections to %s that authorization policies now deny: %d, from %s%s",
            self._service,
            len(ends),
            ", ".join(callers[:NAMED_MAX]),
            " and others" if len(callers) > NAMED_MAX else "",
        )


# ---- sockets ------------------------------------------------------------------------------------
# Resets individual connections of a child process.
#
# Envoy has no API for closing one connection. Its parent can duplicate the socket with
# pidfd_getfd(2) and reset it, which looks to Envoy like a reset by the peer.


_OPEN: Final = 434
_GETFD: Final = 438
"""System call numbers of pidfd_open and pidfd_getfd, the same on all architectures."""
_ESTABLISHED: Final = "01"
_UNSPECIFIED: Final = bytes(16)
"""An AF_UNSPEC address. Connecting a socket to it drops the socket's connection."""


class ConnectionAddresses(NamedTuple):
    """The local and remote address of a connection, each in the form `10.0.0.5:8080`."""

    near: str
    far: str


def reset_connections(pid: int, targets: Iterable[ConnectionAddresses]) -> set[ConnectionAddresses]:
    """Resets the given connections and returns those that existed.

    Raises ProcessLookupError or FileNotFoundError if the process has exited, and another OSError if
    the operation is not permitted.
    """
    established, reset = _inodes(pid), set[ConnectionAddresses]()
    inodes = {established[each]: each for each in targets if each in established}
    if not inodes:
        return reset
    process = _libc().syscall(_OPEN, pid, 0)  # conda's Python lacks os.pidfd_open
    _check(process)
    try:
        for number, inode in _sockets(pid):
            # The process may have closed the descriptor and reused its number since the scan.
            if inode in inodes and (sock := _duplicate(process, number)):
                with sock:
                    if os.fstat(sock.fileno()).st_ino == inode:
                        _reset(sock)
                        reset.add(inodes[inode])
    finally:
        os.close(process)
    return reset


def _inodes(pid: int) -> dict[ConnectionAddresses, int]:
    """Returns the socket inodes of the established connections in the process's network
    namespace."""
    inodes = {}
    for name in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):  # IPv6 is disabled
            for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]:
                _, near, far, state, *more = line.split()
                if state == _ESTABLISHED:
                    inodes[ConnectionAddresses(_address(near), _address(far))] = int(more[5])
    return inodes


def _address(text: str) -> str:
    return format_address(*parse_proc_address(text))


def _sockets(pid: int) -> Iterator[tuple[int, int]]:
    """Yields the descriptor number and inode of each of the process's sockets."""
    for each in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed since the listing
            kind, _, inode = str(each.readlink()).partition(":[")
            if kind.endswith("socket"):
                yield int(each.name), int(inode.rstrip("]"))


def _duplicate(process: int, number: int) -> socket.socket | None:
    """Duplicates another process's socket. Returns None if it has been closed."""
    descriptor = _libc().syscall(_GETFD, process, number, 0)
    if descriptor < 0 and ctypes.get_errno() == errno.EBADF:
        return None
    _check(descriptor)
    return socket.socket(fileno=descriptor)


def _reset(sock: socket.socket) -> None:
    _check(_libc().connect(sock.fileno(), _UNSPECIFIED, len(_UNSPECIFIED)))


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
