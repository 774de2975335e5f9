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
from functools import lru_cache
from ipaddress import ip_address
from typing import Final, NamedTuple

from kvstore.base.tasks import TaskSet

_LOG = logging.getLogger(__name__)

MakeProtocol = Callable[[], asyncio.Protocol]

FILES_MIN: Final = 64
"""The minimum open file limit. A member needs about 30 descriptors without any clients."""
FILES_RECOMMENDED: Final = 1024
"""The open file limit below which a member warns that it can serve only a few clients."""
_RESERVED_MAX: Final = 150
"""The number of reserved descriptors, as in etcd. At most a third of the limit is reserved."""
GUARANTEED_CONNECTIONS: Final = 8
"""Connections guaranteed to each kind of port, so that health probes work during overload."""
_OTHER_PORTS_SHARE: Final = 8
"""Each kind of port must leave one eighth of the client descriptors to the other kinds."""
_SCARCE_SHARE: Final = 4
"""Descriptors are considered scarce when only a quarter of the client descriptors is free."""
_ADDRESS_SHARE: Final = 8
"""While descriptors are scarce, one address may use at most an eighth of them."""
BACKLOG: Final = 1024
"""The length of the kernel's accept queue."""
_TOO_MANY: Final = "too many open files"
_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)
"""Available on Linux only."""
_ACCEPT_RETRY_S: Final = 0.2
"""The delay before retrying after `accept` fails."""
SEND_TIMEOUT_S: Final = 300.0
"""The TCP user timeout. It frees the responses buffered for a client that has stopped reading."""
_LOG_INTERVAL_S: Final = 60.0
"""The minimum interval between log messages about rejected connections."""


class ReservedFiles(NamedTuple):
    """The numbers of reserved file descriptors."""

    for_files: int
    """Reserved for the WAL, snapshots and the store."""
    for_members: int
    """`for_files` plus peer connections and the guaranteed connections of each port."""


@lru_cache(maxsize=1)
def reserved_files(limit: int) -> ReservedFiles:
    """Returns the reserved descriptors for an open file limit of `limit`."""
    reserved = min(_RESERVED_MAX, limit // 3)
    return ReservedFiles(reserved // 2, reserved)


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


def outgoing_connection_limit(maximum: int) -> int:
    """Returns how many concurrent outgoing connections this process may open, up to `maximum`."""
    return min(maximum, reserved_files(_limit()).for_members // 2)


def can_accept() -> bool:
    """Returns whether another client connection would be accepted."""
    try:
        lowest = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    os.close(lowest)
    limit = _limit()
    return lowest < limit - reserved_files(limit).for_members


class ConnectionCounts:
    """Counters of open and rejected connections for one kind of port."""

    def __init__(self, port: str) -> None:
        self.port = port
        self.connected = 0
        self.refused = 0
        self._unlogged = 0
        self._next_log_at = 0.0

    def reject(self, reason: str) -> None:
        """Counts a rejected connection and logs a rate-limited warning."""
        self.refused += 1
        self._unlogged += 1
        now = asyncio.get_running_loop().time()
        if now < self._next_log_at:
            return
        limit = _limit()
        _LOG.warning(
            "rejected %s: %s. The open file limit is %d, of which %d are reserved for storage and "
            "peers. Raise the limit (LimitNOFILE= in systemd, ulimit -n), or have clients close "
            "idle connections",
            "a connection" if self._unlogged == 1 else f"{self._unlogged} connections",
            reason,
            limit,
            reserved_files(limit).for_members,
            extra={"port": self.port},
        )
        self._unlogged = 0
        self._next_log_at = now + _LOG_INTERVAL_S


_counts: Final[dict[str, ConnectionCounts]] = {}


def connection_counts() -> Sequence[ConnectionCounts]:
    """Returns the counters of every kind of port that this process has opened."""
    return tuple(_counts.values())


_connections_by_address: Final[dict[str, int]] = {}
"""The number of open connections per client address, across all ports."""


def _address(name: object) -> str:
    """Returns the key that identifies a client: its IPv4 address or its IPv6 /64 prefix."""
    host = str(name[0]) if isinstance(name, tuple) else ""
    if ":" not in host:
        return host
    packed = socket.inet_pton(socket.AF_INET6, host.partition("%")[0])
    return packed.hex() if packed.startswith(bytes(10)) else packed[:8].hex()


_open: Final[set[ConnectionListener]] = set()


def is_own_listener(address: str, port: int) -> bool:
    """Returns whether `address` and `port` refer to a listener of this process."""
    ports = {
        listener.getsockname()[1]
        for group in _open
        for listener in group.sockets
        if listener.fileno() >= 0 and listener.family != socket.AF_UNIX
    }
    return port in ports and _is_local_address(address, port)


def _is_local_address(address: str, port: int) -> bool:
    ip = ip_address(address.partition("%")[0])
    ip = getattr(ip, "ipv4_mapped", None) or ip
    if ip.is_loopback or ip.is_unspecified:
        return True
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((str(ip), port))  # only looks up the route; sends nothing
        except OSError:
            return False
        return bool(probe.getsockname()[0] == str(ip))


class _ClientSocket(socket.socket):
    """A client socket that updates the connection counters when its transport releases it.

    asyncio's transport releases the socket by closing it, and uvloop's by detaching it.
    """

    __slots__ = ("address", "counts")
    counts: ConnectionCounts | None
    address: str

    def track(self, counts: ConnectionCounts, address: str) -> None:
        """Counts the connection as open until the socket is released."""
        self.counts, self.address = counts, address
        counts.connected += 1
        _connections_by_address[address] = _connections_by_address.get(address, 0) + 1

    def close(self) -> None:
        self._untrack()
        super().close()

    def detach(self) -> int:
        self._untrack()
        return super().detach()

    def _untrack(self) -> None:
        counts, self.counts = self.counts, None
        if counts is not None:
            counts.connected -= 1
            remaining = _connections_by_address[self.address] - 1
            if remaining:
                _connections_by_address[self.address] = remaining
            else:
                del _connections_by_address[self.address]


class ConnectionListener:
    """Accepts connections on a group of listening sockets, and owns those sockets."""

    def __init__(
        self,
        port: str,
        make: MakeProtocol,
        listeners: Sequence[socket.socket],
        *,
        guaranteed: int = GUARANTEED_CONNECTIONS,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Starts listening. `make` creates the protocol for each connection.

        `port` labels the kind of port in logs and metrics. The first `guaranteed` connections may
        use any descriptor that is not reserved for the WAL, snapshots and the store.
        """
        self.sockets = tuple(listeners)
        self._counts = _counts.setdefault(port, ConnectionCounts(port))
        self._make = make
        self._guaranteed = guaranteed
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._connecting = TaskSet()
        self._retry_timer: asyncio.TimerHandle | None = None
        for listener in self.sockets:
            listener.setblocking(False)
            listener.listen(BACKLOG)
        _open.add(self)
        self._open()

    def _open(self) -> None:
        self._retry_timer = None
        for listener in self.sockets:
            self._loop.add_reader(listener, self._accept, listener, int(listener.family))

    def _pause(self) -> None:
        for listener in self.sockets:
            if listener.fileno() >= 0:
                self._loop.remove_reader(listener)

    def close(self) -> None:
        """Stops listening, but leaves established connections open. Idempotent."""
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._pause()
        _open.discard(self)
        for listener in self.sockets:
            listener.close()
        if self._tls is not None:
            for task in list(self._connecting):
                task.cancel()  # a TLS handshake can take a long time

    def _accept(self, listener: socket.socket, family: int) -> None:
        """Accepts one pending connection. The event loop calls this again if there are more."""
        try:
            # `accept` would create a socket object that is not needed here.
            number, name = listener._accept()  # type: ignore[attr-defined]
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError as error:
            self._counts.reject(error.strerror or str(error))
            self._pause()
            self._retry_timer = self._loop.call_later(_ACCEPT_RETRY_S, self._open)
            return
        address = _address(name)
        reason = self._rejection_reason(number, address)
        if reason:
            os.close(number)
            self._counts.reject(reason)
            return
        # asyncio disables Nagle's algorithm only if the protocol is explicitly TCP.
        proto = 0 if family == socket.AF_UNIX else socket.IPPROTO_TCP
        client = _ClientSocket(family, socket.SOCK_STREAM, proto, number)
        client.track(self._counts, address)
        if proto and _USER_TIMEOUT is not None:
            client.setsockopt(proto, _USER_TIMEOUT, int(SEND_TIMEOUT_S * 1000))
        self._connecting.spawn(self._connect(client))

    def _rejection_reason(self, number: int, address: str) -> str:
        """Returns the reason to reject a connection with this descriptor and address, or ""."""
        limit = _limit()
        reserved = reserved_files(limit)
        connected = self._counts.connected
        if connected < self._guaranteed:
            return _TOO_MANY if number >= limit - reserved.for_files else ""
        capacity = limit - reserved.for_members
        if number >= capacity:
            return _TOO_MANY
        if connected >= capacity - capacity // _OTHER_PORTS_SHARE:
            return "this kind of port has reached its connection limit"
        scarce = number >= capacity - capacity // _SCARCE_SHARE
        if (
            scarce
            and address
            and _connections_by_address.get(address, 0) >= capacity // _ADDRESS_SHARE
        ):
            return "file descriptors are scarce and the client's address has too many connections"
        return ""

    async def _connect(self, client: _ClientSocket) -> None:
        # Without TLS this takes one or two loop iterations, during which the protocol may already
        # respond. It must not be canceled, because uvloop would close the connection while it is in
        # use.
        if self not in _open:
            client.close()
            return
        try:
            await self._loop.connect_accepted_socket(self._make, client, ssl=self._tls)
        except OSError as error:
            # The client has already disconnected, or does not use TLS.
            _LOG.debug("connection closed during setup: %s", error)
            client.close()
        except BaseException:
            client.close()
            raise
