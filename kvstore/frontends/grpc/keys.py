"""An awaitable key-value API for services that are built on top of the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator

from google.protobuf.message import Message

from kvstore.base.tasks import TaskSet
from kvstore.errors import CANCELED, COMPACTED, LEASE_NOT_FOUND, Code, EtcdError, detach
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.validation import check_quota, put_cost
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.member import CommandKind, Member
from kvstore.store.member.reads.read_jobs import Caller
from kvstore.store.member.results import Response
from kvstore.store.member.users import MEMBER

SESSION_TTL_S = 60
"""TTL of the lease created for a lock or campaign that specifies none. That lease is never
renewed."""

UNDO_RETRY_S = 1.0
"""Delay before an undo transaction is submitted again."""

_UNDOS = TaskSet()


def prefix_end(prefix: bytes) -> bytes:
    """Returns the range end that covers every key under `prefix`, which must end in "/"."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def put_op(
    key: bytes, value: bytes, lease: int = 0, *, ignore_lease: bool = False
) -> rpc_pb2.RequestOp:
    """Returns a transaction operation that puts a key. With `ignore_lease`, the key keeps its
    current lease."""
    put = rpc_pb2.PutRequest(key=key, value=value, lease=lease, ignore_lease=ignore_lease)
    return rpc_pb2.RequestOp(request_put=put)


def delete_op(key: bytes) -> rpc_pb2.RequestOp:
    """Returns a transaction operation that deletes a key if it exists."""
    return rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=key))


def unchanged(key: bytes, revision: int) -> rpc_pb2.Compare:
    """Returns a comparison that holds if the key was last modified at `revision`. 0 means that it
    does not exist."""
    return rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.MOD, mod_revision=revision)


def exists(key: bytes) -> rpc_pb2.Compare:
    """Returns a comparison that holds if the key exists."""
    result, target = rpc_pb2.Compare.GREATER, rpc_pb2.Compare.CREATE
    return rpc_pb2.Compare(key=key, target=target, result=result, create_revision=0)


class AsyncKV:
    """Awaitable transactions, ranges and watches that return parsed responses, including
    headers.

    Every operation runs with the permissions of the calling client.
    """

    def __init__(self, member: Member, call: Caller) -> None:
        self._member = member
        self._call = call

    async def _request[M: Message](
        self,
        begin: Callable[[Done[Response]], None],
        response: M,
        abandoned: Callable[[M], None] | None = None,
    ) -> M:
        def parse(result: Response) -> M:
            response.ParseFromString(self._member.header(result.revision) + result.body)
            return response

        late = None if abandoned is None else lambda result: abandoned(parse(result))
        return parse(await awaited(begin, late))

    async def txn(
        self,
        request: rpc_pb2.TxnRequest,
        abandoned: Callable[[rpc_pb2.TxnResponse], None] | None = None,
    ) -> rpc_pb2.TxnResponse:
        """Runs a write transaction.

        A caller that is canceled while waiting cannot know whether the transaction will be applied.
        If it is, `abandoned` is called with the response.
        """
        try:
            return await self._write(CommandKind.TXN, request, rpc_pb2.TxnResponse(), abandoned)
        except EtcdError as error:
            if error == LEASE_NOT_FOUND:
                # etcd's recipes receive this error through an internal client, which drops the
                # code.
                raise EtcdError(Code.UNKNOWN, error.message) from None
            raise

    async def store(
        self,
        request: rpc_pb2.TxnRequest,
        abandoned: Callable[[rpc_pb2.TxnResponse], None] | None = None,
    ) -> rpc_pb2.TxnResponse:
        """Like `txn`, after checking the puts against the storage quota. The request must not
        contain nested transactions."""
        puts = (each.request_put for each in request.success if each.HasField("request_put"))
        check_quota(self._member, sum(map(put_cost, puts)))
        return await self.txn(request, abandoned)

    async def _write[M: Message](
        self,
        kind: CommandKind,
        request: Message,
        response: M,
        abandoned: Callable[[M], None] | None = None,
    ) -> M:
        payload, call = serialize(request), self._call
        return await self._request(
            lambda done: self._member.write(kind, payload, done, call.principal, peer=call.peer),
            response,
            abandoned,
        )

    async def range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        """Performs a range read, which is linearizable unless the request says otherwise."""
        return await self._request(
            lambda done: self._member.kv.range(request, done, self._call), rpc_pb2.RangeResponse()
        )

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        """Returns one key, read linearizably, or None if it does not exist."""
        kvs = (await self.range(rpc_pb2.RangeRequest(key=key))).kvs
        return kvs[0] if kvs else None

    def scan_prefix(self, prefix: bytes, page: int) -> AsyncIterator[kv_pb2.KeyValue]:
        """Like `scan`, for the keys with a prefix."""
        return self.scan(prefix, prefix_end(prefix), page)

    async def scan(
        self, start: bytes, end: bytes, page: int, *, serializable: bool = False
    ) -> AsyncIterator[kv_pb2.KeyValue]:
        """Yields all keys in a range, reading `page` keys at a time. Each page is read at its
        own revision."""
        request = rpc_pb2.RangeRequest(
            key=start, range_end=end, limit=page, serializable=serializable
        )
        while True:
            response = await self.range(request)
            for each in response.kvs:
                yield each
            if not response.more:
                return
            request.key = response.kvs[-1].key + b"\0"

    def submit_undo(
        self, request: rpc_pb2.TxnRequest, otherwise: rpc_pb2.TxnRequest | None = None
    ) -> None:
        """Submits an idempotent transaction until it is applied, and then `otherwise` if its
        comparisons have failed. As a branch, that would count toward the cost of every undo.

        Does not wait for the result, so it also works in a canceled task. It runs as the member,
        because the calling user may no longer exist.
        """
        member, payload = self._member, serialize(request)

        def done(result: Response | None, _error: EtcdError | None) -> None:
            if result is None:
                _UNDOS.spawn(retry())
            elif (
                otherwise is not None and not rpc_pb2.TxnResponse.FromString(result.body).succeeded
            ):
                self.submit_undo(otherwise)

        async def retry() -> None:
            if (result := await _retry_undo(member, payload)) is not None:
                done(result, None)

        member.write(CommandKind.TXN, payload, done, MEMBER)

    async def session(self, lease_id: int) -> int:
        """Returns `lease_id`, or the ID of a new 60-second lease if it is 0."""
        await self._member.restored.wait_for_sessions()
        if lease_id:
            return lease_id
        request = rpc_pb2.LeaseGrantRequest(ID=self._member.leases.new_id(), TTL=SESSION_TTL_S)
        response = rpc_pb2.LeaseGrantResponse()
        await self._write(CommandKind.LEASE_GRANT, request, response)
        return int(response.ID)

    async def watch(
        self, key: bytes, range_end: bytes, start_revision: int
    ) -> AsyncGenerator[tuple[rpc_pb2.ResponseHeader, kv_pb2.Event]]:
        """Yields the events of a key range from `start_revision`, each with its response header.

        Raises COMPACTED if the watch's revision has been compacted. No events are delivered unless
        the client currently has read permission.
        """
        users = self._member.users
        checked_state = None
        woken = asyncio.Event()
        stream = self._member.kv.watches.open(woken.set)
        try:
            request = rpc_pb2.WatchRequest()
            request.create_request.key = key
            request.create_request.range_end = range_end
            request.create_request.start_revision = start_revision
            stream.request(request)
            while True:
                woken.clear()
                messages = stream.take(limits.TAKE_MESSAGES, limits.TAKE_BYTES)
                if checked_state is not users.state:
                    checked_state = users.state
                    users.permit_watch(self._call.principal, key, range_end)
                for item in _events_of(messages):
                    yield item
                    del item  # An idle watch must not retain a value.
                if not messages:
                    await woken.wait()
        finally:
            stream.close()


def _events_of(messages: Iterable[bytes]) -> Iterator[tuple[rpc_pb2.ResponseHeader, kv_pb2.Event]]:
    for message in messages:
        response = rpc_pb2.WatchResponse.FromString(message)
        if response.canceled:
            raise COMPACTED if response.compact_revision else CANCELED
        for event in response.events:
            yield response.header, event


async def _retry_undo(member: Member, payload: bytes) -> Response | None:
    while not member.stopped:
        try:
            return await member.write_async(CommandKind.TXN, payload, MEMBER)
        except EtcdError as error:
            detach(error)
        await asyncio.sleep(UNDO_RETRY_S)
    return None
