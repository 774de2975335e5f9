"""Tests for responses that a thread joins, because copying them would stall the event loop."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from kvstore.errors import Code
from kvstore.frontends.grpc.call import LARGE_RESPONSE_BYTES, reply_callback
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async


@pytest.mark.patches
@on_loop
async def test_a_call_fails_with_an_unknown_outcome_if_memory_runs_out(monkeypatch):
    loop, call = asyncio.get_running_loop(), Mock()
    joining = loop.create_future()
    joining.set_exception(MemoryError())
    with monkeypatch.context() as patch:
        patch.setattr(loop, "run_in_executor", lambda *_: joining)
        reply_callback(call, lambda _: b"")(Mock(body=bytes(LARGE_RESPONSE_BYTES)), None)
    await until_async(lambda: call.mock_calls)
    ((name, (error,), _),) = call.mock_calls
    assert (name, error.code, error.outcome_known) == ("fail", Code.RESOURCE_EXHAUSTED, False)
