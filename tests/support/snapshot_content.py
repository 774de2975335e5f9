"""The content of a snapshot transfer, for tests of transports."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path

_BLOCK_BYTES = 256 * 1024


class FileContent:
    """A `SnapshotContent` that yields a file's bytes at no more than `bytes_per_s`."""

    def __init__(
        self, path: Path, bytes_per_s: float = math.inf, block_bytes: int = _BLOCK_BYTES
    ) -> None:
        self._block_bytes = block_bytes
        self._data = path.read_bytes()
        self._bytes_per_s = bytes_per_s
        self._position = 0
        self.size_bytes = len(self._data)

    async def read(self) -> bytes:
        block = self._data[self._position : self._position + self._block_bytes]
        await asyncio.sleep(len(block) / self._bytes_per_s)
        self._position += len(block)
        return block
