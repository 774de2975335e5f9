"""The RangeStream RPC. It is separate because the rest of the KV service is compiled (see
setup.py)."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import length_delimited
from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member


async def range_stream(member: Member, call: Call, max_bytes: int) -> AsyncIterator[bytes]:
    """Yields the response to a RangeRequest in chunks."""
    request = validation.parse(rpc_pb2.RangeRequest, call.payload)
    validation.check_range(request)
    error = validation.stream_order_error(request)
    if error is not None:
        raise error
    async for revision, body, last in member.kv.range_chunks(request, max_bytes, call):
        header = member.header(revision) if last else b""
        yield length_delimited(1, header + body)
        del body  # the next page may have to wait for memory
