"""HTTP/2 conformance over a real socket: which inputs are served, reset, or cause GOAWAY."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest
from hpack import NeverIndexedHeaderTuple

from kvstore.base.memory import MEMORY
from kvstore.base.network import read_timeout
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.client_socket import ServerState
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.frames import Setting
from tests.support.event_loops import on_loop
from tests.support.memory import limit_share
from tests.support.time_limits import until, within_s
from tests.unit.frontends.grpc.http2.raw import (
    ClosedError,
    Raw,
    frame,
    head,
    message,
    request_headers,
)
from tests.unit.frontends.grpc.http2.server import Methods
from tests.unit.frontends.grpc.serving import Served

TOO_MANY = ("2", "etcdserver: too many requests")


class Harness:
    def __init__(self) -> None:
        self.methods = Methods()
        self.server = Served(self.methods.build)

    def connect(self, settings: tuple[tuple[int, int], ...] | None = ()) -> Raw:
        return Raw(self.server.target, settings)

    def wait(self, condition: Callable[[], bool]) -> None:
        until(lambda: self.server.thread.call(condition))


@pytest.fixture(scope="module")
def shared() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    harness.server.close()


@pytest.fixture
def harness(shared: Harness) -> Harness:
    """The module's server, with the state of earlier tests cleared."""
    shared.methods.sessions.clear()
    shared.methods.held_calls.clear()
    shared.methods.stream_ends = 0
    return shared


@pytest.fixture
def raw(harness: Harness) -> Iterator[Raw]:
    with harness.connect() as connection:
        yield connection


# Connection setup


def test_server_sends_settings_first(raw: Raw) -> None:
    kind, flags, stream_id, payload = raw.read()
    assert (kind, flags, stream_id) == (frames.SETTINGS, 0, 0)
    values = dict(frames.parse_settings(payload))
    assert values[Setting.INITIAL_WINDOW_SIZE] == limits.STREAM_WINDOW_BYTES
    assert values[Setting.MAX_CONCURRENT_STREAMS] > 10_000
    kind, _, stream_id, payload = raw.read()
    assert (kind, stream_id) == (frames.WINDOW_UPDATE, 0)
    assert raw.read()[:3] == (frames.SETTINGS, frames.ACK, 0)


def test_call_sent_byte_by_byte(harness: Harness) -> None:
    with harness.connect(None) as raw:
        call = (
            frames.PREFACE
            + frames.settings(())
            + raw.headers(1, request_headers())
            + frame(frames.DATA, 0, 1, message(b"hello")[:3])
            + frame(frames.DATA, frames.END_STREAM, 1, message(b"hello")[3:])
        )
        for byte in call:
            raw.send(bytes([byte]))
        first, body, last = raw.response(1)
        assert (first[":status"], first["content-type"]) == ("200", "application/grpc")
        assert (body, last) == (message(b"hello"), {"grpc-status": "0"})


def test_preface_and_call_in_one_packet(harness: Harness) -> None:
    with harness.connect(None) as raw:
        raw.send(
            frames.PREFACE,
            frames.settings(()),
            raw.headers(1, request_headers()),
            frame(frames.DATA, frames.END_STREAM, 1, message(b"x")),
        )
        assert raw.response(1)[1] == message(b"x")


@pytest.mark.parametrize(
    "start",
    [b"\x16\x03\x01\x02\x00", b"\0" * 24, b"get /", b"\r\n" + frames.PREFACE],
)
def test_other_protocols_are_rejected(harness: Harness, start: bytes) -> None:
    with harness.connect(None) as raw:
        raw.send(start)
        assert raw.goaway() == ErrorCode.PROTOCOL_ERROR


@pytest.mark.parametrize("first", [frames.ping(bytes(8), ack=False), frames.SETTINGS_ACK])
def test_the_first_frame_must_be_settings(harness: Harness, first: bytes) -> None:
    with harness.connect(None) as raw:
        raw.send(frames.PREFACE, first)
        assert raw.goaway() == ErrorCode.PROTOCOL_ERROR


@pytest.mark.parametrize("start", [b"", b"PRI", frames.PREFACE])
def test_connection_without_preface_times_out(
    harness: Harness, start: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PREFACE_S", 0.1)
    with harness.connect(None) as raw:
        raw.send(start)
        begin = time.monotonic()
        assert raw.is_closed()
        assert time.monotonic() - begin < within_s(3)


# Connection errors

SIZE, PROTOCOL = ErrorCode.FRAME_SIZE_ERROR, ErrorCode.PROTOCOL_ERROR
FLOW, CLOSED = ErrorCode.FLOW_CONTROL_ERROR, ErrorCode.STREAM_CLOSED
FATAL = {
    "frame too large": (head(16_385, frames.DATA, 0, 1), SIZE),
    "DATA on stream 0": (frame(frames.DATA, 0, 0, b"x"), PROTOCOL),
    "DATA on an idle stream": (frame(frames.DATA, 0, 99, b"x"), PROTOCOL),
    "DATA on a server-initiated stream": (frame(frames.DATA, 0, 2, b"x"), PROTOCOL),
    "HEADERS on stream 0": (frame(frames.HEADERS, 4, 0, b"\x82"), PROTOCOL),
    "HEADERS on an even stream": (frame(frames.HEADERS, 4, 2, b"\x82"), PROTOCOL),
    "DATA with too much padding": (frame(frames.DATA, 8, 1, b"\x05abc"), PROTOCOL),
    "HEADERS with too much padding": (frame(frames.HEADERS, 12, 1, b"\x05abc"), PROTOCOL),
    "HEADERS too short for a priority": (frame(frames.HEADERS, 0x24, 1, b"abc"), SIZE),
    "bad header block": (frame(frames.HEADERS, 4, 1, b"\x80"), ErrorCode.COMPRESSION_ERROR),
    "CONTINUATION without HEADERS": (frame(frames.CONTINUATION, 4, 1, b"\x82"), PROTOCOL),
    "PRIORITY on stream 0": (frame(frames.PRIORITY, 0, 0, bytes(5)), PROTOCOL),
    "RST_STREAM on stream 0": (frame(frames.RST_STREAM, 0, 0, bytes(4)), PROTOCOL),
    "RST_STREAM on an idle stream": (frame(frames.RST_STREAM, 0, 99, bytes(4)), PROTOCOL),
    "RST_STREAM of a wrong size": (frame(frames.RST_STREAM, 0, 1, bytes(3)), SIZE),
    "SETTINGS on a stream": (frame(frames.SETTINGS, 0, 1), PROTOCOL),
    "SETTINGS of a wrong size": (frame(frames.SETTINGS, 0, 0, bytes(5)), SIZE),
    "SETTINGS ACK with a payload": (frame(frames.SETTINGS, 1, 0, bytes(6)), SIZE),
    "initial window too large": (frames.settings([(4, 2**31)]), FLOW),
    "ENABLE_PUSH neither 0 nor 1": (frames.settings([(2, 2)]), PROTOCOL),
    "MAX_FRAME_SIZE too small": (frames.settings([(5, 16_383)]), PROTOCOL),
    "MAX_FRAME_SIZE too large": (frames.settings([(5, 2**24)]), PROTOCOL),
    "PUSH_PROMISE": (frame(frames.PUSH_PROMISE, 4, 1, bytes(4)), PROTOCOL),
    "PING on a stream": (frame(frames.PING, 0, 1, bytes(8)), PROTOCOL),
    "PING of a wrong size": (frame(frames.PING, 0, 0, bytes(7)), SIZE),
    "GOAWAY on a stream": (frame(frames.GOAWAY, 0, 1, bytes(8)), PROTOCOL),
    "GOAWAY of a wrong size": (frame(frames.GOAWAY, 0, 0, bytes(7)), SIZE),
    "WINDOW_UPDATE of a wrong size": (frame(frames.WINDOW_UPDATE, 0, 0, bytes(3)), SIZE),
    "WINDOW_UPDATE of zero": (frames.window_update(0, 0), PROTOCOL),
    "WINDOW_UPDATE overflow": (frames.window_update(0, 2**31 - 1), FLOW),
    "WINDOW_UPDATE on an idle stream": (frames.window_update(99, 1), PROTOCOL),
}


@pytest.mark.parametrize(("sent", "code"), FATAL.values(), ids=FATAL)
def test_connection_error_sends_goaway_and_cancels_calls(
    harness: Harness, raw: Raw, sent: bytes, code: ErrorCode
) -> None:
    raw.begin(1, "Keep")
    before = raw.headers(3, request_headers("Keep"))
    raw.send(before, frame(frames.DATA, frames.END_STREAM, 3, message(b"")))
    harness.wait(lambda: len(harness.methods.held_calls) == 1)
    if sent[3] == frames.HEADERS:
        sent = sent[:5] + sent[5:9].replace(b"\x01", b"\x05") + sent[9:]
    raw.send(sent)
    assert raw.goaway() == code
    harness.wait(lambda: harness.methods.held_calls[0].cancelled)


@pytest.mark.parametrize(
    "between",
    [
        frame(frames.DATA, 0, 1, b"x"),
        frames.ping(bytes(8), ack=False),
        frame(frames.CONTINUATION, 4, 3, b"\x82"),
        frame(frames.HEADERS, 4, 3, b"\x82"),
        frame(200, 0, 0, b""),
    ],
)
def test_a_header_block_must_not_be_interrupted(raw: Raw, between: bytes) -> None:
    raw.send(frame(frames.HEADERS, 0, 1, b"\x82"), between)
    assert raw.goaway() == ErrorCode.PROTOCOL_ERROR


def test_stream_ids_must_increase(raw: Raw) -> None:
    raw.call(5)
    raw.response(5)
    raw.begin(3)
    assert raw.goaway() == ErrorCode.STREAM_CLOSED


# Streams


def test_continuation_padding_and_priority_are_supported(raw: Raw) -> None:
    block = raw.encoder.encode(request_headers())
    flags = frames.PADDED | frames.PRIORITY_FLAG
    raw.send(
        frame(frames.HEADERS, flags, 1, b"\x07" + bytes(5) + block[:9] + bytes(7)),
        frame(frames.CONTINUATION, 0, 1, block[9:11]),
        frame(frames.CONTINUATION, 0, 1, b""),
        frame(frames.CONTINUATION, frames.END_HEADERS, 1, block[11:]),
        frame(frames.DATA, frames.PADDED, 1, b"\x02" + message(b"abc") + bytes(2)),
        frame(frames.DATA, frames.PADDED | frames.END_STREAM, 1, b"\x00"),
    )
    assert raw.response(1)[1] == message(b"abc")


def test_unknown_frames_flags_and_settings_are_ignored(raw: Raw) -> None:
    raw.send(frame(77, 0xFF, 1, b"what"), frames.settings([(0x99, 5)]))
    raw.send(frame(frames.PRIORITY, 0, 9, bytes(5)), frame(frames.PING, 0xFE, 0, bytes(8)))
    raw.send(raw.headers(1, request_headers(), frames.END_HEADERS | 0xD2))
    raw.data(1, message(b"x"), end=True)
    assert raw.next()[:2] == (frames.PING, frames.ACK)
    assert raw.response(1)[1] == message(b"x")


def test_interleaved_calls_do_not_mix(raw: Raw) -> None:
    raw.begin(1)
    raw.begin(3)
    raw.data(3, message(b"three")[:6])
    raw.data(1, message(b"one"), end=True)
    raw.data(3, message(b"three")[6:], end=True)
    assert raw.response(1)[1] == message(b"one")
    assert raw.response(3)[1] == message(b"three")


def test_malformed_request_resets_only_its_stream(raw: Raw) -> None:
    raw.send(raw.headers(1, [*request_headers(), ("Bad", "x")]))
    assert raw.reset(1) == ErrorCode.PROTOCOL_ERROR
    raw.data(1, message(b"late"), end=True)
    raw.call(3, b"well")
    assert raw.response(3)[1] == message(b"well")


def test_in_flight_data_of_rejected_request_is_tolerated(raw: Raw) -> None:
    raw.begin(1, "Nope")
    for _ in range(50):
        raw.data(1, bytes(1000))
    raw.data(1, b"", end=True)
    assert raw.status(1)[0] == "12"
    assert raw.reset(1) == ErrorCode.NO_ERROR
    assert raw.is_alive()


@pytest.mark.parametrize("late", [0, frames.END_STREAM])
def test_data_after_the_end_of_the_request(harness: Harness, raw: Raw, late: int) -> None:
    raw.call(1, name="Keep")
    raw.send(frame(frames.DATA, late, 1, b"x"))
    assert raw.reset(1) == ErrorCode.STREAM_CLOSED
    harness.wait(lambda: harness.methods.held_calls[0].cancelled)
    assert raw.is_alive()


def test_data_on_a_finished_stream(raw: Raw) -> None:
    raw.call(1)
    raw.response(1)
    raw.data(1, b"x")
    assert raw.reset(1) == ErrorCode.STREAM_CLOSED
    raw.data(1, b"more of the same", end=True)
    assert raw.is_alive()


def test_headers_on_a_finished_stream(raw: Raw) -> None:
    raw.call(1)
    raw.response(1)
    raw.begin(1)
    assert raw.goaway() == ErrorCode.STREAM_CLOSED


def test_a_window_update_or_reset_for_a_finished_stream_is_harmless(raw: Raw) -> None:
    raw.call(1)
    raw.response(1)
    raw.window_update(1, 100)
    raw.send(frames.rst_stream(1, ErrorCode.CANCEL))
    assert raw.is_alive()


def test_headers_after_the_end_of_the_request(harness: Harness, raw: Raw) -> None:
    raw.call(1, name="Keep")
    raw.begin(1, "Keep")
    assert raw.reset(1) == ErrorCode.STREAM_CLOSED
    harness.wait(lambda: harness.methods.held_calls[0].cancelled)
    assert raw.is_alive()


def test_half_closed_stream_accepts_priority_and_window_update(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 3),)) as raw:
        raw.call(1, name="Keep")
        raw.send(frame(frames.PRIORITY, 0, 1, bytes(5)))
        raw.window_update(1, 100)
        harness.wait(lambda: bool(harness.methods.held_calls))
        harness.server.thread.call(harness.methods.held_calls[0].reply, b"x" * 50)
        assert raw.response(1)[1] == message(b"x" * 50)


def test_priority_of_invalid_size_resets_open_stream(raw: Raw) -> None:
    raw.begin(1)
    raw.send(frame(frames.PRIORITY, 0, 1, bytes(4)))
    assert raw.reset(1) == ErrorCode.FRAME_SIZE_ERROR
    raw.send(frame(frames.PRIORITY, 0, 1, bytes(4)), frame(frames.PRIORITY, 0, 9, bytes(6)))
    assert raw.is_alive()


def test_a_stream_that_depends_on_itself_is_served(raw: Raw) -> None:
    """RFC 7540 forbade this, but RFC 9113 removed stream dependencies."""
    itself = (1).to_bytes(4, "big") + b"\x10"
    raw.send(frame(frames.PRIORITY, 0, 1, itself))
    flags = frames.END_HEADERS | frames.PRIORITY_FLAG
    raw.send(frame(frames.HEADERS, flags, 1, itself + raw.encoder.encode(request_headers())))
    raw.data(1, message(b"x"), end=True)
    assert raw.response(1)[1] == message(b"x")


def test_padding_consumes_flow_control_window(raw: Raw) -> None:
    """Half of the request is padding, so it needs more window than its messages alone."""
    raw.begin(1, "Reflect")
    chunk = frame(frames.DATA, frames.PADDED, 1, b"\xff" + message(bytes(250)) + bytes(255))
    granted = 0
    for _ in range(2 * limits.STREAM_WINDOW_BYTES // 511 // 4):
        raw.send(chunk * 2)
    raw.send(frames.ping(b"all read", ack=False))
    while True:
        kind, _, stream_id, payload = raw.read()
        if kind == frames.PING:
            break
        if (kind, stream_id) == (frames.WINDOW_UPDATE, 1):
            granted += int.from_bytes(payload, "big")
    assert granted >= limits.STREAM_WINDOW_BYTES // 2


def test_settings_apply_in_order(harness: Harness) -> None:
    with harness.connect(None) as raw:
        sizes = [(Setting.INITIAL_WINDOW_SIZE, size) for size in (5, 100, 7)]
        raw.send(frames.PREFACE, frames.settings(sizes))
        raw.call(1, b"20", "Large")
        assert raw.next()[0] == frames.HEADERS
        assert len(raw.next()[3]) == 7


def test_initial_window_flood_closes_connection(
    harness: Harness, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each change visits every open stream, and one frame can hold thousands of changes."""
    monkeypatch.setattr(limits, "STREAMS_PER_OVERHEAD_FRAME", 1)
    for number in range(50):
        raw.call(2 * number + 1, name="Keep")
    raw.send(frames.settings([(Setting.INITIAL_WINDOW_SIZE, number) for number in (0, 9) * 4]))
    assert raw.is_alive()
    raw.send(frames.settings([(Setting.INITIAL_WINDOW_SIZE, number) for number in (0, 9) * 50]))
    assert raw.goaway() == ErrorCode.ENHANCE_YOUR_CALM


def test_request_trailers_complete_the_request(raw: Raw) -> None:
    raw.begin(1)
    raw.data(1, message(b"x"))
    raw.send(raw.headers(1, [("x-check", "1")], frames.END_HEADERS | frames.END_STREAM))
    assert raw.response(1)[1] == message(b"x")


@pytest.mark.parametrize(
    ("fields", "flags"),
    [
        ([("x-check", "1")], frames.END_HEADERS),
        ([(":path", "/")], frames.END_HEADERS | frames.END_STREAM),
    ],
)
def test_bad_trailers_reset_the_stream(raw: Raw, fields: list[tuple[str, str]], flags: int) -> None:
    raw.begin(1)
    raw.send(raw.headers(1, fields, flags))
    assert raw.reset(1) == ErrorCode.PROTOCOL_ERROR
    assert raw.is_alive()


@pytest.mark.parametrize("announced", ["5", "7", "0"])
def test_content_length_mismatch_resets_stream(raw: Raw, announced: str) -> None:
    raw.begin(1, content_length=announced)
    raw.data(1, message(b"x"), end=True)
    assert raw.reset(1) == ErrorCode.PROTOCOL_ERROR
    raw.begin(3, content_length="6")
    raw.data(3, message(b"x"), end=True)
    assert raw.response(3)[1] == message(b"x")


def test_a_reset_cancels_the_call(harness: Harness, raw: Raw) -> None:
    raw.call(1, name="Keep")
    harness.wait(lambda: bool(harness.methods.held_calls))
    raw.send(frames.rst_stream(1, ErrorCode.CANCEL))
    harness.wait(lambda: harness.methods.held_calls[0].cancelled)
    harness.server.thread.call(harness.methods.held_calls[0].reply, b"too late")
    assert raw.is_alive()


def test_open_calls_complete_after_client_goaway(harness: Harness, raw: Raw) -> None:
    raw.call(1, name="Keep")
    raw.send(frames.goaway(0, ErrorCode.NO_ERROR))
    harness.wait(lambda: bool(harness.methods.held_calls))
    harness.server.thread.call(harness.methods.held_calls[0].reply, b"fine")
    assert raw.response(1)[1] == message(b"fine")


def test_concurrent_streams_are_limited(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STREAMS_PER_CONNECTION", 3)
    with harness.connect() as raw:
        for stream_id in (1, 3, 5):
            raw.call(stream_id, name="Keep")
        raw.begin(7)
        assert raw.reset(7) == ErrorCode.REFUSED_STREAM
        harness.wait(lambda: len(harness.methods.held_calls) == 3)
        harness.server.thread.call(harness.methods.held_calls[0].reply, b"")
        raw.response(1)
        raw.call(9, b"room again")
        assert raw.response(9)[1] == message(b"room again")


# gRPC


@pytest.mark.parametrize("name", ["Echo", "Count"])
@pytest.mark.parametrize("body", [b"", b"\0\0", message(b"abc")[:-1], message(b"1") * 2])
def test_body_must_be_exactly_one_message(raw: Raw, name: str, body: bytes) -> None:
    raw.begin(1, name)
    raw.data(1, body, end=True)
    assert raw.status(1)[0] == "13"
    assert raw.is_alive()


def test_a_request_without_a_body(raw: Raw) -> None:
    raw.send(raw.headers(1, request_headers(), frames.END_HEADERS | frames.END_STREAM))
    assert raw.status(1)[0] == "13"


def test_compressed_message_without_encoding_is_rejected(raw: Raw) -> None:
    raw.begin(1)
    raw.data(1, message(b"x", compressed=1), end=True)
    code, text = raw.status(1)
    assert (code, text) == ("13", "grpc: compressed flag set with identity or empty encoding")


def test_oversized_message_is_rejected_from_its_prefix(raw: Raw) -> None:
    raw.begin(1)
    raw.data(1, b"\0" + (100 << 20).to_bytes(4, "big"))
    code, text = raw.status(1)
    assert code == "8"
    assert text == "grpc: received message larger than max (104857600 vs. 2097152)"
    assert raw.reset(1) == ErrorCode.NO_ERROR
    raw.data(1, bytes(16_384))
    raw.call(3, b"others go on")
    assert raw.response(3)[1] == message(b"others go on")


def test_server_enforces_deadlines(harness: Harness, raw: Raw) -> None:
    begin = time.monotonic()

    def headers(stream_id: int, name: str) -> bytes:
        return raw.headers(stream_id, request_headers(name, grpc_timeout="100m"))

    raw.send(  # at once, so that no deadline expires before its request has arrived
        headers(1, "Keep"),
        frame(frames.DATA, frames.END_STREAM, 1, message(b"")),
        headers(3, "Sleep"),
        frame(frames.DATA, frames.END_STREAM, 3, message(b"")),
        headers(5, "Reflect"),
        headers(7, "Count"),
        frame(frames.DATA, 0, 7, b"\0"),  # this request is never completed
    )
    ends = {}
    while len(ends) < 4:
        kind, _, stream_id, payload = raw.next()
        if kind == frames.HEADERS:
            ends[stream_id] = dict(raw.decoder.decode(payload))["grpc-status"]
    assert ends == {1: "4", 3: "4", 5: "4", 7: "4"}
    assert 0.05 < time.monotonic() - begin < within_s(2)
    harness.wait(lambda: harness.methods.held_calls[0].cancelled)
    harness.wait(lambda: harness.methods.sessions[0].closes == 1)


# Flow control


def test_response_waits_for_stream_window(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 10),)) as raw:
        raw.call(1, b"20", "Large")
        assert raw.next()[0] == frames.HEADERS
        kind, flags, _, payload = raw.next()
        assert (kind, flags, len(payload)) == (frames.DATA, 0, 10)
        assert raw.is_alive()
        raw.window_update(1, 5)
        assert len(raw.next()[3]) == 5
        raw.window_update(1, 100)
        assert len(raw.next()[3]) == 10
        assert raw.next()[:3] == (frames.HEADERS, 5, 1)


def test_new_initial_window_applies_to_open_streams(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 10),)) as raw:
        raw.call(1, b"95", "Large")
        raw.next()
        assert len(raw.next()[3]) == 10
        raw.send(frames.settings([(Setting.INITIAL_WINDOW_SIZE, 4)]))  # the window is now -6
        raw.window_update(1, 6)
        assert raw.is_alive()
        raw.send(frames.settings([(Setting.INITIAL_WINDOW_SIZE, 50)]))
        assert len(raw.next()[3]) == 46
        raw.window_update(1, 44)
        assert len(raw.next()[3]) == 44
        assert raw.next()[0] == frames.HEADERS


def test_initial_window_overflow_closes_connection(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    raw.window_update(1, 2**31 - 1 - 65_535)
    assert raw.is_alive()
    raw.send(frames.settings([(Setting.INITIAL_WINDOW_SIZE, 65_536)]))
    assert raw.goaway() == ErrorCode.FLOW_CONTROL_ERROR


@pytest.mark.parametrize("name", ["Keep", "Reflect", "Count"])
def test_stream_window_overflow_resets_stream(raw: Raw, name: str) -> None:
    raw.begin(1, name)
    raw.window_update(1, 2**31 - 1)
    assert raw.reset(1) == ErrorCode.FLOW_CONTROL_ERROR
    raw.begin(3, name)
    raw.window_update(3, 0)
    assert raw.reset(3) == ErrorCode.PROTOCOL_ERROR
    assert raw.is_alive()


def test_connection_window_is_shared_fairly(raw: Raw) -> None:
    raw.call(1, b"200000", "Large")
    raw.call(3, b"200000", "Large")
    received = {1: 0, 3: 0}

    def read(count: int) -> None:
        while count:
            kind, _, stream_id, payload = raw.next()
            if kind == frames.DATA:
                received[stream_id] += len(payload)
                count -= len(payload)

    read(65_535)
    assert raw.is_alive()
    raw.window_update(1, 1 << 20)
    raw.window_update(3, 1 << 20)
    for _ in range(4):
        raw.window_update(0, 65_536)
        read(65_536)
    assert min(received.values()) >= 65_536
    raw.call(5, b"")  # a small call is not blocked by the large ones
    raw.window_update(0, 1 << 20)
    for _ in range(2):
        while raw.next()[0] != frames.HEADERS:
            pass


def test_small_call_overtakes_flow_controlled_call(raw: Raw) -> None:
    raw.window_update(0, 1 << 20)
    raw.call(1, b"500000", "Large")
    raw.call(3, b"small")
    while True:
        kind, _, stream_id, payload = raw.next()
        if (kind, stream_id) == (frames.DATA, 3):
            break
    assert payload == message(b"small")


def test_window_is_replenished_during_large_request(raw: Raw) -> None:
    body = message(bytes(2 << 20))
    raw.begin(1)
    window, at = limits.STREAM_WINDOW_BYTES, 0
    raw.window_update(0, 1 << 24)
    raw.window_update(1, 1 << 24)
    while at < len(body):
        while window < 16_384:
            kind, _, stream_id, payload = raw.read()
            if (kind, stream_id) == (frames.WINDOW_UPDATE, 1):
                window += int.from_bytes(payload, "big")
        raw.data(1, body[at : at + 16_384], end=at + 16_384 >= len(body))
        window -= 16_384
        at += 16_384
    assert raw.response(1)[1] == body


def test_session_that_stops_reading_applies_backpressure(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    harness.wait(lambda: bool(harness.methods.sessions))
    session = harness.methods.sessions[0]
    harness.server.thread.call(setattr, session, "accepting", False)
    for _ in range(limits.STREAM_WINDOW_BYTES // 16_384):
        raw.data(1, bytes(16_384))
    assert raw.is_alive()
    assert not session.received_count
    raw.data(1, b"x")
    assert raw.reset(1) == ErrorCode.FLOW_CONTROL_ERROR
    harness.wait(lambda: session.closes == 1)
    raw.call(3, b"others go on")
    assert raw.response(3)[1] == message(b"others go on")


def test_buffered_requests_per_connection_are_limited(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BUFFERED_REQUEST_BYTES", 50_000)
    with harness.connect() as raw:
        for stream_id in (1, 3, 5, 7):
            raw.begin(stream_id, "Reflect" if stream_id == 7 else "Echo")
            raw.data(stream_id, b"\0" + (100_000).to_bytes(4, "big") + bytes(14_000))
        assert raw.status(7) == TOO_MANY
        assert raw.reset(7) == ErrorCode.NO_ERROR
        raw.data(5, bytes(14_000))
        assert raw.status(5) == TOO_MANY
        assert raw.reset(5) == ErrorCode.NO_ERROR
        raw.data(3, bytes(6000))  # some capacity is free again
        assert raw.is_alive()


def test_queued_responses_per_connection_are_limited(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "QUEUED_BYTES", 50_000)
    with harness.connect() as raw:
        raw.call(1, b"200000", "Large")  # two thirds of it are blocked by flow control
        raw.call(3, b"refused")
        frame_of_3 = next(each for each in iter(raw.next, None) if each[2] == 3)
        rejection = dict(raw.decoder.decode(frame_of_3[3]))
        assert (rejection["grpc-status"], rejection["grpc-message"]) == TOO_MANY
        raw.window_update(0, 1 << 20)
        raw.window_update(1, 1 << 20)
        while raw.next(frames.RST_STREAM)[0] != frames.HEADERS:
            pass  # drain the first response up to its trailers
        raw.call(5, b"room again")
        assert raw.response(5)[1] == message(b"room again")


def test_large_responses_over_the_queue_limit_are_dropped(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ten calls are accepted while the queue is empty, but only responses within the limit are
    queued."""
    monkeypatch.setattr(limits, "QUEUED_BYTES", 300_000)
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 0),)) as raw:
        for stream_id in range(1, 21, 2):
            raw.call(stream_id, name="Keep")
        harness.wait(lambda: len(harness.methods.held_calls) == 10)

        def answer() -> None:
            for call in harness.methods.held_calls:
                call.reply(bytes(100_000))

        harness.server.thread.call(answer)
        ends = []
        for _ in range(10):
            kind, flags, _, payload = raw.next()
            assert kind == frames.HEADERS
            opened = dict(raw.decoder.decode(payload))
            ends.append(opened["grpc-status"] if flags & frames.END_STREAM else "")
        assert ends == [""] * 3 + ["8"] * 7
        assert MEMORY.responses.used_bytes == 3 * 100_005
    harness.wait(lambda: MEMORY.responses.used_bytes == 0)


@pytest.mark.patches
def test_reserved_responses_that_finish_together_count_once(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_share(monkeypatch, MEMORY.responses, 1_000_000)
    monkeypatch.setattr(limits, "SHARE_BYTES", 10_000)
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 0),)) as raw:
        for stream_id in range(1, 21, 2):
            raw.call(stream_id, b"100000", "Reserve")
        harness.wait(lambda: MEMORY.responses.used_bytes == 1_000_000)
        harness.server.thread.call(
            lambda: [harness.methods.ticks.put_nowait(b"") for _ in range(10)]
        )
        for _ in range(10):
            assert raw.next()[:2] == (frames.HEADERS, frames.END_HEADERS)
    harness.wait(lambda: MEMORY.responses.used_bytes == 0)


@pytest.mark.patches
def test_a_stalled_response_is_charged_whole_and_reset_when_others_need_it(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SLOW_SWEEP_S", 0.01)
    monkeypatch.setattr(limits, "STALLED_S", 0.0)
    with harness.connect() as raw:
        raw.call(1, b"70000", "Large")  # only its end is blocked by flow control
        harness.wait(lambda: MEMORY.responses.used_bytes == 70_000)
        assert raw.is_alive()
        limit_share(monkeypatch, MEMORY.responses, 69_000)
        _, _, stream_id, payload = next(
            each for each in iter(raw.next, None) if each[0] == frames.RST_STREAM
        )
        assert (stream_id, int.from_bytes(payload)) == (1, ErrorCode.ENHANCE_YOUR_CALM)
        assert MEMORY.responses.used_bytes == 0


def test_server_wide_buffer_limits_throttle_only_heavy_connections(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Over the server-wide limit, connections with large buffers are rejected and others are still
    served."""
    limit_share(monkeypatch, MEMORY.responses, 400_000)
    monkeypatch.setattr(limits, "SHARE_BYTES", 10_000)
    limit_share(monkeypatch, MEMORY.requests, 30_000, 10_000)
    shut = ((Setting.INITIAL_WINDOW_SIZE, 0),)
    with contextlib.ExitStack() as stack:
        greedy = [stack.enter_context(harness.connect(shut)) for _ in range(5)]
        for raw in greedy:
            raw.call(1, b"100000", "Large")
            assert raw.next()[:3] == (frames.HEADERS, frames.END_HEADERS, 1)
        for raw in greedy:
            raw.call(3, b"10")
            assert raw.status(3) == TOO_MANY
        modest = stack.enter_context(harness.connect())
        modest.call(1, b"served on")
        assert modest.response(1)[1] == message(b"served on")
    harness.wait(lambda: MEMORY.responses.used_bytes == 0)
    with harness.connect() as one, harness.connect() as two:
        unfinished = b"\0" + (100_000).to_bytes(4, "big") + bytes(14_000)
        for raw in (one, two):
            raw.begin(1)
            raw.data(1, unfinished)
            assert raw.is_alive()
        one.data(1, bytes(14_000))
        assert one.status(1) == TOO_MANY
        two.call(3, b"small ones")
        assert two.response(3)[1] == message(b"small ones")
    harness.wait(lambda: MEMORY.requests.used_bytes == 0)


@pytest.mark.patches
@pytest.mark.parametrize("name", ["Echo", "Reflect"])
def test_incomplete_message_times_out(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(read_timeout, "READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(limits, "SLOW_SWEEP_S", 0.05)
    with harness.connect() as raw:
        raw.begin(1, "Reflect")
        raw.begin(3, name)
        raw.data(3, message(b"not quite whole")[:-1])
        assert raw.status(3) == ("4", "context deadline exceeded")
        raw.data(1, message(b"whole"), end=True)
        assert raw.response(1)[1] == message(b"whole"), "other streams are unaffected"
    harness.wait(lambda: MEMORY.requests.used_bytes == 0)


@pytest.mark.patches
@on_loop
async def test_slow_requests_expire_if_a_sweep_found_no_connection_during_the_handshake() -> None:
    server, sweeps = ServerState(Mock(), 100, 0.0, 1.0, None), []
    client = server.connect()
    await asyncio.sleep(2 * limits.SLOW_SWEEP_S)
    client.connection_made(Mock())
    server.sockets = {Mock(sweep=lambda: sweeps.append(1))}
    await asyncio.sleep(1.5 * limits.SLOW_SWEEP_S)
    assert sweeps == [1]


# Sessions


def test_session_handles_arbitrarily_fragmented_messages(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    sent = [b"x" * size for size in (0, 1, 100, 5000, 3)]
    stream = b"".join(map(message, sent))
    for at in range(0, len(stream), 700):
        raw.data(1, stream[at : at + 700])
    raw.data(1, b"", end=True)
    first, body, last = raw.response(1)
    assert first[":status"] == "200"
    assert body == stream
    assert last == {"grpc-status": "0"}
    session = harness.methods.sessions[0]
    harness.wait(lambda: (session.half_closes, session.closes) == (1, 1))


def test_complete_and_fragmented_messages_stay_in_order(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    whole, cut = message(b"whole"), message(b"cut")
    for chunk in (whole, cut[:2], cut[2:] + whole[:5], whole[5:], whole, cut[:7], whole[:0]):
        raw.data(1, chunk)
    raw.data(1, cut[7:] + whole, end=True)
    assert raw.response(1)[1] == whole + cut + whole + whole + cut + whole
    assert harness.methods.sessions[0].received_count == 6


def test_batched_messages_share_one_frame(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    harness.wait(lambda: bool(harness.methods.sessions))
    session = harness.methods.sessions[0]

    def give() -> None:
        session.held += [b"%d" % number for number in range(60)]
        session.writer.wake()

    harness.server.thread.call(give)
    assert raw.next()[0] == frames.HEADERS
    kind, _, _, payload = raw.next()
    assert kind == frames.DATA
    assert payload == b"".join(message(b"%d" % number) for number in range(60))


@pytest.mark.parametrize(("sent", "code"), [(b"fail", "3"), (b"crash", "13")])
def test_session_error_closes_stream(harness: Harness, raw: Raw, sent: bytes, code: str) -> None:
    raw.begin(1, "Reflect")
    raw.data(1, message(b"before") + message(sent) + message(b"after"))
    _, body, last = raw.response(1)
    assert body == message(b"before")
    assert last["grpc-status"] == code
    assert "secret" not in str(last)
    assert raw.reset(1) == ErrorCode.NO_ERROR
    raw.data(1, message(b"late"))
    assert raw.is_alive()
    harness.wait(lambda: harness.methods.sessions[0].closes == 1)


def test_stream_closed_mid_message_is_an_error(harness: Harness, raw: Raw) -> None:
    raw.begin(1, "Reflect")
    raw.data(1, message(b"abc")[:6], end=True)
    assert raw.status(1)[0] == "13"


def test_closing_session_waits_for_window(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 0),)) as raw:
        raw.begin(1, "Reflect")
        raw.data(1, message(b"abc"), end=True)
        assert raw.next()[0] == frames.HEADERS
        assert raw.is_alive()
        raw.window_update(1, 8)
        assert raw.next()[3] == message(b"abc")
        assert raw.next()[:3] == (frames.HEADERS, 5, 1)


def test_empty_session_closes_without_window(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 0),)) as raw:
        raw.begin(1, "Reflect")
        raw.data(1, b"", end=True)
        assert raw.status(1) == ("0", "")


@pytest.mark.parametrize("mode", ["reset", "close"])
def test_session_is_closed_when_client_disconnects(harness: Harness, mode: str) -> None:
    with harness.connect() as raw:
        raw.begin(1, "Reflect")
        harness.wait(lambda: bool(harness.methods.sessions))
        session = harness.methods.sessions[0]
        if mode == "reset":
            raw.send(frames.rst_stream(1, ErrorCode.CANCEL))
    harness.wait(lambda: session.closes == 1)
    harness.server.thread.call(session.writer.wake)
    harness.server.thread.call(session.writer.finish, None)


# Server streams


def test_server_stream_respects_flow_control(harness: Harness, raw: Raw) -> None:
    raw.call(1, b"5000", "Count")
    assert raw.next()[0] == frames.HEADERS
    time.sleep(0.05)
    assert raw.is_alive()
    assert harness.methods.last_yielded <= 66, "only this many fit in 65,535 bytes"
    raw.window_update(0, 1 << 24)
    raw.window_update(1, 1 << 24)
    assert raw.next()[0] == frames.DATA
    while raw.next()[0] == frames.DATA:
        pass
    assert harness.methods.stream_ends == 1


def test_server_stream_delivers_all_messages(harness: Harness) -> None:
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 2**31 - 1),)) as raw:
        raw.window_update(0, 1 << 30)
        raw.call(1, b"3000", "Count")
        _, body, last = raw.response(1)
        assert last == {"grpc-status": "0"}
        assert len(body) == 3000 * 1005
        assert [int(body[at + 5 : at + 9]) for at in range(0, len(body), 1005)] == list(range(3000))


def test_server_stream_stops_when_client_resets(harness: Harness, raw: Raw) -> None:
    raw.call(1, b"5000", "Count")
    assert raw.next()[0] == frames.HEADERS
    raw.send(frames.rst_stream(1, ErrorCode.CANCEL))
    harness.wait(lambda: harness.methods.stream_ends == 1)


# Header tables


def test_header_table_size_zero_is_acknowledged(harness: Harness) -> None:
    with harness.connect(((Setting.HEADER_TABLE_SIZE, 0),)) as raw:
        raw.decoder.max_allowed_table_size = 0
        for stream_id in (1, 3):
            raw.call(stream_id, b"x")
            assert raw.response(stream_id)[2] == {"grpc-status": "0"}
        assert raw.decoder.header_table_size == 0


# Floods and size limits


def test_oversized_header_list_is_rejected(raw: Raw) -> None:
    fields = request_headers("Echo", ("big", "x" * 15_000), ("a", "y" * 2000))
    block = raw.encoder.encode(fields, huffman=False)
    raw.send(frames.headers(1, block, end_stream=False))
    assert raw.status(1)[0] == "8"
    assert raw.reset(1) == ErrorCode.NO_ERROR
    raw.call(3, b"still in step")
    assert raw.response(3)[1] == message(b"still in step")


def flood(raw: Raw, chunk: bytes, count: int) -> ErrorCode:
    """Sends a frame repeatedly without reading, and returns the error code of the resulting
    GOAWAY."""
    try:
        for _ in range(count // 100):
            raw.send(chunk * 100)
    except OSError:
        pass
    try:
        while True:
            kind, _, _, payload = raw.next(frames.PING)
            if kind == frames.GOAWAY:
                return ErrorCode(int.from_bytes(payload[4:8], "big"))
    except ClosedError:
        pytest.fail("connection closed without GOAWAY")


FLOODS = {
    "PING": frames.ping(bytes(8), ack=False),
    "PING ACK": frames.ping(bytes(8), ack=True),
    "SETTINGS": frames.settings(()),
    "SETTINGS ACK": frames.SETTINGS_ACK,
    "PRIORITY": frame(frames.PRIORITY, 0, 5, bytes(5)),
    "unknown": frame(123, 0, 0, b""),
    "empty DATA": frame(frames.DATA, 0, 1, b""),
    "padding": frame(frames.DATA, frames.PADDED, 1, b"\x02\0\0"),
    "GOAWAY": frames.goaway(0, ErrorCode.NO_ERROR),
}


@pytest.mark.parametrize("chunk", FLOODS.values(), ids=FLOODS)
def test_floods_close_the_connection(raw: Raw, chunk: bytes) -> None:
    raw.begin(1)
    assert flood(raw, chunk, 2 * limits.OVERHEAD_FRAMES) == ErrorCode.ENHANCE_YOUR_CALM


@pytest.mark.parametrize("payload", [b"", bytes(8000)])
def test_continuation_floods_close_the_connection(raw: Raw, payload: bytes) -> None:
    raw.send(frame(frames.HEADERS, 0, 1, b"\x82"))
    chunk = frame(frames.CONTINUATION, 0, 1, payload)
    assert flood(raw, chunk, 100) == ErrorCode.ENHANCE_YOUR_CALM


def test_rapid_reset_closes_the_connection(
    harness: Harness, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESETS", 200)
    raw.encoder.encode(request_headers("Keep"))
    block = raw.encoder.encode(request_headers("Keep"))
    raw.encoder = type(raw.encoder)()
    raw.send(frame(frames.HEADERS, 5, 1, raw.encoder.encode(request_headers("Keep"))))
    raw.status(1)
    parts = [
        frame(frames.HEADERS, 4, stream_id, block)
        + frame(frames.DATA, 1, stream_id, message(b""))
        + frames.rst_stream(stream_id, ErrorCode.CANCEL)
        for stream_id in range(3, 423, 2)
    ]
    raw.send(*parts[:190])
    assert raw.is_alive()
    raw.send(*parts[190:])
    assert raw.goaway() == ErrorCode.ENHANCE_YOUR_CALM
    assert not harness.methods.held_calls  # a request that arrives with its reset is not run


def test_legitimate_pings_and_resets_are_not_throttled(harness: Harness, raw: Raw) -> None:
    for number in range(3 * limits.OVERHEAD_FRAMES):
        raw.send(frames.ping(bytes(8), ack=False))
        raw.call(2 * number + 1, b"x")
        if number % 50 == 49:
            for back in range(49, -1, -1):
                raw.response(2 * (number - back) + 1)
    assert raw.is_alive()


@pytest.mark.no_pauses("a send timeout is the only sign that the socket is full")
def test_client_that_does_not_read_gets_backpressure(harness: Harness) -> None:
    """Once its responses fill the socket, its requests are not read, so server memory stays
    bounded."""
    with harness.connect(((Setting.INITIAL_WINDOW_SIZE, 2**31 - 1),)) as raw:
        raw.window_update(0, 2**31 - 1 - 65_535)
        raw.call(1, b"1000000", "Large")
        raw.response(1)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):  # the defaults hold up to 32 MB
            raw.socket.setsockopt(socket.SOL_SOCKET, option, 2**18)
        padding = NeverIndexedHeaderTuple("padding", "x" * 4_000)
        block = raw.encoder.encode([*request_headers("Large"), padding], huffman=False)
        raw.socket.settimeout(1.5)  # longer than occasional scheduling stalls
        sent = 0
        with contextlib.suppress(TimeoutError):
            for stream_id in range(3, 200_001, 2):
                raw.send(
                    frame(frames.HEADERS, 4, stream_id, block),
                    frame(frames.DATA, 1, stream_id, message(b"16000")),
                )
                sent += 1
        assert sent < 99_000, "the socket never filled"
        with harness.connect() as other:
            other.call(1, b"others go on")
            assert other.response(1)[1] == message(b"others go on")
        method = harness.server.table.get("/test.Service/Large")
        assert method is not None
        assert method.started < sent
        raw.socket.settimeout(within_s(5))
        assert raw.next()[0] == frames.HEADERS
