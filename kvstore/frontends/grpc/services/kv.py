"""etcd's KV service: Range, Put, DeleteRange, Txn and Compact.

This is the busiest service, so it avoids work per call. It passes requests and responses to and
from the member as encoded bytes, and responds from a callback instead of a task.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from kvstore.base.result_meter import task_reservation
from kvstore.errors import NO_SPACE, NOT_SUPPORTED_FOR_LEARNER, TOO_MANY_REQUESTS, EtcdError
from kvstore.frontends.grpc import limits, validation
from kvstore.frontends.grpc.call import Call, MethodTable, reply_callback
from kvstore.frontends.grpc.delayed_calls import after_alarm, raise_no_space
from kvstore.frontends.grpc.interceptors import Interceptors, is_restricted_learner
from kvstore.frontends.grpc.services.range_stream import range_stream
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.limits import LARGE_RESPONSE_BYTES
from kvstore.store.member.member import CommandKind, Estimate, Member, estimate_put
from kvstore.store.member.results import Response

_SERVICE = "/etcdserverpb.KV/"


class KVService:
    """Implements etcdserverpb.KV."""

    def __init__(self, member: Member, interceptors: Interceptors) -> None:
        self._member = member
        self._interceptors = interceptors
        self._max_request_bytes = member.config.max_request_bytes
        self._max_txn_ops = member.config.max_txn_ops

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        interceptors = self._interceptors
        interceptors.unary(table, _SERVICE + "Range", self.range, learner=True)
        interceptors.unary(table, _SERVICE + "Put", after_alarm(self._member, self.put))
        interceptors.unary(table, _SERVICE + "DeleteRange", self.delete_range)
        interceptors.unary(table, _SERVICE + "Txn", after_alarm(self._member, self.txn))
        interceptors.unary(table, _SERVICE + "Compact", self.compact)
        interceptors.stream(table, _SERVICE + "RangeStream", self.range_stream)

    def range(self, call: Call) -> None:
        """Reads keys. A learner serves only serializable reads."""
        request = validation.parse(rpc_pb2.RangeRequest, call.payload)
        if not request.serializable and is_restricted_learner(self._member):
            raise NOT_SUPPORTED_FOR_LEARNER
        validation.check_range(request)

        def done(response: bytes | None, error: EtcdError | None) -> None:
            if response is not None and not call.congested:
                call.reply(response)
            else:
                call.fail(error or TOO_MANY_REQUESTS)

        self._member.kv.range_response(request, done, call)

    def put(self, call: Call) -> None:
        """Writes a key. The encoded request becomes the log entry unchanged."""
        payload = call.payload
        request = validation.parse(rpc_pb2.PutRequest, payload)
        validation.check_quota(self._member, validation.put_cost(request))
        validation.check_put(request)
        self._write(CommandKind.PUT, call, estimate_put(request))

    def delete_range(self, call: Call) -> None:
        """Deletes keys. Allowed even when the quota is exceeded, because it frees space."""
        validation.check_delete(validation.parse(rpc_pb2.DeleteRangeRequest, call.payload))
        self._write(CommandKind.DELETE_RANGE, call)

    def txn(self, call: Call) -> Coroutine[Any, Any, bytes] | None:
        """Runs a transaction. Read-only transactions bypass the log."""
        request = validation.parse_txn(call.payload)
        if len(call.payload) > limits.TXN_INLINE_BYTES:
            return self._large_txn(call, request)
        estimate = validation.check_simple_txn(
            self._member, request, call.payload, self._max_txn_ops
        )
        if estimate is None:
            for _ in self._check_txn(request):
                pass
        self._run_txn(call, request, estimate, reply_callback(call, self._member.header))
        return None

    async def _large_txn(self, call: Call, request: rpc_pb2.TxnRequest) -> bytes:
        """Runs a large transaction, yielding to the event loop during validation."""
        full, payload = False, call.payload
        estimate: Estimate | None = None
        try:
            estimate = validation.check_simple_txn(
                self._member, request, payload, self._max_txn_ops
            )
            if estimate is None:
                for _ in self._check_txn(request):
                    await asyncio.sleep(0)
        except EtcdError as error:
            full = error == NO_SPACE
            if not full:
                raise
        if full:
            return await raise_no_space(self._member)
        result: Response = await awaited(lambda done: self._run_txn(call, request, estimate, done))
        parts = self._member.header(result.revision), result.body
        task_reservation(call.peer).charge(2 * len(result.body))
        is_large = len(result.body) >= LARGE_RESPONSE_BYTES
        return await asyncio.to_thread(b"".join, parts) if is_large else b"".join(parts)

    def _check_txn(self, request: rpc_pb2.TxnRequest) -> validation.Steps[None]:
        cost_bytes = yield from validation.txn_cost(request)
        validation.check_quota(self._member, cost_bytes)
        yield from validation.check_txn(request, self._max_txn_ops)

    def _run_txn(
        self,
        call: Call,
        request: rpc_pb2.TxnRequest,
        estimate: Estimate | None,
        done: Done[Response],
    ) -> None:
        if validation.is_read_only(request):
            self._member.kv.read_txn(request, validation.is_serializable(request), done, call)
        else:
            validation.check_size(call.payload, self._max_request_bytes)
            self._member.write(
                CommandKind.TXN, call.payload, done, call.principal, 0, estimate, call.peer
            )

    def compact(self, call: Call) -> None:
        """Compacts the history. The revision is validated at apply time.

        If `physical` is set, the response is sent after the old revisions have been deleted.
        """
        request = validation.parse(rpc_pb2.CompactionRequest, call.payload)
        reply = reply_callback(call, self._member.header)
        if not request.physical:
            self._write(CommandKind.COMPACT, call)
            return

        def done(result: Response | None, error: EtcdError | None) -> None:
            if result is not None:
                self._member.maintenance.call_after_sweep(lambda: reply(result, None))
            else:
                reply(result, error)

        self._member.write(CommandKind.COMPACT, call.payload, done, call.principal)

    def _write(self, kind: CommandKind, call: Call, estimate: Estimate | None = None) -> None:
        """Proposes the call's payload as a command, and responds when it has been applied."""
        validation.check_size(call.payload, self._max_request_bytes)
        done = reply_callback(call, self._member.header)
        self._member.write(kind, call.payload, done, call.principal, 0, estimate, call.peer)
        call.payload = b""  # the log entry now owns the bytes

    def range_stream(self, call: Call) -> AsyncIterator[bytes]:
        """Streams a range in chunks, of which only the last has a header.

        Merging the chunks gives the response that Range would return.
        """
        return range_stream(self._member, call, self._max_request_bytes)
