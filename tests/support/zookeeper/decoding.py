"""Runs the product's sliced ZooKeeper decoder to completion."""

from __future__ import annotations

from kvstore.extensions.zookeeper.jute import RequestDecoder
from kvstore.extensions.zookeeper.messages import Request


def decode_request(frame: bytes) -> tuple[int, Request]:
    decoder = RequestDecoder(frame)
    while (decoded := decoder.step()) is None:
        pass
    return decoded
