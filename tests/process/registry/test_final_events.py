"""The Python client's watch delivers final events across a failover."""

from __future__ import annotations

import pytest

from kvstore.client import Client
from kvstore.client.registry import Instance, Selection, Status
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(3)


def instance(id_: str, status: Status = Status.UP) -> Instance:
    return Instance(
        service="api", id=id_, address="10.0.0.1", ports={"http": 80}, ttl_s=600, reported=status
    )


def test_final_events_of_reported_instances_survive_a_failover(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(each for each in cluster.servers if each is not leader)
    with (
        Client(leader.endpoint) as writer,
        Client([follower.endpoint, leader.endpoint], shuffle=False) as reader,
    ):
        registry = writer.registry
        for id_ in ("drained", "unseen", "last"):
            registry.register_instance(instance(id_))
        registry.register_instance(instance("unseen", Status.DOWN))
        reader.registry.get_instances("api", linearizable=True)
        # The first watch resumes with events. The second, which cannot, gets a snapshot.
        selections = (Selection(), Selection(prefer_zone="east", only_preferred=True))
        watches = [reader.registry.watch("api", selection=each) for each in selections]
        registry.drain("api", "drained")
        for watch in watches:
            assert [each.id for each in next(watch).snapshot] == ["drained", "last"]
            assert [each.event for each in next(watch).events] == ["drained"]

        follower.freeze()
        registry.deregister("api", "unseen")
        registry.deregister("api", "drained")
        follower.kill()
        registry.deregister("api", "last")
        for watch in watches:
            seen: list[tuple[str, str]] = []
            while ("last", "deregistered") not in seen:
                update = watch.get(within_s(10))
                assert update is not None, seen
                seen += [(each.instance.id, each.event) for each in update.events]
            assert seen == [("drained", "deregistered"), ("last", "deregistered")]
