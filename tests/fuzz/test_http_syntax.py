"""Sends mutated HTTP to a member and to Consul, and compares what each serves and stores.

Consul's verdicts on the regular inputs are recorded in `consul_verdicts.txt`. To record them
again, run `python -m tests.fuzz.test_http_syntax` with Consul 1.7.3 on the PATH.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import tempfile
import zlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from kvstore.extensions.consul.app import make_app
from tests.fuzz.core.http_fast_path import WORDS
from tests.fuzz.mutate import Mutator
from tests.sim.prng import Prng
from tests.support.consul.real import real_consul
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.frontends import http_frontends
from tests.support.runner.nightly_seeds import fresh
from tests.support.sizes import sized
from tests.support.tools import require

RECORDED = Path(__file__).with_name("consul_verdicts.txt")
BARRIERS = itertools.count()
READ = b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n"
PUT = b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\n"
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n\r\n"
SEEDS = (
    READ * 2,
    READ.replace(b"\r", b"") * 2,
    READ.replace(b"1.1", b"1.2"),
    READ.replace(b"leader", 'leader?tag=zürich&a={b}|\\^`"<>'.encode()),
    READ.replace(b" /", b" http://a/"),
    READ[:-2] + b"Cookie: a=" + b"x" * 12_000 + b"\r\nA:\r\nB:\tc\xe9 \r\n\r\n",
    b"GET /v1/status/leader HTTP/1.0\r\n\n",
    b"OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n",
    b"BREW" + READ[3:] + READ,
    PUT + b"Content-Length: %d\r\n\r\n" % len(READ) + READ * 2,
    PUT + b"Expect: 100-Continue, 100-continue\r\nContent-Length: 005\r\n\r\nvalue" + READ,
    (PUT + b"Content-Length: 5\r\n\r\nvalue").replace(b"\r", b""),
    PUT.replace(b"/a", "/ü".encode()) + b"\r\n",
    CHUNKED + b"2;a=b\r\nva\r\n3 \r\nlue\r\n0\r\nA: b\r\n\r\n" + READ,
)

STRICTER = {
    "a folded or nameless header (RFC 9112, 5.2)": rb"\n[ \t:]",
    "several lengths (RFC 9112, 6.3)": (
        rb"(?is)(\n(content-length|transfer-encoding):((?!\n\r?\n).)*){2}"
    ),
    "a length that is not a number (RFC 9110, 8.6)": rb"(?i)\ncontent-length:\s*?[+\n]",
    "headers with mixed line ends": rb"HTTP/1\.\d\r\n([^\n]+\r\n)*[^\n]*[^\r\n]\n",
    "a chunk with a bare LF (RFC 9112, 7.1)": rb"(?s)chunked\s*\n\r?\n.*(?<!\r)\n",
    "a control character in a chunk extension": rb"\n\w+;[^\n]*[^\t\n -~\x80-\xff][^\n]",
    "an invalid trailer": rb"\r\n0\r\n(?!A: b\r\n\r\n)",
    "an empty chunk size, which Consul takes for the end": rb"(chunked\r\n|va|lue)\r\n[ \t]*[\r;]",
    "a version number with several digits (RFC 9112, 2.3)": rb" HTTP/(\d\d+\.\d+|\d\.\d\d+)\r?\n",
    "a request line over 8 KiB": rb"[A-Z] /[^\n]{8192}",
    "a method over 32 bytes": rb"(?m)^(value)?[^ \n]{33,} \S+ HTTP/",
    "an unknown expectation (RFC 9110, 10.1.1)": rb"(?i)\nexpect:(?!( *100-continue,?)+\r?\n)",
    "a failed WebSocket handshake": rb"Upgrade: websocket\r\n",
}
"""Why a member may serve fewer requests than Consul, and the inputs to which that applies."""
MORE_LENIENT = {
    "empty lines before a request (RFC 9112, 2.2)": rb"(\A|\n\r?\n|value)[\r\n]+[A-Z]+ ",
    "several spaces in the request line (RFC 9112, 3)": rb"[A-Z]  +[/*h]|  HTTP/",
    "an invalid percent-encoding": rb" (/|http:)\S*%(?![0-9a-fA-F]{2})",
    "an invalid host": rb"(?i)\nhost:[ \t]*[\w.-]*[^\w.\r\n-]| \w+://\w*[^\w/]",
}


def inputs(seed: int, count: int) -> list[bytes]:
    """Most inputs differ from a seed in one byte or word, because the others are rarely valid."""
    prng = Prng(seed)
    cases = list(Mutator(prng, SEEDS, WORDS).inputs(count // 4))
    while len(cases) < count:
        data = prng.pick(SEEDS)
        line_starts = [each.end() for each in re.finditer(rb"\n", data)]
        at = prng.pick(line_starts) if prng.chance(1, 3) else prng.below(len(data))
        word = prng.pick(WORDS) if prng.chance(1, 2) else bytes((prng.below(256),))
        cases.append(data[:at] + word + data[at + prng.below(2) :])
    return cases


async def exchange(port: int, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    received = b""
    with suppress(OSError):
        writer.write(data)
        writer.write_eof()
        while chunk := await reader.read(65536):
            received += chunk
    writer.close()
    return received


async def verdict(port: int, data: bytes) -> str:
    """Returns checksums of the input and of the value that it stored, and its successes."""
    await exchange(port, b"PUT /v1/kv/a HTTP/1.0\r\nContent-Length: 1\r\n\r\n-")
    served = len(re.findall(rb"HTTP/1\.[01] 200 ", await exchange(port, data)))
    # A write whose connection closed without a response can still commit. This write follows it in
    # the log. Its flags are new, because a member does not log a write that changes nothing.
    await exchange(port, b"PUT /v1/kv/barrier?flags=%d HTTP/1.0\r\n\r\n" % next(BARRIERS))
    value = (await exchange(port, b"GET /v1/kv/a?raw HTTP/1.0\r\n\r\n")).partition(b"\r\n\r\n")[2]
    return f"{zlib.crc32(data):08x} {zlib.crc32(value):08x} {served}"


async def verdicts_of_consul(directory: Path, cases: Sequence[bytes]) -> list[str]:
    with real_consul(require("consul"), directory) as consul:
        return [await verdict(consul.http_port, each) for each in cases]


@asynccontextmanager
async def member(directory: Path) -> AsyncIterator[int]:
    async with http_frontends(directory, make_app) as frontends:
        yield int(next(iter(frontends.urls.values())).rpartition(":")[2])


async def compare(directory: Path, cases: Sequence[bytes], expected: Sequence[str]) -> None:
    unexplained = []
    async with member(directory) as port:
        for data, theirs in zip(cases, expected, strict=True):
            ours = await verdict(port, data)
            assert ours[:8] == theirs[:8], "the inputs have changed; record the verdicts again"
            excess = int(ours[18:]) - int(theirs[18:])
            reasons = (
                {} if data in SEEDS or not excess else MORE_LENIENT if excess > 0 else STRICTER
            )
            if ours != theirs and not any(re.search(each, data) for each in reasons.values()):
                unexplained.append(f"{data[:300]!r}: {ours[9:]}, Consul {theirs[9:]}")
    assert not unexplained, "\n".join(unexplained)


@pytest.mark.integration
@sized("step", 4, 1)
@on_loop
async def test_requests_get_the_recorded_verdicts_of_consul(tmp_path: Path, step: int) -> None:
    expected = RECORDED.read_text().splitlines()
    cases = inputs(1, len(expected))
    sample = [at for at, data in enumerate(cases) if at % step == 0 or data in SEEDS]
    await compare(tmp_path, [cases[at] for at in sample], [expected[at] for at in sample])


@pytest.mark.integration
@on_loop
async def test_a_version_with_several_digits_is_rejected(tmp_path: Path) -> None:
    async with member(tmp_path) as port:
        response = await exchange(port, READ.replace(b"1.1", b"1.11"))
    assert response.split()[1] == b"400"


@pytest.mark.slow
@in_real_time("races a commit with the next request", limit_s=120)
async def test_an_unanswered_write_does_not_change_the_next_verdict(tmp_path: Path) -> None:
    unanswered = PUT + b"Upgrade: websocket\r\n\r\n" + READ * 2
    async with member(tmp_path) as port:
        expected = await verdict(port, READ)
        for _ in range(200):
            await verdict(port, unanswered)
            assert await verdict(port, READ) == expected


@pytest.mark.slow
@pytest.mark.timeout(600)
@in_real_time("runs Consul", limit_s=600)
async def test_new_requests_get_the_verdicts_of_consul(tmp_path: Path) -> None:
    cases = inputs(fresh(2)[0], 1500)
    await compare(tmp_path, cases, await verdicts_of_consul(tmp_path / "consul", cases))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        lines = asyncio.run(verdicts_of_consul(Path(temporary), inputs(1, 500)))
    RECORDED.write_text("".join(f"{each}\n" for each in lines))
