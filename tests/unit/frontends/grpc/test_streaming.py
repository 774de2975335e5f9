"""Tests the loop that drives a server stream."""

from __future__ import annotations

import weakref
from collections.abc import AsyncIterator

from kvstore.frontends.grpc.streaming import send_all
from tests.support.event_loops import on_loop


class Message(bytearray):
    """Unlike bytes, it can be referred to weakly."""


@on_loop
async def test_an_idle_stream_does_not_retain_its_last_message() -> None:
    sent, retained = [], []

    async def messages() -> AsyncIterator[bytes]:
        yield Message(b"snapshot")
        retained.extend(each() for each in sent)

    async def send(message: bytes) -> None:
        sent.append(weakref.ref(message))

    await send_all(messages(), send)
    assert retained == [None]
