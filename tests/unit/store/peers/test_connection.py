"""How a connection between members ends, in words for the log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.store.peers.connection import Framed


class Connection(Framed):
    """Remembers why it ended."""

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
        # As it ends if the other process was killed before it had read everything.
        (ConnectionResetError(104, "Connection reset by peer"), "closed by the peer"),
        (TimeoutError("timed out"), "timed out"),
    ],
)
def test_why_it_ended(error: Exception | None, reason: str) -> None:
    connection = Connection()
    connection.connection_lost(error)
    connection.connection_lost(None)
    assert connection.reasons == [reason]
