"""An in-memory transport: tests inject incoming bytes and inspect the written ones."""

from __future__ import annotations

import asyncio
from typing import Any

__all__ = ("FakeSocket", "settle")


class FakeSocket(asyncio.Transport):
    """A fake transport for an asyncio protocol."""

    def __init__(self, protocol: Any, address: str = "127.0.0.1", local_address: str = "") -> None:
        super().__init__({"peername": (address, 1), "sockname": (local_address, 1)})
        self.protocol = protocol
        self.written = bytearray()
        self.aborted = False
        self.closed = False
        self._lost = False
        protocol.connection_made(self)

    def feed(self, data: bytes) -> None:
        """Delivers data to the protocol, unless the connection is closed."""
        if not self.is_closing() and not self._lost and data:
            self.protocol.data_received(data)

    def lose(self) -> None:
        """Reports the loss of the connection to the protocol."""
        if not self._lost:
            self._lost = True
            self.protocol.connection_lost(None)

    # Transport interface

    def write(self, data: Any) -> None:
        self.written += data

    def writelines(self, pieces: Any) -> None:
        for piece in pieces:
            self.write(piece)

    def write_eof(self) -> None:
        self.closed = True

    def can_write_eof(self) -> bool:
        return True

    def abort(self) -> None:
        # Ignore an abort after `close`: how much more input is parsed depends on fragmentation.
        self.aborted = self.aborted or not self.closed
        self.closed = True

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def is_reading(self) -> bool:
        return True

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_protocol(self) -> Any:
        return self.protocol

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol


async def settle(iterations: int = 4) -> None:
    """Runs the event loop for a few iterations."""
    for _ in range(iterations):
        await asyncio.sleep(0)
