"""The network of one program: a network namespace, which ends with the last process that uses it.

A network belongs to single threads. So one thread of the agent lives in this one, with an event
loop of its own, and whatever runs there connects and listens inside.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import threading
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from kvstore.agent.transparent.enter import CLONE_NEWNET
from kvstore.agent.transparent.tools import failed, run_tools

__all__ = ("Network",)

T = TypeVar("T")
_MIGRATE: Final = Path("/proc/sys/net/ipv4/tcp_migrate_req")
_UNPRIVILEGED_PORTS: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


class Network:
    """The network of one program. Open it, and close it in any case."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._live, name="program's network", daemon=True)
        self._file = -1

    @property
    def path(self) -> str:
        """A file that leads to the network, for other processes, while the agent runs."""
        return f"/proc/{os.getpid()}/fd/{self._file}"

    async def open(self, commands: Sequence[Sequence[str]]) -> None:
        """Makes the network, and runs these commands in it. Raises StartError."""
        self._thread.start()
        try:
            await self.run(self._enter())
        except PermissionError:
            raise failed(
                "that takes root, or the capabilities SYS_ADMIN and NET_ADMIN; without "
                "--transparent, the program calls others by its variables"
            ) from None
        except OSError as error:
            raise failed(error.strerror or str(error)) from None
        await self.run(run_tools(commands))

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Has work done inside, and returns its result."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def bound(self, ip: str, port: int, kind: int) -> socket.socket:
        """Returns a socket that is bound inside. Raises OSError."""

        async def bind() -> socket.socket:
            found = socket.socket(socket.AF_INET, kind)
            try:
                found.bind((ip, port))
            except OSError:
                found.close()
                raise
            return found

        return await self.run(bind())

    async def close(self) -> None:
        """Leaves the network to the processes that still use it."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            await asyncio.to_thread(self._thread.join)
        self._loop.close()
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _live(self) -> None:
        self._loop.run_forever()

    async def _enter(self) -> None:
        """Moves this thread to a new network. Raises OSError."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        self._file = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        # When another Envoy takes over, connections that wait for the first one go to it. Older
        # systems have no such setting. Each network has its own, and this thread sees that.
        with contextlib.suppress(OSError):
            _MIGRATE.write_text("1")
        with contextlib.suppress(OSError):  # any user may listen on port 80, as in a container
            _UNPRIVILEGED_PORTS.write_text("0")
