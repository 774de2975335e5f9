"""Reserves a sidecar's local addresses, so that no other process takes them while Envoy restarts.

Each address is held by a bound socket that never listens. Envoy binds it too through SO_REUSEPORT,
but so could any other Envoy of the same user. Exclusive addresses are therefore also locked with an
abstract Unix socket. That lock is released when the agent exits and has the same scope (the network
namespace) as the address. The replicas of a service can share an address, because they have the
same identity. Each holds an abstract socket whose name has the address and the service.
"""

from __future__ import annotations

import errno
import hashlib
import secrets
import socket
import struct
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final

from kvstore.extensions.mesh.agent.envoy.port_claims import PORT_MAX, Claims, socket_names
from kvstore.model.checks.addresses import is_ip
from kvstore.model.fields import ServiceName

_LOCK: Final = "\0kvstore-sidecar/"
_SHARED: Final = "kvstore-shared/"
_NOT_LOCAL: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


def format_address(ip: str, port: int) -> str:
    """Formats an address as `10.0.0.5:8080` or `[::1]:8080`."""
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def parse_proc_address(text: str) -> tuple[str, int]:
    """Parses an IP address and port in /proc/net/tcp, such as `0100007F:1F90`. The kernel prints
    the address as 32-bit words in host byte order."""
    host, _, port = text.partition(":")
    words = struct.unpack(f"={len(host) // 8}I", bytes.fromhex(host))
    ip = ip_address(struct.pack(f">{len(words)}I", *words))
    return str(getattr(ip, "ipv4_mapped", None) or ip), int(port, 16)


class ReservedAddresses:
    """The addresses reserved by one sidecar. Must be closed."""

    def __init__(self, taken: set[tuple[str, int]] | None = None) -> None:
        """`taken` tracks the addresses of all sidecars that share an Envoy, which can bind each
        only once."""
        self._held: list[socket.socket] = []
        self._taken = taken
        self.claims: Final = Claims()

    def close(self) -> None:
        """Releases all addresses."""
        self.claims.close()
        self._release(0)

    def _release(self, keep: int) -> None:
        while len(self._held) > keep:
            self._held.pop().close()

    def reserve(self, ip: str, ports: Sequence[int]) -> bool:
        """Reserves all `ports` on `ip` exclusively. Returns False, reserving none, if any is in
        use."""
        before = len(self._held)
        for port in ports:
            if not (self._lock(ip, port) and self._hold(ip, port)):
                self._release(before)
                return False
        return True

    def reserve_port(self, ip: str, preferred: int) -> int:
        """Reserves the port `preferred` on `ip`, or any free port if that fails. Returns the
        port."""
        if 0 < preferred <= PORT_MAX and self.reserve(ip, (preferred,)):
            return preferred
        while True:
            with _socket(ip) as sock:
                sock.bind((ip, 0))
                port: int = sock.getsockname()[1]
            if self.reserve(ip, (port,)):
                return port

    def share(self, ip: str, port: int, service: ServiceName) -> bool:
        """Reserves a port that only the sidecars of one service may also bind. Returns False if it
        is otherwise in use."""
        before = len(self._held)
        anyone = f"{_SHARED}{format_address(ip, port)}/"
        own = f"{anyone}{hashlib.blake2b(str(service).encode(), digest_size=16).hexdigest()}/"
        # Announce first, so that two sidecars that start together cannot both miss each other.
        if (
            self._bind(socket.socket(socket.AF_UNIX), f"\0{own}{secrets.token_hex(8)}")
            and all(each.startswith(own) for each in socket_names() if each.startswith(anyone))
            and self._hold(ip, port)
        ):
            return True
        self._release(before)
        return False

    def _hold(self, ip: str, port: int) -> bool:
        if self._taken is not None:
            if (ip, port) in self._taken:
                return False
            self._taken.add((ip, port))
        sock = _socket(ip)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        return self._bind(sock, (ip, port))

    def _lock(self, ip: str, port: int) -> bool:
        return self._bind(socket.socket(socket.AF_UNIX), _LOCK + format_address(ip, port))

    def _bind(self, sock: socket.socket, address: tuple[str, int] | str) -> bool:
        try:
            sock.bind(address)
        except OSError:
            sock.close()
            return False
        self._held.append(sock)
        return True


def listening_ip(address: str) -> str:
    """Returns the IP address to bind in order to be reachable at `address`.

    That is the wildcard address if `address` is not local, as behind NAT.
    """
    if is_ip(address):
        with _socket(address) as probe:
            try:
                probe.bind((address, 0))
                return address
            except OSError as error:
                if error.errno not in _NOT_LOCAL:
                    raise
        return "::" if ":" in address else "0.0.0.0"
    return "0.0.0.0"


def _socket(ip: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
