"""A call that was waiting for a quorum can continue after its member has closed the store."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.call import StreamMethod, UnaryMethod
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.services.method_table import build_api
from kvstore.pb import rpc_pb2
from tests.support.event_loops import on_loop
from tests.unit.store.member.nodes import running

pytestmark = pytest.mark.integration


REQUESTS = {
    "Range": rpc_pb2.RangeRequest(key=b"a", serializable=True),
    "Put": rpc_pb2.PutRequest(key=b"a"),
    "Txn": rpc_pb2.TxnRequest(success=[{"request_range": {"key": b"a", "serializable": True}}]),
}


async def send(method):
    request = REQUESTS.get(method.name)
    call = AwaitableCall(request.SerializeToString() if request else b"", {}, "test", None)
    if isinstance(method, UnaryMethod):
        return await call.result(method.handler)
    async with aclosing(method.handler(call)) as messages:
        return await anext(messages)


@on_loop
async def test_no_call_ends_with_an_internal_error(tmp_path):
    async with running(tmp_path, "a") as nodes:
        table = build_api(nodes.by_name["a"]).table
    methods = [each for each in table if isinstance(each, UnaryMethod | StreamMethod)]
    calls = (asyncio.wait_for(send(each), 60) for each in methods)
    results = await asyncio.gather(*calls, return_exceptions=True)
    outcomes = {each.name: result for each, result in zip(methods, results, strict=True)}
    assert {
        name: it for name, it in outcomes.items() if not isinstance(it, bytes | EtcdError)
    } == {}
    assert isinstance(outcomes["Snapshot"], EtcdError)
