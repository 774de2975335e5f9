"""Prebuilds requests as byte strings that lack only the stream ID.

A `Method` is a gRPC method with a request template that has placeholders for keys. For key number
n, placeholder i is filled with the key of n + offsets[i]. A put has one placeholder, a
compare-and-put has several with equal offsets, and a 1,000-key range has the offsets 0 and 1000.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import cycle
from typing import Any

from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.http2.headers import encode

__all__ = ("KEY_BYTES", "Method", "Request", "Space", "draw", "framed", "key_of", "request")

Request = tuple[tuple[bytes, ...], int, int]
"""The fragments to join with the 4-byte stream ID, the DATA size, and the revisions created."""

KEY_BYTES = 18
_READY_BYTES = 32 * 1024 * 1024
"""The memory limit for prebuilt requests. Above it, each request is built when it is sent."""
_DRAWN = 100_000
"""The number of random key numbers that are generated in advance and then cycled."""


def key_of(number: int) -> bytes:
    """Returns a key of `KEY_BYTES` bytes that sorts by its number."""
    return b"bench/%012d" % number


def framed(message: bytes) -> bytes:
    """Adds the gRPC length prefix to an uncompressed message."""
    return b"\0" + len(message).to_bytes(4, "big") + message


@dataclass(frozen=True, slots=True)
class Method:
    """A request template. `parts` surround the keys, so it has one more item than `offsets`."""

    path: str
    parts: tuple[bytes, ...]
    offsets: tuple[int, ...]
    writes: int
    """The number of revisions that one call creates."""

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> Method:
        return cls(
            value["path"],
            tuple(bytes.fromhex(part) for part in value["parts"]),
            tuple(value["offsets"]),
            value["writes"],
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "path": self.path,
            "parts": [part.hex() for part in self.parts],
            "offsets": list(self.offsets),
            "writes": self.writes,
        }

    def message(self, number: int) -> bytes:
        """Returns the request for a key number, without the gRPC length prefix."""
        parts = self.parts
        if not any(self.offsets):
            return key_of(number).join(parts) if self.offsets else parts[0]
        out = [parts[0]]
        for offset, part in zip(self.offsets, parts[1:], strict=True):
            out += key_of(number + offset), part
        return b"".join(out)


@dataclass(frozen=True, slots=True)
class Space:
    """The key numbers of a run: random with a fixed seed, or sequential."""

    keys: int
    seed: int = 1
    step: int = 0
    """0 for random numbers. Otherwise each multiple of `step` below `keys` is used once."""

    def numbers(self) -> Iterator[int]:
        if self.step:
            return iter(range(0, self.keys, self.step))
        rng = random.Random(self.seed).random
        keys = self.keys
        return cycle([int(rng() * keys) for _ in range(_DRAWN)])


@lru_cache
def header_block(path: str, token: str = "") -> bytes:
    """Encodes the request headers without dynamic indexing, so that all streams can share them."""
    return encode(
        (
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", path.encode()),
            (b":authority", b"127.0.0.1"),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *(((b"token", token.encode()),) if token else ()),
        )
    )


def _prefix(length: int, kind: int, flags: int) -> bytes:
    """Returns a frame header without its stream ID."""
    return length.to_bytes(3, "big") + bytes((kind, flags))


def request(
    path: str, body: bytes, writes: int = 0, *, last: bool = True, token: str = ""
) -> Request:
    """Builds the HEADERS and DATA frames of a call. `last` sets END_STREAM."""
    block = header_block(path, token)
    fragments = [_prefix(len(block), frames.HEADERS, frames.END_HEADERS)]
    before = block
    size = len(body)
    for start in range(0, size, frames.MAX_FRAME):
        part = body[start : start + frames.MAX_FRAME]
        end = last and start + len(part) == size
        flags = frames.END_STREAM if end else 0
        fragments.append(before + _prefix(len(part), frames.DATA, flags))
        before = part
    fragments.append(before)
    return tuple(fragments), size, writes


def draw(methods: list[Method], space: Space, token: str = "") -> Iterator[Request]:
    """Returns requests for the key space, each of a random method. Infinite if keys are random."""
    rng = random.Random(space.seed + 1)
    numbers = space.numbers()

    def one(number: int) -> Request:
        method = rng.choice(methods)
        return request(method.path, framed(method.message(number)), method.writes, token=token)

    largest = max(len(method.message(0)) for method in methods)
    count = -(-space.keys // space.step) if space.step else _DRAWN
    if count * largest > _READY_BYTES:
        return map(one, numbers)
    ready = [one(number) for number, _ in zip(numbers, range(count), strict=False)]
    return iter(ready) if space.step else cycle(ready)
