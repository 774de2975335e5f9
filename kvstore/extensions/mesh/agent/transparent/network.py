"""An application's network namespace, which exists until its last process exits.

Namespace membership is per thread. One agent thread therefore lives in the namespace with its own
event loop, and sockets created on that loop belong to the namespace.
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

from kvstore.extensions.mesh.agent.transparent.enter import CLONE_NEWNET
from kvstore.extensions.mesh.agent.transparent.network_commands import failed, run_tools

T = TypeVar("T")
_MIGRATE: Final = Path("/proc/sys/net/ipv4/tcp_migrate_req")
_UNPRIVILEGED_PORTS: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


class NetworkNamespace:
    """A network namespace. Must be closed, even if `open` fails."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(
            target=self._run_loop, name="network namespace", daemon=True
        )
        self._file = -1

    @property
    def path(self) -> str:
        """A path through which other processes can join the namespace while the agent runs."""
        return f"/proc/{os.getpid()}/fd/{self._file}"

    async def open(self, commands: Sequence[Sequence[str]]) -> None:
        """Creates the namespace and runs the setup commands in it. Raises StartError."""
        self._thread.start()
        try:
            await self.run(self._enter())
        except PermissionError:
            raise failed(
                "root or the capabilities SYS_ADMIN and NET_ADMIN are required; without "
                "--transparent, the application can reach upstreams through environment variables"
            ) from None
        except OSError as error:
            raise failed(error.strerror or str(error)) from None
        await self.run(run_tools(commands))

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine inside the namespace and returns its result."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def bound(self, ip: str, port: int, kind: int) -> socket.socket:
        """Returns a socket bound inside the namespace. Raises OSError."""

        async def bind() -> socket.socket:
            sock = socket.socket(socket.AF_INET, kind)
            try:
                sock.bind((ip, port))
            except OSError:
                sock.close()
                raise
            return sock

        return await self.run(bind())

    async def close(self) -> None:
        """Releases the namespace, which persists while other processes use it."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            await asyncio.to_thread(self._thread.join)
        self._loop.close()
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _run_loop(self) -> None:
        self._loop.run_forever()

    async def _enter(self) -> None:
        """Moves this thread to a new network namespace. Raises OSError."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        self._file = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        # Migrate queued connections to a replacement Envoy. The setting is per namespace, and older
        # kernels lack it.
        with contextlib.suppress(OSError):
            _MIGRATE.write_text("1")
        with contextlib.suppress(OSError):  # any user may listen on port 80, as in a container
            _UNPRIVILEGED_PORTS.write_text("0")
