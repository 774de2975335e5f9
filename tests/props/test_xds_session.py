"""xDS clients converge on the current configuration for any order of events."""

from __future__ import annotations

import os
from random import Random

import pytest

from kvstore.extensions.mesh.envoy.resources import Reference
from tests.support.mesh.discovery_model import (
    CLUSTER,
    ENDPOINTS,
    LISTENER,
    ROUTES,
    Client,
    EnvoyLike,
    GrpcLike,
    ResourceModel,
)
from tests.support.sizes import sized


@pytest.fixture(autouse=True)
def _remembering(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enables the code path for route tables with many clusters for all route tables."""
    monkeypatch.setattr("kvstore.extensions.mesh.xds.session.MANY_RESOURCES", 1)


many_seeds = sized("seeds", *(int(os.environ.get("KVSTORE_XDS_SEEDS", n)) for n in (40, 100)))


def world_of(seed: int, *, whole: bool) -> ResourceModel:
    # State-of-the-world clients are never notified that endpoints are absent.
    world = ResourceModel(Random(seed), all_endpoints=whole)
    world.own = [Reference(LISTENER, f"l{number}") for number in range(3)]
    for _ in range(40):
        world.change()
    return world


def assert_up_to_date(client: Client, roots: list[Reference]) -> None:
    world = client.world
    needed = world.reached(roots)
    for kind in (CLUSTER, LISTENER, ENDPOINTS, ROUTES):
        expected = {each.name: world.desired[each] for each in needed if each.type is kind}
        has = client.has[kind]
        if client.sotw and kind in (ENDPOINTS, ROUTES):
            # The protocol does not report the deletion of these resources.
            has = {
                name: resource for name, resource in has.items() if (kind, name) in world.desired
            }
        assert has == expected, kind


@pytest.mark.integration
@pytest.mark.parametrize("whole", [False, True])
@many_seeds
def test_envoy_converges(whole: bool, seeds: int) -> None:
    for seed in range(seeds):
        world = world_of(seed, whole=whole)
        envoy = EnvoyLike(world, sotw=whole)
        for _ in range(world.random.randrange(12)):
            envoy.run(world.random.randrange(30))
            match world.random.randrange(8):
                case 0:
                    envoy.demand(f"c{world.random.randrange(6)}")
                case 1:
                    envoy.connect()
                case _:
                    world.change()
        envoy.run()
        assert not envoy.waiting, seed
        roots = [*world.own, *(Reference(CLUSTER, name) for name in envoy.named[CLUSTER])]
        assert_up_to_date(envoy, roots)


@many_seeds
def test_proxyless_grpc_client_converges(seeds: int) -> None:
    for seed in range(seeds):
        world = world_of(seed, whole=True)
        client = GrpcLike(world)
        for _ in range(world.random.randrange(12)):
            client.run(world.random.randrange(30))
            if world.random.random() < 0.5:
                client.call(f"l{world.random.randrange(3)}")
            else:
                world.change()
        client.run()
        assert_up_to_date(client, [Reference(LISTENER, n) for n in client.named[LISTENER]])


@pytest.mark.integration
@pytest.mark.parametrize("whole", [False, True])
@many_seeds
def test_client_that_nacks_keeps_previous_config(whole: bool, seeds: int) -> None:
    for seed in range(seeds):
        world = world_of(seed, whole=whole)
        envoy = EnvoyLike(world, sotw=whole, nack_rate=0.2)
        for _ in range(world.random.randrange(12)):
            envoy.run(world.random.randrange(30))
            world.change()
        envoy.run()
        # The client converges once there are new versions that it accepts.
        envoy.nack_rate = 0.0
        for each, resource in [*world.desired.items()]:
            world.put(each.type, each.name, *resource.refers_to)
        envoy.run()
        assert not envoy.waiting, seed
        assert_up_to_date(envoy, world.own)
