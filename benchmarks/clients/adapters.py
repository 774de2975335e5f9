"""Adapters that give the compared clients a common interface.

Each client is imported only when it is selected, because `etcd3` and `kvstore` register protobuf
messages with the same names, which cannot coexist in one process.
"""

from __future__ import annotations

import importlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

__all__ = ("ADAPTERS", "AsyncAdapter", "Etcd3Adapter", "Adapter", "KvstoreAsyncAdapter")


class Adapter:
    """The adapter for kvstore's blocking client, shared between threads."""

    def __init__(self, host: str, port: int) -> None:
        module = importlib.import_module("kvstore.client")
        self.client: Any = module.Client(f"{host}:{port}")

    def put(self, key: bytes, value: bytes) -> None:
        self.client.put(key, value)

    def get(self, key: bytes) -> bytes:
        return bytes(self.client.get(key).value)

    def watch(self, prefix: bytes) -> Iterator[list[int]]:
        """Starts a watch and returns an iterator over batches of event revisions."""
        watch = self.client.watch(prefix, prefix=True)
        return ([event.kv.mod_revision for event in each.events] for each in watch)

    def close(self) -> None:
        self.client.close()


class Etcd3Adapter(Adapter):
    """The adapter for the `etcd3` package."""

    def __init__(self, host: str, port: int) -> None:
        self.client = importlib.import_module("etcd3").client(host=host, port=port, timeout=10)

    def get(self, key: bytes) -> bytes:
        value, _ = self.client.get(key)
        return bytes(value)

    def watch(self, prefix: bytes) -> Iterator[list[int]]:
        events, _ = self.client.watch_prefix(prefix)
        return ([event.mod_revision] for event in events)


class AsyncAdapter:
    """The adapter for the asynchronous `aetcd` package."""

    def __init__(self, host: str, port: int) -> None:
        module = importlib.import_module("aetcd")
        self.client: Any = module.Client(host=host, port=port, timeout=10)

    async def put(self, key: bytes, value: bytes) -> None:
        await self.client.put(key, value)

    async def get(self, key: bytes) -> bytes:
        return bytes((await self.client.get(key)).value)

    async def watch(self, prefix: bytes) -> AsyncIterator[list[int]]:
        watch = await self.client.watch_prefix(prefix)

        async def revisions() -> AsyncIterator[list[int]]:
            async for event in watch:
                yield [event.kv.mod_revision]

        return revisions()

    async def close(self) -> None:
        await self.client.close()


class KvstoreAsyncAdapter(AsyncAdapter):
    """The adapter for kvstore's asyncio client."""

    def __init__(self, host: str, port: int) -> None:
        module = importlib.import_module("kvstore.client")
        self.client = module.AsyncClient(f"{host}:{port}")

    async def watch(self, prefix: bytes) -> AsyncIterator[list[int]]:
        watch = await self.client.watch(prefix, prefix=True)

        async def revisions() -> AsyncIterator[list[int]]:
            async for each in watch:
                yield [event.kv.mod_revision for event in each.events]

        return revisions()


ADAPTERS: dict[str, type[Adapter] | type[AsyncAdapter]] = {
    "Client": Adapter,
    "etcd3": Etcd3Adapter,
    "AsyncClient": KvstoreAsyncAdapter,
    "aetcd": AsyncAdapter,
}
