"""Serves an application on sockets that are already bound, and on connections from elsewhere."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from kvstore.base.entrances import Entrance
from kvstore.doors.http.partial_messages import weighing

__all__ = ("HttpServer",)

MakeProtocol = Callable[[], asyncio.Protocol]

STOP_GRACE_S = 1.0
"""When the server stops, requests under way may take this long to finish."""
IDLE_S = 75.0
"""A kept-alive connection is closed after this long without a request."""
LINGER_S = 2.0
"""A client whose request was answered early may go on sending it for this long, so that it reads
why."""


def _is_our_fault(record: logging.LogRecord) -> bool:
    """Keeps bytes that are no HTTP out of the log. They are answered with 400, and otherwise
    anybody could fill the log with them."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


_LOG = logging.getLogger(__name__)
_LOG.addFilter(_is_our_fault)


class HttpServer:
    """Serves one application on its listening sockets, which it owns from the start on.

    Call `prepare`, `start`, and at the end `stop`.
    """

    def __init__(self, app: web.Application, port: str = "http") -> None:
        """`port` names the kind of port, for people."""
        self._port = port
        self._runner = web.AppRunner(
            app,
            shutdown_timeout=STOP_GRACE_S,
            handler_cancellation=True,  # nobody works for a client that has left
        )
        self._make: MakeProtocol | None = None
        self._entrances: list[Entrance] = []

    async def prepare(self) -> Callable[[], asyncio.Protocol]:
        """Makes the application ready, and returns what makes protocols for single connections."""
        await self._runner.setup()
        server = self._runner.server
        assert server is not None  # the runner has it from its setup to its cleanup
        self._make = weighing(
            server,
            access_log=None,
            logger=_LOG,
            keepalive_timeout=IDLE_S,
            lingering_time=LINGER_S,
            # aiohttp would decompress every body on the event loop, even one that is never read.
            # Handlers decompress on demand with `kvstore.doors.http.bodies`.
            auto_decompress=False,
        )
        return self._make

    async def start(
        self,
        sockets: Sequence[socket.socket],
        before: Callable[[MakeProtocol], MakeProtocol] | None = None,
    ) -> None:
        """Serves on these sockets, too. `before` puts another protocol, that of TLS, before
        ours."""
        assert self._make is not None  # see `prepare`
        make = self._make if before is None else before(self._make)
        self._entrances.append(Entrance(self._port, make, sockets))

    async def stop(self) -> None:
        """Closes the listeners, and then waits a second at most for answers under way."""
        for entrance in self._entrances:
            entrance.close()
        await self._runner.cleanup()
