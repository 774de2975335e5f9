"""Golden frames of `service top` after watch updates and key presses.

The commands are `size WIDTHxHEIGHT`, `update NAME` (a key of UPDATES), `keys KEY...` (`slash` is
/), and `draw` or `draw colors`, which prints the frame. State persists throughout a file.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.cli.service_output.frame import Size, draw
from kvstore.cli.service_output.top_state import TopModel, TopState, handle_key, visible
from kvstore.client.registry.results import RegistryHeader, Update
from kvstore.client.registry.values import InstanceEvent, Reason, Status
from tests.golden.runner import check
from tests.support import sample_services as sample

FILES = sorted((Path(__file__).parent / "top").glob("*.txt"))
NOW = sample.NOW_MS
CART = [
    sample.instance(f"cart-{n}", service="cart", namespace="shop", changed_at_ms=NOW - n * 60_000)
    for n in range(1, 13)
]
BILLING = sample.instance("billing-1", service="billing", status=Status.STARTING, routable=False)
RECOVERED = replace(sample.DOWN, status=Status.UP, silent=False, routable=True)
BACK = Reason("recovered", "heartbeats resumed")
UPDATES = {
    "first": Update(
        sample.HEADER, 38, is_snapshot=True, snapshot=(*sample.ALL_INSTANCES, *CART, BILLING)
    ),
    "nothing": Update(sample.HEADER, 38, is_snapshot=True),
    "recovered": Update(
        sample.HEADER, 42, events=(InstanceEvent("recovered", BACK, 42, RECOVERED),)
    ),
    "expired": Update(sample.HEADER, 43, events=(sample.EXPIRED,)),
    "billing_goes": Update(
        sample.HEADER,
        44,
        events=(InstanceEvent("deregistered", Reason("deregistered"), 44, BILLING, True),),
    ),
    "no_leader": Update(RegistryHeader(revision=44, no_leader=True), 44, is_progress=True),
}


class Terminal:
    """A simulated terminal session."""

    def __init__(self) -> None:
        self.board = TopModel()
        self.state = TopState()
        self.size = Size(80, 20)

    def execute(self, command: str) -> Iterator[str]:
        verb, *words = command.split()
        match verb:
            case "size":
                self.size = Size(*map(int, words[0].split("x")))
            case "update":
                self.board.apply(UPDATES[words[0]], NOW)
            case "keys":
                for key in words:
                    seen = visible(self.board.rows(), self.state)
                    self.state = handle_key(self.state, {"slash": "/"}.get(key, key), seen)
            case "draw":
                colors = bool(words)
                frame = draw(self.board, self.state, self.size, NOW, colors=colors)
                assert len(frame) == self.size.height
                yield from (f"|{line}".replace("\x1b", "ESC") for line in frame)
            case _:
                raise AssertionError(command)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_frames(path: Path) -> None:
    check(path, Terminal().execute)
