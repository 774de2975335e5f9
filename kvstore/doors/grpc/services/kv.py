"""The KV service. It passes encoded requests and responses to and from the node, without a task or
response object per call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from kvstore.doors.grpc import limits, validation
from kvstore.doors.grpc.call import Call, MethodTable, replying
from kvstore.doors.grpc.delayed_calls import after_alarm, refused_as_full
from kvstore.doors.grpc.guard import Guard, refuses_clients
from kvstore.doors.grpc.services.range_stream import range_stream
from kvstore.errors import NO_SPACE, NOT_SUPPORTED_FOR_LEARNER, TOO_MANY_REQUESTS, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.answers import Response
from kvstore.store.node.callbacks import Done, awaited
from kvstore.store.node.node import CommandKind, Node

__all__ = ("KVService",)

_SERVICE = "/etcdserverpb.KV/"


class KVService:
    """Implements etcdserverpb.KV."""

    def __init__(self, node: Node, guard: Guard) -> None:
        self._node = node
        self._guard = guard
        self._max_request_bytes = node.config.max_request_bytes
        self._max_txn_ops = node.config.max_txn_ops

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        guard = self._guard
        guard.unary(table, _SERVICE + "Range", self.range, learner=True)
        guard.unary(table, _SERVICE + "Put", after_alarm(self._node, self.put))
        guard.unary(table, _SERVICE + "DeleteRange", self.delete_range)
        guard.unary(table, _SERVICE + "Txn", after_alarm(self._node, self.txn))
        guard.unary(table, _SERVICE + "Compact", self.compact)
        guard.stream(table, _SERVICE + "RangeStream", self.range_stream)

    def range(self, call: Call) -> None:
        """Reads keys. A learner serves only serializable reads."""
        request = validation.parse(rpc_pb2.RangeRequest, call.payload)
        if not request.serializable and refuses_clients(self._node):
            raise NOT_SUPPORTED_FOR_LEARNER
        validation.check_range(request)

        def done(response: bytes | None, error: EtcdError | None) -> None:
            if response is not None and not call.congested:
                call.reply(response)
            else:
                call.fail(error or TOO_MANY_REQUESTS)

        self._node.range_response(request, done, call)

    def put(self, call: Call) -> None:
        """Writes a key. The encoded request becomes the log entry unchanged."""
        payload = call.payload
        request = validation.parse(rpc_pb2.PutRequest, payload)
        validation.check_quota(self._node, validation.put_cost(request))
        validation.check_put(request)
        self._write(CommandKind.PUT, call)

    def delete_range(self, call: Call) -> None:
        """Deletes keys. Allowed even when the quota is exceeded, because it frees space."""
        validation.check_delete(validation.parse(rpc_pb2.DeleteRangeRequest, call.payload))
        self._write(CommandKind.DELETE_RANGE, call)

    def txn(self, call: Call) -> Coroutine[Any, Any, bytes] | None:
        """Runs a transaction. Read-only transactions bypass the log."""
        request = validation.parse_txn(call.payload)
        if len(call.payload) > limits.TXN_AT_ONCE_BYTES:
            return self._large_txn(call, request)
        if not validation.check_plain_txn(self._node, request, self._max_txn_ops):
            for _ in self._check_txn(request):
                pass
        self._run_txn(call, request, replying(call, self._node.header))
        return None

    async def _large_txn(self, call: Call, request: rpc_pb2.TxnRequest) -> bytes:
        """Runs a large transaction, yielding to the event loop during validation."""
        full = False
        try:
            for _ in self._check_txn(request):
                await asyncio.sleep(0)
        except EtcdError as error:
            full = error == NO_SPACE
            if not full:
                raise
        if full:
            return await refused_as_full(self._node)
        answer: Response = await awaited(lambda done: self._run_txn(call, request, done))
        return self._node.header(answer.revision) + answer.body

    def _check_txn(self, request: rpc_pb2.TxnRequest) -> validation.Steps[None]:
        cost_bytes = yield from validation.txn_cost(request)
        validation.check_quota(self._node, cost_bytes)
        yield from validation.check_txn(request, self._max_txn_ops)

    def _run_txn(self, call: Call, request: rpc_pb2.TxnRequest, done: Done[Response]) -> None:
        if validation.is_read_only(request):
            self._node.read_txn(request, validation.is_serializable(request), done, call)
        else:
            validation.check_size(call.payload, self._max_request_bytes)
            self._node.write(CommandKind.TXN, call.payload, done, call.asker)

    def compact(self, call: Call) -> None:
        """Compacts the history. The revision is validated at apply time.

        If `physical` is set, the response is sent after the old revisions have been deleted.
        """
        request = validation.parse(rpc_pb2.CompactionRequest, call.payload)
        answers = replying(call, self._node.header)
        if not request.physical:
            self._write(CommandKind.COMPACT, call)
            return

        def done(answer: Response | None, error: EtcdError | None) -> None:
            if answer is not None:
                self._node.when_swept(lambda: answers(answer, None))
            else:
                answers(answer, error)

        self._node.write(CommandKind.COMPACT, call.payload, done, call.asker)

    def _write(self, kind: CommandKind, call: Call) -> None:
        validation.check_size(call.payload, self._max_request_bytes)
        self._node.write(kind, call.payload, replying(call, self._node.header), call.asker)
        call.payload = b""  # the log entry now owns the bytes

    def range_stream(self, call: Call) -> AsyncIterator[bytes]:
        """Streams a range in chunks, of which only the last has a header. Merged, they equal the
        response of Range."""
        return range_stream(self._node, call, self._max_request_bytes)
