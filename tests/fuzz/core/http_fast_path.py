"""A fuzz target for the HTTP server: it must respond as aiohttp does, up to the first rejection.

aiohttp rejects ordinary requests, so `test_http_syntax.py` judges the rejections, against Consul.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

from tests.fuzz.registry import Feed, RejectedError, Target
from tests.support.event_loops import SimulatedLoop
from tests.support.in_process.fast_path import Site, get, put, serving_site

__all__ = ("TARGETS", "WORDS")

_VALUE = get("/value")
_PUT = b"PUT /echo HTTP/1.1\r\nHost: ok\r\n"
_REJECTIONS = {b"400", b"414", b"417", b"431", b"501", b"505"}


async def _compare(site: Site, data: bytes) -> None:
    """Follows the input with a recorded request, which shows where the server thinks it ends."""
    parts = re.split(rb"(?<=\r\n\r\n)(?!body)", data)[:12]
    chunks = [_VALUE, *parts, _VALUE, _VALUE]
    site.writes.clear()
    expected, found = [
        [each for each in await site.talk(chunks, plain=plain) if each[0] != b"100"]
        for plain in (True, False)
    ]
    for ours, theirs in zip(found, expected, strict=False):
        if {ours[0], theirs[0]} & _REJECTIONS:
            raise RejectedError
        if ours != theirs and re.search(rb"(?i)expect:|upgrade: *websocket", data):
            # A body that was not requested, and a failed handshake, end the connection.
            assert (ours[0], ours[2]) == (theirs[0], theirs[2])
            raise RejectedError
        assert ours == theirs
    if len(found) != len(expected):
        last = max(found, expected, key=len)[-1][0]
        assert last in _REJECTIONS or b"upgrade: websocket" in data.lower()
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


WORDS = (
    *(b"\r\n", b"\n", b"\r", b"\r\n\r\n", b" ", b"\t", b"\0", b"\xff", b"HEAD ", b"HTTP/1.0"),
    *(b"Content-Length: 5\r\n", b"Content-Length : 5\r\n", b"Content-Length: +5\r\n", _VALUE),
    *(b"Transfer-Encoding: chunked\r\n", b"Expect: 100-continue\r\n", b"Upgrade: websocket\r\n"),
    *(b"Connection: close\r\n", b"Connection: upgrade\r\n", b"X-Request-Id: \x7f\r\n"),
)

TARGETS = (Target("HTTP fast path", _opened, (RejectedError,), _seeds, WORDS, cost=10),)
