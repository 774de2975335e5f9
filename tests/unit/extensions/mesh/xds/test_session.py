"""The cost of adding one service to a gateway that has many."""

from __future__ import annotations

from typing import NamedTuple

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.delta import DeltaRequest, DeltaSession

TABLE = Reference(ResourceType.ROUTES, "edge|8080")


class FakeResource(NamedTuple):
    version: str
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 100


def test_adding_one_cluster_does_not_rescan_the_route_table() -> None:
    clusters = [Reference(ResourceType.CLUSTER, f"c{number}") for number in range(1_001)]
    there = dict.fromkeys(clusters, FakeResource("1")) | {
        TABLE: FakeResource("1", tuple(clusters[:-1]))
    }
    lookups = 0

    def look(of: Reference) -> FakeResource | None:
        nonlocal lookups
        lookups += 1
        return there.get(of)

    session = DeltaSession(look, lambda: (), lambda _: None)
    session.handle_request(DeltaRequest(ResourceType.CLUSTER))
    session.handle_request(DeltaRequest(ResourceType.ROUTES, (TABLE.name,)))

    def sent_names() -> list[str]:
        found = []
        while push := session.next():
            found += push.names
            session.handle_request(DeltaRequest(push.kind, nonce=push.nonce))
        return found

    assert len(sent_names()) == 1_001
    lookups = 0
    there[TABLE] = FakeResource("2", tuple(clusters))
    session.on_resource(TABLE)
    assert sent_names() == ["c1000", TABLE.name]
    assert lookups < 50
