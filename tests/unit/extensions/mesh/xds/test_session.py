"""Sessions with many resources: what they send, and the work of each step."""

from __future__ import annotations

from typing import NamedTuple

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.delta import DeltaRequest, DeltaSession
from kvstore.extensions.mesh.xds.session import STEP_RESOURCES, STEP_SUBSCRIPTIONS
from kvstore.extensions.mesh.xds.sotw import SotwRequest, SotwSession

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


@pytest.mark.parametrize("kind", [ResourceType.LISTENER, ResourceType.ENDPOINTS])
@pytest.mark.parametrize("sotw", [False, True])
def test_many_subscriptions_are_served_in_steps(kind: ResourceType, sotw: bool) -> None:
    versions = {f"n{at}": "1" * (at % 2) for at in range(2 * STEP_RESOURCES + 500)}
    existing = {name for name, version in versions.items() if version}
    session = (SotwSession if sotw else DeltaSession)(
        lambda of: FakeResource(versions[of.name]), lambda: (), lambda _: None
    )

    def request(names: list[str], nonce: str = "") -> None:
        if sotw:
            session.handle_request(SotwRequest(kind, names, nonce))
        else:
            session.handle_request(DeltaRequest(kind, () if nonce else names, nonce=nonce))

    request([*versions])
    assert session.next() is None and len(session.dependencies.names[kind]) == STEP_SUBSCRIPTIONS
    present, absent = set(), []
    while session.has_pending:
        if push := session.next():
            if sotw and kind is ResourceType.LISTENER:  # the client drops all others
                assert set(push.names) == existing
            else:
                assert len(push.names) + len(push.removed) <= STEP_RESOURCES
            assert len(push.removed) <= STEP_RESOURCES
            present |= set(push.names)
            absent += push.removed
            request([*versions], push.nonce)
    assert present == existing and sorted(absent) == sorted(versions.keys() - existing)


@pytest.mark.parametrize("sotw", [False, True])
def test_canceled_subscriptions_are_not_retained(sotw: bool) -> None:
    """A client that reads no responses keeps `next` from being called."""
    kind = ResourceType.ENDPOINTS
    session = (SotwSession if sotw else DeltaSession)(
        lambda _: FakeResource("1"), lambda: (), lambda _: None
    )
    for at in range(2 * STEP_SUBSCRIPTIONS):
        if sotw:
            session.handle_request(SotwRequest(kind, [str(at)]))
        else:
            session.handle_request(DeltaRequest(kind, [str(at)], [str(at - 1)]))
    assert list(session.states[kind].unresolved) == [str(at)]
    push = session.next()
    assert push and push.names == [str(at)]


def test_many_endpoints_do_not_wait_for_other_types_to_be_built() -> None:
    """After a member fails, a gateway requests everything again from an empty cache."""
    session = DeltaSession(
        lambda of: None if of == TABLE else FakeResource("1"), lambda: (), lambda _: None
    )
    names = [f"n{at}" for at in range(STEP_RESOURCES + 1)]
    session.handle_request(DeltaRequest(ResourceType.ROUTES, (TABLE.name,)))
    session.handle_request(DeltaRequest(ResourceType.ENDPOINTS, names))
    while not (push := session.next()):
        assert session.is_resolving
    assert push.names == names[:-1]
