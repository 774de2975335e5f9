"""The wait queue shared by locks and elections: keys under a prefix, ordered by create revision.

A participant's key is `<name>/` followed by its lease ID in hexadecimal. etcd clients also join the
queue by writing such keys directly, so the key format and ordering must not change.

**A key belongs to the call that wrote it last.** A call that fails deletes its key, which would
otherwise block the queue. That undo can be applied long after the client has retried on another
member, so it spares a key that another call has written, and a call takes over a key that another
has written before it relies on it.

The key stays until it is unlocked or its lease expires if the member stops before the undo is
applied, the call's write times out in the server, or the call is canceled as it takes over the
first key. It also stays if the client has put it, except for the one case in `QueuePosition._undo`.
"""

from __future__ import annotations

from contextlib import aclosing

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


class QueuePosition:
    """One call's position in a queue. `value` is a candidate's value, or None for a lock."""

    def __init__(self, store: AsyncKV, name: bytes, lease_id: int, value: bytes | None) -> None:
        self._store = store
        self._prefix = name + b"/"
        self._lease_id = lease_id
        self._is_candidate = value is not None
        self.key = participant(name, lease_id)
        self.revision = 0
        """The revision at which the key was created."""
        self.header = rpc_pb2.ResponseHeader()
        """The header of this call's last write."""
        self._value = value or b""
        self._is_first = False
        """Whether the key was at the front of the queue at that write."""

    async def create(self) -> bool:
        """Creates the key. Returns False if it exists."""
        put = rpc_pb2.PutRequest(key=self.key, value=self._value, lease=self._lease_id)
        return await self._write(put, 0)

    async def take_over(self, *, keep_value: bool) -> bool:
        """Rewrites the key in its place. Returns False if it has been deleted."""
        value = b"" if keep_value else self._value
        put = rpc_pb2.PutRequest(
            key=self.key, value=value, ignore_value=keep_value, lease=self._lease_id
        )
        return await self._write(put, self.revision)

    async def _write(self, put: rpc_pb2.PutRequest, created: int) -> bool:
        """Puts the key if its create revision is `created`. Otherwise only reads it."""

        def note(response: rpc_pb2.TxnResponse) -> bool:
            kvs = response.responses[-1].response_range.kvs
            if response.succeeded:
                # A part of a message would retain all of it, and this one has the owner's value.
                self.header.CopyFrom(response.header)
                self.revision = created or response.header.revision
                self._is_first = kvs[0].create_revision == self.revision
            elif not created:
                self.revision = kvs[0].create_revision
            return response.succeeded

        def abandoned(late: rpc_pb2.TxnResponse) -> None:
            # If an existing key is first, an earlier call may have made the client the owner.
            if note(late) and not (created and self._is_first):
                self._undo()

        read_oldest = rpc_pb2.RequestOp(request_range=oldest(self._prefix))
        request = rpc_pb2.TxnRequest(
            compare=[created_at(self.key, created)],
            success=[rpc_pb2.RequestOp(request_put=put), read_oldest],
            failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=self.key))],
        )
        return note(await self._store.store(request, abandoned))

    async def wait_until_owner(self, monitor: LeaderMonitor) -> rpc_pb2.ResponseHeader:
        """Waits until the key is the oldest, and returns the header of the confirming request.

        Raises MUTEX_SESSION_EXPIRED if it was deleted meanwhile. A key that was created again does
        not count, because it is at the back of the queue.
        """
        if self._is_first:
            return self.header
        try:
            await wait_until_first(self._store, self._prefix, self.revision, monitor)
            own = await self._store.range(rpc_pb2.RangeRequest(key=self.key))
        except BaseException:
            self._undo()
            raise
        if own.kvs and own.kvs[0].mod_revision == self.header.revision:
            return own.header
        # The key is another call's until this write, so a failure leaves nothing to undo.
        if own.kvs and await self.take_over(keep_value=True):
            return self.header
        raise MUTEX_SESSION_EXPIRED

    def _undo(self) -> None:
        """Deletes the key unless another call has taken it over."""
        key, compare, delete = self.key, rpc_pb2.Compare, [delete_op(self.key)]
        is_first = compare(
            key=self._prefix,
            range_end=prefix_end(self._prefix),
            target=compare.CREATE,
            result=compare.GREATER,
            create_revision=self.revision - 1,
        )
        request = rpc_pb2.TxnRequest(compare=[unchanged(key, self.header.revision)], success=delete)
        unless_first = None
        if not self._is_candidate:
            # Lock sets no value, so a second version that has one is the client's own put. It could
            # also be a Campaign's takeover, so the first key is spared.
            is_put = [
                created_at(key, self.revision),
                compare(key=key, target=compare.VERSION, version=2),
                compare(key=key, target=compare.VALUE, result=compare.NOT_EQUAL, value=b""),
            ]
            unless_first = rpc_pb2.TxnRequest(compare=[is_first])
            unless_first.failure.add(request_txn=rpc_pb2.TxnRequest(compare=is_put, success=delete))
        self._store.submit_undo(request, otherwise=unless_first)


async def enqueue(
    store: AsyncKV, name: bytes, lease_id: int, value: bytes | None = None
) -> QueuePosition:
    """Creates a participant's key, or takes over the existing one.

    The takeover is a second transaction, so that a call that is canceled during the first leaves
    the key to the earlier call and its undo.
    """
    while True:
        position = QueuePosition(store, name, lease_id, value)
        if await position.create() or await position.take_over(keep_value=value is None):
            return position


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
        predecessor, revision = response.kvs[0].key, response.header.revision
        del response  # A waiter must not retain a value.
        await _wait_deleted(store, predecessor, revision, monitor)


async def _wait_deleted(store: AsyncKV, key: bytes, revision: int, monitor: LeaderMonitor) -> None:
    try:
        async with aclosing(until_lost(store.watch(key, b"", revision), monitor)) as events:
            async for header, event in events:
                if event.type == kv_pb2.Event.DELETE:
                    return
                del header, event
    except EtcdError as error:
        if error != COMPACTED:
            raise
        # The watch's revision was compacted. The caller reads the queue again.
