"""A light background load of puts and gets, which shows the latency that other clients see.

It runs as a separate process, with the endpoint as its argument, and keeps two puts and two
linearizable gets in flight with a short delay after each. When its stdin is closed, it prints a
JSON array of [monotonic send time, duration] pairs, in seconds.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from benchmarks.registry.harness import Api
from kvstore.pb import rpc_pb2
from tests.support.builds import ROOT

__all__ = ("BackgroundCalls", "Call", "background_calls")

_PAUSE_S = 0.01
_EACH = 2


class Call(NamedTuple):
    sent: float
    took_s: float


class BackgroundCalls:
    """The calls of the background load, available after it has stopped."""

    def __init__(self) -> None:
        self.calls: list[Call] = []

    def between(self, first: float, last: float) -> list[float]:
        """Returns the durations of the calls that were in flight between two times."""
        return [
            call.took_s
            for call in self.calls
            if call.sent <= last and call.sent + call.took_s >= first
        ]


@asynccontextmanager
async def background_calls(endpoint: str) -> AsyncIterator[BackgroundCalls]:
    """Runs the background load for the duration of the block."""
    result = BackgroundCalls()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __spec__.name, endpoint,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, cwd=ROOT, limit=2**26,
    )  # fmt: skip
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        assert await process.stdout.readline() == b"ready\n"
        yield result
        process.stdin.close()
        result.calls = [Call(*each) for each in json.loads(await process.stdout.read())]
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def _load(endpoint: str) -> list[Call]:
    api = Api(endpoint)
    calls: list[Call] = []
    ended = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))

    async def work(number: int) -> None:
        key = b"background/%d" % number
        put = rpc_pb2.PutRequest(key=key, value=bytes(100))
        get = rpc_pb2.RangeRequest(key=key)
        while not ended.done():
            sent = time.monotonic()
            if number < _EACH:
                await api.etcd("KV/Put", put)
            else:
                await api.etcd("KV/Range", get)
            calls.append(Call(sent, time.monotonic() - sent))
            await asyncio.sleep(_PAUSE_S)

    await api.etcd("KV/Range", rpc_pb2.RangeRequest(key=b"x"))
    print("ready", flush=True)
    await asyncio.gather(*(work(number) for number in range(2 * _EACH)))
    await api.close()
    return calls


def main() -> None:
    print(json.dumps(asyncio.run(_load(sys.argv[1]))))


if __name__ == "__main__":
    main()
