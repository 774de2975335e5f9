"""What the log of slow requests takes from a call, and how much it logs."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvstore.base import slow_requests
from kvstore.base.protobuf_wire import bytes_field
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import registry_pb2, rpc_pb2
from kvstore.server.logging import ConsoleFormatter, JsonFormatter
from tests.support.event_loops import on_loop

PUT, TXN = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn"
REGISTER = "/kvstore.registry.v1.Registry/Register"
CALLER = CallerInfo({}, "unix:", None)


def calls(path: str, threshold_s: float = -1.0, handler: Any = lambda _: b"ok") -> InProcessCalls:
    table = MethodTable()
    table.unary(path, handler)
    table.slow_requests.threshold_s = threshold_s
    return InProcessCalls(table, "test")


def nested(depth: int) -> bytes:
    payload = b""
    for _ in range(depth):
        payload = bytes_field(2, bytes_field(4, payload))
    return payload


@pytest.mark.parametrize(
    ("path", "message", "targets"),
    [
        (PUT, rpc_pb2.PutRequest(key=b"\xffk", value=b"v" * 5000), [{"key": "\\xffk"}]),
        (PUT, rpc_pb2.PutRequest(key=b"k" * 5000), [{"key": "k" * 256 + "…"}]),
        (
            TXN,
            rpc_pb2.TxnRequest(
                compare=[{"key": b"a", "value": b"secret", "range_end": b"b"}],
                success=[{"request_put": {"key": b"c", "value": b"v" * 5000}}],
            ),
            [{"key": "a", "range_end": "b"}, {"key": "c"}],
        ),
        (TXN, rpc_pb2.TxnRequest(compare=[{"key": b"a"}] * 9), [{"key": "a"}] * 4),
        (
            REGISTER,
            registry_pb2.RegisterRequest(
                instance={"name": {"service": "s", "id": "i"}, "metadata": {"key": "secret"}}
            ),
            [{"service": "s", "id": "i"}],
        ),
        ("/etcdserverpb.Auth/Authenticate", rpc_pb2.AuthenticateRequest(name="secret"), []),
        (TXN, nested(400), []),
        (PUT, b"\xfa" + b"\xff" * 8 + b"\x7f\x01k", []),
        (PUT, b"\x0a" + b"\xff" * 9 + b"\x7fk", [{"key": "k"}]),
    ],
    ids=range(9),
)
@on_loop
async def test_targets(caplog, path, message, targets) -> None:
    payload = message if isinstance(message, bytes) else message.SerializeToString()
    await calls(path).call_raw(path, payload, CALLER)
    (line,) = caplog.records
    assert (line.targets, line.request_bytes, line.response_bytes) == (targets, len(payload), 2)


@on_loop
async def test_fast_calls_are_not_logged(caplog) -> None:
    await calls(PUT, 3600).call_raw(PUT, b"", CALLER)
    assert not caplog.records


@on_loop
async def test_abandoned_call_is_logged_as_text(caplog) -> None:
    request = rpc_pb2.PutRequest(key="a\n\x1b[2J\u202e".encode())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(calls(PUT, handler=lambda _: None).call(PUT, request, CALLER), 1)
    (line,) = caplog.records
    assert line.response_bytes is None
    assert all(each().format(line).isprintable() for each in (ConsoleFormatter, JsonFormatter))


@pytest.mark.patches
def test_each_api_has_its_own_rate_limit(caplog, monkeypatch) -> None:
    log = slow_requests.SlowRequestLog()
    for now, api in [*[(1, "busy")] * 25, (10, "quiet"), (11, "busy"), (11, "busy")]:
        monkeypatch.setattr(slow_requests, "monotonic", lambda now=now: now)
        log.record(1.0, api, "", "", "", [], 0, 0)
    expected = [*[("busy", 0)] * 10, ("quiet", 0), ("busy", 15), ("busy", 0)]
    assert [(each.api, each.omitted) for each in caplog.records] == expected
