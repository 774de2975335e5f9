"""The RangeStream RPC. It is separate because the rest of the KV service is compiled (see
setup.py)."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import length_delimited, serialize
from kvstore.frontends.grpc.keys import AsyncKV
from kvstore.pb import rpc_pb2
from kvstore.store.node.node import Node


async def range_stream(node: Node, call: Call, max_bytes: int) -> AsyncIterator[bytes]:
    """Yields the response to a RangeRequest in chunks."""
    request = validation.parse(rpc_pb2.RangeRequest, call.payload)
    validation.check_range(request)
    error = validation.stream_order_error(request)
    if error is not None:
        raise error
    if request.sort_target != rpc_pb2.RangeRequest.KEY:
        # With any other sort order, the first result is unknown until all keys have been read.
        yield length_delimited(1, serialize(await AsyncKV(node, call).range(request)))
        return
    async for revision, body, last in node.kv.range_chunks(request, max_bytes, call):
        header = node.header(revision) if last else b""
        yield length_delimited(1, header + body)
