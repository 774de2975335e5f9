"""A benchmark finishes its measurements although calls time out or are canceled."""

from __future__ import annotations

import argparse
import asyncio
import math

import grpc
import pytest

from benchmarks.million import Caller, puts_during
from benchmarks.registry import command
from kvstore.pb import rpc_pb2

TIMED_OUT = "etcdserver: request timed out"


async def deletion_with_failing_puts(details):
    """Runs `puts_during` against a server whose deletion times out after a put has failed."""
    put_failed = asyncio.Event()

    async def put(request, context):
        put_failed.set()
        await context.abort(grpc.StatusCode.UNAVAILABLE, details)

    async def delete(request, context):
        await put_failed.wait()
        await context.abort(grpc.StatusCode.UNAVAILABLE, TIMED_OUT)

    unary = grpc.unary_unary_rpc_method_handler
    handlers = {"Put": unary(put), "DeleteRange": unary(delete)}
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("etcdserverpb.KV", handlers)]
    )
    call = Caller(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    try:
        return await puts_during(call, "KV/DeleteRange", rpc_pb2.DeleteRangeRequest(key=b"a"))
    finally:
        await call.channel.close()
        await server.stop(None)


@pytest.mark.integration
def test_timeouts_during_a_heavy_request_are_reported(capfd):
    took_s, _, _, puts = asyncio.run(deletion_with_failing_puts(TIMED_OUT))
    errors = capfd.readouterr().err
    assert math.isnan(took_s)
    assert errors.count("a put timed out during KV/DeleteRange") == puts > 0
    assert "/etcdserverpb.KV/DeleteRange failed after" in errors
    assert "Traceback" not in errors


@pytest.mark.integration
def test_other_errors_of_a_put_stop_the_benchmark():
    with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
        asyncio.run(deletion_with_failing_puts("etcdserver: no leader"))


def test_late_completions_of_a_measurement_find_their_loop_open(tmp_path):
    loops = []

    async def first(report, scratch):
        loops.append(asyncio.get_running_loop())

    async def second(report, scratch):
        completed = asyncio.Event()
        loops[0].call_soon_threadsafe(completed.set)  # as grpcio's polling thread does
        await completed.wait()

    measurements = {"first": first, "second": second}
    parser = argparse.ArgumentParser()
    command.add_options(parser, measurements)
    options = parser.parse_args([f"--directory={tmp_path}"])
    assert command.run_measurements(options, measurements) == 0
