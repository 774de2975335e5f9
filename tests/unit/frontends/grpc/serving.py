"""Runs the API on its own event loop in a thread, so that tests can use ordinary clients."""

from __future__ import annotations

import asyncio
import importlib.util
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.http2.transport import Http2Transport

MAX_REQUEST_BYTES = 1_572_864
UNLIMITED = (
    ("grpc.max_send_message_length", -1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),  # a separate connection for each channel
    ("grpc.http2.bdp_probe", 0),  # otherwise the client buffers tens of megabytes of unread data
)


def transport(table: MethodTable) -> Http2Transport:
    """Returns a transport with production settings that has not been started."""
    return Http2Transport(table, max_request_bytes=MAX_REQUEST_BYTES)


def has_uvloop() -> bool:
    return importlib.util.find_spec("uvloop") is not None


class LoopThread:
    """An event loop in a thread."""

    def __init__(self, *, uvloop: bool = False) -> None:
        self.loop = asyncio.new_event_loop()
        if uvloop:
            self.loop = importlib.import_module("uvloop").new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Awaits a coroutine on the loop."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(20)

    def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Calls a function on the loop."""

        async def work() -> T:
            return function(*arguments)

        return self.run(work())

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(10)
        self.loop.close()


class Served:
    """A running server with its address and event loop."""

    def __init__(self, build: Callable[[], MethodTable]) -> None:
        self.thread = LoopThread()
        self.table = self.thread.call(build)
        self.transport: Any = None

        async def start() -> list[str]:
            self.transport = transport(self.table)
            bound: list[str] = await self.transport.listen("127.0.0.1:0")
            await self.transport.start()
            return bound

        self.target = self.thread.run(start())[0]
        self.channel = grpc.insecure_channel(self.target, options=UNLIMITED)

    def close(self) -> None:
        self.channel.close()
        self.thread.run(self.transport.stop(0.1))
        self.thread.close()

    def unary(self, path: str, payload: bytes = b"", **options: Any) -> bytes:
        """Makes a unary call with raw bytes."""
        answer: bytes = self.channel.unary_unary(path)(payload, timeout=10, **options)
        return answer


@contextmanager
def served(build: Callable[[], MethodTable]) -> Iterator[Served]:
    server = Served(build)
    try:
        yield server
    finally:
        server.close()
