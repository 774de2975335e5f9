"""A test service with methods of every kind."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from kvstore.base.result_meter import reserve_for_task
from kvstore.errors import EMPTY_KEY
from kvstore.frontends.grpc.call import Call, MethodTable, StreamWriter
from tests.unit.frontends.grpc.http2.raw import PATH


class EchoSession:
    """An echo session whose attributes tests can read and set."""

    def __init__(self, writer: StreamWriter) -> None:
        self.writer = writer
        self.accepting = True
        self.taking = True
        self.held: list[bytes] = []
        self.received_count = 0
        self.half_closes = 0
        self.closes = 0

    def received(self, payload: bytes) -> None:
        if payload == b"fail":
            raise EMPTY_KEY
        if payload == b"crash":
            raise ZeroDivisionError("a secret")
        self.received_count += 1
        self.held.append(payload)
        self.writer.wake()

    def half_closed(self) -> None:
        self.half_closes += 1
        self.writer.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        if not self.taking:
            return []
        taken: list[bytes] = []
        size = 0
        while self.held and len(taken) < max_messages and (not taken or size < max_bytes):
            taken.append(self.held.pop(0))
            size += len(taken[-1])
        return taken

    def closed(self) -> None:
        self.closes += 1


class Methods:
    """The method table and the state that its handlers record."""

    def __init__(self) -> None:
        self.sessions: list[EchoSession] = []
        self.held_calls: list[Call] = []
        self.last_yielded = 0
        self.stream_ends = 0
        self.ticks: asyncio.Queue[bytes] = asyncio.Queue()

    def build(self) -> MethodTable:
        table = MethodTable()
        table.unary(PATH + "Echo", lambda call: call.payload)
        table.unary(PATH + "Large", lambda call: bytes(int(call.payload)))
        table.unary(PATH + "Keep", self.held_calls.append)
        table.unary(PATH + "Sleep", self._sleep)
        table.unary(PATH + "Reserve", self._reserve)
        table.unary(PATH + "Fail", self._fail)
        table.stream(PATH + "Count", self._count)
        table.stream(PATH + "Ticks", self._tick)
        table.session(PATH + "Reflect", self._reflect)
        return table

    async def _sleep(self, call: Call) -> bytes:
        await asyncio.sleep(30)
        return b""

    async def _reserve(self, call: Call) -> bytes:
        """Reserves the requested number of bytes, and returns them at the next tick."""
        await reserve_for_task(size := int(call.payload))
        await self.ticks.get()
        return bytes(size)

    def _fail(self, call: Call) -> bytes:
        raise EMPTY_KEY

    async def _count(self, call: Call) -> AsyncIterator[bytes]:
        """Yields the requested number of 1000-byte messages."""
        try:
            for number in range(int(call.payload)):
                self.last_yielded = number
                yield b"%04d" % number + bytes(996)
        finally:
            self.stream_ends += 1

    async def _tick(self, call: Call) -> AsyncIterator[bytes]:
        """Yields each message that a test puts into `ticks`."""
        while True:
            yield await self.ticks.get()

    def _reflect(self, writer: StreamWriter) -> Any:
        self.sessions.append(EchoSession(writer))
        return self.sessions[-1]
