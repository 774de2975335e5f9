"""The registry bridge with kazoo, on three real members whose leader is killed."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path

import pytest

from kvstore.server.local import READY_TEXT
from tests.support.third_party import leader_of
from tests.support.time_limits import until
from tests.support.zookeeper.apps import ZooKeeperCluster, kazoo, zookeeper_cluster
from tests.support.zookeeper.discovery_nodes import curator, dubbo_url


def consul_put(members: ZooKeeperCluster, path: str, body: object = None) -> None:
    url = f"http://127.0.0.1:{members.consul_port}/v1/agent/service/{path}"
    request = urllib.request.Request(url, json.dumps(body).encode(), method="PUT")
    urllib.request.urlopen(request, timeout=30).close()


@pytest.mark.slow
def test_both_directions_across_a_leader_failure(tmp_path: Path) -> None:
    with zookeeper_cluster(tmp_path) as members, kazoo(members.hosts) as consumer:
        seen: list[list[str]] = []
        consumer.ensure_path("/services/payment")
        consumer.ChildrenWatch("/services/payment", lambda names: seen.append(sorted(names)))
        with kazoo(members.hosts) as provider:
            provider.create("/services/payment/p1", curator(81), ephemeral=True)
            path = f"/dubbo/shop.Payment/providers/{dubbo_url()}"
            provider.create(path, ephemeral=True, makepath=True)
            instance = {"Name": "payment", "ID": "c1", "Address": "10.0.0.2", "Port": 82}
            consul_put(members, "register", instance)
            until(lambda: members.in_dns("payment") == {81, 82, 20880})
            until(lambda: seen[-1] == ["127.0.0.1:c1", "p1"])
            data, _ = consumer.get("/services/payment/127.0.0.1:c1")
            assert json.loads(data)["port"] == 82

            leader = leader_of(members.cluster)
            leader.kill()
            provider.retry(provider.set, "/services/payment/p1", curator(83))
            leader.start()
            until(lambda: leader.log().count(READY_TEXT.decode()) == 2, "all listeners are open")
            until(lambda: members.in_dns("payment") == {83, 82, 20880})
        until(lambda: members.in_consul("payment") == {("10.0.0.2", 82)})
        consul_put(members, "maintenance/c1?enable=true")
        until(lambda: seen[-1] == [])
