"""Tests for frame encoding and decoding with complete, fragmented and arbitrary input."""

from __future__ import annotations

import tracemalloc
from typing import Any

import google_crc32c
import msgpack
import pytest
from hypothesis import strategies as st

from kvstore.store.member.transport import Cluster
from kvstore.store.peers import wire
from kvstore.store.peers.wire import FrameError, FrameKind, FrameReader, Hello
from kvstore.store.statemachine import MemberRecord
from raft.messages import Append, to_wire
from raft.types import Entry
from tests.support.sizes import for_examples
from tests.support.strategies import text

U64 = st.integers(0, (1 << 64) - 1)
FIELDS = st.lists(U64 | st.binary(max_size=40) | text(max_size=10) | st.booleans(), max_size=4)
URLS = st.lists(text(max_size=20), max_size=3).map(tuple)


def read_all(reader: FrameReader, chunks: list[bytes]) -> list[tuple[int, list[Any]]]:
    return [wire.unpack(packed) for chunk in chunks for packed in reader.feed(chunk)]


@pytest.mark.integration
@for_examples(
    30, 200, st.lists(st.tuples(st.sampled_from(FrameKind), FIELDS), max_size=5), st.data()
)
def test_frames_round_trip_under_any_fragmentation(
    frames: list[tuple[FrameKind, list[Any]]], data: st.DataObject
) -> None:
    stream = b"".join(wire.frame(kind, *fields) for kind, fields in frames)
    expected = [(int(kind), fields) for kind, fields in frames]
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=6)))
    chunks = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    assert read_all(FrameReader(1 << 20), chunks) == expected
    single_bytes = [stream[at : at + 1] for at in range(len(stream))]
    assert read_all(FrameReader(1 << 20), single_bytes) == expected


def test_cached_entry_encoding_produces_identical_frames() -> None:
    frames = wire.MessageFrames()
    one, two = ([Entry(at, 1, 0, b"x" * at)] for at in (5, 6))
    for entries in (one, one, two, [], one):
        for to in (2, 3):
            message = Append(1, to, 1, 4, 1, 4, entries)
            plain = wire.frame(FrameKind.MESSAGES, [to_wire(message)])
            assert frames.frame([message]) == plain
            both = wire.frame(FrameKind.MESSAGES, [to_wire(message), to_wire(message)])
            assert frames.frame([message, message]) == both


@for_examples(30, 200, st.binary(max_size=60))
def test_arbitrary_bytes_are_parsed_buffered_or_rejected(garbage: bytes) -> None:
    try:
        for packed in FrameReader(1 << 16).feed(garbage):
            kind, fields = wire.unpack(packed)
            assert type(kind) is int
            assert type(fields) is list
    except FrameError:
        pass


@for_examples(
    30,
    200,
    st.sampled_from([wire.read_hello, wire.read_cluster]),
    st.lists(
        st.none() | st.booleans() | st.floats() | FIELDS | st.dictionaries(st.integers(), text())
    ),
)
def test_arbitrary_fields_are_parsed_or_rejected(read: Any, fields: list[Any]) -> None:
    try:
        read(fields)
    except FrameError:
        pass


def test_incomplete_frames_are_buffered() -> None:
    encoded = wire.frame(FrameKind.PING, 7)
    reader = FrameReader(100)
    assert read_all(reader, [encoded[:-1]]) == []
    assert read_all(reader, [encoded[-1:] + encoded[:2]]) == [(FrameKind.PING, [7])]
    assert read_all(reader, [encoded[2:]]) == [(FrameKind.PING, [7])]


def test_frame_that_arrives_in_single_bytes_takes_little_more_memory_than_its_size() -> None:
    encoded, reader = wire.frame(FrameKind.REPLY, 1, bytes(10_000)), FrameReader(1 << 16)
    tracemalloc.start()
    try:
        for at in range(len(encoded) - 1):
            assert not list(reader.feed(encoded[at : at + 1]))
        assert tracemalloc.get_traced_memory()[0] < 3 * len(encoded)
    finally:
        tracemalloc.stop()
    assert read_all(reader, [encoded[-1:]]) == [(FrameKind.REPLY, [1, bytes(10_000)])]


def test_flipped_bit_is_found_wherever_the_frame_is_split() -> None:
    encoded = wire.frame(FrameKind.REPLY, 1, b"payload")
    for at in range(4, len(encoded)):
        corrupt = encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :]
        for cut in range(len(encoded)):
            with pytest.raises(FrameError, match="checksum mismatch"):
                read_all(FrameReader(100), [corrupt[:cut], corrupt[cut:]])


@pytest.mark.parametrize("size_bytes", [0, 1, 255, 256, 65_535, 65_536])
def test_chunk_frames_are_compatible_with_msgpack(size_bytes: int) -> None:
    """Version 1.1 encodes and decodes them with msgpack."""
    chunk = b"x" * size_bytes
    crc = google_crc32c.value(chunk)
    for encoded in (wire.chunk_frame_start(chunk) + chunk, wire.frame(FrameKind.CHUNK, crc, chunk)):
        (packed,) = FrameReader(1 << 20).feed(encoded)
        assert msgpack.unpackb(packed) == [FrameKind.CHUNK, crc, chunk]
        kind, fields = wire.unpack(packed)
        assert (kind, wire.read_chunk(fields)) == (FrameKind.CHUNK, (crc, chunk))
        for malformed in (packed[:-1], packed + b"x"):
            with pytest.raises(FrameError):
                wire.unpack(malformed)


def test_oversized_length_is_rejected_before_buffering() -> None:
    reader = FrameReader(100)
    with pytest.raises(FrameError, match="101 bytes exceeds the limit of 100"):
        read_all(reader, [(101).to_bytes(4, "big")])
    with pytest.raises(FrameError):
        read_all(FrameReader(4096), [b"GET / HTTP/1.1\r\n"])


@pytest.mark.patches
def test_oversized_frame_is_not_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "FRAME_BYTES_MAX", 1000)
    with pytest.raises(FrameError, match="CALL frame of"):
        wire.frame(FrameKind.CALL, 1, "m", b"x" * 1000)


@pytest.mark.parametrize(
    "packed",
    [b"", b"\xc1", b"\x01", b"\x90", b"\x92\xa1k\x01", b"\x91\x01\x01", b"\x91" * 2000 + b"\x01"],
    ids=["empty", "reserved", "no list", "no kind", "text kind", "trailing", "deep"],
)
def test_invalid_payload_is_rejected(packed: bytes) -> None:
    with pytest.raises(FrameError):
        wire.unpack(packed)


@for_examples(30, 200, st.integers(1, 2), U64, U64, U64, URLS)
def test_hello_round_trips(
    purpose: int, cluster_id: int, sender: int, target: int, urls: tuple[str, ...]
) -> None:
    hello = Hello(wire.VERSION, purpose, cluster_id, sender, target, urls)
    ((kind, fields),) = read_all(FrameReader(4096), [wire.hello_frame(hello)])
    assert kind == FrameKind.HELLO
    assert wire.read_hello(fields) == hello


def test_only_the_version_is_parsed_from_a_hello_of_another_version() -> None:
    assert wire.read_hello([wire.MAGIC, 9, "whatever"]).version == 9
    assert wire.read_hello([wire.MAGIC, "x"]).version == 0
    with pytest.raises(FrameError, match="another protocol"):
        wire.read_hello(["other", 1])
    with pytest.raises(FrameError):
        wire.read_hello([wire.MAGIC])


@for_examples(
    30,
    200,
    U64,
    st.lists(st.builds(MemberRecord, U64, text(max_size=9), URLS, URLS, st.booleans()), max_size=4),
)
def test_cluster_round_trips(cluster_id: int, members: list[MemberRecord]) -> None:
    cluster = Cluster(cluster_id, tuple(members))
    ((kind, fields),) = read_all(FrameReader(1 << 16), [wire.cluster_frame(cluster)])
    assert kind == FrameKind.CLUSTER
    assert wire.read_cluster(fields) == cluster


def test_frame_starts_with_length_and_checksum() -> None:
    encoded = wire.frame(FrameKind.PONG, 3)
    assert encoded == bytes.fromhex("00000003e3b28bdc") + msgpack.packb([8, 3])


def frames_before_corruption(stream: bytes) -> list[bytes]:
    found: list[bytes] = []
    try:
        # Append one at a time to retain the frames accepted before an error.
        for packed in FrameReader(1 << 16).feed(stream):
            found.append(packed)  # noqa: PERF402
    except FrameError:
        pass
    return found


def test_bit_flip_never_produces_a_valid_frame() -> None:
    encoded = wire.frame(FrameKind.MESSAGES, [[1, 2, 3, [[7, 2, 0, b"value"], [8, 2, 0, b""]]]])
    for bit in range(8 * len(encoded)):
        corrupted = bytearray(encoded)
        corrupted[bit // 8] ^= 1 << bit % 8
        # Pad the stream so that an increased length can still be satisfied.
        assert frames_before_corruption(bytes(corrupted) + bytes(1 << 16)) == [], bit


def test_lost_or_duplicated_bytes_never_produce_a_new_frame() -> None:
    first, second = (
        wire.frame(FrameKind.CALL, 1, "m", b"abc"),
        wire.frame(FrameKind.CALL, 2, "m", b"abd"),
    )
    stream = first + second
    sent = {first[8:], second[8:]}
    for start in range(len(first)):
        for end in range(start + 1, len(stream)):
            for corrupted in (stream[:start] + stream[end:], stream[:end] + stream[start:]):
                assert sent.issuperset(frames_before_corruption(corrupted)), (start, end)
