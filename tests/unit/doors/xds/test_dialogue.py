"""The cost of adding one service to a gateway that has many."""

from __future__ import annotations

from typing import NamedTuple

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.doors.xds.delta import DeltaDialogue, DeltaRequest
from kvstore.mesh.envoy.resources import Reference, ResourceType

TABLE = Reference(ResourceType.ROUTES, "edge|8080")


class Made(NamedTuple):
    version: str
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 100


def test_adding_one_cluster_does_not_rescan_the_route_table() -> None:
    clusters = [Reference(ResourceType.CLUSTER, f"c{number}") for number in range(1_001)]
    there = dict.fromkeys(clusters, Made("1")) | {TABLE: Made("1", tuple(clusters[:-1]))}
    looks = 0

    def look(of: Reference) -> Made | None:
        nonlocal looks
        looks += 1
        return there.get(of)

    dialogue = DeltaDialogue(look, lambda: (), lambda _: None)
    dialogue.ask(DeltaRequest(ResourceType.CLUSTER))
    dialogue.ask(DeltaRequest(ResourceType.ROUTES, (TABLE.name,)))

    def told() -> list[str]:
        found = []
        while push := dialogue.next():
            found += push.names
            dialogue.ask(DeltaRequest(push.kind, nonce=push.nonce))
        return found

    assert len(told()) == 1_001
    looks = 0
    there[TABLE] = Made("2", tuple(clusters))
    dialogue.show(TABLE)
    assert told() == ["c1000", TABLE.name]
    assert looks < 50
