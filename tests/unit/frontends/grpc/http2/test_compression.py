"""Decompression of requests, including fragmentation and size limits."""

from __future__ import annotations

import gzip
import time
import zlib
from collections.abc import Callable, Iterator

import grpc
import pytest
from hpack import Encoder

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.compression import ENCODINGS, decompress
from tests.support.event_loops import run_simulated
from tests.support.in_process.http2_harness import Http2Harness
from tests.unit.frontends.grpc.client import Client, create
from tests.unit.frontends.grpc.conftest import Local
from tests.unit.frontends.grpc.http2.raw import Raw, frame, message, request_headers
from tests.unit.frontends.grpc.http2.test_transport import Running, running
from tests.unit.frontends.grpc.serving import MAX_REQUEST_BYTES, UNLIMITED

COMPRESS: dict[str, Callable[[bytes], bytes]] = {"gzip": gzip.compress, "deflate": zlib.compress}
LIMIT = MAX_REQUEST_BYTES + 512 * 1024
"""The message size limit, before and after decompression."""


def bomb(encoding: str) -> bytes:
    """Returns a 1 MB stream of 1 GB of zeros. It is unterminated, so full decompression would fail
    as corrupt."""
    deflater = zlib.compressobj(wbits=ENCODINGS[encoding.encode()])
    first, again = (
        deflater.compress(bytes(1 << 20)) + deflater.flush(zlib.Z_FULL_FLUSH) for _ in range(2)
    )
    return first + again * 1023


@pytest.fixture(scope="module")
def server() -> Iterator[Running]:
    with running() as one:
        yield one


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_compressed_requests_work_for_every_kind_of_call(
    compression: grpc.Compression,
) -> None:
    local = Local()
    channel = grpc.insecure_channel(local.target, options=UNLIMITED, compression=compression)
    with channel:
        client = Client(channel)
        key, value = b"k" * 500, b"compresses well " * 10_000
        watch = client.watch_stream()
        watch.send(create(key))
        assert watch.receive().created
        client.put(key, value)
        assert watch.receive().events[0].kv.value == value
        assert client.range(key).kvs[0].value == value
        assert [each.blob for each in client.snapshot()]
        watch.finish()
    local.close()


@pytest.mark.parametrize("encoding", COMPRESS)
@pytest.mark.parametrize("name", ["Echo", "Reflect", "Count"])
def test_compressed_message_in_one_frame_or_byte_by_byte(
    server: Running, encoding: str, name: str
) -> None:
    body = b"3"
    framed = message(COMPRESS[encoding](body), compressed=1)
    with Raw(server.target) as raw:
        raw.begin(1, name, grpc_encoding=encoding)
        raw.data(1, framed, end=True)
        raw.begin(3, name, grpc_encoding=encoding)
        for position in range(len(framed)):
            raw.data(3, framed[position : position + 1], end=position == len(framed) - 1)
        unfragmented, fragmented = raw.response(1), raw.response(3)
    assert unfragmented == fragmented
    headers, response, trailers = unfragmented
    assert trailers == {"grpc-status": "0"}
    assert response == message(body) or (name == "Count" and len(response) == 3 * 1005)
    assert headers["grpc-accept-encoding"] == "identity,deflate,gzip"
    assert "grpc-encoding" not in headers, "responses are not compressed"


def test_stream_can_mix_compressed_and_uncompressed_messages(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.begin(1, "Reflect", grpc_encoding="gzip")
        raw.data(1, message(gzip.compress(b"a" * 50), compressed=1) + message(b"b"), end=True)
        assert raw.response(1)[1] == message(b"a" * 50) + message(b"b")


@pytest.mark.parametrize("encoding", COMPRESS)
@pytest.mark.parametrize("name", ["Echo", "Reflect", "Count"])
def test_decompression_bomb_is_rejected_early(server: Running, encoding: str, name: str) -> None:
    assert len(bomb(encoding)) < LIMIT, "the compressed size must be within the limit"
    with Raw(server.target) as raw:
        raw.begin(1, name, grpc_encoding=encoding)
        framed = message(bomb(encoding), compressed=1)
        # the server runs in this process, so this measures its CPU time
        begun = time.process_time()
        for start in range(0, len(framed), 16_384):
            raw.data(1, framed[start : start + 16_384], end=start + 16_384 >= len(framed))
        text = f"grpc: received message after decompression larger than max {LIMIT}"
        assert raw.status(1) == (str(int(Code.RESOURCE_EXHAUSTED)), text)
        assert time.process_time() - begun < 0.5, "full decompression would take longer"
        raw.call(3, b"served on")
        assert raw.response(3)[1] == message(b"served on")


@pytest.mark.parametrize("encoding", COMPRESS)
@pytest.mark.parametrize("name", ["Echo", "Reflect", "Count"])
def test_corrupt_data_is_reported(server: Running, encoding: str, name: str) -> None:
    valid = COMPRESS[encoding](b"some text")
    flipped = valid[:-1] + bytes((valid[-1] ^ 1,))
    corrupt = (b"", b"no such format", valid[:-1], valid + b"more", valid * 2, flipped)
    with Raw(server.target) as raw:
        for stream_id, data in enumerate(corrupt):
            raw.begin(2 * stream_id + 1, name, grpc_encoding=encoding)
            raw.data(2 * stream_id + 1, message(data, compressed=1), end=True)
            code, text = raw.status(2 * stream_id + 1)
            assert code == str(int(Code.INTERNAL))
            assert text.startswith("grpc: failed to decompress the received message: "), data


def test_decompression_is_spread_over_loop_iterations() -> None:
    count, body = 200, bytes(1990)
    compressed = message(gzip.compress(body), compressed=1)
    most = limits.DECOMPRESSED_BYTES // len(body) + 1

    def opening(stream_id: int, name: str) -> bytes:
        block = Encoder().encode(request_headers(name, grpc_encoding="gzip"))
        return frame(frames.HEADERS, frames.END_HEADERS, stream_id, block)

    async def run() -> None:
        world = Http2Harness()
        connection, methods = world.connection, world.methods
        wide = frames.settings([(4, 2**20)]) + frames.window_update(0, 2**20)
        await world.feed(frames.PREFACE + wide)
        calls = [
            opening(number, "Keep") + frame(frames.DATA, frames.END_STREAM, number, compressed)
            for number in range(1, 2 * count, 2)
        ]
        connection.feed(b"".join(calls))
        assert len(methods.held_calls) == most
        connection.feed(b"")
        assert len(methods.held_calls) == 2 * most
        await world.feed(b"")
        assert [call.payload for call in methods.held_calls] == [body] * count

        stream_id = 2 * count + 1
        connection.feed(
            opening(stream_id, "Reflect")
            + frame(frames.DATA, frames.END_STREAM, stream_id, compressed * count)
        )
        (session,) = methods.sessions
        assert session.received_count == most
        while session.received_count < count:
            before = session.received_count
            connection.pump()
            connection.flushed()
            assert before < session.received_count <= before + most
        await world.end()
        assert session.half_closes == 1

    run_simulated(run())


@pytest.mark.parametrize("encoding", COMPRESS)
def test_size_limit_applies_to_decompressed_message(encoding: str) -> None:
    number = ENCODINGS[encoding.encode()]
    assert decompress(COMPRESS[encoding](bytes(1000)), number, 1000) == bytes(1000)
    assert decompress(COMPRESS[encoding](b""), number, 0) == b""
    with pytest.raises(EtcdError, match="larger than max 999"):
        decompress(COMPRESS[encoding](bytes(1000)), number, 999)
