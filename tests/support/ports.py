"""Allocates the ports of all tests, so that no two tests on a host get the same one.

A process reserves a block of ports by binding the block's first port until it exits, and hands out
each of the others once. That also separates test runs in different checkouts.
"""

from __future__ import annotations

import os
import random
import socket
import threading
from collections import deque

_PORTS = [port for port in (*range(10_000, 20_000, 4), *range(21_000, 32_000, 4)) if port % 32 < 16]
"""Below the ephemeral range, so that a restarted server finds its port free. Only every fourth port
is used, because by default a member also binds its client port plus two. Sidecars use the port
between those, and `kvstore.testing` the one after. A sidecar also prefers its application's port
plus 10,000, which is always in the unused half of 32 ports. The gap is the default range of a
gateway's TCP services, where Envoy would share a port with the Envoy of another test."""
_BLOCK_SIZE = 32
_BLOCKS = [_PORTS[first : first + _BLOCK_SIZE] for first in range(0, len(_PORTS), _BLOCK_SIZE)]
_RESERVED_BLOCKS_MAX = 20
"""A long campaign releases its oldest block, which it used more than 600 ports earlier."""

_lock = threading.Lock()
_reservations: deque[socket.socket] = deque()
_unused: deque[int] = deque()
os.register_at_fork(after_in_child=_unused.clear)


def free_ports(count: int) -> list[int]:
    """Returns ports on which nothing listens, and which no other test will get."""
    ports: list[int] = []
    with _lock:
        while len(ports) < count:
            if not _unused:
                _unused.extend(_reserve_block())
            if _is_free(port := _unused.popleft()):
                ports.append(port)
    return ports


def free_range(size: int) -> int:
    """Returns the first of up to 100 consecutive free ports, for programs that take a base port."""
    assert size <= 100, f"cannot allocate {size} consecutive ports; use at most 100"
    with _lock:
        while True:
            first = _reserve_block()[0]
            ports = range(first, first + size)
            if all(map(_is_free, ports)):
                return ports[0]


def _reserve_block() -> list[int]:
    # Tests seed the global generator, which would make every process try the same order.
    for first, *others in random.SystemRandom().sample(_BLOCKS, len(_BLOCKS)):
        reservation = socket.socket()
        try:
            reservation.bind(("127.0.0.1", first))
        except OSError:
            reservation.close()
            continue
        _reservations.append(reservation)
        if len(_reservations) > _RESERVED_BLOCKS_MAX:
            _reservations.popleft().close()
        return others
    raise RuntimeError(f"all {len(_BLOCKS)} port blocks are reserved; run fewer tests in parallel")


def _is_free(port: int) -> bool:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
