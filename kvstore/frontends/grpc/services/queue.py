"""The wait queue shared by locks and elections: keys under a prefix, ordered by create revision.

A participant's key is `<name>/` followed by its lease ID in hexadecimal. etcd clients also join the
queue by writing such keys directly, so the key format and ordering must not change.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing, contextmanager

from kvstore.errors import COMPACTED, MUTEX_SESSION_EXPIRED, EtcdError
from kvstore.frontends.grpc.keys import AsyncKV, delete_op, prefix_end, unchanged
from kvstore.frontends.grpc.leadership import LeaderMonitor, until_lost
from kvstore.pb import kv_pb2, rpc_pb2

__all__ = (
    "QueuePosition",
    "created_at",
    "dequeue_txn",
    "enqueue",
    "oldest",
    "participant",
    "prefix_end",
    "wait_until_first",
)


def participant(name: bytes, lease_id: int) -> bytes:
    """Returns a participant's key. The lease ID is unpadded, as Go formats it."""
    return b"%s/%x" % (name, lease_id)


def oldest(prefix: bytes) -> rpc_pb2.RangeRequest:
    """Returns a request for the key at the front of the queue."""
    return rpc_pb2.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=1,
        sort_order=rpc_pb2.RangeRequest.ASCEND,
        sort_target=rpc_pb2.RangeRequest.CREATE,
    )


def created_at(key: bytes, revision: int) -> rpc_pb2.Compare:
    """Returns a comparison that holds if the key was created at `revision`. 0 means that it does
    not exist."""
    return rpc_pb2.Compare(
        key=key,
        target=rpc_pb2.Compare.CREATE,
        result=rpc_pb2.Compare.EQUAL,
        create_revision=revision,
    )


def dequeue_txn(key: bytes, revision: int) -> rpc_pb2.TxnRequest:
    """Returns a transaction that deletes a participant's key if it was created at `revision`."""
    return rpc_pb2.TxnRequest(compare=[created_at(key, revision)], success=[delete_op(key)])


def _undo(store: AsyncKV, key: bytes, created: int, written: int) -> None:
    """Deletes the key that a call has written, unless a later call with the same lease has taken it
    over. That call may hold the lock by now. `created` and `written` are the key's revisions."""
    prefix = key[: key.rindex(b"/") + 1]
    is_first = rpc_pb2.Compare(
        key=prefix,
        range_end=prefix_end(prefix),
        target=rpc_pb2.Compare.CREATE,
        result=rpc_pb2.Compare.GREATER,
        create_revision=created - 1,
    )
    request = rpc_pb2.TxnRequest(compare=[unchanged(key, written)], success=[delete_op(key)])
    store.submit_undo(request, is_first)


class QueuePosition:
    """A participant's position in the queue."""

    def __init__(self, store: AsyncKV, key: bytes, response: rpc_pb2.TxnResponse) -> None:
        self._store = store
        self._key = key
        self.response = response
        """The response of the transaction that enqueued the key."""
        kvs = () if response.succeeded else response.responses[0].response_range.kvs
        self.revision = kvs[0].create_revision if kvs else response.header.revision
        """The revision at which the key was created."""

    @contextmanager
    def dequeue_on_error(self) -> Iterator[None]:
        """Deletes the key if the wait is canceled or fails. Otherwise it would later reach the
        front and block the queue."""
        try:
            yield
        except BaseException:
            _undo(self._store, self._key, self.revision, self.response.header.revision)
            raise

    async def wait_until_owner(
        self, prefix: bytes, monitor: LeaderMonitor
    ) -> rpc_pb2.ResponseHeader:
        """Waits until the key is the oldest, and returns the header of the confirming read.

        Raises MUTEX_SESSION_EXPIRED if it was deleted meanwhile. A key that was created again does
        not count, because it is at the back of the queue.
        """
        await wait_until_first(self._store, prefix, self.revision, monitor)
        own = await self._store.range(rpc_pb2.RangeRequest(key=self._key))
        if not own.kvs or own.kvs[0].create_revision != self.revision:
            raise MUTEX_SESSION_EXPIRED
        return own.header


async def enqueue(
    store: AsyncKV, put: rpc_pb2.PutRequest, *also: rpc_pb2.RequestOp
) -> QueuePosition:
    """Writes a participant's key, which keeps its position if it is already queued. The `also`
    operations run in the same transaction."""

    def abandoned(late: rpc_pb2.TxnResponse) -> None:
        if late.succeeded:
            _undo(store, put.key, late.header.revision, late.header.revision)

    write = rpc_pb2.RequestOp(request_put=put)
    read_existing = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=put.key))
    request = rpc_pb2.TxnRequest(
        compare=[created_at(put.key, 0)],
        success=[write, *also],
        failure=[read_existing, *also, write],
    )
    return QueuePosition(store, put.key, await store.txn(request, abandoned))


async def wait_until_first(
    store: AsyncKV, prefix: bytes, my_revision: int, monitor: LeaderMonitor
) -> rpc_pb2.ResponseHeader:
    """Waits until no key under the prefix is older than the caller's, and returns the header of the
    confirming read.

    Each participant watches only its predecessor, so a release wakes a single waiter. Raises
    NO_LEADER on a member without a leader, which would never see the release.
    """
    while True:
        response = await store.range(
            rpc_pb2.RangeRequest(
                key=prefix,
                range_end=prefix_end(prefix),
                limit=1,
                sort_order=rpc_pb2.RangeRequest.DESCEND,
                sort_target=rpc_pb2.RangeRequest.CREATE,
                max_create_revision=my_revision - 1,
            )
        )
        if not response.kvs:
            return response.header
        await _wait_deleted(store, response.kvs[0].key, response.header.revision, monitor)


async def _wait_deleted(store: AsyncKV, key: bytes, revision: int, monitor: LeaderMonitor) -> None:
    try:
        async with aclosing(until_lost(store.watch(key, b"", revision), monitor)) as events:
            async for _, event in events:
                if event.type == kv_pb2.Event.DELETE:
                    return
    except EtcdError as error:
        if error != COMPACTED:
            raise
        # The watch's revision was compacted. The caller reads the queue again.
