"""The lower limit of write latency: three processes that only send and sync.

The first forwards each write, syncs it, and responds once one of the others has synced it too.
Nothing is parsed, validated or applied, and there is no event loop.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from kvstore.store.storage.limits import SECTOR_BYTES, SEGMENT_BYTES
from tests.support.builds import ROOT

__all__ = ("bare_cluster", "syncing")

_WRITE: Final = b"w" * SECTOR_BYTES
_DONE: Final = b"!"


@contextmanager
def syncing(path: Path) -> Iterator[Callable[[], None]]:
    """Yields a function that appends and syncs one sector in a preallocated file, like the WAL."""
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    position = 0

    def append() -> None:
        nonlocal position
        os.pwrite(file, _WRITE, position)
        os.fdatasync(file)
        position = (position + SECTOR_BYTES) % SEGMENT_BYTES

    try:
        os.posix_fallocate(file, 0, SEGMENT_BYTES)
        yield append
    finally:
        os.close(file)


@contextmanager
def bare_cluster(directory: Path | None, followers: int) -> Iterator[Callable[[], None]]:
    """Yields a function that performs one write. Without a directory, nothing is synced."""
    with ExitStack() as stack:

        def start(name: str, *ports: str) -> str:
            path = str(directory / name) if directory else ""
            command = [sys.executable, "-m", __name__, path, *ports]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
            stack.enter_context(process)
            stack.callback(process.terminate)
            assert process.stdout is not None
            return process.stdout.readline().strip()

        ports = [start(f"bare-{number}") for number in range(followers)]
        leader = stack.enter_context(_connect(start("bare-leader", *ports)))

        def write() -> None:
            leader.sendall(_WRITE)
            if leader.recv(1) != _DONE:
                raise ConnectionError("the minimal cluster has exited")

        yield write


def _connect(port: str) -> socket.socket:
    return _without_delay(socket.create_connection(("127.0.0.1", int(port))))


def _without_delay(connection: socket.socket) -> socket.socket:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _serve(append: Callable[[], None], followers: list[socket.socket]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(server.getsockname()[1], flush=True)
        client = _without_delay(server.accept()[0])
    written = 0
    stored = dict.fromkeys(followers, 0)
    while client.recv(SECTOR_BYTES, socket.MSG_WAITALL):
        for follower in followers:
            follower.sendall(_WRITE)
        append()
        written += 1
        while followers and written not in stored.values():
            for follower in select.select(followers, [], [])[0]:
                stored[follower] += len(follower.recv(SECTOR_BYTES))
        client.sendall(_DONE)


def main() -> None:
    path, *ports = sys.argv[1:]
    with ExitStack() as stack, suppress(ConnectionError):
        append = stack.enter_context(syncing(Path(path))) if path else lambda: None
        _serve(append, [_connect(port) for port in ports])


if __name__ == "__main__":
    main()
