"""Connections with expensive input share a time slice, so that other clients do not wait long."""

from __future__ import annotations

import time
from contextlib import ExitStack

import pytest

from kvstore.frontends.grpc.http2 import frames
from tests.unit.frontends.grpc.http2.raw import Raw, frame, message
from tests.unit.frontends.grpc.http2.server import EchoSession
from tests.unit.frontends.grpc.http2.test_transport import running

MESSAGES = 26_000
"""The messages of one connection, which fill four slices of the largest size."""


@pytest.mark.parametrize("connections", [1, 3])
def test_calls_are_served_in_the_middle_of_a_pipelined_flood(monkeypatch, connections):
    received = []

    def receive_slowly(session, payload):
        received.append(session)
        if len(received) % 100 == 0:
            time.sleep(0.002)

    monkeypatch.setattr(EchoSession, "received", receive_slowly)
    flood = frame(frames.DATA, 0, 1, message(b"") * 100) * (MESSAGES // 100)
    total = MESSAGES * connections
    with running() as server, Raw(server.target) as neighbor, ExitStack() as stack:
        for _ in range(connections):
            flooder = stack.enter_context(Raw(server.target))
            flooder.begin(1, "Reflect")
            flooder.send(flood)
        progress = []
        while len(received) < total:
            stream_id = 2 * len(progress) + 1
            neighbor.call(stream_id)
            neighbor.response(stream_id)
            progress.append(len(received))
    # With slices of the largest size, a handful of calls would complete during the flood.
    assert len({count for count in progress if 0 < count < total}) >= 10
