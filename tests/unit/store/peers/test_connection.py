"""Tests for the logged reason why a peer connection closed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.store.peers.connection import FramedConnection


class Connection(FramedConnection):
    """A connection that records why it closed."""

    def __init__(self) -> None:
        super().__init__()
        self.reasons: list[str] = []

    def received(self, kind: int, fields: Sequence[Any]) -> None: ...

    def ended(self, reason: str) -> None:
        self.reasons.append(reason)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (None, "closed by the peer"),
        # This happens when the other process is killed with unread data.
        (ConnectionResetError(104, "Connection reset by peer"), "closed by the peer"),
        (TimeoutError("timed out"), "timed out"),
    ],
)
def test_close_reason(error: Exception | None, reason: str) -> None:
    connection = Connection()
    connection.connection_lost(error)
    connection.connection_lost(None)
    assert connection.reasons == [reason]
