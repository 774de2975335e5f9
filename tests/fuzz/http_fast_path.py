"""A fuzz target for the HTTP server: it must respond as aiohttp does, up to the first rejection."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

from tests.fuzz.registry import Feed, RejectedError, Target
from tests.support.event_loops import SimulatedLoop
from tests.support.fast_path import Site, get, put, serving_site

__all__ = ("TARGETS",)

_VALUE = get("/value")
_PUT = b"PUT /echo HTTP/1.1\r\nHost: ok\r\n"


async def _compare(site: Site, data: bytes) -> None:
    """Follows the input with a recorded request, which shows where the server thinks it ends."""
    parts = re.split(rb"(?<=\r\n\r\n)(?!body)", data)[:12]
    chunks = [_VALUE, *parts, _VALUE, _VALUE]
    site.writes.clear()
    expected = await site.talk(chunks, plain=True)
    found = await site.talk(chunks)
    for ours, theirs in zip(found, expected, strict=False):
        if {ours[0], theirs[0]} & {b"400", b"417"}:
            raise RejectedError
        assert ours == theirs
    assert len(found) == len(expected) or max(found, expected, key=len)[-1][0] == b"400"
    if any(status != b"200" for status, _, _ in expected):
        raise RejectedError


@contextmanager
def _opened() -> Iterator[Feed]:
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        stack = AsyncExitStack()
        site = runner.run(stack.enter_async_context(serving_site()))
        site.version = 7_777_777  # no input blocks
        logging.disable(logging.ERROR)
        try:
            yield lambda data: runner.run(_compare(site, data))
        finally:
            logging.disable(logging.NOTSET)
            runner.run(stack.aclose())


def _seeds() -> list[bytes]:
    length = b"Content-Length: %d\r\n\r\n" % len(_VALUE)
    return [
        _VALUE * 2,
        put(b"body\r\n\r\n") * 3,
        get("/value?index=1", "Token: good", "X-Request-Id: 1", "Connection: keep-alive") * 2,
        get("/value", "Content-Length: 0", "traceparent: 00") * 2,
        _PUT + length + _VALUE,
        _VALUE[:-2] + length + _VALUE,
        _PUT + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(_VALUE), _VALUE),
    ]


_WORDS = (
    *(b"\r\n", b"\n", b"\r", b"\r\n\r\n", b" ", b"\t", b"\0", b"\xff", b"HEAD ", b"HTTP/1.0"),
    *(b"Content-Length: 5\r\n", b"Content-Length : 5\r\n", b"Content-Length: +5\r\n", _VALUE),
    *(b"Transfer-Encoding: chunked\r\n", b"Expect: 100-continue\r\n", b"Upgrade: websocket\r\n"),
    *(b"Connection: close\r\n", b"Connection: upgrade\r\n", b"X-Request-Id: \x7f\r\n"),
)

TARGETS = (Target("HTTP fast path", _opened, (RejectedError,), _seeds, _WORDS, cost=10),)
