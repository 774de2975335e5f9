"""TLS without server verification, which gRPC does not support.

gRPC connects in plaintext to a Unix socket in a private directory. A background thread forwards
that traffic over a TLS connection that accepts any certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import tempfile
import threading
import weakref
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.base.network.name_lookups import resolve_async, try_addresses
from kvstore.base.tasks import TaskSet
from kvstore.client.limits import CONNECT_TIMEOUT_S, SHUTDOWN_TIMEOUT_S
from kvstore.client.transport.tls_diagnostics import context_of, server_name_of

if TYPE_CHECKING:
    from kvstore.client.transport.endpoints import Endpoint
    from kvstore.client.transport.tls import Tls

__all__ = ("Tunnels",)

_CHUNK_BYTES: Final = 256 * 1024


class Tunnels:
    """The TLS tunnels of one client."""

    def __init__(self, tls: Tls) -> None:
        if not hasattr(asyncio, "start_unix_server"):
            raise ValueError(
                "cannot skip certificate verification: this platform has no Unix sockets; "
                "specify the CA bundle instead (ca=)"
            )
        self._tls = tls
        self._context = context_of(tls, verify=False)
        self._directory = Path(tempfile.mkdtemp(prefix="kvstore-"))
        self._remove = weakref.finalize(self, _remove, self._directory, os.getpid())
        self._count = 0
        self._forwarders = TaskSet()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="kvstore-tls", daemon=True)
        self._thread.start()

    def target(self, endpoint: Endpoint) -> str:
        """Opens a tunnel to `endpoint` and returns the gRPC target of its local socket."""
        self._count += 1
        path = self._directory / str(self._count)
        opening = asyncio.start_unix_server(partial(self._accept, endpoint), path)
        asyncio.run_coroutine_threadsafe(opening, self._loop).result(CONNECT_TIMEOUT_S)
        return f"unix:{path}"

    def close(self) -> None:
        """Closes all tunnels and removes their sockets. Idempotent."""
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(SHUTDOWN_TIMEOUT_S)
        self._remove()

    # Methods that run in the tunnel thread.

    def _run(self) -> None:
        try:
            self._loop.run_forever()
            tasks = asyncio.all_tasks(self._loop)
            for task in tasks:
                task.cancel()
            if tasks:
                self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        finally:
            self._loop.close()

    def _accept(
        self, endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._forwarders.spawn(self._forward(endpoint, reader, writer))

    async def _forward(
        self, endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        writers = [writer]
        try:
            upstream_reader, upstream_writer = await self._connect(endpoint)
            writers.append(upstream_writer)
            async with asyncio.TaskGroup() as group:
                group.create_task(_copy(reader, upstream_writer))
                group.create_task(_copy(upstream_reader, writer))
        except* OSError:
            pass  # gRPC sees the connection close and reconnects
        finally:
            for each in writers:
                each.close()

    async def _connect(
        self, endpoint: Endpoint
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        name = server_name_of(endpoint, self._tls)
        kind, _, path = endpoint.target.partition(":")
        if kind == "unix":
            return await asyncio.open_unix_connection(path, ssl=self._context, server_hostname=name)
        port = int(endpoint.target.rpartition(":")[2])
        return await try_addresses(
            await resolve_async(endpoint.host),
            partial(asyncio.open_connection, port=port, ssl=self._context, server_hostname=name),
        )


def _remove(directory: Path, pid: int) -> None:
    """Removes the socket directory, unless this is a forked child of the process that owns it."""
    if pid == os.getpid():
        shutil.rmtree(directory, ignore_errors=True)


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Copies until end of file, then raises in order to cancel the opposite direction."""
    while data := await source.read(_CHUNK_BYTES):
        target.write(data)
        await target.drain()
    raise ConnectionResetError
