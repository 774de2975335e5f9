"""The asyncio client.

With asyncio, the code must also be thread-safe, because `scripts/unasync.py` generates the blocking
client from it: hold the `Signal` while reading state that other tasks modify.
"""

from typing import TYPE_CHECKING, Any

from kvstore.client import lazy

if TYPE_CHECKING:
    from kvstore.client.aio.client import AsyncBoundTxn, AsyncClient
    from kvstore.client.aio.lease import AsyncLease
    from kvstore.client.aio.partitioner import AsyncPartitioner
    from kvstore.client.aio.recipes import (
        AsyncBarrier,
        AsyncCounter,
        AsyncDoubleBarrier,
        AsyncElection,
        AsyncLeadership,
        AsyncLock,
        AsyncLockingQueue,
        AsyncParty,
        AsyncQueue,
        AsyncReadLock,
        AsyncSemaphore,
        AsyncWriteLock,
    )
    from kvstore.client.aio.tree import AsyncTreeCache
    from kvstore.client.aio.watch import AsyncWatch

__all__ = (
    "AsyncBarrier",
    "AsyncBoundTxn",
    "AsyncClient",
    "AsyncCounter",
    "AsyncDoubleBarrier",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncLockingQueue",
    "AsyncPartitioner",
    "AsyncParty",
    "AsyncQueue",
    "AsyncReadLock",
    "AsyncSemaphore",
    "AsyncTreeCache",
    "AsyncWatch",
    "AsyncWriteLock",
)


def __getattr__(name: str) -> Any:
    return lazy.find(__name__, name, "client", "lease", "watch", "tree", "partitioner", "recipes")
