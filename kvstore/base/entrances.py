"""Accepts connections on all listeners, and reserves file descriptors for storage and peers.

If clients could use up all file descriptors, a member with a healthy disk would fail to open its
next WAL segment and have to exit. Some descriptors are therefore reserved. Further connections are
rejected immediately, and clients fail over to another member. No single kind of port may use all
the unreserved descriptors. A per-address limit applies only when descriptors are scarce, because
many clients may share one address.

The kernel always allocates the lowest free descriptor. The descriptor number of a new connection
therefore shows whether the limit has been reached, whether the others belong to listeners, outgoing
connections or files.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import socket
import ssl
import sys
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

__all__ = (
    "BACKLOG",
    "FILES_LEAST",
    "FILES_WANTED",
    "Entrance",
    "Kept",
    "Visitors",
    "at_once",
    "has_room",
    "kept_back",
    "leads_here",
    "raise_file_limit",
    "visitors",
)

_LOG = logging.getLogger(__name__)

MakeProtocol = Callable[[], asyncio.Protocol]

FILES_LEAST: Final = 64
"""The minimum open file limit. A member needs about 30 descriptors without any clients."""
FILES_WANTED: Final = 1024
"""The open file limit below which a member warns that it can serve only a few clients."""
_KEPT_MAX: Final = 150
"""The number of reserved descriptors, as in etcd. At most a third of the limit is reserved."""
ASSURED: Final = 8
"""Connections guaranteed to each kind of port, so that health probes work during overload."""
_DOOR_LEAVES: Final = 8
"""Each kind of port must leave one eighth of the client descriptors to the other kinds."""
_SHORT: Final = 4
"""Descriptors are considered scarce when only a quarter of the client descriptors is free."""
_ADDRESS_SHARE: Final = 8
"""While descriptors are scarce, one address may use at most an eighth of them."""
BACKLOG: Final = 1024
"""The length of the kernel's accept queue."""
_TOO_MANY: Final = "too many open files"
_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)
"""Available on Linux only."""
_REST_S: Final = 0.2
"""The delay before retrying after `accept` fails."""
UNREAD_S: Final = 300.0
"""The TCP user timeout. It frees the responses buffered for a client that has stopped reading."""
_QUIET_S: Final = 60.0
"""The minimum interval between log messages about rejected connections."""


class Kept(NamedTuple):
    """The numbers of reserved file descriptors."""

    for_files: int
    """Reserved for the WAL, snapshots and the store."""
    for_members: int
    """`for_files` plus peer connections and the guaranteed connections of each port."""


def kept_back(limit: int) -> Kept:
    """Returns the reserved descriptors for an open file limit of `limit`."""
    kept = min(_KEPT_MAX, limit // 3)
    return Kept(kept // 2, kept)


def raise_file_limit() -> int:
    """Raises the soft open file limit to the hard limit, and returns the effective limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(OSError, ValueError):  # some systems reject "unlimited"
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return _limit()


def _limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def at_once(most: int) -> int:
    """Returns how many concurrent outgoing connections this process may open, up to `most`."""
    return min(most, kept_back(_limit()).for_members // 2)


def has_room() -> bool:
    """Returns whether another client connection would be accepted."""
    try:
        lowest = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    os.close(lowest)
    limit = _limit()
    return lowest < limit - kept_back(limit).for_members


class Visitors:
    """Counters of open and rejected connections for one kind of port."""

    def __init__(self, port: str) -> None:
        self.port = port
        self.connected = 0
        self.refused = 0
        self._unsaid = 0
        self._quiet_until = 0.0

    def refuse(self, why: str) -> None:
        """Counts a rejected connection and logs a rate-limited warning."""
        self.refused += 1
        self._unsaid += 1
        now = asyncio.get_running_loop().time()
        if now < self._quiet_until:
            return
        limit = _limit()
        _LOG.warning(
            "rejected %s: %s. The open file limit is %d, of which %d are reserved for storage and "
            "peers. Raise the limit (LimitNOFILE= in systemd, ulimit -n), or have clients close "
            "idle connections",
            "a connection" if self._unsaid == 1 else f"{self._unsaid} connections",
            why,
            limit,
            kept_back(limit).for_members,
            extra={"port": self.port},
        )
        self._unsaid = 0
        self._quiet_until = now + _QUIET_S


_visitors: Final[dict[str, Visitors]] = {}


def visitors() -> Sequence[Visitors]:
    """Returns the counters of every kind of port that this process has opened."""
    return tuple(_visitors.values())


_guests: Final[dict[str, int]] = {}
"""The number of open connections per client address, across all ports."""


def _address(name: object) -> str:
    """Returns the key that identifies a client: its IPv4 address or its IPv6 /64 prefix."""
    host = str(name[0]) if isinstance(name, tuple) else ""
    if ":" not in host:
        return host
    packed = socket.inet_pton(socket.AF_INET6, host.partition("%")[0])
    return packed.hex() if packed.startswith(bytes(10)) else packed[:8].hex()


_open: Final[set[Entrance]] = set()


def leads_here(address: str, port: int) -> bool:
    """Returns whether `address` and `port` refer to a listener of this process."""
    ports = {
        listener.getsockname()[1]
        for entrance in _open
        for listener in entrance.sockets
        if listener.fileno() >= 0 and listener.family != socket.AF_UNIX
    }
    return port in ports and _is_of_this_machine(address, port)


def _is_of_this_machine(address: str, port: int) -> bool:
    found = ip_address(address.partition("%")[0])
    found = getattr(found, "ipv4_mapped", None) or found
    if found.is_loopback or found.is_unspecified:
        return True
    family = socket.AF_INET if found.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as asked:
        try:
            asked.connect((str(found), port))  # only looks up the route; sends nothing
        except OSError:
            return False
        return bool(asked.getsockname()[0] == str(found))


class _Visit(socket.socket):
    """A client socket that updates the connection counters when its transport releases it.

    asyncio's transport releases the socket by closing it, and uvloop's by detaching it.
    """

    __slots__ = ("address", "host")
    host: Visitors | None
    address: str

    def enter(self, host: Visitors, address: str) -> None:
        """Counts the connection as open until the socket is released."""
        self.host, self.address = host, address
        host.connected += 1
        _guests[address] = _guests.get(address, 0) + 1

    def close(self) -> None:
        self._leave()
        super().close()

    def detach(self) -> int:
        self._leave()
        return super().detach()

    def _leave(self) -> None:
        host, self.host = self.host, None
        if host is not None:
            host.connected -= 1
            left = _guests[self.address] - 1
            if left:
                _guests[self.address] = left
            else:
                del _guests[self.address]


class Entrance:
    """Accepts connections on a group of listening sockets, and owns those sockets."""

    def __init__(
        self,
        port: str,
        make: MakeProtocol,
        listeners: Sequence[socket.socket],
        *,
        assured: int = ASSURED,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Starts listening. `make` creates the protocol for each connection.

        `port` labels the kind of port in logs and metrics. The first `assured` connections may use
        any descriptor that is not reserved for the WAL, snapshots and the store.
        """
        self.sockets = tuple(listeners)
        self._visitors = _visitors.setdefault(port, Visitors(port))
        self._make = make
        self._assured = assured
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._arriving: set[asyncio.Task[None]] = set()
        self._is_closed = False
        self._resting: asyncio.TimerHandle | None = None
        for listener in self.sockets:
            listener.setblocking(False)
            listener.listen(BACKLOG)
        _open.add(self)
        self._open()

    def _open(self) -> None:
        self._resting = None
        for listener in self.sockets:
            self._loop.add_reader(listener, self._accept, listener, int(listener.family))

    def _shut(self) -> None:
        for listener in self.sockets:
            if listener.fileno() >= 0:
                self._loop.remove_reader(listener)

    def close(self) -> None:
        """Stops listening, but leaves established connections open. Idempotent."""
        if self._resting is not None:
            self._resting.cancel()
        self._shut()
        _open.discard(self)
        for listener in self.sockets:
            listener.close()
        self._is_closed = True
        if self._tls is not None:
            for task in list(self._arriving):
                task.cancel()  # a TLS handshake can take a long time

    def _accept(self, listener: socket.socket, family: int) -> None:
        """Accepts one pending connection. The event loop calls this again if there are more."""
        try:
            # `accept` would create a socket object that is not needed here.
            number, name = listener._accept()  # type: ignore[attr-defined]
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except OSError as error:
            self._visitors.refuse(error.strerror or str(error))
            self._shut()
            self._resting = self._loop.call_later(_REST_S, self._open)
            return
        address = _address(name)
        refusal = self._refusal(number, address)
        if refusal:
            os.close(number)
            self._visitors.refuse(refusal)
            return
        # asyncio disables Nagle's algorithm only if the protocol is explicitly TCP.
        proto = 0 if family == socket.AF_UNIX else socket.IPPROTO_TCP
        visit = _Visit(family, socket.SOCK_STREAM, proto, number)
        visit.enter(self._visitors, address)
        if proto and _USER_TIMEOUT is not None:
            visit.setsockopt(proto, _USER_TIMEOUT, int(UNREAD_S * 1000))
        task = self._loop.create_task(self._connect(visit))
        self._arriving.add(task)
        task.add_done_callback(self._arriving.discard)

    def _refusal(self, number: int, address: str) -> str:
        """Returns the reason to reject a connection with this descriptor and address, or ""."""
        limit = _limit()
        kept = kept_back(limit)
        connected = self._visitors.connected
        if connected < self._assured:
            return _TOO_MANY if number >= limit - kept.for_files else ""
        room = limit - kept.for_members
        if number >= room:
            return _TOO_MANY
        if connected >= room - room // _DOOR_LEAVES:
            return "this kind of port has reached its connection limit"
        short = number >= room - room // _SHORT
        if short and address and _guests.get(address, 0) >= room // _ADDRESS_SHARE:
            return "file descriptors are scarce and the client's address has too many connections"
        return ""

    async def _connect(self, visit: _Visit) -> None:
        # Without TLS this takes one or two loop iterations, during which the protocol may already
        # respond. It must not be canceled, because uvloop would close the connection while it is in
        # use.
        if self._is_closed:
            visit.close()
            return
        try:
            await self._loop.connect_accepted_socket(self._make, visit, ssl=self._tls)
        except OSError as error:
            # The client has already disconnected, or does not use TLS.
            _LOG.debug("connection closed during setup: %s", error)
            visit.close()
        except BaseException:
            visit.close()
            raise
